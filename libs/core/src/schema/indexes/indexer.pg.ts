/**
 * The loop `indexer` of a replicator. It maintains the asynchronous vector indexes of one node
 * (collections/vector-index.ts).
 *
 * An edition is one build of an index: an HNSW graph, and a tail of new entries that are not yet in the graph. It
 * goes through the steps below. Each step is short and is stored, so the collections take turns, and a crash loses
 * little. Only the build of a graph is long. The build has a connection of its own, and only one build runs at a time.
 * 1. The edition is created, and the triggers begin to write to it.
 * 2. When the writers that knew only the old triggers have ended, the rows are copied into its table.
 * 3. Its graph is built. Then it serves searches, and the previous edition is retired.
 * 4. Entries move from its tail into its graph, until a new edition is cheaper (tail-plan.ts).
 * 5. It is retired. When the writers whose triggers still wrote to it have ended, it is dropped.
 */
import type pg from 'pg';
import { readCollection } from '../../collections/catalog.pg.ts';
import { tableNameOf } from '../../collections/definition.ts';
import { codeBytes, dropEditionSql, tailTable } from '../../collections/vector-index.ts';
import { backoffMs } from '../../platform/backoff.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { every, until, type Schedule } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isKind, isLockConflict, isStatementError, isTemporary } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { listLockHolders } from '../../postgres/lock-holders.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import {
  beginEdition,
  buildGraph,
  fillBatch,
  hasIndexWorkSql,
  checkLarge,
  linkBatch,
  listIndexed,
  listRetired,
  readTail,
  recount,
  remeasure,
  retireEditions,
  saveProgress,
  type Indexed,
  type State,
} from './editions.pg.ts';
import { indexedRowsMin, planTail, type Tail } from './tail-plan.ts';

/** The lock timeout is short, because users queue behind a waiting lock request. It is also below deadlock_timeout. */
const lockWithinMs = 100;
/**
 * How long one collection may copy rows, or move entries into its graph, before the indexer moves on to the next one.
 */
const turn = { everyMs: 0, withinMs: 500 };
const searchedForMs = 60_000;
const afterFailures = { firstMs: 10_000, maxMs: 1_800_000 };

export interface IndexerOptions {
  readonly node: NodeAddress;
  readonly logger: Logger;
  /** Called when a new graph begins to serve searches. */
  readonly onBuilt?: (collection: string) => void;
}

/** Runs until the signal aborts or a connection fails. */
export function runIndexer(options: IndexerOptions, schedule: Schedule): Promise<void> {
  const { node } = options;
  const { signal, everyMs } = schedule;
  return NodeLock.hold(node, 'indexer', schedule, async (lock) => {
    await using checks = WorkChecks.on(node);
    await using indexer = new Indexer(options, lock);
    const hasWork = async (): Promise<boolean> => indexer.hasWork || checks.isAny(hasIndexWorkSql);
    const whileThereIsWork = async (client: pg.Client): Promise<void> => {
      await lock.join(client);
      await client.query(`set lock_timeout = ${lockWithinMs}; set statement_timeout = 0; set jit = off`);
      const idle = new AbortController();
      await every({ ...schedule, signal: AbortSignal.any([signal, idle.signal]) }, async () => {
        if (await indexer.round(client)) return 0;
        if (!(await hasWork())) idle.abort();
        return everyMs;
      });
    };
    try {
      await every(schedule, async () => {
        if (await hasWork())
          await withConnection(node, { application: 'pgquorum indexer', signal }, whileThereIsWork);
      });
    } catch (cause) {
      if (!signal.aborted) throw cause;
    }
  });
}

/** How an edition is written and searched, computed from two readings of its counters. */
interface Use {
  readonly atMs: number;
  readonly appended: number;
  readonly searches: number;
  readonly rowsPerS: number;
  readonly searchedAtMs: number;
}

interface Build {
  readonly number: number;
  readonly cancel: AbortController;
  readonly ended: Promise<void>;
  outcome?: { readonly failure: unknown } | 'built';
}

