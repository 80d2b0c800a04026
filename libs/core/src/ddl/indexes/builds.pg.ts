/**
 * The loop `index-builds` of a replicator. It builds the indexes that another node has created concurrently. The replay
 * of that schema change has left them invalid (replication/apply/schema/indexes.pg.ts).
 *
 * Invariant: nobody waits long for a lock of a build. The build gives way, and begins again later. Otherwise writers
 * and replication would queue behind the statement that waits.
 */
import type pg from 'pg';
import { backoffMs } from '../../platform/backoff.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isConnectionError, isLockConflict } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { detectLostClient } from '../../postgres/connection-budget.pg.ts';
import type { TableName } from '../../postgres/identifier.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { monitored, reconcileIndexes } from './reconcile.pg.ts';
import type { WantedIndex } from './wanted.ts';

export interface IndexBuildOptions {
  readonly node: NodeAddress;
  readonly logger: Logger;
  /** Called with the number of indexes that the node has still to build. */
  readonly onCount: (unbuilt: number) => void;
}

interface Build {
  readonly index: number;
  /** Null if the index is valid or dropped, and only leftovers remain. */
  readonly name: string | null;
  readonly table: TableName;
  readonly owner: string;
  readonly searchPath: string;
  readonly leftovers: readonly string[];
  /** Whether another session builds an index of the table. */
  readonly isBusy: boolean;
}

interface Attempts {
  failures: number;
  interruptions: number;
  retryAtMs: number;
}

const afterFailures = { firstMs: 2000, maxMs: 600_000 };
/** Health reports a build that has given way so often. */
const interruptionsMax = 5;

const forgetSql = `delete from pgquorum.index_build b
  where b.index not in (select u.index from pgquorum.unbuilt_index u)
    and b.relation not in (select l.relation from pgquorum.leftover_index l)`;

const buildsSql = `select b.index, u.name, json_build_object('schema', n.nspname, 'name', r.relname) as "table",
    pg_get_userbyid(r.relowner) as owner, b.search_path as "searchPath",
    array(select l.name from pgquorum.leftover_index l where l.relation = r.oid) as leftovers,
    exists (select from pg_stat_progress_create_index p join pg_locks l on l.pid = p.pid
      where p.datname = current_database() and l.relation = r.oid) as "isBusy"
  from pgquorum.index_build b join pg_class r on r.oid = b.relation join pg_namespace n on n.oid = r.relnamespace
  left join pgquorum.unbuilt_index u on u.index = b.index order by not b.is_awaited, b.index`;

/** Runs until the signal aborts or a connection fails. */
export async function runIndexBuilds(options: IndexBuildOptions, schedule: Schedule): Promise<void> {
  const { node, onCount } = options;
  const { signal } = schedule;
  await using checks = WorkChecks.on(node);
  try {
    await every(schedule, async () => {
      if (!(await checks.isAny('exists (select from pgquorum.index_build)'))) return onCount(0);
      await NodeLock.hold(node, 'index builds', schedule, (lock) =>
        withConnection(node, { application: 'pgquorum index build', signal }, async (client) => {
          await lock.join(client);
          await client.query('set lock_timeout = 0; set statement_timeout = 0');
          // Without this process, the build would give way to nobody.
          detectLostClient(client);
          await new Builder(client, options, schedule).buildAll();
        }),
      );
    });
  } catch (cause) {
    if (!signal.aborted) throw cause;
  }
}

class Builder {
  readonly #client: pg.Client;
  readonly #options: IndexBuildOptions;
  readonly #schedule: Schedule;
  readonly #attempts = new Map<number, Attempts>();

  constructor(client: pg.Client, options: IndexBuildOptions, schedule: Schedule) {
    this.#client = client;
    this.#options = options;
    this.#schedule = schedule;
  }

  async buildAll(): Promise<void> {
    const { signal, everyMs } = this.#schedule;
    const done = new AbortController();
    await every({ ...this.#schedule, signal: AbortSignal.any([signal, done.signal]) }, async () => {
      await this.#client.query(forgetSql);
      const { rows } = await this.#client.query<Build>(buildsSql);
      this.#options.onCount(rows.filter(({ name }) => name !== null).length);
      if (rows.length === 0) done.abort();
      for (const build of rows) {
        const isDue = monotonicMs() >= (this.#attempts.get(build.index)?.retryAtMs ?? 0);
        // Leftovers do not wait for the next attempt, because they cost each write, and may refuse duplicates.
        if (build.isBusy || (!isDue && build.leftovers.length === 0)) continue;
        try {
          await this.#build(isDue ? build : { ...build, name: null });
          return 0;
        } catch (cause) {
          if (isConnectionError(cause)) throw cause;
          await this.#noteFailure(build, cause);
          if (isDue) break;
        }
      }
      return everyMs;
    });
  }

  async #build({ name, table, owner, searchPath, leftovers }: Build): Promise<void> {
    const client = this.#client;
    const { node, logger } = this.#options;
    const wanted: WantedIndex[] = [{ kind: 'obsolete', isObsolete: (other) => leftovers.includes(other) }];
    if (name !== null) wanted.push({ kind: 'reindexed', name });
    // Postgres runs the functions of an index as the table's owner, and refuses `set role` in them. But functions that
    // check their caller look at the setting "role". Before Postgres 17, they also use the session's search path.
    await client.query(`select set_config('role', $1, false), set_config('search_path', $2, false)`, [
      owner,
      searchPath === '' ? 'pg_catalog' : `pg_catalog, ${searchPath}`,
    ]);
    try {
      const monitor = { node, cancelIfBlocking: this.#schedule.signal };
      await monitored(client, monitor, 0, () => reconcileIndexes(client, table, wanted));
    } finally {
      await client.query('reset role; reset search_path');
    }
    if (name !== null) logger.info({ index: name }, 'built an index that another node has created');
  }

  async #noteFailure({ index, name }: Build, cause: unknown): Promise<void> {
    const attempts = this.#attempts.get(index) ?? { failures: 0, interruptions: 0, retryAtMs: 0 };
    this.#attempts.set(index, attempts);
    let problem = (cause as Error).message;
    // The index may have been renamed or dropped since it was listed.
    if (isLockConflict(cause) || hasCondition(cause, 'query_canceled', 'undefined_table')) {
      attempts.interruptions += 1;
      attempts.retryAtMs = monotonicMs() + afterFailures.firstMs;
      if (attempts.interruptions < interruptionsMax) return;
      problem = `its build has given way ${attempts.interruptions} times to statements that lock the table`;
    } else {
      attempts.retryAtMs = monotonicMs() + backoffMs(afterFailures, attempts.failures);
      attempts.failures += 1;
    }
    const { rowCount } = await this.#client.query(
      'update pgquorum.index_build set problem = $2 where index = $1 and problem is distinct from $2',
      [index, problem],
    );
    if (rowCount === 1) this.#options.logger.warn({ index: name, problem }, 'an index is still invalid');
  }
}
