/**
 * Stores the verification progress of a node's replicator on that node: when each shard was compared, and the rounds of
 * purging. The differences that a verification leaves are stored on all nodes.
 */
import type pg from 'pg';
import type { PurgeRounds } from '../../model/versioning/purge.ts';

type Client = Pick<pg.ClientBase, 'query'>;

/** Returns those of the given shards that were not compared for `intervalMs`, the oldest comparison first. */
export async function dueShards(
  client: Client,
  options: {
    readonly collection: string;
    readonly shards: readonly number[];
    readonly intervalMs: number;
    readonly limit: number;
  },
): Promise<number[]> {
  const { rows } = await client.query<{ shard: number }>(
    `select s.shard from unnest($2::int[]) s(shard) left join pgquorum.verified v on v.collection = $1
      and v.shard = s.shard
     where v.at is null or v.at <= clock_timestamp() - $3 * interval '1 millisecond' order by v.at nulls first, s.shard
     limit $4`,
    [options.collection, options.shards, options.intervalMs, options.limit],
  );
  return rows.map((row) => row.shard);
}

/** SQL for WorkChecks: whether a shard of any collection is due, of those that have this remainder. */
export const anyDueSql = (intervalMs: number, { place, of }: { place: number; of: number }): string =>
  `exists (select from pgquorum.collection c cross join lateral generate_series(${place}, c.shards - 1, ${of}) s(shard)
    left join pgquorum.verified v on v.collection = c.name and v.shard = s.shard
    where v.at is null or v.at <= clock_timestamp() - ${intervalMs} * interval '1 millisecond')`;

export async function recordVerified(
  client: Client,
  one: {
    readonly collection: string;
    readonly shard: number;
    readonly complete: boolean;
    readonly differences: number;
  },
): Promise<void> {
  await client.query(
    `insert into pgquorum.verified as v (collection, shard, at, complete, differences) select c.name, $2::int,
      clock_timestamp(), $3, $4::bigint from pgquorum.collection c where c.name = $1
     on conflict (collection, shard) do update set at = excluded.at, complete = excluded.complete,
     differences = v.differences + excluded.differences`,
    [one.collection, one.shard, one.complete, one.differences],
  );
}

/** Returns the time of the oldest comparison among these shards, or null if one was never compared. */
export async function verifiedSince(
  client: Client,
  collection: string,
  shards: readonly number[],
): Promise<Date | null> {
  const { rows } = await client.query<{ at: Date | null }>(
    `select case when count(v.at) = cardinality($2::int[]) then min(v.at) end as at from pgquorum.verified v
      where v.collection = $1 and v.shard = any($2::int[])`,
    [collection, shards],
  );
  return rows[0]!.at;
}

export async function differingShards(client: Client, collection: string): Promise<number[]> {
  const { rows } = await client.query<{ shard: number }>(
    'select distinct shard from pgquorum.difference where collection = $1',
    [collection],
  );
  return rows.map(({ shard }) => shard);
}

/** Pass 0 keys to record that the shard no longer differs. */
export async function recordDifference(
  client: Client,
  one: {
    readonly collection: string;
    readonly shard: number;
    readonly inRows: boolean;
    readonly keys: number;
  },
): Promise<void> {
  await client.query(
    `with ended as (
       delete from pgquorum.difference where collection = $1 and shard = $2 and in_rows = $3 and $4::bigint = 0
     )
     insert into pgquorum.difference (collection, shard, in_rows, keys)
     select c.name, $2, $3, $4 from pgquorum.collection c where c.name = $1 and $4 > 0
     on conflict (collection, shard, in_rows) do update set keys = excluded.keys`,
    [one.collection, one.shard, one.inRows, one.keys],
  );
}

export async function readRounds(
  client: Client,
  { collection, shard }: { readonly collection: string; readonly shard: number },
): Promise<PurgeRounds | null> {
  const { rows } = await client.query<{ rounds: PurgeRounds | null }>(
    'select rounds from pgquorum.verified where collection = $1 and shard = $2',
    [collection, shard],
  );
  return rows[0]?.rounds ?? null;
}

export async function saveRounds(
  client: Client,
  place: { readonly collection: string; readonly shard: number },
  rounds: PurgeRounds | null,
): Promise<void> {
  await client.query('update pgquorum.verified set rounds = $3::jsonb where collection = $1 and shard = $2', [
    place.collection,
    place.shard,
    JSON.stringify(rounds),
  ]);
}
