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

/** Collection -> its shards that were not compared for `intervalMs`. */
export async function allDueShards(client: Client, intervalMs: number): Promise<Map<string, number[]>> {
  const { rows } = await client.query<{ name: string; shards: number[] }>(
    `select c.name, array_agg(s.shard order by s.shard) as shards
     from pgquorum.collection c cross join lateral generate_series(0, c.shards - 1) s(shard)
     left join pgquorum.verified v on v.collection = c.name and v.shard = s.shard
     where v.at is null or v.at <= clock_timestamp() - $1 * interval '1 millisecond' group by c.name`,
    [intervalMs],
  );
  return new Map(rows.map(({ name, shards }) => [name, shards]));
}

/**
 * SQL for WorkChecks: whether a shard of any collection is due. With `share`, it considers only the shards that this
 * node verifies while all nodes are up.
 */
export function anyDueSql(intervalMs: number, share: { place: number; of: number } | null): string {
  const isOwn =
    share === null
      ? 'coalesce(n.name = any (m.replicas), true)'
      : `coalesce(m.replicas[1 + s.shard % cardinality(m.replicas)] = n.name, s.shard % ${share.of} = ${share.place})`;
  return `exists (select from pgquorum.node n, pgquorum.collection c
    cross join lateral generate_series(0, c.shards - 1) s(shard)
    left join pgquorum.shard_map m on m.collection = c.name and m.shard = s.shard
    left join pgquorum.verified v on v.collection = c.name and v.shard = s.shard
    where ${isOwn} and (v.at is null or v.at <= clock_timestamp() - ${intervalMs} * interval '1 millisecond'))`;
}

export interface Verified {
  readonly collection: string;
  readonly shard: number;
  readonly complete: boolean;
  readonly differences: number;
}

export async function recordVerified(client: Client, shards: readonly Verified[]): Promise<void> {
  await client.query(
    `insert into pgquorum.verified as v (collection, shard, at, complete, differences)
     select c.name, s.shard, clock_timestamp(), s.complete, s.differences
     from jsonb_to_recordset($1::jsonb) s (collection text, shard int, complete boolean, differences bigint)
     join pgquorum.collection c on c.name = s.collection
     on conflict (collection, shard) do update set at = excluded.at, complete = excluded.complete,
     differences = v.differences + excluded.differences`,
    [JSON.stringify(shards)],
  );
}

/** Returns for each collection the time of the oldest comparison of these shards, or null if one was never compared. */
export async function verifiedSince(
  client: Client,
  shares: readonly { readonly collection: string; readonly shards: readonly number[] }[],
): Promise<{ collection: string; at: Date | null }[]> {
  const { rows } = await client.query<{ collection: string; at: Date | null }>(
    `select s.collection, (select case when count(v.at) = cardinality(s.shards) then min(v.at) end
       from pgquorum.verified v where v.collection = s.collection and v.shard = any(s.shards)) as at
     from jsonb_to_recordset($1::jsonb) s (collection text, shards int[])`,
    [JSON.stringify(shares)],
  );
  return rows;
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
  difference: {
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
    [difference.collection, difference.shard, difference.inRows, difference.keys],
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
