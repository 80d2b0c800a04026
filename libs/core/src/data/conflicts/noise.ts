/**
 * Builds the SQL that tells whether a conflict is noise: the losing row equals the current one, or their vectors are
 * within the collection's tolerance of each other. Pure.
 */
import type { CollectionTable } from '../../collections/definition.ts';
import { versionTable } from '../../collections/trigger.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { rowTextsSql, type TableColumn } from '../../collections/row-statements.ts';

export interface NoiseOptions {
  readonly table: CollectionTable;
  readonly columns: readonly TableColumn[];
  readonly cosineTolerance: number | undefined;
}

/** Joins the records `c` with the current row `t` and version `v` of their keys. */
export function currentJoinSql({ table }: NoiseOptions): string {
  const on = (alias: string) =>
    table.key
      .map(({ name, type }, at) => `${alias}.${quoteName(name)} = (c.key_texts ->> ${at})::${type}`)
      .join(' and ');
  return (
    `pgquorum.conflict c left join ${quoteTable({ schema: table.schema, name: table.table })} t on ${on('t')} ` +
    `left join ${versionTable(table)} v on ${on('v')}`
  );
}

/** An expression that is true or false, over the aliases of `currentJoinSql`. */
export function noiseSql({ table, columns, cosineTolerance }: NoiseOptions): string {
  const absent = `t.${quoteName(table.key[0]!.name)} is null`;
  const close = columns.flatMap(({ name, vector, sparse }) => {
    const type = sparse === true ? 'sparsevec' : vector;
    return cosineTolerance === undefined || type === null
      ? []
      : [vectorsSql({ name, type }, cosineTolerance)];
  });
  // If neither row has a vector, every comparison is null. Such rows do not count as near.
  const near = close.length === 0 ? 'false' : `coalesce(least(${close.join(', ')}), false)`;
  return `case when c.loser_deleted or ${absent} then c.loser_deleted
    and ${absent} else c.loser_row = ${rowTextsSql(columns, 't')} or ${near} end`;
}

/**
 * True if the vectors are near, null if neither row has one. Vectors of different dimensions are not near; they exist
 * when the column was changed.
 */
function vectorsSql({ name, type }: { name: string; type: string }, tolerance: number): string {
  const lost = `(c.loser_row ->> ${quoteText(name)})::public.${quoteName(type)}`;
  const now = `t.${quoteName(name)}`;
  // pgvector shows the dimension of a sparse vector only in its text: `{1:0.5}/3`.
  const dims = (value: string) =>
    type === 'sparsevec' ? `split_part(${value}::text, '/', 2)` : `public.vector_dims(${value})`;
  return `case when ${lost} is null and ${now} is null then null when ${lost} is null or ${now} is null then false
    when ${dims(lost)} <> ${dims(now)} then false else ${lost} operator(public.<=>) ${now} <= ${tolerance}::float8 end`;
}
