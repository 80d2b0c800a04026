/**
 * The parts of the update trigger that find what a statement has changed in each row of a table with counters or merged
 * columns (model/columns/state.ts). SQL texts. Pure.
 *
 * The difference of a counter is new minus old. The triggers of nested statements may run in any order, and a cascade
 * may update one row twice. Neither changes the sum of the differences.
 */
import {
  quoteName,
  quoteNameInBody,
  quoteTable,
  quoteText,
  quoteTextInBody,
} from '../postgres/identifier.ts';
import type { ConflictRules } from './conflict-rules.ts';
import type { CollectionTable } from './definition.ts';
import { keyColumnsSql, sameKeySql } from './key-sql.ts';
import { writeStep } from '../model/versioning/derived.ts';

/** The columns that a table has on one node. */
export interface TableShape {
  /** See `columnsFingerprintSql`. */
  readonly fingerprint: string;
  /** The columns that can be written, without the key. */
  readonly columns: readonly string[];
  /** Those of `columns` whose type fits a counter. */
  readonly numbers: readonly string[];
}

export const isShapeCurrentSql = ({ schema, table }: CollectionTable, { fingerprint }: TableShape): string =>
  `pgquorum.planned_columns_fingerprint(${quoteText(quoteTable({ schema, name: table }))}::regclass) = ` +
  quoteText(fingerprint);

/**
 * The changes between the rows `o` and `n`, as pgquorum.columns_after takes them. It compares bytes, so a type needs no
 * equality. Without a shape it compares the rows as JSON, which is several times slower.
 */
export function changesSql({ counters = [] }: ConflictRules, shape: TableShape | null): string {
  if (shape === null)
    return `pgquorum.changes_between(to_jsonb(o.*) - '__nth', to_jsonb(n.*) - '__nth',
      array[${counters.map(quoteTextInBody).join(', ')}]::text[])`;
  const changed = shape.columns.map((name) => {
    const [before, after] = ['o', 'n'].map((row) => `row(${row}.${quoteNameInBody(name)})::record`);
    return `case when ${before} *<> ${after} then ${quoteTextInBody(name)} end`;
  });
  const differences = counters
    .filter((name) => shape.numbers.includes(name))
    .map(
      (name) => `${quoteTextInBody(name)}, n.${quoteNameInBody(name)}::numeric - o.${quoteNameInBody(name)}`,
    );
  return `jsonb_build_array(array_remove(array[${changed.join(',\n        ')}]::text[], null),
        jsonb_build_object(${differences.join(', ')}))`;
}

/**
 * Selects each key of an update with `__changes`. That is null if the key has appeared or disappeared, which is not a
 * change of columns. Postgres never runs a full join as a nested loop, whatever number of rows it had when it planned.
 */
export function pairedSql(table: CollectionTable, changes: string): string {
  const numbered = (rows: string): string =>
    `(select r.*, row_number() over (partition by ${keyColumnsSql(table, 'r.')}) as __nth from ${rows} r)`;
  const keys = table.key
    .map(({ name }) => quoteName(name))
    .map((name) => `coalesce(o.${name}, n.${name}) as ${name}`);
  return `select ${keyColumnsSql(table)},
        case when bool_and(__change is not null) then jsonb_agg(__change) end as __changes
      from (select ${keys.join(', ')}, case when o.__nth = n.__nth then ${changes} end as __change
        from ${numbered('old_rows')} o
        full join ${numbered('new_rows')} n on ${sameKeySql(table, 'o', 'n')} and o.__nth = n.__nth) pairs
      group by ${keyColumnsSql(table)}`;
}

/**
 * The column `crdt` of the version `v` after these changes. A request of a gateway sets a counter and does not add to
 * it: it names a value, and may be repeated on another node.
 */
export const columnsAfterSql = (
  changes: string,
  { counter, hlc, request }: Readonly<Record<'counter' | 'hlc' | 'request', string>>,
): string => `pgquorum.columns_after(v.crdt, v.origin, v.counter, v.hlc, ${changes},
        __me, ${counter}, greatest(${hlc}, v.hlc + ${writeStep}), ${request} is not null, __unconfirmed)`;
