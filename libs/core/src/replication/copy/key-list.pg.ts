/**
 * Lists the keys of a collection in the order of shards and keys, each with the size of its state. A list is far
 * smaller than the states. So one round trip serves many batches, and the target can leave out the states that it has
 * already.
 */
import type pg from 'pg';
import { hasGivenKeySql, inVersions, isVersionOfSql, keyColumnsSql, keyedBy } from '../../tables/key-sql.ts';
import { keyPartTextsSql, keyTextSql } from '../../tables/trigger.ts';
import { stateSizeSql, type PublishedCollection } from '../../changelog/index.pg.ts';
import type { KeyTexts, StatePlace } from '../../model/changes/change.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';

export interface ListedKey {
  readonly shard: number;
  readonly key: KeyTexts;
  readonly bytes: number;
  /** A hash of the key's state. Empty unless `withDigests` is set. */
  readonly digest: string;
}

export interface ListRequest {
  readonly place: StatePlace;
  readonly lastShard: number | undefined;
  readonly keysMax: number;
  /** Without sizes, each state counts as infinitely large. */
  readonly withSizes: boolean;
  readonly withDigests: boolean;
}

const versionsOf = ({ collection }: PublishedCollection): string =>
  `pgquorum.${quoteName(`version_${collection}`)}`;

/**
 * SQL: 120 bits of a hash over everything that a copy sends for the version `v`. Rows are left out, because equal
 * versions have equal rows. If two nodes have the same digest, merging the state of one into the other changes nothing.
 */
function digestSql(source: PublishedCollection): string {
  const key = keyTextSql(inVersions(keyedBy(source)), 'v.');
  const ofKey = `o.collection = ${quoteText(source.collection)} and o.key = ${key}`;
  return `left(encode(sha256(convert_to(row(v.epoch, v.hlc, v.origin, v.counter, v.deleted, v.clock,
    coalesce(v.seen, v.clock), v.request, v.crdt,
    array(select row(o.id, o.state, o.state_hlc, o.state_origin) from pgquorum.conflict o where ${ofKey} order by 1),
    array(select row(o.request, o.origin, o.counter) from pgquorum.request o where ${ofKey}
      and (o.origin, o.counter) <> (v.origin, v.counter) order by 1)
  )::text, 'UTF8')), 'base64'), 20)`;
}

/** Sends its single statement at once, so calls can be pipelined. */
export async function listKeys(
  client: pg.Client,
  source: PublishedCollection,
  { place: { shard, after }, lastShard, keysMax, withSizes, withDigests }: ListRequest,
): Promise<ListedKey[]> {
  const values: unknown[] = [shard, keysMax];
  const keyed = keyedBy(source);
  const order = `v.shard, ${keyColumnsSql(inVersions(keyed), 'v.')}`;
  const texts = keyPartTextsSql(inVersions(keyed), 'v.', ' collate "C"');
  const bound = after?.map((text, at) => `$${values.push(text)}::text::${source.keyTypes[at]}`);
  const beyond = bound === undefined ? 'v.shard >= $1' : `(${order}) > ($1, ${bound.join(', ')})`;
  const upTo = lastShard === undefined ? '' : ` and v.shard <= $${values.push(lastShard)}`;
  const same = isVersionOfSql(keyed, 'v', 't');
  const size = withSizes ? stateSizeSql(source) : `'Infinity'`;
  const { rows } = await client.query<string[]>({
    text: `select v.shard, ${size}, ${withDigests ? digestSql(source) : `''`}, ${texts}
      from (select v.* from ${versionsOf(source)} v where ${beyond}${upTo} order by ${order} limit $2) v
      left join ${quoteTable({ schema: source.schema, name: source.table })} t on ${same} order by ${order}`,
    values,
    rowMode: 'array',
  });
  return rows.map(([number, bytes, digest, ...key]) => ({
    shard: Number(number),
    key,
    bytes: Number(bytes),
    digest: digest!,
  }));
}

/**
 * Returns the keys that the target needs no copy of: it has the same state, or it does not hold the shard and would
 * discard the state. `source` describes the collection on the node that listed the keys.
 */
export async function findNeedless(
  target: pg.Client,
  source: PublishedCollection,
  listed: readonly ListedKey[],
): Promise<ReadonlySet<ListedKey>> {
  const { keyColumns } = source;
  const same = hasGivenKeySql(inVersions(keyedBy(source)), 'v', 'k');
  const { rows } = await target.query<[number]>({
    text: `select k.place::int
      from unnest($2::int[], $3::text[], ${keyColumns.map((_, at) => `$${at + 4}::text[]`).join(', ')})
        with ordinality k(shard, digest, ${keyColumns.map((_, at) => `k${at}`).join(', ')}, place)
      where k.shard in (select r.shard from pgquorum.shard_role r where r.collection = $1 and r.role = 'none')
        or k.digest = (select ${digestSql(source)} from ${versionsOf(source)} v where ${same})`,
    values: [
      source.collection,
      listed.map(({ shard }) => shard),
      listed.map(({ digest }) => digest),
      ...keyColumns.map((_, at) => listed.map(({ key }) => key[at])),
    ],
    rowMode: 'array',
  });
  return new Set(rows.map(([place]) => listed[place - 1]!));
}