class Indexer implements AsyncDisposable {
  readonly #options: IndexerOptions;
  readonly #lock: NodeLock;
  readonly #uses = new Map<number, Use>();
  /** `<step> <edition>` -> the writers that the step waits for, and the last entry number drawn before the wait. */
  readonly #awaited = new Map<string, { readonly writers: readonly string[]; readonly appended: number }>();
  /** Collection -> how often it has failed since its last new graph, and when it may begin an edition again. */
  readonly #failures = new Map<
    string,
    { readonly count: number; readonly retryAtMs: number; readonly source: string }
  >();
  /** Retired editions that could not be dropped. The failure is logged only once for each. */
  readonly #undropped = new Set<number>();
  readonly #ended = new AbortController();
  #build: Build | null = null;
  #client!: pg.Client;
  /**
   * True until one round has ended without a lock conflict. Until then, `#isLarge` also reads the tables, because a
   * crash may have reset their statistics.
   */
  #isFirst = true;
  #metLock = false;

  constructor(options: IndexerOptions, lock: NodeLock) {
    this.#options = options;
    this.#lock = lock;
  }

  /** Whether the indexer has work that `hasIndexWorkSql` cannot see in the database. */
  get hasWork(): boolean {
    return this.#isFirst || this.#build !== null;
  }

  /** Does one step for each collection. Returns true if a collection has more work that can be done without a pause. */
  async round(client: pg.Client): Promise<boolean> {
    this.#client = client;
    const all = await listIndexed(client);
    const build = this.#build;
    if (
      build !== null &&
      !all.some(({ editions }) => editions.some((edition) => edition.number === build.number))
    ) {
      build.cancel.abort();
      if (build.outcome !== undefined) this.#build = null;
    }
    // Drop retired editions first, because that frees disk space.
    await this.#dropRetired();
    let goesOn = false;
    this.#metLock = false;
    for (const indexed of all) goesOn = (await this.#turn(indexed)) || goesOn;
    this.#isFirst &&= this.#metLock;
    return goesOn;
  }

  async #turn(indexed: Indexed): Promise<boolean> {
    const { name, editions, isWanted, isReplaced, hasVectors, vectors, wanted, problem } = indexed;
    const obsolete = editions.filter(
      (edition) =>
        isReplaced ||
        !hasVectors ||
        edition.state === 'abandoned' ||
        (!isWanted && edition.state !== 'ready') ||
        !isFor(edition, edition.state === 'ready' ? vectors : wanted),
    );
    if (obsolete.length > 0)
      return (await this.#guarded(indexed, [], () => retireEditions(this.#client, name, obsolete))) ?? false;
    if (!hasVectors) {
      const { column, vectorType, dimension } = vectors;
      await this.#setProblem(
        indexed,
        `the table has no column ${column} of type ${vectorType}(${dimension}) any more`,
      );
      return false;
    }
    const serving = editions.find(({ state }) => state === 'ready');
    const next = editions.find(({ state }) => state !== 'ready');
    const tended =
      serving === undefined
        ? { goesOn: false, rebuilds: false }
        : await this.#guarded(indexed, [serving], () => this.#maintain(indexed, serving, next));
    const hasMoved = await this.#guarded(indexed, [], async () => {
      if (next !== undefined)
        return next.state === 'filling' ? this.#fill(indexed, next) : this.#finishBuild(indexed, next);
      if (!isWanted || !this.#mayBegin(indexed)) return false;
      const isDue =
        serving === undefined
          ? await this.#isLarge(indexed)
          : tended?.rebuilds === true || serving.source !== indexed.source;
      if (isDue) return beginEdition(this.#client, indexed);
      if (problem !== null && tended !== null) await this.#setProblem(indexed, null);
      return false;
    });
    return hasMoved === true || tended?.goesOn === true;
  }

  /**
   * Runs `work`, and returns null after an error, so that one collection does not hold up the others. An unfinished
   * edition is then retired, because it may be what fills the disk. The editions in `used` are retired too,
   * unless the error is temporary: writers would soon fail on them as well.
   */
  async #guarded<T>(indexed: Indexed, used: readonly State[], work: () => Promise<T>): Promise<T | null> {
    const { name, problem, editions, source } = indexed;
    try {
      return await work();
    } catch (cause) {
      if (!isStatementError(cause)) throw cause;
      this.#metLock ||= isLockConflict(cause);
      if (isLockConflict(cause)) return null;
      // The collection may have been dropped or changed during this step.
      if ((await listIndexed(this.#client)).find((collection) => collection.name === name)?.source !== source)
        return null;
      const { message } = cause as Error;
      if (this.#mayBegin(indexed)) {
        const count = this.#failures.get(name)?.count ?? 0;
        this.#failures.set(name, {
          count: count + 1,
          retryAtMs: monotonicMs() + backoffMs(afterFailures, count),
          source,
        });
        if (message !== problem)
          this.#options.logger.error({ collection: name, err: cause }, 'a vector index cannot be maintained');
      }
      const passes = isTemporary(cause) || isKind(cause, 'unwritable');
      const retired = [...editions.filter(({ state }) => state !== 'ready'), ...(passes ? [] : used)];
      if (retired.length > 0) await retireEditions(this.#client, name, retired).catch(unlessRefused);
      await this.#setProblem(indexed, message);
      return null;
    }
  }

  async #setProblem({ name, problem }: Indexed, text: string | null): Promise<void> {
    if (text === problem) return;
    const sql = 'update pgquorum.collection set index_problem = $2 where name = $1';
    await this.#client.query(sql, [name, text]).catch(unlessRefused);
  }

