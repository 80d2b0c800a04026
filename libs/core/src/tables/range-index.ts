/**
 * The index for range filters on one metadata field (`rangeFields` in the definition): its name, its index keys, and
 * the condition that it serves. Pure.
 *
 * The index is a B-tree with two keys, one for numbers and one for texts. An index key has a limited size, and a write
 * must never fail because of that limit. So numbers are rounded and texts are cut, which keeps their order but may make
 * similar values equal. A row with an array on the field's path has several values. Such a row is indexed as NaN, and
 * every lookup includes NaN. A lookup may thus find too many rows, but never too few. The filter is checked again on
 * the rows.
 *
 * The index keys use only built-in functions of Postgres, so that the index stays if pgquorum is uninstalled.
 */
import { createHash } from 'node:crypto';
import { quoteText } from '../postgres/identifier.ts';
import type { CollectionTable } from './definition.ts';

export const rangeFieldsMax = 16;

type Named = Pick<CollectionTable, 'table'>;

/** Uses a hash of the field's name, because the name itself may be too long for the name of an index. */
export const rangeIndexName = ({ table }: Named, field: string): string =>
  `${table}_r${createHash('sha256').update(field).digest('hex').slice(0, 8)}_idx`;

export const isRangeIndexName = ({ table }: Named, name: string): boolean =>
  name.startsWith(table) && /^_r[\da-f]{8}_idx$/.test(name.slice(table.length));

const numberMax = '1e30';
const numberKey = (sql: string): string => `round(least(greatest(${sql}, -${numberMax}), ${numberMax}), 30)`;
const textKey = (sql: string): string => `left(${sql}, 100)`;

/** SQL: the two index keys for a field. `metadata` is the metadata column, as SQL. */
export function rangeKeysSql(field: string, metadata: string): readonly [number: string, text: string] {
  const names = field.split('.').map(quoteText);
  const steps = names.map((_, at) => `(${[metadata, ...names.slice(0, at + 1)].join(' -> ')})`);
  const value = steps.at(-1)!;
  const hasArray = [metadata, ...steps].map((step) => `jsonb_typeof(${step}) = 'array'`).join(' or ');
  return [
    `(case when ${hasArray} then 'NaN'::numeric
      when jsonb_typeof(${value}) = 'number' then ${numberKey(`${value}::numeric`)} end)`,
    `(case when jsonb_typeof(${value}) = 'string' then ${textKey(`${value} #>> '{}'`)} end) collate "C"`,
  ];
}

export interface Bound {
  readonly order: '>' | '>=' | '<' | '<=';
  /** A text or a number. */
  readonly value: unknown;
}

/** The condition for the rows `t` whose field may be within all these bounds. */
export function rangeLookupSql(
  field: string,
  bounds: readonly Bound[],
  bind: (value: unknown) => string,
): string {
  const [number, text] = rangeKeysSql(field, 't.metadata');
  const within = bounds.map(({ order, value }) =>
    typeof value === 'string'
      ? `${number} is null and ${text} ${order[0]}= ${textKey(`${bind(value)}::text`)}`
      : `${number} ${order[0]}= ${numberKey(`${bind(JSON.stringify(value))}::numeric`)}`,
  );
  return `(${within.join(' and ')} or ${number} = 'NaN')`;
}
