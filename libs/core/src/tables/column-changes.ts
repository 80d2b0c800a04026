/**
 * The parts of the update trigger that find what a statement has changed in each row of a table with counters or merged
 * columns (model/columns/state.ts). SQL texts. Pure.
 *
 * The change of a counter is the difference between its new and its old value. The triggers of nested statements may
 * run in any order, and a cascade may update one row twice. Neither changes the sum of the differences.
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
import { isFromOfferSql } from './embedder-sql.ts';
import { keyColumnsSql, sameKeySql } from './key-sql.ts';
import { block } from './sql-block.ts';
import { writeStep } from '../model/versioning/derived.ts';

/** The columns that a table has on one node. */
export interface TableShape {
  /** Changes when the columns of the table change (`columnsFingerprintSql`). */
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
 * SQL: the changes from the old row `o` to the new row `n`, in the form that pgquorum.columns_after takes. Values are
 * compared as bytes, so their type needs no equality operator. If `shape` is null, the rows are compared as JSON, which
 * is several times slower.
 */
export function changesSql(
  table: CollectionTable,
  { counters = [] }: ConflictRules,
  shape: TableShape | null,
): string {
  const embedded = table.embedded?.columns.map(({ name }) => name) ?? [];
  if (shape === null)
    return block`
      pgquorum.changes_between(to_jsonb(o.*) - '__nth', to_jsonb(n.*) - '__nth'${embedded.map(minusOfferSql).join('')},
        array[${counters.map(quoteTextInBody).join(', ')}]::text[])`;
  const changed = shape.columns.map((name) => {
    const [before, after] = ['o', 'n'].map((row) => `row(${row}.${quoteNameInBody(name)})::record`);
    const column = quoteNameInBody(name);
    const byUser = embedded.includes(name)
      ? ` and ${isFromOfferSql(`o.${column}`, `n.${column}`)} is not true`
      : '';
    return `case when ${before} *<> ${after}${byUser} then ${quoteTextInBody(name)} end`;
  });
  const differences = counters
    .filter((name) => shape.numbers.includes(name))
    .map(
      (name) => `${quoteTextInBody(name)}, n.${quoteNameInBody(name)}::numeric - o.${quoteNameInBody(name)}`,
    );
  return block`
    jsonb_build_array(
      -- The names of the changed columns (*<> compares bytes), and what was added to each counter.
      array_remove(array[
        ${changed.join(',\n')}
      ]::text[], null),
      jsonb_build_object(${differences.join(', ')}))`;
}

/** SQL: removes a vector column from the JSON of the new row, if its value was taken from an offer. */
function minusOfferSql(name: string): string {
  const column = quoteTextInBody(name);
  const isFromOffer = isFromOfferSql(`(to_jsonb(o.*) ->> ${column})`, `(to_jsonb(n.*) ->> ${column})`);
  return ` - case when ${isFromOffer} then ${column} else '' end`;
}

/**
 * Selects each key that an update has touched, with the changes of its columns as `__changes`. `__changes` is null if
 * the key has appeared or disappeared. Old and new rows are paired by a full join, because Postgres never runs a full
 * join as a nested loop, even if it made the plan for a single row.
 */
export function pairedSql(table: CollectionTable, changes: string): string {
  const numbered = (rows: string): string =>
    `(select r.*, row_number() over (partition by ${keyColumnsSql(table, 'r.')}) as __nth from ${rows} r)`;
  const keys = table.key
    .map(({ name }) => quoteName(name))
    .map((name) => `coalesce(o.${name}, n.${name}) as ${name}`);
  return block`
    -- Pair old and new rows. A cascade may update a row twice. A key that has come or gone gets null.
    select ${keyColumnsSql(table)}, case when bool_and(__change is not null) then jsonb_agg(__change) end as __changes
    from (
      select ${keys.join(', ')},
        case when o.__nth = n.__nth then
          ${changes}
        end as __change
      from ${numbered('old_rows')} o
      full join ${numbered('new_rows')} n
        on ${sameKeySql(table, 'o', 'n')} and o.__nth = n.__nth
    ) pairs
    group by ${keyColumnsSql(table)}`;
}

/**
 * SQL: the new value of the column `crdt` of the version `v` after these changes. If the condition `assigns` holds, the
 * write sets its counters, and does not add to them.
 */
export const columnsAfterSql = (
  changes: string,
  { counter, hlc, assigns }: Readonly<Record<'counter' | 'hlc' | 'assigns', string>>,
): string => block`
  pgquorum.columns_after( -- adds the changes of this write to the state of the columns
    v.crdt, v.origin, v.counter, v.hlc,
    ${changes},
    __me, ${counter}, greatest(${hlc}, v.hlc + ${writeStep}),
    ${assigns}, -- a restore sets counters
    __unconfirmed)`;
