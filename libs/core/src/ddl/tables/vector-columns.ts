/**
 * The statements that give a table the vector columns that its definition names. These columns change only when the
 * collection moves to another model (features/embedding/embedders/reembed.pg.ts). Pure.
 *
 * A node may have missed any number of definitions, for example because it was restored. So the statements depend only
 * on the definition that the node has, and on the one that it gets.
 */
import {
  embeddingColumn,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
  type VectorColumn,
} from '../../tables/definition.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';

interface Defined {
  readonly table: CollectionTable;
  readonly definition: CollectionDefinition;
}

export const addVectorColumnSql = (
  { table, definition }: Defined,
  { name, dimension }: VectorColumn,
): string =>
  `alter table ${quoteTable(tableNameOf(table))} add column if not exists ${quoteName(name)} ` +
  `public.${definition.vectorType}(${dimension})`;

export const dropColumnSql = (table: CollectionTable, name: string): string =>
  `alter table ${quoteTable(tableNameOf(table))} drop column if exists ${quoteName(name)}`;

/** For a table that has the columns of the definition `before`. */
export function vectorColumnStatements(before: CollectionDefinition, after: Defined): string[] {
  const present = managedColumns(before);
  const wanted = managedColumns(after.definition);
  const dropped = ownerKeepsSpare(before, after.definition) ? [] : without(present, wanted);
  return [
    ...dropped.map(({ name }) => dropColumnSql(after.table, name)),
    ...without(wanted, present).map((column) => addVectorColumnSql(after, column)),
  ];
}

/** The columns that pgquorum adds and drops. The embedding of an attached table belongs to its owner. */
function managedColumns(definition: CollectionDefinition): VectorColumn[] {
  const { attached, dimension, spareColumn } = definition;
  const spare = spareColumn === undefined ? [] : [spareColumn];
  return attached === undefined ? [{ name: embeddingColumn(definition)!, dimension }, ...spare] : spare;
}

/** Whether an attached table may have switched to its spare column, which belongs to the owner from then on. */
function ownerKeepsSpare(before: CollectionDefinition, after: CollectionDefinition): boolean {
  if (after.attached === undefined) return false;
  const { embedding } = after.attached;
  return embedding !== embeddingColumn(before) || embedding === before.spareColumn?.name;
}

const without = (columns: readonly VectorColumn[], excluded: readonly VectorColumn[]): VectorColumn[] =>
  columns.filter(
    (column) =>
      !excluded.some(({ name, dimension }) => name === column.name && dimension === column.dimension),
  );
