/**
 * The purge horizon of a shard on one node, and the tombstones under it. Whoever purges must keep this order
 * (model/versioning/purge.ts has the rule for what may be purged):
 *
 * 1. Ask every replica of the shard what it has merged, then call `readCommittedCounter` on every replica. The results
 *    are the reports for `nextRound`.
 * 2. If a round yields a clock, call `raiseHorizon` with it on EVERY replica of the shard. Each of these transactions
 *    must commit with `synchronous_commit = on`.
 * 3. After all of them have committed, call `readCommittedCounter` on every replica again. It waits for transactions
 *    that may have read the old horizon in order to insert a key. Such a transaction would find neither the new horizon
 *    nor the deleted tombstone, and would not know what was seen of the key (tables/trigger.ts). This does not
 *    cover a transaction at REPEATABLE READ that read before step 2 and writes only after this step.
 * 4. Only then call `deleteTombstones` on each replica with the same clock, in steps, until it deletes fewer than
 *    `limit`. If the purging process fails in between, or a replica does not answer, the next purge starts at step 2
 *    again, with this clock or a greater one.
 *
 * Nobody else writes pgquorum.horizon for a shard. No locks are needed except those on the rows:
 * - Horizons only rise, so two purges at the same time do no harm.
 * - Apply reads the horizon after the versions. So if a version is already deleted, the horizon that apply reads covers
 *   it.
 * - If a tombstone is deleted while somebody uses it, apply notices this by compare-and-set, and triggers write a new
 *   version.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../tables/definition.ts';
import { generationSql } from '../../tables/epoch.ts';
import { inVersions, isVersionOfSql, keyColumnsSql, sameKeySql } from '../../tables/key-sql.ts';
import { keyTextSql, versionTable } from '../../tables/trigger.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import { hlcFromMs } from '../../model/clocks/hlc.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { listLockOwners } from '../../postgres/lock-owners.pg.ts';
import { emptyClock, join, type Clock } from '../../model/clocks/clock.ts';
import type { PurgeHorizon } from '../../model/versioning/purge.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { HlcValue } from '../../model/clocks/dot.ts';

export interface ShardOf {
  readonly table: CollectionTable;
  readonly shard: ShardNumber;
}

/**
 * SQL condition for versions that count as absent under a clock: `isPurged`, without the check that the row is absent.
 * `alias` is the alias of the version table, `clock` an SQL expression. Comparisons between replicas leave out such
 * versions on each side.
 */
export const purgedSql = (table: CollectionTable, alias: string, clock: string): string =>
  `${alias}.deleted and pgquorum.clock_includes(${clock}, coalesce(${alias}.seen, ${alias}.clock))
   and not exists (select from pgquorum.conflict c where c.collection = '${table.collection.replaceAll("'", "''")}'
   and c.key = ${keyTextSql(inVersions(table), `${alias}.`)} and c.state = 'open')`;

export async function readHorizon(
  client: pg.ClientBase,
  { table, shard }: ShardOf,
): Promise<PurgeHorizon | null> {
  const { rows } = await client.query<{ clock: Clock; hlc: string }>(
    'select h.clock, h.hlc::text as hlc from pgquorum.horizon h where h.collection = $1 and h.shard = $2',
    [table.collection, shard],
  );
  return rows[0] === undefined ? null : { clock: rows[0].clock, hlc: BigInt(rows[0].hlc) as HlcValue };
}

/** Returns the greatest counter that the tombstones of the shard have seen, of each retired number and each learner. */
export async function readRetiredCounters(client: pg.ClientBase, { table, shard }: ShardOf): Promise<Clock> {
  const { rows } = await client.query<{ clock: Clock | null }>(
    `select jsonb_object_agg(s.number, s.counter) as clock from (
       select m.number, max((coalesce(v.seen, v.clock) ->> m.number::text)::bigint) as counter
       from ${versionTable(table)} v, pgquorum.member m
       where v.shard = $1 and v.deleted and (m.retired or m.number in (select l.number from pgquorum.learner l))
         and exists (select from pgquorum.member where retired union all select from pgquorum.learner)
       group by m.number) s
     where s.counter is not null`,
    [shard],
  );
  return rows[0]!.clock ?? emptyClock;
}

/**
 * Returns the epoch that new keys need after the tombstones under the clock are purged, or 0. A transaction with a
 * locking read raises the epoch of a key. Without this one, the next insert would be older than the purged delete.
 */
export async function readPurgedEpoch(
  client: pg.ClientBase,
  { table, shard }: ShardOf,
  clock: Clock,
): Promise<bigint> {
  const { rows } = await client.query<{ epoch: string }>(
    `select greatest(0, (select h.epoch from pgquorum.horizon h where h.collection = $1 and h.shard = $2::int),
       (select max(v.epoch) from ${versionTable(table)} v
        where v.shard = $2::int and ${generationSql} > 0 and ${purgedSql(table, 'v', '$3::jsonb')}))::text as epoch`,
    [table.collection, shard, JSON.stringify(clock)],
  );
  return BigInt(rows[0]!.epoch);
}

