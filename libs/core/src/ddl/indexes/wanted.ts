/**
 * The indexes that a table should have, as data, and the steps that lead there from the indexes that it has. Pure.
 * reconcile.pg.ts runs the steps.
 *
 * Indexes that are not mentioned stay as they are, because users may add their own.
 */
import {
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
  embeddingColumn,
} from '../../tables/definition.ts';
import {
  indexName,
  indexParts,
  nextIndexName,
  opclassOf,
  quantizedSql,
  wordsSql,
  type IndexPart,
  type SinglePart,
} from '../../tables/indexes.ts';
import { isRangeIndexName, rangeIndexName, rangeKeysSql } from '../../tables/range-index.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';

export interface PresentIndex {
  readonly kind: 'present';
  readonly name: string;
  /** `create index …`, without `concurrently`. */
  readonly statement: string;
  /** An index with the same definition and another name counts too. `statement` must come from `pg_get_indexdef`. */
  readonly anyName?: boolean;
}

/** A new index is built beside the old one, and then takes its name. So searches always have an index. */
export interface ReplacedIndex {
  readonly kind: 'replaced';
  readonly name: string;
  /** Creates the new index under `nextName`. */
  readonly statement: string;
  readonly nextName: string;
  /** The comment of the new index until it takes the name. A later attempt recognizes its own build by this comment. */
  readonly label: string;
}

export type WantedIndex =
  | PresentIndex
  | ReplacedIndex
  | { readonly kind: 'absent'; readonly name: string }
  /** All indexes whose names pass the test are dropped. */
  | { readonly kind: 'obsolete'; readonly isObsolete: (name: string) => boolean }
  /** An index is built again with the definition that it has. Only the leftovers of HNSW indexes are dropped. */
  | { readonly kind: 'reindexed'; readonly name: string };

export interface Defined {
  readonly table: CollectionTable;
  readonly definition: CollectionDefinition;
}

/** The indexes that the definition asks for. An attached table gets none: its indexes belong to its owner. */
export const wantedIndexes = (
  collection: Defined,
  parts: readonly IndexPart[] = indexParts,
): PresentIndex[] =>
  parts.flatMap((part): PresentIndex[] => {
    if (part === 'ranges') return rangeIndexes(collection);
    const name = indexName(collection.table, part);
    const statement = statementOf(collection, { part, name });
    return statement === null ? [] : [{ kind: 'present', name, statement }];
  });

const rangeIndexes = ({ table, definition }: Defined): PresentIndex[] =>
  (definition.rangeFields ?? []).map((field) => {
    const name = rangeIndexName(table, field);
    const keys = rangeKeysSql(field, 'metadata').join(', ');
    const statement = `create index ${quoteName(name)} on ${quoteTable(tableNameOf(table))} using btree (${keys})`;
    return { kind: 'present', name, statement };
  });

/** For a part of the definition that has changed: its index is replaced, or dropped if the definition has none now. */
export function changedIndex(
  collection: Defined,
  { part, job }: { readonly part: IndexPart; readonly job: string },
): WantedIndex[] {
  if (collection.definition.attached !== undefined) return [];
  if (part === 'ranges') {
    // The index name is derived from the field, so a field that stays in the definition keeps its index.
    const wanted = rangeIndexes(collection);
    const isObsolete = (name: string): boolean =>
      isRangeIndexName(collection.table, name) && !wanted.some((index) => index.name === name);
    return [...wanted, { kind: 'obsolete', isObsolete }];
  }
  const name = indexName(collection.table, part);
  const nextName = nextIndexName(collection.table);
  const statement = statementOf(collection, { part, name: nextName });
  if (statement === null) return [nextName, name].map((absentName) => ({ kind: 'absent', name: absentName }));
  return [
    { kind: 'replaced', name, statement, nextName, label: `Job ${job} replaces ${name} with this index.` },
  ];
}

