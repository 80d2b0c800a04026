/** Finds the local row with which an incoming row violates a unique index, and records the clash. */
import { keyPartTextsSql } from '../../tables/trigger.ts';
import { operatorSql } from '../../tables/foreign-keys.ts';
import type { RowTexts } from '../../tables/row-statements.ts';
import { keyText, type DataChange, type KeyTexts, type RowImage } from '../../model/changes/change.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { noteClashSql } from '../apply/parking/clash.ts';
import type { ApplySession } from '../apply/target/session.pg.ts';
import { parameterSql, type TargetTable } from '../apply/target/target-table.ts';
import { lookUpNamedObjects, matchColumns, valuesFor } from '../apply/target/target.pg.ts';
import { rowJsonSql } from '../apply/transaction/statements.ts';

export interface BlockingRow {
  readonly key: KeyTexts;
  readonly index: string;
}

interface UniqueIndex {
  readonly name: string;
  readonly predicate: string | null;
  readonly nullsAreEqual: boolean;
  readonly parts: readonly { readonly expression: string; readonly operator: string }[];
  /** The generated columns of the table, as a select list. */
  readonly generated: readonly string[];
}

const indexesSql = `select r.relname as name, pg_get_expr(i.indpred, i.indrelid) as predicate,
    coalesce((to_jsonb(i) -> 'indnullsnotdistinct')::boolean, false) as "nullsAreEqual",
    (select json_agg(json_build_object(
        'expression', format('(%s)%s', pg_get_indexdef(i.indexrelid, at, false),
          ' collate ' || nullif(i.indcollation[at - 1], 0)::regcollation),
        'operator', coalesce(${operatorSql('m.amopopr')}, '=')) order by at)
      from generate_series(1, i.indnkeyatts) at join pg_opclass l on l.oid = i.indclass[at - 1]
      left join pg_amop m on m.amopfamily = l.opcfamily and m.amopstrategy = 3
        and m.amoplefttype = l.opcintype and m.amoprighttype = l.opcintype) as parts,
    array(select format('(%s)::%s as %I', a."defaultSql", a.type, a.name)
      from ${columnsFrom('defaultSql', 'type', 'generated')} a
      where a.relation = i.indrelid and a.generated <> '') as generated
  from pg_index i join pg_class r on r.oid = i.indexrelid
  where i.indrelid = $1::regclass and i.indisunique and not i.indisprimary order by r.relname`;

/**
 * Returns null if no row blocks the change. With `only`, only the row with that key counts. Ignores exclusion
 * constraints.
 */
export async function findBlockingRow(
  session: ApplySession,
  change: DataChange,
  only?: KeyTexts,
): Promise<BlockingRow | null> {
  const image = change.kind === 'write' ? (change.row ?? change.delta ?? null) : null;
  if (image === null) return null;
  const { client, catalog } = session;
  const table = await catalog.table(change.collection);
  const isGiven = (_: unknown, at: number): boolean => image.values[at] !== undefined;
  const row = {
    table: { ...image.table, columns: image.table.columns.filter(isGiven) },
    values: image.values.filter((value) => value !== undefined),
  };
  const columns = matchColumns(table, row.table);
  await lookUpNamedObjects(client, table, [row]);
  const { rows: indexes } = await client.query<UniqueIndex>(indexesSql, [tableOf(table)]);
  for (const index of indexes) {
    const names = columns.map(({ name }) => name);
    const found = await client.query<{ key: string[] }>(
      blockingSql(table, index, names),
      valuesFor(columns, row),
    );
    const key = found.rows[0]?.key;
    if (key !== undefined && keyText(only ?? key) === keyText(key)) return { key, index: index.name };
  }
  return null;
}

/** The values of a blocked row, as they would read in the table. */
export async function textsOfRow({ client, catalog }: ApplySession, row: RowImage): Promise<RowTexts> {
  const table = await catalog.table(row.table.collection);
  const columns = matchColumns(table, row.table);
  await lookUpNamedObjects(client, table, [row]);
  const sql = `select ${rowJsonSql(columns, (column, at) => parameterSql(column, at + 1))} as row`;
  return (await client.query<{ row: RowTexts }>(sql, valuesFor(columns, row))).rows[0]!.row;
}

const tableOf = ({ schema, table }: TargetTable): string => quoteTable({ schema, name: table });

/**
 * The parameters are the values of `givenColumns`. The other columns take their values from the local row with the
 * same key.
 */
function blockingSql(table: TargetTable, index: UniqueIndex, givenColumns: readonly string[]): string {
  const target = tableOf(table);
  const valueOf = (name: string): string =>
    parameterSql(
      table.columns.find((column) => column.name === name)!,
      givenColumns.indexOf(name) + 1,
    );
  const isOwnKey = table.key.map(({ name }) => `t.${quoteName(name)} = ${valueOf(name)}`).join(' and ');
  const incoming = table.columns
    .filter(({ generated }) => !generated)
    .map(({ name }) =>
      givenColumns.includes(name)
        ? `${valueOf(name)} as ${quoteName(name)}`
        : `(select t.${quoteName(name)} from ${target} t where ${isOwnKey}) as ${quoteName(name)}`,
    );
  const predicate = index.predicate ?? 'true';
  const same = index.parts.map(({ expression, operator }, at) => {
    const wanted = `(select w.e${at} from wanted w)`;
    const bothNull = `${expression} is null and exists (select from wanted w where w.e${at} is null)`;
    return `(${expression} ${operator} ${wanted}${index.nullsAreEqual ? ` or ${bothNull}` : ''})`;
  });
  return `with wanted as (
      select ${index.parts.map(({ expression }, at) => `${expression} as e${at}`).join(', ')}
      from (select ${['*', ...index.generated].join(', ')} from (select ${incoming.join(', ')}) given) incoming
      where ${predicate})
    select array[${keyPartTextsSql(table, 't.', ' collate "C"')}] as key
    from ${target} t where ${same.join(' and ')} and (${predicate}) and not (${isOwnKey}) limit 1`;
}

export async function noteClash(
  { client }: ApplySession,
  { collection, key }: DataChange,
  other: BlockingRow,
): Promise<void> {
  const both = [key, other.key].flatMap((texts) => [keyText(texts), JSON.stringify(texts)]);
  await client.query(noteClashSql, [collection, ...both, other.index]);
}
