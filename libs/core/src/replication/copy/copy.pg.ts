/**
 * Copies whole states of keys (port.ts has the guarantees of the source and the sink). Used by joining, resync, moving
 * shards and repair.
 *
 * States are merged in batches. While the target lacks nearly all of them, they are bulk loaded with `copy` instead
 * (fill.pg.ts).
 *
 * Each returned step is durable at the sink, so the caller can save its `next` and continue at that place later. If a
 * connection is lost, the copy rejects and is not resumed here. The caller must first check whether its assumptions
 * still hold: a restarted server may lack changes that the source had applied.
 *
 * Meanwhile users may write and the lanes of edges may apply changes, on both nodes. A write to a key that was already
 * copied must arrive by the change log. So the caller must make sure that the target reads all logs from positions that
 * the source had applied when the copy began. Keys that the source has never had, and its rows without a version, are
 * not copied: deep verification finds them.
 */
import type pg from 'pg';
import { keepRate } from '../../platform/bandwidth/backpressure.ts';
import type { Limiter, Limiters } from '../../platform/bandwidth/limiter.ts';
import type { KeyTexts, StatePlace } from '../../model/changes/change.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { countRowByRow } from '../../platform/observability/row-by-row.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { bytesReadBy } from '../../postgres/session.pg.ts';
import { roundTripMs } from '../../postgres/timeouts.ts';
import { requireConfirmedOn } from '../../changelog/index.pg.ts';
import { fill } from './fill.pg.ts';
import { NodeSink, type NodeSinkOptions } from './node-sink.pg.ts';
import { NodeSource, type BatchLimit, type NodeSourceOptions } from './node-source.pg.ts';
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
  readonly limiters?: Limiters | undefined;
}

const answerWithinMs = 60_000;
/** A bulk load is tried if the target lacks at least this fraction of a batch. */
const lackingShare = 0.75;
const pageKeysMax = 50_000;
/** After this many bulk loads that made no progress, the rest of the collection is merged. */
const vainFillsMax = 3;
/** Each page of a bulk load takes about eight round trips to the source, one after the other. */
const fillRoundTripMsMax = 75;

interface Range {
  readonly collection: string;
  /** Default: the last shard of the collection. */
  readonly lastShard?: number | undefined;
  /** A connection to the target. With it, only the states that the target lacks are read. */
  readonly lackedBy?: pg.Client | undefined;
}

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

  /** Copies the keys of a collection in the order of shards and keys, starting at `place`. */
  from(
    collection: string,
    place: StatePlace,
    range: Omit<Range, 'collection'> = {},
  ): AsyncGenerator<CopyStep> {
    return this.#copy({ collection, ...range }, place);
  }

  async *keys(collection: string, keys: readonly KeyTexts[]): AsyncGenerator<CopyStep> {
    yield* copyStates((await this.#open(collection)).of(keys), this.#sink, this.#options);
  }

  /**
   * Begins by merging batches, and switches to a bulk load only if the target lacks most of a batch. So no load is
   * attempted for a small collection, or for a target that has the keys.
   */
  async *#copy(range: Range, start: StatePlace): AsyncGenerator<CopyStep> {
    const { collection, lastShard, lackedBy } = range;
    for (let place: StatePlace | null = start, vainFills = 0; place !== null;) {
      /** The size of the last batch if the target lacked most of it, or else 0. */
      let lacked = 0;
      const stops = (): boolean => lacked > 0 && vainFills < vainFillsMax && !this.#isLinkTheLimit;
      const batches = (await this.#open(collection, { lackedBy, stops })).from(place, lastShard);
      for await (const step of copyStates(batches, this.#sink, this.#options)) {
        if (step.read > 0) lacked = step.written >= lackingShare * (step.read + step.skipped) ? step.read : 0;
        place = step.next;
        yield step;
      }
      if (place === null || lacked === 0) continue;
      vainFills += 1;
      for await (const step of this.#fill(range, place, lacked)) {
        place = step.next;
        vainFills = 0;
        yield step;
      }
    }
  }

  async *#fill({ collection, lastShard }: Range, place: StatePlace, first: number): AsyncGenerator<CopyStep> {
    const { target, signal, keysPerSecond: perSecond = Infinity, copied = false } = this.#options;
    const keys = { first, max: Math.min(pageKeysMax, perSecond) };
    const options = {
      from: this.client,
      session: await this.#sink.session(),
      collection,
      lastShard,
      keys,
      copied,
    };
    const startedMs = monotonicMs();
    let done = 0;
    let spentBytes = bytesReadBy(this.client);
    for await (const { loaded, left, next } of fill(options, place)) {
      this.#limiter?.spend(bytesReadBy(this.client) - spentBytes);
      countRowByRow(target.name, 'copy', loaded);
      let step: CopyStep = { ...noStep, read: loaded, written: loaded, next };
      if (left.length > 0)
        for await (const merged of this.keys(collection, left)) step = addSteps(step, merged);
      yield step;
      done = done + loaded + left.length;
      spentBytes = bytesReadBy(this.client);
      if (perSecond < Infinity) await keepRate({ done, startedMs, perSecond }, signal);
      signal.throwIfAborted();
      if (this.#isLinkTheLimit) return;
    }
  }

  /** If so, merging is better than a bulk load: its batches are read ahead, and use the link evenly. */
  get #isLinkTheLimit(): boolean {
    return (
      this.#limiter?.askBytesMax != null || roundTripMs(this.#options.source.address) > fillRoundTripMsMax
    );
  }

  get #limiter(): Limiter | undefined {
    const { limiters, source, target } = this.#options;
    return limiters?.of(source.number, target.number);
  }

  #open(collection: string, more: Pick<NodeSourceOptions, 'lackedBy' | 'stops'> = {}): Promise<NodeSource> {
    const { signal, limit, keysPerSecond } = this.#options;
    const limiter = this.#limiter;
    return NodeSource.open(this.client, collection, {
      limit,
      keysPerSecond,
      ...more,
      backpressure: limiter === undefined ? undefined : { limiter, signal },
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#sink.close();
    await closeClient(this.client);
  }
}

const noStep = { read: 0, written: 0, skipped: 0, conflicts: 0, rowless: [], refused: [], waiting: [] };

const addSteps = (sum: CopyStep, step: CopyStep): CopyStep => ({
  next: sum.next,
  read: sum.read + step.read,
  written: sum.written + step.written,
  skipped: sum.skipped + step.skipped,
  conflicts: sum.conflicts + step.conflicts,
  rowless: [...sum.rowless, ...step.rowless],
  refused: [...sum.refused, ...step.refused],
  waiting: [...sum.waiting, ...step.waiting],
});
