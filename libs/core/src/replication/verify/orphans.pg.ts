/**
 * The loop `references` of a node. It counts orphans: rows whose foreign key refers to a missing parent row. One node
 * has deleted the parent while another gave it a child. No error shows orphans, because replication switches off the
 * checks of foreign keys if its role may do so.
 *
 * A check reads the child table and the parent table. So it runs only if the statistics of Postgres show writes that
 * could leave such orphans. After a check, the loop pauses a hundred times as long as the check took.
 */
import { addAbortListener } from 'node:events';
import type pg from 'pg';
import { foreignKeyColumns, foreignKeysFrom, refersSql, type ForeignKey } from '../../tables/foreign-keys.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isStatementError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { closeClient, withConnection } from '../../postgres/connect.pg.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { sqlStateOf } from '../../postgres/sqlstate.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';

const pauseFactor = 100;
const scanMsMax = 600_000;
const sampleMax = 100;
const connection = { application: 'pgquorum references', answerWithinMs: scanMsMax + 10_000 };

/**
 * SQL: how many rows of a table and its partitions were inserted, updated or deleted, as `ways` selects. It takes no
 * lock.
 */
const writesSql = (table: string, ways: readonly string[]): string =>
  `(with recursive tree(oid) as (
      select ${table} union all select h.inhrelid from pg_inherits h join tree on h.inhparent = tree.oid)
    select sum(${ways.map((way) => `pg_stat_get_tuples_${way}(tree.oid)`).join(' + ')}) from tree)`;

/**
 * SQL: `writes` counts the writes that can create orphans, and `cures` those that can resolve them. `cures` matters
 * only while there are orphans.
 */
const writes = `(${writesSql('f.conrelid', ['inserted', 'updated'])}
  + ${writesSql('f.confrelid', ['updated', 'deleted'])})`;
const cures = `(${writesSql('f.conrelid', ['deleted'])} + ${writesSql('f.confrelid', ['inserted'])})`;

/** Skips sharded parents, because a node may hold only some of their shards, and constraints that are not validated. */
const isCheckedSql = `c.name is not null and f.convalidated
  and not exists (select from pgquorum.shard_map m where m.collection = p.name)`;

/**
 * The foreign keys that are due for a check. None is checked while parent rows may still be copied, or are held back by
 * a pause, a clash, or a change that was already parked at the last check. Later parked changes do not count, because a
 * table with hot rows may always have some.
 */
const dueFrom = `${foreignKeysFrom}
  left join pgquorum.reference_check k on k.collection = c.name and k.foreign_key = f.conname
  where ${isCheckedSql} and k.writes is distinct from ${writes} + case when k.orphans > 0 then ${cures} else 0 end
    and not exists (select from pgquorum.resync)
    and not exists (select from pgquorum.pause u where u.collection = p.name)
    and not exists (select from pgquorum.parked w where w.collection = p.name and w.id <= k.last_parked)
    and not exists (select from pgquorum.clash x where x.collection = p.name)`;

const isObsoleteSql = `not exists (select from ${foreignKeysFrom}
  where c.name = k.collection and f.conname = k.foreign_key and ${isCheckedSql})`;

const hasWorkSql = `(exists (select from ${dueFrom})
  or exists (select from pgquorum.reference_check k where ${isObsoleteSql}))`;

interface Due extends ForeignKey {
  readonly writes: string;
  readonly cures: string;
  readonly missing: readonly string[] | null;
}

export async function runReferenceChecks(
  node: ClusterNode,
  logger: Logger,
  schedule: Schedule,
): Promise<void> {
  await using checks = WorkChecks.on(node.address);
  await every(schedule, async () => {
    if (!(await checks.isAny(hasWorkSql))) return schedule.everyMs;
    const workedMs = await withConnection(node.address, connection, async (client) => {
      // A scan may take minutes. Close the connection on abort, so that a stopping process does not wait for it.
      using _ = addAbortListener(schedule.signal, () => void closeClient(client));
      return await checkReferences(client, logger);
    }).catch((cause: unknown) => {
      if (schedule.signal.aborted) return 0;
      throw cause;
    });
    return Math.max(schedule.everyMs, pauseFactor * workedMs);
  });
}

/** Checks the foreign keys that are due. Returns the time that the server has spent on reading their tables. */
export async function checkReferences(client: pg.ClientBase, logger: Logger): Promise<number> {
  await client.query(`set statement_timeout = ${scanMsMax}; set lock_timeout = 200; set row_security = off;
    set max_parallel_workers_per_gather = 0; set jit = off;
    delete from pgquorum.reference_check k where ${isObsoleteSql}`);
  const { rows } = await client.query<Due>(
    `select ${foreignKeyColumns}, ${writes}::text as writes, ${cures}::text as cures, k.missing from ${dueFrom}`,
  );
  let workedMs = 0;
  for (const due of rows) {
    const beganMs = monotonicMs();
    try {
      workedMs += await check(client, due);
    } catch (cause) {
      if (!isStatementError(cause)) throw cause;
      workedMs += monotonicMs() - beganMs;
      logger.warn(
        { collection: due.collection, foreignKey: due.name, sqlstate: sqlStateOf(cause) },
        'cannot count the rows whose parent is gone',
      );
    }
  }
  return workedMs;
}

async function check(client: pg.ClientBase, due: Due): Promise<number> {
  const columns = due.columns.map(({ name }) => `c.${quoteName(name)}`);
  const { rows } = await client.query<{ count: string; missing: string[]; lasts: boolean; ms: number }>(
    `with gone as (select md5(row(${columns.join(', ')})::text) as parent, count(*) from ${due.table} c
        where num_nulls(${columns.join(', ')}) = 0
          and not exists (select from ${due.parentTable} p where ${refersSql(due, 'c', 'p')}) group by 1)
     select coalesce(sum(count), 0)::text as count, coalesce(bool_or(parent = any($1)), false) as lasts,
       array(select parent from gone order by parent = any($1) desc, parent limit ${sampleMax}) as missing,
       (extract(epoch from clock_timestamp() - statement_timestamp()) * 1000)::float8 as ms from gone`,
    [due.missing ?? []],
  );
  const { count, missing, lasts, ms } = rows[0]!;
  // A child may arrive before its parent, by another edge. So orphans count only when a second check finds them.
  const isSure = lasts || count === '0';
  const seen = BigInt(due.writes) + (lasts ? BigInt(due.cures) : 0n);
  await client.query(
    `insert into pgquorum.reference_check as k
       (collection, foreign_key, parent, writes, missing, orphans, since, last_parked)
     select c.name, $2, $3, $4, $5, $6::bigint, case when $6::bigint > 0 then clock_timestamp() end,
       (select coalesce(max(w.id), 0) from pgquorum.parked w)
     from pgquorum.collection c where c.name = $1
     on conflict (collection, foreign_key) do update set parent = excluded.parent, writes = excluded.writes,
       missing = excluded.missing, orphans = excluded.orphans, last_parked = excluded.last_parked,
       since = case when excluded.orphans > 0 then coalesce(k.since, excluded.since) end`,
    [due.collection, due.name, due.parent, isSure ? String(seen) : null, missing, lasts ? count : 0],
  );
  return ms;
}
