/** Finds out on one node what has become of earlier writes, and writes keys again whose first write was superseded. */
import type pg from 'pg';
import type { CollectionRow } from '../../../tables/catalog.pg.ts';
import { embeddingColumn, metadataColumn, type CollectionTable } from '../../../tables/definition.ts';
import { inVersions } from '../../../tables/key-sql.ts';
import { hasIdSql, hasAnyIdSql, idSql } from '../../../tables/row-address.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { statement, type NamedStatement } from '../../../tables/write-statements.ts';
import type { Dot } from '../../../model/clocks/dot.ts';
import { mergedStateSql } from '../../../model/columns/state.ts';
import { dotOf, type VersionColumns } from '../../../model/versioning/version-view.ts';
import type { Version } from '../../../model/versioning/version.ts';
import { int2Array, int8Array, textArray } from '../../../postgres/binary-array.ts';
import type { Fate, FateQuery } from '../port.ts';
import type { SecondWrite, KeyItem, NodeOutcome } from '../writes.ts';
import { run, type WriteOptions } from './write-rows.pg.ts';

const triesSql = `from pgquorum.request r where r.collection = $1 and r.key = u.id collate "C"
  and r.request = $6::uuid and r.hlc > 0`;

const losersSql = `select from pgquorum.conflict c where c.collection = $1 and c.key = u.id collate "C"
  and c.kind not in ('replaced', 'returned', 'clash')`;

const fatesStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select case when v.origin is not null then
         jsonb_build_array(v.epoch::text, v.hlc::text, v.origin, v.counter::text) end as fields, v.clock,
       coalesce((coalesce(v.seen, v.clock) ->> u.origin::text)::bigint >= u.counter, false) as "hasSeen",
       exists (${losersSql} and c.loser_origin = u.origin and c.loser_counter = u.counter offset 0) or coalesce((
         select w.first_counter <= u.counter from pgquorum.lost_write w
         where w.collection = $1 and w.key = u.id collate "C" and w.origin = u.origin and w.last_counter >= u.counter
         order by w.last_counter limit 1), false) as "isLost",
       exists (${losersSql} and c.loser_origin = u.origin and c.loser_counter = u.counter and not exists (
         select from unnest($7::text[]) p(name) where not c.loser_crdt #> '{columns,lost}' ? p.name
           and c.loser_crdt #>> array['columns', 'set', p.name] like concat(u.origin, '.', u.counter, '.%'))
         offset 0) as "hasLostValues",
       exists (${losersSql} and (c.loser_clock ->> u.origin::text)::bigint >= u.counter offset 0) as "mayBeLost",
       array(select jsonb_build_object('origin', r.origin, 'counter', r.counter) ${triesSql} and not r.came_superseded
         union select jsonb_build_object('origin', v.origin, 'counter', v.counter) where v.request = $6::uuid) as won,
       exists (select ${triesSql} and r.origin = u.origin and r.counter < u.counter offset 0) as "isSecond",
       exists (select from pgquorum.request_record r, jsonb_to_recordset(r.content::jsonb) k(id text, origin smallint)
         where r.request = $6::uuid and r.kind = 'unchanged' and k.id = u.id and k.origin is not null) as "isFulfilled",
       (select (l.details -> 'generation' ->> 'number')::int from pgquorum.lease l
         where l.resource = u.lease collate "C") as generation
     from unnest($2::text[], $3::smallint[], $4::bigint[], $5::text[])
       with ordinality u(id, origin, counter, lease, place)
     left join ${versionTable(table)} v on ${hasIdSql(inVersions(table), 'v', 'u.id')} order by u.place`,
  );

const dotArrays = (writes: readonly { readonly id: string; readonly dot: Dot }[]): Buffer[] => [
  textArray(writes.map(({ id }) => id)),
  int2Array(writes.map(({ dot }) => dot.origin)),
  int8Array(writes.map(({ dot }) => dot.counter)),
];

export async function readFates(
  client: pg.PoolClient,
  { collection, writes, request }: FateQuery,
): Promise<Fate[]> {
  const leases = textArray(writes.map(({ lease }) => lease ?? ''));
  const { table } = collection;
  const patchable = textArray(
    [metadataColumn(table), embeddingColumn(table)].filter((name) => name !== null),
  );
  const values = [collection.name, ...dotArrays(writes), leases, request ?? null, patchable];
  return (await run<Fate>(client, fatesStatement(table), values)).rows;
}

type Current = Pick<VersionColumns, 'origin' | 'counter' | 'clock'> &
  Pick<Version, 'request' | 'deleted' | 'crdt'> & { readonly id: string };

const currentStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select ${idSql(inVersions(table), 'v')} as id, v.origin, v.counter::text as counter, v.clock, v.request::text,
      v.deleted, ${mergedStateSql} as crdt
    from ${versionTable(table)} v where ${hasAnyIdSql(inVersions(table), 'v')}`,
  );

const closeStatement = statement(
  `update pgquorum.conflict c set state = 'superseded', state_hlc = u.hlc, state_origin = u.node, applied = false
    from unnest($2::text[], $3::smallint[], $4::bigint[], $5::bigint[], $6::smallint[])
    u(id, origin, counter, hlc, node)
    where c.collection = $1 and c.key = u.id collate "C" and c.state = 'open'
    and c.loser_origin = u.origin and c.loser_counter = u.counter`,
);

/** Calls `write` for the keys that still have to be written again (quorum/writes/superseded-writes.ts). */
export async function writeAgain<T extends KeyItem>(
  options: WriteOptions<T>,
  { definition, name }: CollectionRow,
  { first, skipsKey }: SecondWrite,
  write: (options: WriteOptions<T>) => Promise<NodeOutcome>,
): Promise<NodeOutcome> {
  const { client, table } = options;
  const part = options.parts[0]!;
  const { rows } = await run<Current>(client, currentStatement(table), [
    textArray(part.items.map(({ id }) => id)),
  ]);
  const current = new Map(rows.map((row) => [row.id, { ...row, dot: dotOf(row) }]));
  const items = part.items.filter(({ id }) => !skipsKey(id, current.get(id)));
  if (items.length === 0) return { written: new Map(), recorded: new Map() };
  const outcome = await write({ ...options, parts: [{ ...part, items }] });
  const second = [...outcome.written.values()];
  // With the strategy vector-clock, a write does not close conflict records. So close the records in which the
  // superseded first writes are the losers.
  if (definition.conflicts.strategy === 'vector-clock')
    await run(client, closeStatement, [
      name,
      ...dotArrays(second.map(({ id }) => ({ id, dot: first.get(id)! }))),
      int8Array(second.map(({ hlc }) => BigInt(hlc))),
      int2Array(second.map(({ origin }) => origin)),
    ]);
  return outcome;
}
