/**
 * Measures how much data the shards of a collection have on one node, and how many keys were written lately. Reads the
 * version table once.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../tables/definition.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { readWhole } from '../../postgres/connect.pg.ts';
import { hlcFromMs } from '../../model/clocks/hlc.ts';

export interface ShardMeasure {
  readonly shard: number;
  readonly rows: number;
  /** The size of the table and its indexes, divided among the shards by their number of rows. */
  readonly bytes: number;
  /** Keys that were written in the last minute, on any node. */
  readonly writesPerSecond: number;
}

const writtenWithinMs = 60_000;

export async function measureShards(
  client: Pick<pg.ClientBase, 'query'>,
  table: CollectionTable,
  { shards, nowMs }: { readonly shards: readonly number[]; readonly nowMs: number },
): Promise<ShardMeasure[]> {
  const { rows } = await readWhole<{ shard: number; rows: string; written: string; bytes: string }>(
    client,
    `with counted as (
       select v.shard, count(*) filter (where not v.deleted) as rows,
       count(*) filter (where v.hlc >= $4::bigint) as written
       from pgquorum.${quoteName(`version_${table.collection}`)} v group by v.shard
     ), shared as (
       select c.shard, c.rows, c.written, c.rows::numeric / nullif(sum(c.rows) over (), 0) as part from counted c
     )
     select u.shard, coalesce(s.rows, 0)::text as rows, coalesce(s.written, 0)::text as written,
       coalesce(round(pg_total_relation_size(to_regclass(format('%I.%I', $1::text, $2::text))) * s.part), 0)::text as
       bytes
     from unnest($3::int[]) u(shard) left join shared s on s.shard = u.shard`,
    [table.schema, table.table, shards, String(hlcFromMs(nowMs - writtenWithinMs))],
  );
  return rows.map((row) => ({
    shard: row.shard,
    rows: Number(row.rows),
    bytes: Number(row.bytes),
    writesPerSecond: (Number(row.written) * 1000) / writtenWithinMs,
  }));
}
