/**
 * The loop `indexer` of a replicator. It maintains the asynchronous vector indexes of one node
 * (collections/vector-index.ts).
 *
 * A generation goes through these steps. Each is short and is stored, so the collections take turns, and a crash loses
 * little. Only the build of a graph is long. It has a connection of its own, and there is one at a time.
 * 1. It is created, and the triggers begin to write to it.
 * 2. When the writers that knew only the old triggers have ended, the rows are copied into its table.
 * 3. Its graph is built. Then it serves, and the generation before it is retired.
 * 4. Entries move from its tail into its graph, until a new generation is cheaper (tail-plan.ts).
 * 5. It is retired. When the writers that still knew it have ended, it is dropped.
 */
import type pg from 'pg';
import { readCollection } from '../../collections/catalog.pg.ts';
import { tableNameOf } from '../../collections/definition.ts';
import { dropGenerationStatements, tailTable } from '../../collections/vector-index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { every, until, type Schedule } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isLockConflict, isStatementError } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { runAll } from '../tables/own-tables.pg.ts';
import {
  beginGeneration,
  buildGraph,
  fillBatch,
  hasIndexWorkSql,
  hasManyRows,
  linkBatch,
  listIndexed,
  listRetired,
  listWriters,
  readTail,
  recount,
  remeasure,
  retireGenerations,
  saveProgress,
  type Indexed,
  type State,
} from './generations.pg.ts';
import { codeBytes, indexedRowsMin, planTail, type Tail } from './tail-plan.ts';

/** Users have to wait behind a lock request that waits. This is also shorter than the search for deadlocks. */
const lockWithinMs = 100;
/** One collection fills or links for this time, and then the next one has its turn. */
const turn = { everyMs: 0, withinMs: 500 };
const busyRowsPerS = 100;
const searchedForMs = 60_000;
const afterProblemMs = 30_000;

export interface IndexerOptions {
  readonly node: NodeAddress;
  readonly logger: Logger;
  /** Called when a new graph serves. */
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

/** The use of a generation, from two readings of its counters. */
interface Use {
  readonly atMs: number;
  readonly appended: number;
  readonly searches: number;
  readonly isBusy: boolean;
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
  /** `<step> <generation>` -> the writers that it waits for, and the last number that was drawn before. */
  readonly #awaited = new Map<string, { readonly writers: readonly string[]; readonly appended: number }>();
  /** Collection -> the earliest time for a new generation, after a failure. */
  readonly #retryAtMs = new Map<string, number>();
  /** Collections that were found small. The statistics are lost in a crash, so they do not show every large one. */
  #small = new Set<string>();
  readonly #ended = new AbortController();
  #build: Build | null = null;
  #client!: pg.Client;
  #isFirst = true;

  constructor(options: IndexerOptions, lock: NodeLock) {
    this.#options = options;
    this.#lock = lock;
  }

  /** Work that the database does not show. */
  get hasWork(): boolean {
    return this.#isFirst || this.#build !== null;
  }

