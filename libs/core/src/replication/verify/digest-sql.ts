/**
 * SQL that computes what nodes compare. Each key gets a hash over everything that must be equal on all its replicas;
 * these hashes are combined into one digest per shard and bucket. Without `deep` only the version table and open
 * conflict records are read, but no rows and no vectors. With `deep` the rows count too, by the texts of their columns
 * (vectors by their binary form, which is equally exact and takes a tenth of the time).
 *
 * Everything under the purge horizon is left out, because some nodes may have purged it already. All nodes must use the
 * same horizon, which the caller passes ($1: shard -> clock). Hashes only show where to look: reported differences are
 * checked key by key (compare.ts). Pure.
 */
import { hasGivenKeySql, hasJsonKeySql, inVersions, isVersionOfSql } from '../../tables/key-sql.ts';
import { keyPartTextSql } from '../../tables/key-types.ts';
import type { TargetTable } from '../apply/target/target-table.ts';
import { keyPartTextsSql, keyTextSql, shardSql, versionTable } from '../../tables/trigger.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';

/** Number of buckets per shard. */
export const buckets = 256;

const hash = (text: string): string => `hashtextextended((${text}) collate "C", 0)`;
const bucketSql = (key: string): string => `(${hash(key)} & ${buckets - 1})::int`;

const vectorTypes: ReadonlySet<string> = new Set(['vector', 'halfvec', 'sparsevec']);

/**
 * The columns to compare, sorted by name because nodes may have them in different orders. Generated columns are left
 * out, because they are computed from the others.
 */
export const comparedColumns = (table: TargetTable): TargetTable['columns'] =>
  table.columns.filter((column) => !column.generated).toSorted((a, b) => (a.name < b.name ? -1 : 1));

/**
 * Hash of a row, null if there is none. Each value is hashed separately, so that different rows cannot produce the
 * same text.
 */
function rowHash(table: TargetTable): string {
  const values = comparedColumns(table).map((column) => {
    const value = `t.${quoteName(column.name)}`;
    const text = vectorTypes.has(column.type)
      ? `encode(sha256(${column.sqlType.replace(/"?(\w+)"?$/, '$1_send')}(${value})), 'hex')`
      : `${value}::text`;
    return `coalesce(${hash(text)}::text, '-')`;
  });
  return `case when t.tableoid is null then null else ${hash(values.join(` || ',' || `))} end`;
}

const openRecords = (table: Pick<TargetTable, 'collection'>): string =>
  `pgquorum.conflict c where c.collection = ${quoteText(table.collection)} and c.state = 'open'`;
const seen = 'coalesce(v.seen, v.clock)';
const horizon = `($1::jsonb -> v.shard::text)`;
const seenBeyond = (clock: string): string => `case when ${clock} is null then ${seen} else
  (select coalesce(jsonb_object_agg(e.key, e.value), '{}') from jsonb_each(${seen}) e
   where (e.value)::bigint > coalesce((${clock} ->> e.key)::bigint, 0)) end`;
/** SQL: the version `v` is purged and counts as absent. This is `isPurged` of model/versioning/purge.ts. */
const purged = (table: TargetTable): string =>
  `(v.deleted and coalesce(pgquorum.clock_includes(${horizon}, ${seen}), false)
    and not exists (select from ${openRecords(table)} and c.key = ${keyTextSql(inVersions(table), 'v.')}))`;
const versionText = (clock: string): string =>
  `concat_ws('|', v.epoch, v.hlc, v.origin, v.counter, v.deleted, v.clock, ${seenBeyond(clock)},
  coalesce(v.crdt::text, '-'), coalesce(v.request::text, '-'))`;
const versionHash = (table: TargetTable): string =>
  `case when ${purged(table)} then null else ${hash(versionText(horizon))} end`;

const rowsOf = (table: TargetTable): string => quoteTable({ schema: table.schema, name: table.table });

