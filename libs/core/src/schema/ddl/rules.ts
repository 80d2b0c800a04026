/**
 * Checks what a statement changes in the table of a collection. It compares an empty copy of the table before and after
 * the statement. Pure.
 */
import type { Column } from '../../postgres/columns.pg.ts';
import { whenMissing } from '../../replication/index.ts';
import {
  type CollectionDefinition,
  type CollectionTable,
  embeddingColumn,
  metadataColumn,
} from '../../collections/definition.ts';
import { isWidening, namesLargeObjects } from '../../collections/key-types.ts';
import { PgquorumError } from '../../platform/errors/error.ts';

export const refused = (detail: string): PgquorumError => new PgquorumError('ddl_refused', detail);

export type ColumnShape = Column;

export interface TableShape {
  readonly columns: readonly ColumnShape[];
  /** Definitions of the primary key and of unique, exclusion and foreign key constraints. */
  readonly unique: readonly string[];
}

/** `converted` names the columns whose type is changed with `using`. */
export function checkShapes(
  before: TableShape,
  after: TableShape,
  collection: { readonly table: CollectionTable; readonly definition: CollectionDefinition },
  converted: readonly string[],
): void {
  const fixed = fixedColumns(collection);
  for (const column of before.columns) {
    const now = after.columns.find(({ number }) => number === column.number);
    const role = fixed.get(column.name);
    if (role === inKey) checkKey(column, now, converted);
    else if (role !== undefined && !isSame(column, now))
      throw refused(`column ${column.name} is ${role} and cannot be changed`);
    if (now !== undefined) checkChanged(column, now);
  }
  for (const { name, type, baseType } of after.columns)
    if (namesLargeObjects(baseType) && !before.columns.some((old) => old.name === name && old.type === type))
      throw refused(`column ${name}: its type names large objects, which are not replicated; use bytea`);
  for (const column of after.columns)
    if (!before.columns.some(({ number }) => number === column.number)) checkAdded(column);
  if (JSON.stringify(before.unique) !== JSON.stringify(after.unique))
    throw refused('the primary key and unique constraints cannot be changed');
}

const inKey = 'in the key';

/** Refuses `using` for key columns: it could change the keys of the rows, but not those of their versions. */
function checkKey(before: ColumnShape, now: ColumnShape | undefined, converted: readonly string[]): void {
  const isWidened =
    now !== undefined && isWidening(before.type, now.type) && isSame({ ...before, type: now.type }, now);
  if (!isWidened || converted.includes(before.name))
    throw refused(
      `column ${before.name} is ${inKey}: it can only get a wider integer or string type, with the same ` +
        'collation and without "using"',
    );
}

/** Returns the columns that must not change, by name, and what each is used for. */
function fixedColumns({
  table,
  definition,
}: {
  readonly table: CollectionTable;
  readonly definition: CollectionDefinition;
}): Map<string, string> {
  const [embedding, metadata] = [embeddingColumn(definition), metadataColumn(definition)];
  const { embedder, nextEmbedder: next } = definition;
  const embedded = [embedder?.column, next?.column, next?.into].filter((name) => name !== undefined);
  return new Map([
    ...embedded.map((name) => [name, 'used by the embedder'] as const),
    ...(definition.attached?.updatedAt ? [[definition.attached.updatedAt, 'the time of rows'] as const] : []),
    ...(metadata === null ? [] : [[metadata, "the collection's metadata"] as const]),
    ...(embedding === null ? [] : [[embedding, "the collection's embedding"] as const]),
    ...table.key.map(({ name }) => [name, inKey] as const),
  ]);
}

const isSame = (a: ColumnShape, b: ColumnShape | undefined): boolean =>
  b !== undefined &&
  a.name === b.name &&
  a.type === b.type &&
  a.collation?.name === b.collation?.name &&
  a.notNull === b.notNull &&
  a.generated === b.generated &&
  a.identity === b.identity;

function checkChanged(before: ColumnShape, now: ColumnShape): void {
  if (now.identity !== before.identity || now.generated !== before.generated)
    throw refused(`column ${before.name} cannot be changed to or from a generated or identity column`);
  if (!now.generated && now.defaultSql !== before.defaultSql && now.defaultSql !== null) checkDefault(now);
}

function checkAdded(column: ColumnShape): void {
  if (column.identity)
    throw refused(`column ${column.name}: an identity would generate the same numbers on each node`);
  if (!column.generated) checkDefault(column);
}

function checkDefault({ name, ...column }: ColumnShape): void {
  const missing = whenMissing(column);
  if (missing.kind === 'fill') return;
  throw refused(
    column.defaultSql === null
      ? `column ${name} needs a default, or must allow nulls, because the table has rows`
      : `column ${name}: the default must be a constant; otherwise each node fills its rows with different values`,
  );
}
