/**
 * The table pgquorum.request_record on one node. Its rows never change, and every node gets all of them. So storing a
 * row again, in any order, is safe. quorum/writes/records.ts says what they are for. Reservations of patches
 * are copied along with them.
 */
import type { RequestRecord } from '../model/changes/change.ts';
import { textArray, uuidArray } from '../postgres/binary-array.ts';
import type { Querying } from '../postgres/driver/statements.pg.ts';
import { flushSql } from '../postgres/flush.pg.ts';

/** The select list for a RequestRecord, with `r` as its row. */
export const recordColumnsSql = `r.request, r.kind, r.name, r.body_hash as "bodyHash", r.content,
  floor(date_part('epoch', r.at) * 1000) as "atMs"`;

type RecordKey = Pick<RequestRecord, 'request' | 'kind' | 'name'>;

const keyValues = (keys: readonly RecordKey[]): unknown[] => [
  uuidArray(keys.map(({ request }) => request)),
  textArray(keys.map(({ kind }) => kind)),
  textArray(keys.map(({ name }) => name)),
];

const keysSql = 'unnest($1::uuid[], $2::text[], $3::text[]) u(request, kind, name)';
const isSameSql = '(r.request, r.kind, r.name) = (u.request, u.kind, u.name)';

/**
 * Rows are inserted in the order of their keys, so that two sessions do not deadlock. The statement always writes WAL,
 * so that its commit flushes the WAL: a row that already exists may not be on disk yet.
 */
const insertSql = `with inserted as (
    insert into pgquorum.request_record (request, kind, name, body_hash, content, at, applied)
    select u.request, u.kind, u.name, u.hash, u.content, coalesce(to_timestamp(u.ms / 1000), clock_timestamp()), $7
    from unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::text[], $6::float8[])
      u(request, kind, name, hash, content, ms)
    order by 1, 2, 3 on conflict do nothing
  ) select set_config('synchronous_commit', $8, true) from (${flushSql}) flushed`;

export interface InsertOptions {
  /** True on the node that stores a record first: the change log of that node brings the record to the other nodes. */
  readonly isOrigin?: boolean;
  /**
   * If true, the commit does not wait for the disk. Any later synchronous commit on the node makes the records durable.
   */
  readonly flushedLater?: boolean;
}

export async function insertRecords(
  client: Querying,
  records: readonly RequestRecord[],
  { isOrigin = false, flushedLater = false }: InsertOptions = {},
): Promise<void> {
  await client.query(insertSql, [
    ...keyValues(records),
    textArray(records.map(({ bodyHash }) => bodyHash)),
    textArray(records.map(({ content }) => content)),
    records.map(({ atMs }) => atMs),
    !isOrigin,
    flushedLater ? 'off' : 'on',
  ]);
}

/** Leaves out the records that the node does not have. */
export const readRecords = async (client: Querying, keys: readonly RecordKey[]): Promise<RequestRecord[]> =>
  (
    await client.query<RequestRecord>(
      `select ${recordColumnsSql} from ${keysSql} join pgquorum.request_record r on ${isSameSql}`,
      keyValues(keys),
    )
  ).rows;

const pageKeys = 2000;
const pageBytes = 4 << 20;

/** Selects the keys of the next page of records. The record that reaches `pageBytes` is the last one of its page. */
const pageSql = `select p.request, p.kind, p.name from (
    select r.*, sum(r.bytes) over (order by r.request, r.kind, r.name) - r.bytes as before from (
      select r.request, r.kind, r.name, coalesce(octet_length(r.content), 0) as bytes from pgquorum.request_record r
      where (r.request, r.kind, r.name) > ($1, $2, $3) order by 1, 2, 3 limit ${pageKeys}) r
  ) p where p.before < ${pageBytes} order by 1, 2, 3`;

const lackingSql = `select u.request, u.kind, u.name from ${keysSql}
  where not exists (select from pgquorum.request_record r where ${isSameSql})`;

/** Selects a page with the last bound of each key and writer. */
const boundsSql = (condition: string): string =>
  `select r.collection, r.key, r.writer, max(r.until_ms)::text as until_ms, to_jsonb(max(r.at)) as at,
    max(r.generation) as generation, bool_and(r.is_locking) as is_locking
  from pgquorum.patch_reservation r where (r.collection, r.key, r.writer) > ($1, $2, $3) and ${condition}
  group by 1, 2, 3 order by 1, 2, 3 limit ${pageKeys}`;

/**
 * A copy keeps the age of its original, so that further copies do not keep it alive. The target's own reservation
 * cannot replace a copy: it may have seen a patch that an earlier reservation has outvoted.
 */
const insertBoundsSql = `insert into pgquorum.patch_reservation
    (collection, key, writer, leads, until_ms, at, generation, is_locking)
  select u.collection, u.key, u.writer, false, u.until_ms, u.at, u.generation, u.is_locking
  from jsonb_populate_recordset(null::pgquorum.patch_reservation, $1) u
  where not exists (select from pgquorum.patch_reservation r where r.seen is null
    and (r.collection, r.key, r.writer) = (u.collection, u.key, u.writer) and r.until_ms >= u.until_ms
    and r.generation >= u.generation and (u.is_locking or not r.is_locking) offset 0)`;

/**
 * Tells a new replica which timestamps the writers of patches have reserved (quorum/writes/patch-reservations.ts). The
 * next majority may include none of the nodes that have granted them. `conditionSql` selects the reservations `r`.
 */
export async function copyReservations(
  source: Querying,
  target: Querying,
  signal: AbortSignal,
  conditionSql = 'true',
): Promise<void> {
  for (let after = ['', '', 0]; ;) {
    signal.throwIfAborted();
    const { rows: page } = await source.query<{ collection: string; key: string; writer: number }>(
      boundsSql(conditionSql),
      after,
    );
    const last = page.at(-1);
    if (last === undefined) return;
    await target.query(insertBoundsSql, [JSON.stringify(page)]);
    after = [last.collection, last.key, last.writer];
  }
}

/** Copies to the target the records and reservations that only the source has. */
export async function copyRecords(source: Querying, target: Querying, signal: AbortSignal): Promise<void> {
  await copyReservations(source, target, signal);
  for (let after = ['00000000-0000-0000-0000-000000000000', '', '']; ;) {
    signal.throwIfAborted();
    const { rows: page } = await source.query<RecordKey>(pageSql, after);
    const last = page.at(-1);
    if (last === undefined) return;
    const { rows: lacking } = await target.query<RecordKey>(lackingSql, keyValues(page));
    if (lacking.length > 0) await insertRecords(target, await readRecords(source, lacking));
    after = [last.request, last.kind, last.name];
  }
}