/** One line per version: its key (as one text and by column), its shard and its hashes. */
function linesSql(table: TargetTable, deep: boolean): string {
  const columns =
    `${keyTextSql(inVersions(table), 'v.')} as key, v.shard, ${versionHash(table)} as version_hash, ` +
    inVersions(table)
      .key.map(({ name }, at) => `v.${quoteName(name)} as k${at}`)
      .join(', ');
  return deep
    ? `select ${columns}, ${rowHash(table)} as row_hash from ${versionTable(table)} v
      left join ${rowsOf(table)} t on ${isVersionOfSql(table, 'v', 't')}`
    : `select ${columns}, null::bigint as row_hash from ${versionTable(table)} v`;
}

/** The loser of the record `c` as a text without spaces: its dot, and its lost columns if the others were merged. */
const loserText = `concat(c.loser_origin, '.', c.loser_counter, replace(c.loser_crdt #>> '{columns,lost}', ' ', ''))`;
const loserHash = hash(`concat_ws('|', c.id, ${loserText})`);
/** $2: shards. Returns the digests of all buckets that are not empty. */
export const digestsSql = (table: TargetTable, deep: boolean): string =>
  `select l.shard, l.bucket, count(l.key)::int as keys, bit_xor(l.line)::text as digest from (
    select k.shard, ${bucketSql('k.key')} as bucket, k.key,
    ${hash(`concat_ws('|', k.key, coalesce(k.version_hash::text, '-'), coalesce(k.row_hash::text, '-'))`)} as line
    from (${linesSql(table, deep)}) k where k.shard = any($2::int[])
    and (k.version_hash is not null or k.row_hash is not null)
    union all
    select c.shard, ${bucketSql('c.key')}, null, ${loserHash} from ${openRecords(table)} and c.shard = any($2::int[])
  ) l group by l.shard, l.bucket`;

/** A collection counts as small (see `summarySql`) if it has at most this many versions. */
const smallMax = 5000;

/**
 * Returns one row for those shards of a small collection that belong to `share`: one digest of their versions, open
 * conflicts and horizons. The digest is null if the collection needs more than a comparison: it is large, has
 * tombstones, has differed before, or this node does not hold all of it.
 */
export function summarySql(
  table: CollectionTable,
  share: { readonly place: number; readonly of: number },
): string {
  const name = quoteText(table.collection);
  const mine = (alias: string): string => `${alias}.shard % ${share.of} = ${share.place}`;
  const line = hash(
    `concat_ws('|', v.shard, ${keyTextSql(inVersions(table), 'v.')}, ${versionText('h.clock')})`,
  );
  return `select ${name} as collection, count(*) filter (where ${mine('v')})::int as keys,
    case when count(*) <= ${smallMax} and count(*) filter (where v.deleted and ${mine('v')}) = 0
      and (select n.joining_since is null from pgquorum.node n)
      and not exists (select from pgquorum.difference d where d.collection = ${name})
      and (select count(*) from pgquorum.shard_role r where r.collection = ${name} and r.role = 'replica')
        = ${table.shards}
    then concat(count(*) filter (where ${mine('v')}), '|', bit_xor(${line}) filter (where ${mine('v')}), '|',
      (select bit_xor(${loserHash}) from ${openRecords(table)} and ${mine('c')}), '|',
      (select bit_xor(${hash(`concat_ws('|', o.shard, o.clock)`)}) from pgquorum.horizon o
       where o.collection = ${name} and ${mine('o')})) end as digest
    from (select * from ${versionTable(table)} limit ${smallMax + 1}) v
    left join pgquorum.horizon h on h.collection = ${name} and h.shard = v.shard`;
}

const list = (table: TargetTable, of: (at: number) => string): string =>
  table.key.map((_, at) => of(at)).join(', ');
/**
 * Pages are compared between nodes, so all nodes must sort keys alike. Texts are sorted by their bytes, because
 * collations with the same name may differ between nodes. If the key has a collation other than "C", the keys of the
 * shard are sorted for each page.
 */
