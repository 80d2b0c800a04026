/** The fields that a search or a list returns of each row. They are named as in a filter. Pure. */
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { metadataColumn } from '../../tables/definition.ts';
import { columnPrefix, fieldOfText, fieldsOfSearch } from '../../tables/indexes.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid, notSupported } from '../../platform/requests/fields.ts';
import { quoteName } from '../../postgres/identifier.ts';
import type { Bind } from './filter.ts';

/**
 * The most entries in `fields`. Columns are returned through one call of `jsonb_build_object`, which takes at most 100
 * arguments: two for each field.
 */
export const fieldsMax = 50;
const fieldForm = /^(\$columns\.[^\0]+|[^.$\0][^.\0]*(\.[^.\0]+){0,7})$/;
/** A reranker reads at most a few thousand tokens of a text. */
const passageLengthMax = 16_000;

const isField = (field: unknown): field is string =>
  typeof field === 'string' && field.length <= 200 && field.isWellFormed() && fieldForm.test(field);

export function parseField(path: string, value: unknown): string {
  if (isField(value)) return value;
  throw invalid(`${path}: must be a field of the metadata, such as author.name, or $columns.<name>`);
}

export function parseFields(value: unknown): readonly string[] | null {
  if (value === undefined) return null;
  if (!Array.isArray(value) || value.length > fieldsMax)
    throw invalid(`fields: must be an array of at most ${fieldsMax} names`);
  if (!value.every(isField))
    throw invalid('fields: each must be a field of the metadata, such as author.name, or $columns.<name>');
  return value;
}

/** SQL: the metadata with only these fields. A field that a row lacks is left out. */
export function chosenMetadataSql(metadata: string, fields: readonly string[] | null, bind: Bind): string {
  if (fields === null) return metadata;
  const paths = fields.filter((field) => !field.startsWith(columnPrefix)).map((field) => field.split('.'));
  return paths.length === 0 ? `'{}'::jsonb` : `coalesce(${objectSql(metadata, paths, bind)}, '{}')`;
}

function objectSql(object: string, paths: readonly (readonly string[])[], bind: Bind): string {
  const members = [...Map.groupBy(paths, ([name]) => name!)].map(([name, below]) => {
    const key = `${bind(name)}::text`;
    const value = `${object} -> ${key}`;
    const inner = below.map((path) => path.slice(1));
    return `(${key}, ${inner.some(({ length }) => length === 0) ? value : objectSql(value, inner, bind)})`;
  });
  return `(select jsonb_object_agg(f.name, f.value) from (values ${members.join(', ')}) f (name, value)
    where f.value is not null)`;
}

/** SQL: a JSON object with the columns of the row `t` that `fields` names. Null if `fields` names no column. */
export function chosenColumnsSql(
  { columns }: Pick<CollectionRow, 'columns'>,
  fields: readonly string[] | null,
  bind: Bind,
): string | null {
  const pairs = (fields ?? []).flatMap((field) => {
    if (!field.startsWith(columnPrefix)) return [];
    const name = field.slice(columnPrefix.length);
    if (columns === undefined) throw notSupported('fields', 'only an attached table has columns to choose');
    if (!Object.hasOwn(columns, name))
      throw new PgquorumError('unknown_field', `fields: the table has no column ${quoteName(name)}`);
    return `${bind(name)}::text, t.${quoteName(name)}`;
  });
  return pairs.length === 0 ? null : `jsonb_build_object(${pairs.join(', ')})`;
}

/**
 * The field for the column that holds the embedded text, if an attached table has one. A search without `fields`
 * returns this column too.
 */
export function passageColumnOf({
  columns,
  definition,
}: Pick<CollectionRow, 'columns' | 'definition'>): string[] {
  const name = definition.embedder?.column;
  return name !== undefined && columns !== undefined && Object.hasOwn(columns, name)
    ? [columnPrefix + name]
    : [];
}

/** SQL: the text of the row `t` that a reranker reads. */
export function passageSql(
  {
    table,
    columns,
    definition: { embedder, textSearch },
  }: Pick<CollectionRow, 'table' | 'columns' | 'definition'>,
  fields: readonly string[],
  bind: Bind,
): string {
  const own = [
    ...(embedder ? [fieldOfText(embedder)] : []),
    ...(textSearch ? fieldsOfSearch(textSearch) : []),
  ];
  const metadata = metadataColumn(table);
  const texts = fields.map((field) => {
    if (!field.startsWith(columnPrefix)) {
      if (metadata === null) throw notSupported('rerank.field', 'the table has no column for metadata');
      return `t.${quoteName(metadata)} #>> ${bind(field.split('.'))}::text[]`;
    }
    const name = field.slice(columnPrefix.length);
    if (!own.includes(field) && !Object.hasOwn(columns ?? {}, name))
      throw new PgquorumError(
        'unknown_field',
        `rerank.field: no attached column is named ${quoteName(name)}`,
      );
    return `t.${quoteName(name)}`;
  });
  return `left(concat_ws(chr(10), ${texts.join(', ')}), ${passageLengthMax})`;
}

export type Include = 'embedding' | 'metadata' | 'version' | 'crdt';
