/**
 * The loop `indexer` of a replicator. It maintains the asynchronous vector indexes of one node
 * (tables/vector-index.ts).
 *
 * An edition goes through these steps. Each step is stored, so the collections take turns, and a crash loses little.
 * 1. The edition is created, and the triggers begin to write to it.
 * 2. When the writers that knew only the old triggers have ended, the older rows get their entries.
 * 3. It serves searches, and the previous edition is retired.
 * 4. After many writes, its outdated entries are deleted, and its codes are measured again.
 * 5. It is retired. When the writers whose triggers still wrote to it have ended, it is dropped.
 */
import type pg from 'pg';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { tableNameOf } from '#core/tables/definition.ts';
import { dropEditionSql, indexedRowsMin, whyNoCodes } from '#core/tables/vector-index.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { every, until, type Schedule } from '#core/platform/loops.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isKind, isLockConflict, isStatementError, isTemporary } from '#core/postgres/classify.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { listLockOwners } from '#core/postgres/lock-owners.pg.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import {
  beginEdition,
  fillBatch,
  hasIndexWorkSql,
  listIndexed,
  listRetired,
  recount,
  remeasure,
  retireEditions,
  sweep,
  type Indexed,
  type State,
} from './editions.pg.ts';
import { checkLarge } from '#core/ddl/index.pg.ts';

/** The lock timeout is short, because users queue behind a waiting lock request. It is also below deadlock_timeout. */
const lockWithinMs = 100;
/** How long one collection may fill its log before the indexer moves on to the next one. */
const turn = { everyMs: 0, withinMs: 500 };
/** The log is swept when it has this many entries for each row. */
const entriesPerRowMax = 1.1;
const afterFailures = { firstMs: 10_000, maxMs: 1_800_000 };

export interface IndexerOptions {
  readonly node: NodeAddress;
  readonly logger: Logger;
  /** Called when a new edition begins to serve searches. */
  readonly onBuilt?: (collection: string) => void;
}

/** Runs until the signal aborts or a connection fails. */
export function runIndexer(options: IndexerOptions, schedule: Schedule): Promise<void> {
  const { node } = options;
  const { signal, everyMs } = schedule;
  return NodeLock.hold(node, 'indexer', schedule, async (lock) => {
    await using checks = WorkChecks.on(node);
    const indexer = new Indexer(options);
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

class Indexer {
  readonly #options: IndexerOptions;
  /** `<step> <edition>` -> the writers that the step waits for. */
  readonly #awaited = new Map<string, readonly string[]>();
  /** Collection -> how often it has failed since its last new edition, and when it may begin an edition again. */
  readonly #failures = new Map<
    string,
    { readonly count: number; readonly retryAtMs: number; readonly source: string }
  >();
  /** Retired editions that could not be dropped. The failure is logged only once for each. */
  readonly #undropped = new Set<number>();
  #client!: pg.Client;
  /**
   * True until one round has ended without a lock conflict. Until then, `#isLarge` also reads the tables, because a
   * crash may have reset their statistics.
   */
  #isFirst = true;
  #metLock = false;

  constructor(options: IndexerOptions) {
    this.#options = options;
  }

  /** Whether the indexer has work that `hasIndexWorkSql` cannot see in the database. */
  get hasWork(): boolean {
    return this.#isFirst;
  }

  /** Does one step for each collection. Returns true if a collection has more work that can be done without a pause. */
  async round(client: pg.Client): Promise<boolean> {
    this.#client = client;
    const all = await listIndexed(client);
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
    const maintained =
      serving && (await this.#guarded(indexed, [serving], () => this.#maintain(indexed, serving)));
    const hasMoved = await this.#guarded(indexed, [], async () => {
      if (next !== undefined)
        return next.state === 'filling' ? this.#fill(indexed, next) : this.#serve(indexed, next);
      if (!isWanted || !this.#mayBegin(indexed)) return false;
      const isDue = serving === undefined ? await this.#isLarge(indexed) : serving.source !== indexed.source;
      // A migration may have changed the column of an attached table since the index was chosen.
      const unserved = whyNoCodes(wanted);
      if (unserved !== null) {
        await this.#setProblem(indexed, `async does not serve ${unserved}; change the index to none`);
        return false;
      }
      if (isDue) return beginEdition(this.#client, indexed);
      if (problem !== null && maintained !== null) await this.#setProblem(indexed, null);
      return false;
    });
    return hasMoved === true;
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

  /** Whether one of the transactions still runs that were writing to the table at the first call for `step`. */
  async #hasOlderWriters(step: string, table: string): Promise<boolean> {
    const among = this.#awaited.get(step) ?? null;
    const writers = await listLockOwners(this.#client, { table, mode: 'RowExclusiveLock', among });
    if (writers.length > 0) this.#awaited.set(step, writers);
    else this.#awaited.delete(step);
    return writers.length > 0;
  }

  async #fill({ name }: Indexed, initial: State): Promise<boolean> {
    const table = (await readCollection(this.#client, name))?.table;
    if (table === undefined) return false;
    const rows = quoteTable(tableNameOf(table));
    if (initial.filledTo === null && (await this.#hasOlderWriters(`fill ${initial.number}`, rows)))
      return false;
    let edition = initial;
    await until(
      async () => (edition = await fillBatch(this.#client, table, edition)).state !== 'filling',
      turn,
    );
    return true;
  }

  /** Lets a filled edition serve searches. One for the next embedding model waits for the switch to that model. */
  async #serve({ name, editions, vectors }: Indexed, edition: State): Promise<boolean> {
    const older = editions.filter((candidate) => candidate !== edition);
    if (!isFor(edition, vectors) || !(await retireEditions(this.#client, name, older, edition))) return false;
    this.#failures.delete(name);
    this.#options.logger.info({ collection: name, rows: edition.rows }, 'built a vector index');
    this.#options.onBuilt?.(name);
    return true;
  }

  async #maintain(indexed: Indexed, stored: State): Promise<void> {
    const client = this.#client;
    const collection = stored.needsCount ? await readCollection(client, indexed.name) : null;
    if (collection === null) return;
    const edition = await recount(client, collection.table, stored);
    const { rows, entries, unmeasured } = edition;
    if (entries > entriesPerRowMax * rows) await sweep(client, collection.table, edition);
    if (rows >= indexedRowsMin && unmeasured >= rows / 2) await remeasure(client, collection, edition);
    // This comes last, so that work which a lock or a crash has interrupted is repeated.
    await client.query('update pgquorum.index_edition set writes = $2 where number = $1', [
      edition.number,
      indexed.writes,
    ]);
  }

  async #dropRetired(): Promise<void> {
    for (const { number, relation } of await listRetired(this.#client)) {
      if (await this.#hasOlderWriters(`drop ${number}`, relation)) continue;
      await this.#client.query(dropEditionSql(number)).catch((cause: unknown) => {
        unlessRefused(cause);
        if (isLockConflict(cause) || this.#undropped.has(number)) return;
        this.#undropped.add(number);
        this.#options.logger.warn({ err: cause, edition: number }, 'an old vector index cannot be dropped');
      });
      this.#awaited.delete(`fill ${number}`);
    }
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