  /** False during the backoff after a failure. A change of the index options ends the backoff. */
  #mayBegin({ name, source }: Indexed): boolean {
    const failed = this.#failures.get(name);
    return failed?.source !== source || monotonicMs() >= failed.retryAtMs;
  }

  async #isLarge({ name, estimatedRows }: Indexed): Promise<boolean> {
    return estimatedRows >= indexedRowsMin || (this.#isFirst && checkLarge(this.#client, name));
  }

  /**
   * Polls for the end of the transactions that were writing to the table at the first call for `step`. Returns null
   * while one of them runs. Then returns the `appended` of that first call, and the next call starts a new wait.
   */
  async #afterWriters(step: string, table: string, appended = 0): Promise<number | null> {
    const awaited = this.#awaited.get(step);
    const writers = await listLockHolders(this.#client, {
      table,
      mode: 'RowExclusiveLock',
      among: awaited?.writers ?? null,
    });
    const before = awaited?.appended ?? appended;
    if (writers.length > 0) this.#awaited.set(step, { writers, appended: before });
    else this.#awaited.delete(step);
    return writers.length > 0 ? null : before;
  }

  async #fill({ name }: Indexed, initial: State): Promise<boolean> {
    const table = (await readCollection(this.#client, name))?.table;
    if (table === undefined) return false;
    const hasOlderWriters = async (): Promise<boolean> =>
      (await this.#afterWriters(`fill ${initial.number}`, quoteTable(tableNameOf(table)))) === null;
    if (initial.filledTo === null && (await hasOlderWriters())) return false;
    let edition = initial;
    await until(
      async () => (edition = await fillBatch(this.#client, table, edition)).state !== 'filling',
      turn,
    );
    return true;
  }

  /** Starts the build, and lets the edition serve searches when the build has ended. */
  async #finishBuild(indexed: Indexed, edition: State): Promise<boolean> {
    const { name, editions } = indexed;
    const { number, quantization, rows } = edition;
    if (edition.hasGraph && !isFor(edition, indexed.vectors)) {
      // This edition serves only after the switch to its embedding model. Until then, other collections may build.
      if (this.#build?.number === number && this.#build.outcome !== undefined) this.#build = null;
      return false;
    }
    this.#build ??= this.#startBuild(indexed, edition);
    const { outcome } = this.#build;
    if (this.#build.number !== number || outcome === undefined) return false;
    if (outcome !== 'built') {
      this.#build = null;
      if (!hasCondition(outcome.failure, 'query_canceled')) throw outcome.failure;
      this.#options.logger.warn(
        { collection: name },
        'the build of a vector index gave way to a statement that waited for it, and begins again',
      );
      return false;
    }
    if (!isFor(edition, indexed.vectors)) return true;
    const older = editions.filter((candidate) => candidate !== edition);
    if (!(await retireEditions(this.#client, name, older, edition))) return false;
    this.#build = null;
    this.#failures.delete(name);
    this.#options.logger.info({ collection: name, rows, quantization }, 'built a vector index');
    this.#options.onBuilt?.(name);
    return true;
  }

  #startBuild({ definition }: Indexed, edition: State): Build {
    const { node } = this.#options;
    const cancel = new AbortController();
    const connection = { application: 'pgquorum index build', signal: this.#ended.signal };
    const ended = withConnection(node, connection, async (client) => {
      await this.#lock.join(client);
      await buildGraph(client, definition, edition, { node, cancelIfBlocking: cancel.signal });
    }).then(
      () => void (build.outcome = 'built'),
      (failure: unknown) => void (build.outcome = { failure }),
    );
    const build: Build = { number: edition.number, cancel, ended };
    return build;
  }

  /**
   * Moves waiting entries from the tail into the graph, advances the watermark, and finds out whether a new edition
   * is due.
   */
  async #maintain(
    indexed: Indexed,
    stored: State,
    next: State | undefined,
  ): Promise<{ readonly goesOn: boolean; readonly rebuilds: boolean }> {
    const client = this.#client;
    const edition = stored.needsCount ? await recount(client, indexed, stored) : stored;
    const { number, appended, watermark, rows, measuredRows } = edition;
    const waiting = appended > watermark ? (await readTail(client, edition)).waiting : 0;
    const { links, rebuilds, isLoading, waitingMax } = planTail({
      ...this.#describe(indexed, edition, next),
      waiting,
    });
    const goesOn = links && !(await until(() => linkBatch(client, indexed, edition), turn));
    if (appended > watermark || waitingMax !== edition.waitingMax) {
      // Check the writers before reading the tail. A writer locks the tail before it draws an entry number, and unlocks
      // it after its commit. So when the writers have ended, all their entries are visible.
      const ended = (await this.#afterWriters(`link ${number}`, tailTable(number), appended)) ?? watermark;
      const tail = await readTail(client, edition);
      await saveProgress(client, edition, {
        watermark: Math.max(watermark, Math.min(ended, tail.first - 1)),
        linked: tail.appended - tail.waiting,
        waitingMax,
      });
    }
    const hasDoubled = rows >= 2 * Math.max(measuredRows, indexedRowsMin);
    const measures = hasDoubled && next === undefined && !isLoading && !rebuilds;
    return { goesOn, rebuilds: measures ? await remeasure(client, indexed, edition) : rebuilds };
  }

  #describe(indexed: Indexed, edition: State, next: State | undefined): Omit<Tail, 'waiting'> {
    const { definition, buildBytes, isWanted } = indexed;
    const { rowsPerS, searchedAtMs } = this.#useOf(edition);
    const bytes = codeBytes(edition.vectors, edition.quantization);
    const links = 'm' in definition.index ? definition.index.m : 16;
    const isStalled = next === undefined ? !isWanted || !this.#mayBegin(indexed) : this.#isStalled(next);
    return {
      rows: edition.rows,
      entries: edition.entries,
      codeBytes: bytes,
      buildEntriesMax: buildBytes / (bytes + 200 + 32 * links),
      rowsPerS,
      isSearched: monotonicMs() - searchedAtMs < searchedForMs,
      next: isStalled ? 'stalled' : next === undefined ? 'none' : 'working',
    };
  }

  /**
   * Measures how fast entries are appended, and when the graph was last searched. The first call has no earlier sample,
   * so it assumes an infinite rate if entries wait in the tail.
   */
  #useOf({ number, appended, linked, searches }: State): Use {
    const before = this.#uses.get(number);
    const atMs = monotonicMs();
    if (before !== undefined && atMs - before.atMs < 900) return before;
    const first = appended > linked ? Infinity : 0;
    const rowsPerS =
      before === undefined ? first : (1000 * (appended - before.appended)) / (atMs - before.atMs);
    const searchedAtMs = searches === (before?.searches ?? 0) ? (before?.searchedAtMs ?? -Infinity) : atMs;
    const use = { atMs, appended, searches, rowsPerS, searchedAtMs };
    this.#uses.set(number, use);
    return use;
  }

  #isStalled({ number, state, buildWaits }: State): boolean {
    if (state === 'filling') return this.#awaited.has(`fill ${number}`);
    return buildWaits || (this.#build !== null && this.#build.number !== number);
  }

  async #dropRetired(): Promise<void> {
    for (const { number, relation } of await listRetired(this.#client)) {
      if ((await this.#afterWriters(`drop ${number}`, relation)) === null) continue;
      await this.#client.query(dropEditionSql(number)).catch((cause: unknown) => {
        unlessRefused(cause);
        if (isLockConflict(cause) || this.#undropped.has(number)) return;
        this.#undropped.add(number);
        this.#options.logger.warn({ err: cause, edition: number }, 'an old vector index cannot be dropped');
      });
      this.#uses.delete(number);
      for (const step of ['fill', 'link']) this.#awaited.delete(`${step} ${number}`);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ended.abort();
    await this.#build?.ended;
  }
}

const isFor = ({ vectors }: State, wanted: State['vectors']): boolean =>
  JSON.stringify(vectors) === JSON.stringify(wanted);

/**
 * Ignores an error of a statement, such as a lock timeout, a full disk or a read-only server. A later round tries
 * again.
 */
function unlessRefused(cause: unknown): void {
  if (!isStatementError(cause)) throw cause;
}
