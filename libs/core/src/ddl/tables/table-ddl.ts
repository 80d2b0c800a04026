/**
 * Writes the statements that create the table of one of pgquorum's own collections, with the columns that it has on
 * another node. Users' tables come from pg_dump instead (existing/objects.pg.ts). Our own tables do not, because a
 * node that has missed a collection must catch up even if no process has pg_dump. Pure.
 */
import type { ColumnSequence, ExistingColumn, ExistingTable, TableIndex } from './existing-table.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';

/** Leaves out indexes, and all constraints but the key. They are added later (own-tables.pg.ts). */
export function createLikeStatements(table: ExistingTable): string[] {
  const target = quoteTable(table);
  const parts = [
    ...table.columns.map(columnSql),
    ...(table.key === null ? [] : [`constraint ${quoteName(table.key.name)} ${table.key.definition}`]),
  ];
  const options = table.options.length > 0 ? ` with (${table.options.map(optionSql).join(', ')})` : '';
  return [
    ...table.columns.flatMap(({ sequence }) =>
      sequence?.tie === 'owned'
        ? [`create sequence ${quoteTable(sequence)} as ${sequence.type} ${sequenceOptions(sequence)}`]
        : [],
    ),
    `create table ${target} (${parts.join(', ')})${options}`,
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
    ...(table.comment === null ? [] : [`comment on table ${target} is ${quoteText(table.comment)}`]),
    ...(table.replicaIdentity === 'f' ? [`alter table ${target} replica identity full`] : []),
  ];
}

export const ownerSql = (object: string, owner: string): string =>
  `alter ${object} owner to ${quoteName(owner)}`;

export const isVectorIndex = ({ method }: Pick<TableIndex, 'method'>): boolean =>
  method === 'hnsw' || method === 'ivfflat';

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

function columnSql(column: ExistingColumn): string {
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
              `(sequence name ${quoteTable(column.sequence!)} ${sequenceOptions(column.sequence!)})`,
          ]
      : [`generated always as (${column.defaultSql}) ${column.generated === 's' ? 'stored' : 'virtual'}`]),
    ...(column.notNull ? ['not null'] : []),
  ].join(' ');
}

const sequenceOptions = ({ increment, min, max, start, cache, cycle }: ColumnSequence): string =>
  `increment by ${increment} minvalue ${min} maxvalue ${max} start with ${start} ` +
  `cache ${cache}${cycle ? ' cycle' : ''}`;
