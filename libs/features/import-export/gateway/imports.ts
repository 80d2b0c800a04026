/**
 * Imports of any length, written block by block. A gateway serves a limited number at once. When it stops, they end
 * with an error.
 */
import type { OnModuleDestroy } from '@nestjs/common';
import { readyBlock, type BlockOptions } from '../imports/write-block.pg.ts';
import type { CollectionDirectory } from '#core/ddl/index.pg.ts';
import type { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { blockDigest, type Block, type BodyPart } from '../imports/blocks.ts';
import {
  checkIdempotencyKey,
  defaultTimeoutMs,
  positionsOf,
  tokenText,
  type TextEmbedder,
  type WriteContext,
  type WriteExecutor,
} from '#core/quorum/index.ts';
import { importBody, type ReadyBlock } from '../imports/import.ts';
import type { BlockOutcome, ImportProgress } from '../imports/progress.ts';
import type { ParseLine } from '../imports/line.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { retry, until } from '#core/platform/loops.ts';
import { integerParameter } from '#core/platform/requests/fields.ts';
import { monotonicMs, randomId, setTimer } from '#core/platform/runtime.ts';
import { TimeLeft } from '#core/platform/time-left.ts';
import { deadlineIn, within } from '#core/postgres/deadline.ts';
import { patiently } from '#core/postgres/session.pg.ts';
import type { GatewayMetrics } from '#host/gateway/metrics.ts';
import type { WriteCall } from '#host/gateway/serving/caller.ts';
import { endOf, OpenStreams } from '#host/gateway/serving/open-streams.ts';
import { writeContextOf } from '#host/gateway/serving/write-context.ts';

/** The number of concurrent imports is limited, because each one holds some blocks of rows in memory. */
const importsMax = 16;
/**
 * The time limit for writing one block, with all retries. It is longer than the default for a request, because no
 * client waits for a single block.
 */
const blockTimeoutMs = 60_000;
/** The import is ended if the client sends nothing for this time. */
const silenceMaxMs = 300_000;
const positionsPauseMs = 250;
/** When an import is aborted, for example by a shutdown, blocks that are being written get this time to finish. */
const endMs = 5000;

/** The progress as the caller sees it. */
export interface NamedProgress extends Omit<ImportProgress, 'names'> {
  /** The number of texts embedded so far, including those of lines that are not written yet. Absent while it is 0. */
  readonly embedded?: number;
  /** Only set if the length of the body is known. */
  readonly secondsLeft?: number;
  /**
   * A read with this token sees all imported rows, including those that an earlier try wrote. Only set in the report
   * with `done`. Null if a node does not report its WAL position.
   */
  readonly token?: string | null;
}

export interface ImportBody {
  readonly parts: AsyncIterable<BodyPart>;
  /** Parses the lines of `parts`. */
  readonly parse: ParseLine;
  /** Returns the fraction of the body that was read. Undefined if the length of the body is not known. */
  readonly share?: (() => number) | undefined;
}

export interface ImportCall extends Omit<WriteCall, 'body'> {
  readonly caller: WriteCall['caller'] & { readonly signal: AbortSignal };
}

export class ImportOperations implements OnModuleDestroy {
  readonly #parts: {
    readonly settings: Settings;
    readonly directory: CollectionDirectory;
    readonly executor: WriteExecutor;
    readonly router: ReplicaRouter;
    readonly metrics: GatewayMetrics;
    readonly embedders: TextEmbedder;
  };
  readonly #open = new OpenStreams({ of: 'imports', max: importsMax });

  constructor(parts: {
    settings: Settings;
    directory: CollectionDirectory;
    executor: WriteExecutor;
    router: ReplicaRouter;
    metrics: GatewayMetrics;
    embedders: TextEmbedder;
  }) {
    this.#parts = parts;
  }

  /**
   * Starts an import and returns its progress reports. Throws if the request is invalid. Later errors appear in the
   * reports, and the last report says whether the import is complete. The caller's signal must abort eventually, or the
   * import counts against `importsMax` forever.
   */
  open(
    name: string,
    { parts, parse, share }: ImportBody,
    { caller, options: { from: first, ...rawOptions }, idempotencyKey, isRetry, lease }: ImportCall,
  ): Promise<AsyncGenerator<NamedProgress, void>> {
    return this.#open.open(caller, async (signal) => {
      const from =
        first === undefined ? 0 : integerParameter('from', first, { min: 0, max: Number.MAX_SAFE_INTEGER });
      checkIdempotencyKey(idempotencyKey);
      const cut = new AbortController();
      signal.addEventListener('abort', () => setTimer(() => cut.abort(), endMs).unref(), { once: true });
      const options = { timeoutMs: blockTimeoutMs, ...rawOptions };
      // A resumed import counts as a retry, because the earlier attempt may have written some of the next lines.
      const keyed = { idempotencyKey, isRetry: from > 0 || isRetry };
      const call = { caller: { ...caller, signal: cut.signal }, options, ...keyed, lease, body: '' };
      await writeContextOf(this.#parts, name, 'upsert', call);
      let linesRead = 0;
      let embedded = 0;
      const onEmbedded = (): void => void (embedded += 1);
      const reports = importBody({
        from,
        body: (stopped) => partsOf(parts, AbortSignal.any([signal, stopped])),
        prepare: (block) => {
          linesRead = block.before + block.lines.length;
          return this.#prepare(name, block, { from, call, parse, onEmbedded });
        },
      });
      const linesAll = (): number | null => (share === undefined ? null : linesRead / share());
      return this.#named(name, { reports, linesAll, embedded: () => embedded }, signal);
    });
  }

  async *#named(
    collection: string,
    {
      reports,
      linesAll,
      embedded,
    }: {
      readonly embedded: () => number;
      readonly reports: AsyncGenerator<ImportProgress, void>;
      /** Estimates the total number of lines. Null if the length of the body is not known. */
      readonly linesAll: () => number | null;
    },
    signal: AbortSignal,
  ): AsyncGenerator<NamedProgress, void> {
    const left = new TimeLeft();
    for await (const { names, ...counts } of reports) {
      const report = { ...counts, ...(embedded() > 0 && { embedded: embedded() }) };
      const total = linesAll();
      const seconds = total === null ? null : left.seconds(report.line, total, monotonicMs());
      if (report.done)
        yield { ...report, token: tokenText(names ?? null) ?? (await this.#tokenOfAll(collection, signal)) };
      else yield seconds === null ? report : { ...report, secondsLeft: seconds };
    }
  }

  /**
   * Makes a read token from the WAL positions of all nodes, because any node may have written some of the rows,
   * possibly in an earlier try. Returns null if a node is joining, leaving or down. A node that is only busy is asked
   * again.
   */
  async #tokenOfAll(collection: string, signal: AbortSignal): Promise<string | null> {
    const { nodes, replicas } = this.#parts.router;
    const deadline = deadlineIn(defaultTimeoutMs, signal);
    const ask = async () =>
      nodes.full.some(({ isAside, breaker }) => isAside || breaker.endsWith('open'))
        ? 'away'
        : positionsOf(replicas, nodes.full, deadline);
    const positions = await until(ask, { everyMs: positionsPauseMs, deadline, reserveMs: 0 });
    return positions === null || positions === 'away'
      ? null
      : tokenText({ collection, writes: [], positions });
  }

  async #prepare(
    name: string,
    block: Block,
    { call, ...reading }: Pick<BlockOptions, 'from' | 'parse' | 'onEmbedded'> & { readonly call: WriteCall },
  ): Promise<ReadyBlock> {
    const digest = call.idempotencyKey === null ? '' : blockDigest(block);
    const context = (): Promise<WriteContext> =>
      retry(
        () => writeContextOf(this.#parts, name, 'upsert', call),
        patiently(deadlineIn(blockTimeoutMs, call.caller.signal)),
      );
    const contextOf = async (round: number): Promise<WriteContext> => {
      const { keyed, ...rest } = await context();
      if (keyed === null) return { ...rest, keyed, requestId: randomId() };
      const idempotencyKey = [keyed.idempotencyKey, block.before, round].join('\n');
      return { ...rest, keyed: { ...keyed, idempotencyKey, verb: 'import', body: digest } };
    };
    const { collection } = await context();
    const { executor, embedders } = this.#parts;
    const { tenant } = call.caller;
    const { ids, write } = await readyBlock({
      ...reading,
      executor,
      embedders,
      collection,
      tenant,
      block,
      contextOf,
    });
    return { ids, write: async () => this.#count(collection, await write()) };
  }

  #count({ name }: WriteContext['collection'], outcome: BlockOutcome): BlockOutcome {
    const { metrics } = this.#parts;
    for (let left = outcome.written; left > 0; left -= 1) metrics.countWrite(name, 'ok');
    for (const { error } of outcome.failures) metrics.countWrite(name, error.code);
    return outcome;
  }

  onModuleDestroy(): void {
    this.#open.end();
  }
}

/**
 * Yields the parts of the body as they arrive, and throws when the signal aborts. Does not close the body, because its
 * connection still has to carry the answer.
 */
async function* partsOf(body: AsyncIterable<BodyPart>, signal: AbortSignal): AsyncGenerator<BodyPart, void> {
  const parts = body[Symbol.asyncIterator]();
  for (;;) {
    if (signal.aborted) throw endOf(signal);
    const next = parts.next();
    const { done, value } = await within(deadlineIn(silenceMaxMs, signal), next).catch((cause: unknown) => {
      next.catch(() => undefined); // nobody waits for it any more
      if (signal.aborted) throw endOf(signal);
      throw hasCode(cause, 'timeout')
        ? new PgquorumError('timeout', `no data of the body arrived for ${silenceMaxMs} ms`)
        : cause;
    });
    if (done === true) return;
    yield value;
  }
}