const sorted = (table: TargetTable, at: number, key: string): string => {
  const { type } = table.columns.find((column) => column.name === table.key[at]!.name)!;
  return ['text', 'varchar', 'bpchar'].includes(type) ? `${key} collate "C"` : key;
};
const keyOrder = (table: TargetTable): string => list(table, (at) => sorted(table, at, `k.k${at}`));
const keyTexts = (table: TargetTable): string =>
  list(table, (at) => keyPartTextSql(table.key[at]!.type, `k.k${at}`));

/**
 * $2: shard, $3: buckets, $4: maximum number of keys, then the key texts of the given bounds. Returns keys in key order
 * with their hashes.
 */
export function keysSql(
  table: TargetTable,
  options: { readonly deep: boolean; readonly after: boolean; readonly upTo: boolean },
): string {
  const bound = (operator: string, first: number): string =>
    ` and (${keyOrder(table)}) ${operator} ` +
    `(${table.key.map((key, at) => `$${first + at}::text::${key.type}`).join(', ')})`;
  const after = options.after ? bound('>', 5) : '';
  const upTo = options.upTo ? bound('<=', 5 + (options.after ? table.key.length : 0)) : '';
  return `select ${keyTexts(table)},
    concat_ws('|', coalesce(k.version_hash::text, '-'), coalesce(k.row_hash::text, '-'),
    (select bit_xor(${loserHash}) from ${openRecords(table)} and c.key = k.key))
    from (${linesSql(table, options.deep)}) k where k.shard = $2
    and ${bucketSql('k.key')} = any($3::int[])${after}${upTo} order by ${keyOrder(table)} limit $4`;
}

const keyArrays = (table: TargetTable, first: number): string =>
  list(table, (at) => `$${first + at}::text[]`);
const names = (table: TargetTable): string => list(table, (at) => `k${at}`);

/** Returns the first of the given keys in key order. The parameters are arrays of texts, one per key column. */
export const firstKeySql = (table: TargetTable): string =>
  `select ${keyTexts(table)}
    from (select ${table.key.map((key, at) => `u.k${at}::${key.type} as k${at}`).join(', ')}
    from unnest(${keyArrays(table, 1)}) u(${names(table)})) k order by ${keyOrder(table)} limit 1`;

/**
 * $1: the purge horizons. From $2 on: one array of texts per key column. Returns everything that is compared and
 * reported about these keys, in one snapshot.
 */
export function viewsSql(table: TargetTable, deep: boolean): string {
  const text = table.key.length === 1 ? 'u.k0' : `pgquorum.key_text(${list(table, (at) => `u.k${at}`)})`;
  return `select u.place::int as place, v.origin, v.counter::text as counter, v.hlc::text as hlc, v.deleted,
    ${seen} as seen,
      ${purged(table)} as purged,
      case when v.shard is null then null else ${versionHash(table)} end::text as version_hash,
      t.tableoid is not null as present, ${deep ? rowHash(table) : 'null'}::text as row_hash,
      (select string_agg(${loserText}, ' ' order by c.loser_origin, c.loser_counter, c.id)
      from ${openRecords(table)} and c.key = ${text}) as losers
    from unnest(${keyArrays(table, 2)}) with ordinality u(${names(table)}, place)
    left join ${versionTable(table)} v on ${hasGivenKeySql(inVersions(table), 'v')}
    left join ${rowsOf(table)} t on ${hasGivenKeySql(table, 't')}`;
}

/** Rows without a version, at most $1. */
export const unversionedSql = (table: TargetTable): string =>
  `select ${keyPartTextsSql(table, 't.')}, (${shardSql(table, 't.')})::int
   from ${rowsOf(table)} t
   where not exists (select from ${versionTable(table)} v where ${isVersionOfSql(table, 'v', 't')})
   limit $1`;

/** $1: shard, $2: buckets, $3: maximum number. Returns keys that have open conflict records but no version. */
export const unversionedRecordsSql = (table: TargetTable): string =>
  `select distinct on (c.key) c.key_texts as key from ${openRecords(table)} and c.shard = $1
    and ${bucketSql('c.key')} = any($2::int[])
    and not exists (select from ${versionTable(table)} v where ${hasJsonKeySql(inVersions(table), 'v', 'c.key_texts')})
    order by c.key limit $3`;
