/**
 * The types in which pgquorum stores keys, and the canonical texts of keys. Version tables, triggers and casts use the
 * widest type of the same kind as the key column: bigint for all integers, text for text and varchar, and the others
 * without length or precision. So the owner of a table can widen its key at any time, and no object of pgquorum has to
 * change. A key has the same text in the narrow and in the wide type, and therefore the same shard. Postgres can still
 * use an index when it compares two types of one kind. A domain counts as its base type. The function pgquorum.key_type
 * has the same rule. An enum is stored as itself, and its text is its label. Pure.
 */

const integers: readonly string[] = ['smallint', 'integer', 'bigint'];

/** Enums are the only key types that are not built in. Their names always have a schema. */
export const isEnumType = (type: string): boolean => type.includes('.') && !type.startsWith('pg_catalog.');

/** Types are named as `format_type` writes them. */
export function widestType(type: string): string {
  if (isEnumType(type)) return type;
  if (integers.includes(type)) return 'bigint';
  if (/^character\(\d+\)$/.test(type)) return 'bpchar';
  return /^character varying(\(\d+\))?$/.test(type) ? 'text' : type.replace(/\([\d,-]+\)/, '');
}

/** A placeholder for the type of a key column, in the statements of ddl/changes/templates.ts. */
export const anyType = (at: number): string => `pgquorum_type_${at}_`;
const mayBe = (type: string, name: string): boolean =>
  !isEnumType(type) &&
  (type.startsWith('pgquorum_type_') || type.replace(/^pg_catalog\.|"/g, '').startsWith(name));
const mayBeFloat = (type: string): boolean =>
  ['float', 'real', 'double precision'].some((name) => mayBe(type, name));

/**
 * SQL: the canonical text of a key column's value. 1.0 and 1.00 are one key, so numbers lose their trailing zeros. 0
 * and -0 are one key too, and adding 0 turns both into 0. The cast itself removes the trailing blanks from a char(n).
 * The session must have the settings of `keyFormats`.
 */
export const keyPartTextSql = (type: string, value: string): string => {
  if (mayBe(type, 'numeric')) return `trim_scale(${value})::text`;
  return mayBeFloat(type) ? `(${value} + 0::real)::text` : `${value}::text`;
};

/**
 * The `set` clauses for a function that casts keys of these types to text. The clauses pin the settings on which the
 * text depends. Only the needed clauses are returned, because each costs time in every call. pgquorum's own sessions
 * have all these settings already.
 */
export function keyFormats(types: readonly string[]): string {
  const has = (name: string): boolean => types.some((type) => mayBe(type, name));
  return (
    (has('date') || has('timestamp') ? ` set datestyle = 'ISO, YMD'` : '') +
    (has('timestamp') ? ` set timezone = 'UTC'` : '') +
    (types.some(mayBeFloat) ? ' set extra_float_digits = 1' : '') +
    (has('bytea') ? ' set bytea_output = hex' : '')
  );
}

/** The number of characters that a column of this type can hold. */
export const lengthOf = (type: string): number =>
  Number(/^character(?: varying)?\((\d+)\)$/.exec(type)?.[1] ?? Infinity);

/**
 * Whether a column of this base type may hold OIDs of large objects. pgquorum.names_large_objects has the same rule.
 */
export const namesLargeObjects = (baseTypeName: string): boolean => /^(_?oid|_lo)$/.test(baseTypeName);
