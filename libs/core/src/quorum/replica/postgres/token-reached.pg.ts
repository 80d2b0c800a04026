/**
 * Checks whether a node has the writes that a token names.
 *
 * The check runs on the connection that reads next, in a statement before the read. So the read sees what the check
 * saw. It is not enough that the node has read the log up to the position: changes may have been parked, paused or
 * dead-lettered, or a resync may still be copying them.
 */
import type { CollectionRow } from '../../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../../tables/definition.ts';
import { inVersions, shardOfKeySql } from '../../../tables/key-sql.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { hasIdSql } from '../../../tables/row-address.ts';
import { int8Array, textArray } from '../../../postgres/binary-array.ts';
import { runPrepared, type Querying } from '../../../postgres/driver/statements.pg.ts';
import { statement, type NamedStatement } from '../../../tables/write-statements.ts';
import type { Token, TokenWrite } from '../token.ts';

const positionsSql = `(select coalesce(bool_and(p.origin = n.number
  or ((pgquorum.progress_of(p.origin, p.index, array[$4::text])).applied >= p.position) is true), true)
    from unnest($5::bigint[], $6::bigint[], $7::bigint[]) p(origin, position, index), pgquorum.node n)`;

/**
 * SQL: whether the write `w` is below the purge horizon. If so, the node has merged the write, even if its key was
 * purged.
 */
const purgedSql = (table: CollectionTable): string =>
  `exists (select from pgquorum.horizon h where h.collection = $4 and h.shard = (${shardOfKeySql('w.id', table)})
    and (h.clock ->> w.origin::text)::bigint >= w.counter)`;

const reachedStatement = ({ table }: CollectionRow): NamedStatement =>
  statement(
    `select coalesce((select
      bool_and(coalesce((coalesce(v.seen, v.clock) ->> w.origin::text)::bigint >= w.counter, false)
      or ${purgedSql(table)})
        from unnest($1::text[], $2::bigint[], $3::bigint[]) w(id, origin, counter)
        left join ${versionTable(table)} v on ${hasIdSql(inVersions(table), 'v', 'w.id')}), true)
      and ${positionsSql} as reached`,
  );

const purgedStatement = ({ table }: CollectionRow): NamedStatement =>
  statement(
    `select w.id from unnest($1::text[], $2::bigint[], $3::bigint[]) w(id, origin, counter) where ${purgedSql(table)}`,
  );

const valuesOf = (writes: readonly TokenWrite[]): unknown[] => [
  textArray(writes.map(({ id }) => id)),
  int8Array(writes.map(({ dot }) => BigInt(dot.origin))),
  int8Array(writes.map(({ dot }) => BigInt(dot.counter))),
];

/** Returns the ids of writes that no version can show any more, because their keys were purged. */
export async function purgedAmong(
  client: Querying,
  collection: CollectionRow,
  writes: readonly TokenWrite[],
): Promise<ReadonlySet<string>> {
  const { rows } = await runPrepared<{ id: string }>(client, {
    ...purgedStatement(collection),
    values: [...valuesOf(writes), collection.name],
  });
  return new Set(rows.map(({ id }) => id));
}

/** `writes`: the writes of the token that this node should have. */
export async function isReached(
  client: Querying,
  collection: CollectionRow,
  { positions }: Token,
  writes: readonly TokenWrite[],
): Promise<boolean> {
  const { rows } = await runPrepared<{ reached: boolean }>(client, {
    ...reachedStatement(collection),
    values: [
      ...valuesOf(writes),
      collection.name,
      int8Array(positions.map(({ origin }) => BigInt(origin))),
      int8Array(positions.map(({ position }) => BigInt(position))),
      int8Array(positions.map(({ index }) => BigInt(index))),
    ],
  });
  return rows[0]!.reached;
}