  /** Gives each collection a turn. Returns true if one can go on at once. */
  async round(client: pg.Client): Promise<boolean> {
    this.#client = client;
    const all = await listIndexed(client);
    const build = this.#build;
    if (
      build !== null &&
      !all.some(({ generations }) => generations.some((one) => one.number === build.number))
    ) {
      build.cancel.abort();
      if (build.outcome !== undefined) this.#build = null;
    }
    let goesOn = false;
    for (const indexed of all) goesOn = (await this.#guarded(indexed)) || goesOn;
    await this.#dropRetired();
    this.#small = new Set(all.map(({ name }) => name).filter((name) => this.#small.has(name)));
    this.#isFirst = false;
    return goesOn;
  }

  /** An error of one collection does not hold up the others. */
  async #guarded(indexed: Indexed): Promise<boolean> {
    const { name, problem, generations } = indexed;
    const unfinished = generations.filter(({ state }) => state !== 'ready');
    const setProblem = (text: string | null): Promise<unknown> =>
      this.#client
        .query('update pgquorum.collection set index_problem = $2 where name = $1', [name, text])
        .catch(unlessLocked);
    try {
      const goesOn = await this.#turn(indexed);
      if (problem !== null && this.#mayBegin(name) && unfinished.length === 0 && !goesOn)
        await setProblem(null);
      return goesOn;
    } catch (cause) {
      if (isLockConflict(cause)) return false;
      if (!isStatementError(cause)) throw cause;
      // The collection may have been dropped or changed during its turn.
      const now = (await listIndexed(this.#client)).find((one) => one.name === name);
      if (now?.source !== indexed.source) return false;
      const { message } = cause as Error;
      if (message !== problem)
        this.#options.logger.error({ collection: name, err: cause }, 'a vector index cannot be maintained');
      this.#retryAtMs.set(name, monotonicMs() + afterProblemMs);
      // An unfinished generation may be what fills the disk, and every write pays for it.
      if (unfinished.length > 0) await retireGenerations(this.#client, name, unfinished).catch(unlessLocked);
      if (message !== problem) await setProblem(message);
      return false;
    }
  }

  #mayBegin(name: string): boolean {
    if (monotonicMs() >= (this.#retryAtMs.get(name) ?? 0)) this.#retryAtMs.delete(name);
    return !this.#retryAtMs.has(name);
  }

  async #turn(indexed: Indexed): Promise<boolean> {
    const { name, generations, isWanted, isReplaced, source } = indexed;
    const obsolete = generations.filter(
      ({ state, vectors }) =>
        isReplaced ||
        (!isWanted && state !== 'ready') ||
        JSON.stringify(vectors) !== JSON.stringify(indexed.vectors),
    );
    if (obsolete.length > 0) return retireGenerations(this.#client, name, obsolete);
    const serving = generations.find(({ state }) => state === 'ready');
    const next = generations.find(({ state }) => state !== 'ready');
    const { goesOn, rebuilds } =
      serving === undefined
        ? { goesOn: false, rebuilds: next === undefined && (await this.#isLarge(indexed)) }
        : await this.#tend(indexed, serving, next);
    if (next?.state === 'filling') return (await this.#fill(indexed, next)) || goesOn;
    if (next !== undefined) return (await this.#finishBuild(indexed, next)) || goesOn;
    const begins = isWanted && (rebuilds || (serving?.source ?? source) !== source) && this.#mayBegin(name);
    return (begins && (await beginGeneration(this.#client, indexed))) || goesOn;
  }

  async #isLarge({ name, estimatedRows }: Indexed): Promise<boolean> {
    if (estimatedRows >= indexedRowsMin) return true;
    if (!this.#small.has(name) && !(await hasManyRows(this.#client, name))) this.#small.add(name);
    return !this.#small.has(name);
  }

  /**
   * Lists the writers of the table at the first call for a step. Returns null until they have all ended. Then it
   * returns the `appended` of that first call, and the next call begins again.
   */
  async #afterWriters(step: string, table: string, appended = 0): Promise<number | null> {
    const awaited = this.#awaited.get(step);
    const writers = await listWriters(this.#client, table, awaited?.writers ?? null);
    const before = awaited?.appended ?? appended;
    if (writers.length > 0) this.#awaited.set(step, { writers, appended: before });
    else this.#awaited.delete(step);
    return writers.length > 0 ? null : before;
  }

  async #fill({ name }: Indexed, given: State): Promise<boolean> {
    const table = (await readCollection(this.#client, name))?.table;
    if (table === undefined) return false;
    const hasOlderWriters = async (): Promise<boolean> =>
      (await this.#afterWriters(`fill ${given.number}`, quoteTable(tableNameOf(table)))) === null;
    if (given.filledTo === null && (await hasOlderWriters())) return false;
    let generation = given;
    await until(
      async () => (generation = await fillBatch(this.#client, table, generation)).state !== 'filling',
      turn,
    );
    return true;
  }

  /** Starts the build, and lets the generation serve when that has ended. */
  async #finishBuild(indexed: Indexed, generation: State): Promise<boolean> {
    const { name, generations } = indexed;
    const { number, quantization, rows } = generation;
    this.#build ??= this.#startBuild(indexed, generation);
    const { outcome } = this.#build;
    if (this.#build.number !== number || outcome === undefined) return false;
    if (outcome !== 'built') {
      this.#build = null;
      // The build has given way to somebody who waited for its table.
      if (hasCondition(outcome.failure, 'query_canceled')) return false;
      throw outcome.failure;
    }
    const older = generations.filter((one) => one !== generation);
    if (!(await retireGenerations(this.#client, name, older, generation))) return false;
    this.#build = null;
    this.#options.logger.info({ collection: name, rows, quantization }, 'built a vector index');
    this.#options.onBuilt?.(name);
    return true;
  }

  #startBuild({ definition }: Indexed, generation: State): Build {
    const { node } = this.#options;
    const cancel = new AbortController();
    const connection = { application: 'pgquorum index build', signal: this.#ended.signal };
    const ended = withConnection(node, connection, async (client) => {
      await this.#lock.join(client);
      await buildGraph(client, definition, generation, { node, cancelIfBlocking: cancel.signal });
    }).then(
      () => void (build.outcome = 'built'),
      (failure: unknown) => void (build.outcome = { failure }),
    );
    const build: Build = { number: generation.number, cancel, ended };
    return build;
  }

  /** Links waiting entries, moves the watermark, and finds out whether a new generation is due. */
  async #tend(
    indexed: Indexed,
    given: State,
    next: State | undefined,
  ): Promise<{ readonly goesOn: boolean; readonly rebuilds: boolean }> {
    const client = this.#client;
    const generation = given.needsCount ? await recount(client, indexed, given) : given;
    const { number, appended, watermark, rows, measuredRows } = generation;
    const waiting = appended > watermark ? (await readTail(client, generation)).waiting : 0;
    const { links, rebuilds, isLoading, waitingMax } = planTail({
      ...this.#describe(indexed, generation, next),
      waiting,
    });
    const goesOn = links && !(await until(() => linkBatch(client, indexed, generation), turn));
    if (appended > watermark || waitingMax !== generation.waitingMax) {
      // The order matters. A writer locks the tail before it draws a number, and unlocks it after its commit.
      const ended = (await this.#afterWriters(`link ${number}`, tailTable(number), appended)) ?? watermark;
      const tail = await readTail(client, generation);
      await saveProgress(client, generation, {
        watermark: Math.max(watermark, Math.min(ended, tail.first - 1)),
        linked: tail.appended - tail.waiting,
        waitingMax,
      });
    }
    const hasDoubled = rows >= 2 * Math.max(measuredRows, indexedRowsMin);
    const measures = hasDoubled && next === undefined && !isLoading && !rebuilds;
    return { goesOn, rebuilds: measures ? await remeasure(client, indexed, generation) : rebuilds };
  }

  #describe(indexed: Indexed, generation: State, next: State | undefined): Omit<Tail, 'waiting'> {
    const { name, definition, buildBytes, isWanted } = indexed;
    const { isBusy, searchedAtMs } = this.#useOf(generation);
    const bytes = codeBytes(generation.vectors, generation.quantization);
    const links = 'm' in definition.index ? definition.index.m : 16;
    const isStalled = next === undefined ? !isWanted || !this.#mayBegin(name) : this.#isStalled(next);
    return {
      rows: generation.rows,
      entries: generation.entries,
      codeBytes: bytes,
      buildEntriesMax: buildBytes / (bytes + 200 + 32 * links),
      isBusy,
      isSearched: monotonicMs() - searchedAtMs < searchedForMs,
      next: isStalled ? 'stalled' : next === undefined ? 'none' : 'working',
    };
  }

  /** At the first reading, a tail that has entries counts as busy. */
  #useOf({ number, appended, linked, searches }: State): Use {
    const [before, atMs] = [this.#uses.get(number), monotonicMs()];
    if (before !== undefined && atMs - before.atMs < 900) return before;
    const isBusy =
      before === undefined
        ? appended > linked
        : (1000 * (appended - before.appended)) / (atMs - before.atMs) >= busyRowsPerS;
    const searchedAtMs = searches === (before?.searches ?? 0) ? (before?.searchedAtMs ?? -Infinity) : atMs;
    const use = { atMs, appended, searches, isBusy, searchedAtMs };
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
      await runAll(this.#client, dropGenerationStatements(number)).catch(unlessLocked);
      this.#uses.delete(number);
      for (const step of ['fill', 'link']) this.#awaited.delete(`${step} ${number}`);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ended.abort();
    await this.#build?.ended;
  }
}

/** The next round tries again. */
function unlessLocked(cause: unknown): void {
  if (!isLockConflict(cause)) throw cause;
}