/** A tombstone that is further ahead of the cluster has its time from a wrong clock. */
const aheadMsMax = 60_000;

/**
 * Raises the horizon of a shard on this node, in the caller's transaction or in its own. It never lowers the horizon.
 *
 * All new writes of the collection get at least the horizon's hlc, so a tombstone with a time in the future must not
 * raise it. That tombstone counts as absent too, but stays stored, so that a new write of its key gets a later time.
 * It counts with the hlc 1, because a horizon above that means that something was purged.
 *
 * `epoch` is the highest result of `readPurgedEpoch` on any node, because this node may get the shard only later.
 */
export async function raiseHorizon(
  client: pg.ClientBase,
  { table, shard }: ShardOf,
  clock: Clock,
  epoch = 0n,
): Promise<void> {
  await client.query(
    `insert into pgquorum.horizon as h (collection, shard, hlc, clock, epoch)
     select $1, $2::int, coalesce((select max(case when v.hlc < $4::bigint then v.hlc else 1 end) + 1
     from ${versionTable(table)} v where v.shard = $2::int and ${purgedSql(table, 'v', '$3::jsonb')}), 0), $3::jsonb,
     $5::bigint
     on conflict (collection, shard) do update set clock = pgquorum.clock_join(h.clock, excluded.clock),
     hlc = greatest(h.hlc, excluded.hlc), epoch = greatest(h.epoch, excluded.epoch)`,
    // `join` drops nodes that have written nothing. Keep the clock small, because new keys get a copy of it.
    [
      table.collection,
      shard,
      JSON.stringify(join(emptyClock, clock)),
      String(hlcFromMs(wallClockMs() + aheadMsMax)),
      String(epoch),
    ],
  );
}

export interface DeleteTombstones extends ShardOf {
  /** Every replica must have raised its horizon to this clock. */
  readonly clock: Clock;
  readonly limit: number;
}

/**
 * Deletes at most `limit` tombstones that are no longer needed. Skips locked ones: somebody is about to write them.
 * Returns the number of deleted tombstones.
 */
export async function deleteTombstones(
  client: pg.ClientBase,
  { table, shard, clock, limit }: DeleteTombstones,
): Promise<number> {
  const horizon = await readHorizon(client, { table, shard });
  const missing = Object.keys(clock).some((node) => (horizon?.clock[node] ?? 0) < clock[node]!);
  if (missing)
    throw new PgquorumError(
      'invariant_broken',
      `refused to delete tombstones of ${table.collection}, shard ${shard}, that are above the purge horizon`,
    );
  const versions = inVersions(table);
  const rowed = `exists (select from ${quoteTable({ schema: table.schema, name: table.table })} t
    where ${isVersionOfSql(table, 'v', 't')})`;
  // The lock may return a newer version of the row than the subquery's snapshot had. The outer conditions check the
  // locked row again.
  const deleted = await client.query(
    `delete from ${versionTable(table)} d using (
       select ${keyColumnsSql(versions, 'v.')}, v.origin, v.counter from ${versionTable(table)} v
       where v.shard = $1 and v.hlc < $4::bigint and ${purgedSql(table, 'v', '$2::jsonb')} and not ${rowed}
       limit $3 for update of v skip locked) v
     where ${sameKeySql(versions, 'd', 'v')} and d.deleted and d.origin = v.origin and d.counter = v.counter`,
    [shard, JSON.stringify(clock), limit, String(horizon?.hlc ?? 0)],
  );
  return deleted.rowCount ?? 0;
}

/**
 * Returns a counter of this node's dots. Every write of the node up to this counter has committed or rolled back. Waits
 * for open transactions that have drawn a counter, so a long transaction delays purging, but nothing else. Do not call
 * this inside a transaction.
 */
export async function readCommittedCounter(client: pg.ClientBase, signal: AbortSignal): Promise<number> {
  const asked = await client.query<{ counter: string }>(
    'select case when d.is_called then d.last_value else d.last_value - 1 end::text as counter from pgquorum.dot d',
  );
  // A transaction that has called nextval on the sequence holds RowExclusiveLock on it until the transaction ends.
  let open: readonly string[] | null = null;
  const areEnded = async (): Promise<boolean> => {
    open = await listLockOwners(client, { table: 'pgquorum.dot', mode: 'RowExclusiveLock', among: open });
    return open.length === 0;
  };
  await until(areEnded, { everyMs: 50, signal });
  return Number(asked.rows[0]!.counter);
}
