/**
 * The types in which pgquorum holds keys. Version tables, triggers and casts use the widest type of the key's kind:
 * bigint for all integers, text for all strings. So the owner of a table can widen its key at any time, and nothing of
 * ours has to follow. A key has the same text in both types, and therefore the same shard. Postgres compares the types
 * of one kind with each other through their indexes. The view pgquorum.changed_table has the same rule. Pure.
 */

const integers: readonly string[] = ['smallint', 'integer', 'bigint'];

/** Types are named as `format_type` writes them. */
export function widestType(type: string): string {
  if (integers.includes(type)) return 'bigint';
  return /^character varying(\(\d+\))?$/.test(type) ? 'text' : type;
}

/** The number of characters that a column of this type can hold. */
export const lengthOf = (type: string): number =>
  Number(/^character varying\((\d+)\)$/.exec(type)?.[1] ?? Infinity);

/** Whether `to` is of the same kind as `from`, and can hold all its values. */
export const isWidening = (from: string, to: string): boolean =>
  widestType(from) === widestType(to) &&
  integers.indexOf(from) <= integers.indexOf(to) &&
  lengthOf(from) <= lengthOf(to);
