/**
 * Copies whole states of keys (port.ts says what both ends promise). Used by joining, resync, moving shards and repair.
 *
 * Each returned step is durable at the sink, so the caller can save its `next` and continue there later. If a
 * connection is lost, the copy rejects and is not resumed here. The caller must first check whether its assumptions
 * still hold: a restarted server may lack changes that the source had applied.
 *
 * Meanwhile users may write and lanes may apply on both sides. A write to a key that was already copied must arrive by
 * the change log. So the caller must make sure that the target reads all logs from positions that the source had
 * applied when the copy began. Keys that the source has never had, and rows without a version there, are not copied:
 * deep verification finds them.
 */
import type pg from 'pg';
import { keepRate } from '../../platform/bandwidth/keep-pace.ts';
import type { Paces } from '../../platform/bandwidth/pace.ts';
import type { KeyTexts, StatePlace } from '../../model/changes/change.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { requireConfirmedOn } from '../../changelog/wal/confirmed.pg.ts';
import { NodeSink, type NodeSinkOptions } from './node-sink.pg.ts';
import { NodeSource, type BatchLimit } from './node-source.pg.ts';
import type { StateBatch, StateSink, SinkResult } from './port.ts';

export interface CopyStep extends SinkResult, Pick<StateBatch, 'rowless' | 'skipped' | 'next'> {
  /** The number of states that were read. */
  readonly read: number;
}

export interface CopyingOptions {
  readonly logger: Logger;
  readonly signal: AbortSignal;
  readonly keysPerSecond?: number | undefined;
}

export async function* copyStates(
  batches: AsyncIterable<StateBatch>,
  sink: StateSink,
  { logger, signal, keysPerSecond: perSecond }: CopyingOptions,
): AsyncGenerator<CopyStep> {
  const startedMs = monotonicMs();
  let done = 0;
  for await (const batch of batches) {
    signal.throwIfAborted();
    const { collection, states: read, rowless, skipped, next } = batch;
    if (rowless.length > 0)
      logger.warn(
        { collection, keys: rowless.length },
        'the versions of some keys say that a row exists, but the row is missing: these keys are not copied',
      );
    yield { read, rowless, skipped, next, ...(await sink.take(batch, signal)) };
    done += read;
    if (perSecond !== undefined) await keepRate({ done, startedMs, perSecond }, signal);
  }
}

export interface NodeCopyOptions extends Omit<NodeSinkOptions, 'application'>, CopyingOptions {
  readonly limit?: BatchLimit | undefined;
  /** Reading states counts towards the bandwidth limit of the edge. */
  readonly paces?: Paces | undefined;
}

const answerWithinMs = 60_000;

/** Copies from one node to another, one collection after the other. */
export class NodeCopy implements AsyncDisposable {
  /** A connection to the source. Nothing else may use it while states are copied. */
  readonly client: pg.Client;
  readonly #options: NodeCopyOptions;
  readonly #sink: NodeSink;

  private constructor(client: pg.Client, options: NodeCopyOptions, application: string) {
    this.client = client;
    this.#options = options;
    this.#sink = new NodeSink({ ...options, application });
  }

  static async open(options: NodeCopyOptions): Promise<NodeCopy> {
    const { source, target, signal } = options;
    const application = `pgquorum copy ${source.name} ${target.name}`;
    const client = await connect(source.address, {
      application,
      answerWithinMs,
      pipeline: true,
      byKey: true,
    });
    try {
      await requireConfirmedOn(client, source, signal);
      return new NodeCopy(client, options, application);
    } catch (cause) {
      await closeClient(client);
      throw cause;
    }
  }

  /** Copies the keys of a collection from a place to the end of `lastShard`, or of the collection. */
  async *from(collection: string, place: StatePlace, lastShard?: number): AsyncGenerator<CopyStep> {
    yield* copyStates((await this.#open(collection)).from(place, lastShard), this.#sink, this.#options);
  }

  /** Like `from`, but reads only the states that the target lacks. It asks on this connection to the target. */
  async *lacking(collection: string, place: StatePlace, target: pg.Client): AsyncGenerator<CopyStep> {
    yield* copyStates((await this.#open(collection, target)).from(place), this.#sink, this.#options);
  }

  async *keys(collection: string, keys: readonly KeyTexts[]): AsyncGenerator<CopyStep> {
    yield* copyStates((await this.#open(collection)).of(keys), this.#sink, this.#options);
  }

  #open(collection: string, lackedBy?: pg.Client): Promise<NodeSource> {
    const { source, target, signal, paces, limit, keysPerSecond } = this.#options;
    const pace = paces?.of(source.number, target.number);
    return NodeSource.open(this.client, collection, {
      limit,
      keysPerSecond,
      lackedBy,
      pacing: pace === undefined ? undefined : { pace, signal },
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#sink.close();
    await closeClient(this.client);
  }
}
