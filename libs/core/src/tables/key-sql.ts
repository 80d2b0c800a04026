/**
 * How SQL names the key columns of a collection, in its table and in its version table. Pure.
 *
 * The version table has the key columns, and columns of its own such as `origin`. A key column with one of these names
 * gets another name there. So code that refers to the key of a version must pass `inVersions(table)` to the functions
 * here and to those built on them, and must join versions with rows by `isVersionOfSql`.
 *
 * A column that we select next to key columns needs a name that begins with `__`. No key column has such a name.
 */
import { quoteName, quoteTextInBody } from '../postgres/identifier.ts';
import type { CollectionTable, KeyColumn } from './definition.ts';
import type { Partitioned } from '../model/placement/partitioning.ts';

type Keyed = Pick<CollectionTable, 'key'>;

/** The columns of the version table besides the key (install.ts). */
const ownColumns: ReadonlySet<string> = new Set(
  'epoch hlc origin counter clock seen deleted applied shard request crdt unopposed'.split(' '),
);

/**
 * The name of a key column in the version table. pgquorum.version_key_name has the same rule. `__` alone is not enough
 * as a prefix: the triggers have the variable `__request`, and a column would hide it.
 */
export const versionKeyName = (name: string): string => (ownColumns.has(name) ? `__key_${name}` : name);

const nameInVersions = ({ name, versionName }: KeyColumn): string => versionName ?? versionKeyName(name);

/** Describes the table as if its key columns had the names that they have in the version table. */
export const inVersions = <T extends Keyed>(table: T): T =>
  table.key.every((column) => nameInVersions(column) === column.name)
    ? table
    : { ...table, key: table.key.map((column) => ({ ...column, name: nameInVersions(column) })) };

/** The key columns of a collection, from the lists of names and types that change capture uses. */
export const keyedBy = (source: {
  readonly keyColumns: readonly string[];
  readonly keyTypes: readonly string[];
}): Keyed => ({ key: source.keyColumns.map((name, at) => ({ name, type: source.keyTypes[at]! })) });

export const keyColumnsSql = ({ key }: Keyed, prefix = ''): string =>
  key.map(({ name }) => `${prefix}${quoteName(name)}`).join(', ');

/** Condition: each key column of `alias` has the value that `valueOf` returns for it. */
export const keyEqualsSql = (
  { key }: Keyed,
  alias: string,
  valueOf: (at: number, column: KeyColumn) => string,
): string =>
  key.map((column, at) => `${alias}.${quoteName(column.name)} = ${valueOf(at, column)}`).join(' and ');

/** Condition: `alias` has the key whose texts are in the columns k0, k1, … of `keysAlias`. */
export const hasGivenKeySql = (table: Keyed, alias: string, keysAlias = 'u'): string =>
  keyEqualsSql(table, alias, (at, { type }) => `${keysAlias}.k${at}::${type}`);

/** Condition: `alias` has the key whose texts are in this JSON array. */
export const hasJsonKeySql = (table: Keyed, alias: string, texts: string): string =>
  keyEqualsSql(table, alias, (at, { type }) => `(${texts} ->> ${at})::${type}`);

/** Condition: two rows have the same key. For two versions, pass `inVersions(table)`. */
export const sameKeySql = (table: Keyed, a: string, b: string): string =>
  keyEqualsSql(table, a, (_, { name }) => `${b}.${quoteName(name)}`);

/** Condition: a version and a row have the same key. */
export const isVersionOfSql = (table: Keyed, version: string, row: string): string =>
  keyEqualsSql(inVersions(table), version, (at) => `${row}.${quoteName(table.key[at]!.name)}`);

/*
 * The shard of a key as an SQL expression. The expression is inlined, because calling a function would cost each write
 * more than the computation itself.
 */

/** `key` is an SQL expression for the key's canonical text. */
export function shardOfKeySql(key: string, { shards, partitioning }: Partitioned): string {
  if (partitioning !== undefined)
    return (
      `width_bucket((${key}) collate "C", ` +
      `array[${partitioning.splitPoints.map(quoteTextInBody).join(', ')}]::text[])`
    );
  const hash = `sha256(convert_to(${key}, 'UTF8'))`;
  // With the usual numbers of shards, the last of the four bytes is enough. That saves time in each write.
  const inLastByte = shards <= 256 && Number.isInteger(Math.log2(shards));
  return inLastByte
    ? `get_byte(${hash}, 3) % ${shards}`
    : `('x' || encode(substr(${hash}, 1, 4), 'hex'))::bit(32)::bigint % ${shards}`;
}
