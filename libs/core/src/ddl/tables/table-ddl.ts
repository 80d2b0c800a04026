/**
 * Returns the statements that create a table as it is on another node: columns, key, constraints, indexes, sequences
 * and comments. A table with triggers, rules or policies must be created by its owner. Then attach finds the
 * table and does not create it. Vector indexes are left out, because they are built when there are rows
 * (indexes/deferred.pg.ts). Pure.
 */
import type { ExistingColumn, ExistingTable, TableIndex } from './existing-table.ts';
import type { SequenceStart } from './key-sequences.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import type { PresentIndex } from '../indexes/wanted.ts';

/** Returns the reasons why the table cannot be created from its description alone. */
export function notCreatable(table: ExistingTable): string[] {
  return [
    ...(table.triggersAll > 0 ? ['it has triggers'] : []),
    ...table.partitions
      .filter(({ hasOwnObjects }) => hasOwnObjects)
      .slice(0, 1)
      .map(
        (partition) =>
          `partition ${quoteTable(partition)} has indexes, constraints, triggers or policies of its own`,
      ),
    ...(table.rules > 0 ? ['it has rules'] : []),
    ...(table.policies > 0 || table.hidesRows ? ['it has row-level security'] : []),
    ...table.columns.flatMap(({ name, sequence }) =>
      sequence?.tie === 'used'
        ? [
            `column ${quoteName(name)} uses sequence ${quoteTable(sequence)}, which does not belong to this column`,
          ]
        : [],
    ),
  ];
}

export interface CreateLikeOptions {
  readonly table: ExistingTable;
  /** Column -> the sequence that it needs on this node. */
  readonly sequences: ReadonlyMap<string, SequenceStart>;
}

export function createLikeStatements({ table, sequences }: CreateLikeOptions): string[] {
  const target = quoteTable(table);
  return [
    ...table.columns.flatMap((column) =>
      column.sequence?.tie === 'owned'
        ? [
            `create sequence ${quoteTable(column.sequence)} as ${column.sequence.type}
              ${sequenceOptions(column, sequences)}`,
          ]
        : [],
    ),
    `create table ${target} (${[
      ...table.columns.map((column) => columnSql(column, sequences)),
      ...(table.key === null ? [] : [`constraint ${quoteName(table.key.name)} ${table.key.definition}`]),
      ...table.constraints.map(({ name, definition }) => `constraint ${quoteName(name)} ${definition}`),
    ].join(
      ', ',
    )})${partitionBy(table)}${table.options.length > 0 ? ` with (${table.options.map(optionSql).join(', ')})` : ''}`,
    ...table.columns.flatMap((column) => [
      ...(column.sequence?.tie === 'owned'
        ? [`alter sequence ${quoteTable(column.sequence)} owned by ${target}.${quoteName(column.name)}`]
        : []),
      ...(column.storage === null
        ? []
        : [
            `alter table ${target} alter column ${quoteName(column.name)} set storage ${storages[column.storage]}`,
          ]),
      ...(column.comment === null
        ? []
        : [`comment on column ${target}.${quoteName(column.name)} is ${quoteText(column.comment)}`]),
    ]),
    ...indexesAndPartitions(table),
    ...table.foreignKeys.map(
      ({ name, definition }) => `alter table ${target} add constraint ${quoteName(name)} ${definition}`,
    ),
    ...(table.comment === null ? [] : [`comment on table ${target} is ${quoteText(table.comment)}`]),
    ...(table.replicaIdentity === 'f' ? [`alter table ${target} replica identity full`] : []),
  ];
}

export const ownerSql = (object: string, owner: string): string =>
  `alter ${object} owner to ${quoteName(owner)}`;

const partitionBy = ({ partitionKey }: Pick<ExistingTable, 'partitionKey'>): string =>
  partitionKey === null ? '' : ` partition by ${partitionKey}`;

/** The partitions are created after the indexes, so that they inherit the indexes of their parent. */
const indexesAndPartitions = (table: ExistingTable): string[] => [
  ...table.indexes.filter((index) => !isDeferred(table, index)).map(({ definition }) => definition),
  ...table.partitions.map(
    (partition) =>
      `create table ${quoteTable(partition)} partition of ${quoteTable(partition.parent)} ` +
      `${partition.bound}${partitionBy(partition)}`,
  ),
];

/** Vector indexes are built later, except on a partitioned table, where Postgres cannot build them concurrently. */
const isDeferred = ({ kind }: ExistingTable, index: TableIndex): boolean =>
  kind !== 'p' && isVectorIndex(index);

export const isVectorIndex = ({ method }: Pick<TableIndex, 'method'>): boolean =>
  method === 'hnsw' || method === 'ivfflat';

export const vectorIndexesIn = (table: ExistingTable): PresentIndex[] =>
  table.indexes
    .filter((index) => isDeferred(table, index))
    .map(({ name, definition }) => ({ kind: 'present', name, statement: definition }));

const storages: Readonly<Record<string, string>> = {
  p: 'plain',
  e: 'external',
  x: 'extended',
  m: 'main',
};

function optionSql(option: string): string {
  const at = option.indexOf('=');
  return `${option.slice(0, at)} = ${quoteText(option.slice(at + 1))}`;
}

function columnSql(column: ExistingColumn, sequences: ReadonlyMap<string, SequenceStart>): string {
  const { collation } = column;
  return [
    quoteName(column.name),
    column.type,
    ...(collation === null || collation.isTypes ? [] : [`collate ${collation.name}`]),
    ...(column.generated === ''
      ? column.identity === ''
        ? column.defaultSql === null
          ? []
          : [`default ${column.defaultSql}`]
        : [
            `generated ${column.identity === 'a' ? 'always' : 'by default'} as identity ` +
              `(${sequenceName(column)}${sequenceOptions(column, sequences)})`,
          ]
      : [`generated always as (${column.defaultSql}) ${column.generated === 's' ? 'stored' : 'virtual'}`]),
    ...(column.notNull ? ['not null'] : []),
  ].join(' ');
}

const sequenceName = ({ sequence }: ExistingColumn): string =>
  sequence === null ? '' : `sequence name ${quoteTable(sequence)} `;

function sequenceOptions(
  { name, sequence }: ExistingColumn,
  sequences: ReadonlyMap<string, SequenceStart>,
): string {
  if (sequence === null) return '';
  const override = sequences.get(name);
  return (
    `increment by ${override?.increment ?? sequence.increment} minvalue ${override?.min ?? sequence.min} ` +
    `maxvalue ${override?.max ?? sequence.max} start with ${override?.start ?? sequence.start} ` +
    `cache ${sequence.cache}${sequence.cycle ? ' cycle' : ''}`
  );
}