function statementOf(
  { table, definition }: Defined,
  { part, name }: { readonly part: SinglePart; readonly name: string },
): string | null {
  const method = definition.attached === undefined ? methodOf(definition, part) : null;
  return method && `create index ${quoteName(name)} on ${quoteTable(tableNameOf(table))} using ${method}`;
}

function methodOf(definition: CollectionDefinition, part: SinglePart): string | null {
  const { index, dimension, quantization, metadataIndex, textSearch } = definition;
  // Turn `fastupdate` off. With it, each lookup reads GIN's pending list, and now and then a write must flush that
  // list.
  if (part === 'metadata')
    return metadataIndex === true ? 'gin (metadata jsonb_path_ops) with (fastupdate = off)' : null;
  if (part === 'text')
    return textSearch === undefined ? null : `gin ((${wordsSql(textSearch, { metadata: 'metadata' })}))`;
  if (index.type !== 'hnsw') return null;
  const indexed = quantizedSql(embeddingColumn(definition)!, dimension, quantization);
  const column = `${indexed} public.${opclassOf(definition, quantization)}`;
  return `hnsw (${column}) with (m = ${index.m}, ef_construction = ${index.efConstruction})`;
}

export interface ExistingIndex {
  readonly name: string;
  /** From `pg_get_indexdef`. */
  readonly definition: string;
  readonly valid: boolean;
  readonly comment: string | null;
}

export type IndexStep =
  | { readonly kind: 'drop'; readonly name: string }
  | { readonly kind: 'create'; readonly statement: string }
  | { readonly kind: 'reindex'; readonly name: string }
  | { readonly kind: 'label'; readonly name: string; readonly label: string }
  | { readonly kind: 'swap'; readonly name: string; readonly nextName: string };

const dropAll = (indexes: readonly ExistingIndex[]): IndexStep[] =>
  indexes.map(({ name }) => ({ kind: 'drop', name }));

/** The definition without the names of the index and the table. */
const withoutNames = (definition: string): string => definition.slice(definition.indexOf(' USING '));

/** Returns no steps if the table is as wanted. */
export function planIndex(wanted: WantedIndex, existing: readonly ExistingIndex[]): IndexStep[] {
  if (wanted.kind === 'obsolete') return dropAll(existing.filter((index) => wanted.isObsolete(index.name)));
  const { name } = wanted;
  switch (wanted.kind) {
    case 'absent':
      return dropAll(existing.filter((index) => index.name === name));
    case 'present': {
      const { statement, anyName = false } = wanted;
      const serves = (index: ExistingIndex): boolean =>
        index.name === name || (anyName && withoutNames(index.definition) === withoutNames(statement));
      const cleanup = planCleanup(wanted, existing);
      return existing.some((index) => index.valid && serves(index))
        ? cleanup
        : [...cleanup, { kind: 'create', statement }];
    }
    case 'replaced': {
      const { statement, nextName, label } = wanted;
      const next = existing.filter((index) => index.name === nextName);
      const swap = { kind: 'swap', name, nextName } as const;
      if (next.some(({ valid, comment }) => valid && comment === label)) return [swap];
      return [
        ...dropAll(next),
        { kind: 'create', statement },
        { kind: 'label', name: nextName, label },
        swap,
      ];
    }
    case 'reindexed':
      return [...planCleanup(wanted, existing), { kind: 'reindex', name }];
  }
}

/** Drops the invalid index of an interrupted concurrent build. No query uses it, but every write has to update it. */
export const planCleanup = (wanted: WantedIndex, existing: readonly ExistingIndex[]): IndexStep[] =>
  dropAll(existing.filter((index) => !index.valid && isLeftBy(wanted, index)));

function isLeftBy(wanted: WantedIndex, { name, definition }: ExistingIndex): boolean {
  switch (wanted.kind) {
    case 'absent':
    case 'obsolete':
      return false;
    case 'present':
      return name === wanted.name;
    case 'replaced':
      return name === wanted.nextName;
    case 'reindexed':
      return /_cc(new|old)\d*$/.test(name) && definition.includes(' USING hnsw ');
  }
}
