/**
 * Reads the content of a random table on a node as readable text that can be compared. Long values are shown by their
 * hash.
 */
import { inVersions, isVersionOfSql, versionKeyName } from '#core/tables/key-sql.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import type { FinalRecord, FinalState, FinalVersion } from '../harness/checkers/ledger.ts';
import type { Table } from './tables.ts';

/** The columns that statements write, without the key. */
const writtenColumns = (table: Table): string[] => [
  'mark',
  ...table.columns.map(({ name }) => name),
  ...table.references.flatMap(({ columns }) => columns),
  ...(table.slot === null ? [] : ['slot']),
];

const markerSql = {
  /** The key in the same form as in versions and conflict records. */
  key: ({ key }: Table, alias: string): string => {
    const texts = key.map(({ name }) => `${alias}.${name}::text`);
    return texts.length === 1 ? texts[0]! : `pgquorum.key_text(${texts.join(', ')})`;
  },
  /** A text that identifies the content of a row. Null if there is no row. */
  row: (table: Table, alias: string): string =>
    `case when ${alias}.${table.key[0]!.name} is not null then jsonb_build_object(${writtenColumns(table)
      .map((name) => `'${name}', public.shown(${alias}.${name}::text)`)
      .join(', ')})::text end`,
  /** The same text for the row in a conflict record. */
  record: (table: Table, alias: string): string =>
    `(select jsonb_object_agg(n, public.shown(${alias}.loser_row ->> n))::text from unnest(array[${writtenColumns(
      table,
    )
      .map((name) => `'${name}'`)
      .join(', ')}]) n where ${alias}.loser_row is not null)`,
};

/** Selects the versions `v` of a table with the content of their rows. The caller adds a condition. */
export const versionedRowsSql = (table: Table): string =>
  `select '${table.name}' as collection, ${markerSql.key(inVersions(table), 'v')} as key,
    v.origin || '.' || v.counter as dot, v.deleted, ${markerSql.row(table, 't')} as marker
   from pgquorum.version_${table.name} v
   left join public.${table.name} t on ${isVersionOfSql(table, 'v', 't')}`;

/** Maps each key to lines that describe its row, its version and its open conflicts. */
export async function statesOf(node: TestNode, table: Table): Promise<Map<string, string[]>> {
  const target = `public.${table.name}`;
  const columns = await query<{ name: string }>(
    node,
    `select attname as name from pg_attribute where attrelid = '${target}'::regclass and attnum > 0
      and not attisdropped order by attname collate "C"`,
  );
  // A function takes at most 100 arguments, so the columns are concatenated.
  const row = columns.map(({ name }) => `'${name}=' || coalesce(public.shown(t.${name}::text), 'null')`);
  const found = await query<{ key: string; line: string }>(
    node,
    `select ${markerSql.key(table, 't')} as key, 'row ' || concat_ws(', ', ${row.join(', ')}) as line from ${target} t
     union all
     select ${markerSql.key(inVersions(table), 'v')},
     'version ' || (to_jsonb(v) - 'applied' - 'unopposed'
       - ${table.key.map(({ name }) => `'${versionKeyName(name)}'`).join(' - ')}
       || jsonb_build_object('seen',
     coalesce(v.seen, v.clock)))::text from pgquorum.version_${table.name} v
     union all
     select c.key, 'open conflict ' || concat_ws(' ', c.loser_origin || '.' || c.loser_counter, c.loser_clock,
     c.loser_deleted, ${markerSql.record(table, 'c')}) from pgquorum.conflict c
     where c.collection = '${table.name}' and c.state = 'open'
     order by 1, 2`,
  );
  return new Map(
    [...Map.groupBy(found, ({ key }) => key)].map(([key, lines]) => [key, lines.map(({ line }) => line)]),
  );
}

/** The final state of a table on a node, which the ledger compares with the acknowledged writes. */
export async function finalState(node: TestNode, table: Table): Promise<FinalState> {
  const versions = await query<FinalVersion>(
    node,
    `select ${markerSql.key(inVersions(table), 'v')} as key, v.origin, v.counter::text as counter, v.clock, v.deleted
      from pgquorum.version_${table.name} v`,
  );
  const records = await query<FinalRecord>(
    node,
    `select c.key, c.loser_origin as origin, c.loser_counter::text as counter, c.loser_clock as clock,
      c.loser_deleted as deleted, ${markerSql.record(table, 'c')} as marker, c.state from pgquorum.conflict c
      where c.collection = '${table.name}'`,
  );
  const rows = await query<{ key: string; marker: string }>(
    node,
    `select ${markerSql.key(table, 't')} as key, ${markerSql.row(table, 't')} as marker from public.${table.name} t`,
  );
  return { versions, records, rows: new Map(rows.map(({ key, marker }) => [key, marker])) };
}

/** The problems of replication on a node, as the node itself reports them. */
export async function troublesOf(node: TestNode): Promise<string[]> {
  const rows = await query<{ line: string }>(
    node,
    `select 'nothing is applied from node ' || origin || ': ' || problem as line from pgquorum.source
      where problem is not null
     union all
     select 'paused: ' || p::text from pgquorum.pause p
     union all
     select 'parked: ' || collection || ', key ' || public.shown(key) || ', from node ' || origin from pgquorum.parked
     union all
     select 'dead letter: ' || collection || ', key ' || public.shown(key) || ', from node ' || origin
       || ': ' || message
     from pgquorum.dead_letter`,
  );
  return rows.map(({ line }) => `${node.name}: ${line}`);
}
