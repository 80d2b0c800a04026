/**
 * Stores changes that cannot be applied now in the target database. Parked changes wait for a paused collection, a
 * long lock or another row. Dead letters wait for an operator.
 *
 * Most changes are parked with their transaction (parked-transactions.pg.ts). The others are parked alone and are
 * called single: copied states, and rows that a constraint refuses. No change waits behind such a change. Merging is
 * commutative, so a single change may be applied after later changes of its key.
 */
import type pg from 'pg';
import { keyText, type DataChange, type GapChange, type KeyTexts } from '../../../model/changes/change.ts';
import { lacksRow } from '../../../model/changes/delta.ts';
import { changeCodec, eventId } from '../../../changelog/encoding/codec.ts';
import type { Commit } from '../../../changelog/index.ts';
import { monotonicMs } from '../../../platform/runtime.ts';
import { insertDeadLetterSql } from './dead-letter.ts';
import { reachedSql } from '../reached.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { arrayOf, int2Array, int8Array, textArray } from '../../../postgres/binary-array.ts';

/** A change in a lane, with the commit that it belongs to. */
export interface ApplyItem {
  readonly change: DataChange;
  readonly commit: Commit;
}

export interface ParkedChange {
  readonly id: string;
  readonly change: DataChange;
  readonly commit: Commit;
  /** A value of `monotonicMs`. */
  readonly parkedAtMs: number;
}

const byteaOid = 17;

/** The payload is protobuf, the same bytes that a Kafka consumer receives. */
export const payloadOf = (item: ApplyItem | UnsentKey): Buffer =>
  changeCodec().encode(item.change, item.commit, String(item.commit.origin)).value;

export const payloadArray = (items: readonly ApplyItem[]): Buffer => arrayOf(byteaOid, items.map(payloadOf));

const lacksValues = ({ change }: ApplyItem | UnsentKey): boolean =>
  change.kind === 'gap' || (change.kind === 'write' && lacksRow(change));

/**
 * Parks changes under `origin`, the node number of the edge's origin. Their `commit.origin` may differ: a Kafka topic
 * can still hold changes that the node made under an earlier node number.
 */
export async function park(
  session: ApplySession,
  origin: number,
  items: readonly (ApplyItem & { readonly transaction?: number; readonly behind?: number })[],
): Promise<void> {
  await session.run(
    'park',
    `insert into pgquorum.parked
      (origin, collection, key, payload, transaction, behind, commit_time, position, reached, lacks_row)
      select u.origin, u.collection, u.key, u.payload, u.transaction, u.behind, to_timestamp(nullif(u.ms, 0) / 1000.0),
        nullif(u.lsn, 0), (select max(${reachedSql('g')}) from pgquorum.progress g where g.origin = u.origin),
        u.lacks_row
      from unnest($1::smallint[], $2::text[], $3::text[], $4::bytea[], $5::bigint[], $6::bigint[], $7::bigint[],
        $8::bigint[], $9::boolean[]) u(origin, collection, key, payload, transaction, behind, ms, lsn, lacks_row)`,
    [
      int2Array(items.map(() => origin)),
      textArray(items.map((item) => item.change.collection)),
      textArray(items.map((item) => keyText(item.change.key))),
      payloadArray(items),
      int8Array(items.map((item) => item.transaction ?? 0)),
      int8Array(items.map((item) => item.behind ?? 0)),
      int8Array(items.map(({ commit }) => (commit.commitLsn === 0n ? 0 : Math.floor(commit.commitTimeMs)))),
      int8Array(items.map(({ commit }) => commit.commitLsn)),
      items.map(lacksValues),
    ],
  );
}

export interface PauseReason {
  readonly code: string;
  readonly sqlstate: string | null;
  readonly message: string;
}

export async function pauseCollection(
  session: ApplySession,
  collection: string,
  origin: number,
  reason: PauseReason,
): Promise<void> {
  await session.run(
    'pause',
    `insert into pgquorum.pause (collection, origin, code, sqlstate, reason) values ($1, $2, $3, $4, $5)
     on conflict (collection, origin, missed) do update set code = excluded.code, sqlstate = excluded.sqlstate,
     reason = excluded.reason`,
    [collection, origin, reason.code, reason.sqlstate, reason.message],
  );
}

/** Records that the origin's change log lacks changes of a collection. Returns true if this was not known yet. */
export async function recordMissed(
  client: Pick<pg.ClientBase, 'query'>,
  missed: { readonly collection: string; readonly origin: number; readonly reason: string },
): Promise<boolean> {
  const { rows } = await client.query<{ times: string }>(
    `insert into pgquorum.pause as p (collection, origin, missed, code, reason)
      values ($1, $2, true, 'position_lost', $3)
     on conflict (collection, origin, missed) do update set times = p.times + 1 returning times::text`,
    [missed.collection, missed.origin, missed.reason],
  );
  return rows[0]!.times === '1';
}

/** A key whose row could not be copied from another node, because a value is too long for Postgres to send. */
export interface UnsentKey {
  readonly key: KeyTexts;
  readonly change: GapChange;
  readonly commit: Commit;
}

/** Stores a dead letter. Its `position` is null if the change did not come from a change log. */
export async function storeDeadLetter(
  session: ApplySession,
  log: string,
  item: ApplyItem | ParkedChange | UnsentKey,
  reason: PauseReason,
): Promise<void> {
  const { change, commit } = item;
  const key = keyText('key' in item ? item.key : item.change.key);
  await session.run('dead', insertDeadLetterSql, [
    commit.origin,
    log,
    commit.commitLsn === 0n ? null : String(commit.commitLsn),
    change.collection,
    key,
    reason.sqlstate,
    reason.message,
    payloadOf(item),
    'key' in item ? `${eventId(change, commit)}.${key}` : eventId(change, commit),
    reason.code,
    commit.commitTimeMs,
    lacksValues(item),
    'id' in item ? item.id : null,
  ]);
}

/** Returns true if the collection was paused. */
export async function resumeCollection(
  session: ApplySession,
  collection: string,
  origin: number,
): Promise<boolean> {
  const sql = 'delete from pgquorum.pause where collection = $1 and origin = $2 and not missed';
  return (await session.run('resume', sql, [collection, origin])).rowCount !== 0;
}

/** The parked changes of one collection from one origin. */
export interface Flow {
  readonly collection: string;
  readonly origin: number;
  readonly paused: boolean;
  /** This node no longer reads from the origin, because the origin was removed. */
  readonly ended: boolean;
  /** Whether some of the changes are parked with their transactions. */
  readonly hasTransactions: boolean;
  /** The id of the oldest change that is parked without its transaction. `readFlows` sorts by it. */
  readonly firstSingle: number | null;
  /**
   * The id of the newest change that is parked without its transaction. A round of retries stops at this id; otherwise
   * newly parked changes might keep the round from ever ending.
   */
  readonly upTo: string;
}

/**
 * SQL: the first or the last id of the single changes of the flow `f`. Only one index has this sort order, so Postgres
 * must use it. For `min` and `max`, Postgres may choose a smaller index and read all changes of the flow.
 */
const singleIdSql = (side: '>=' | '<=', order: 'asc' | 'desc'): string =>
  `(select case when (p.collection, p.origin, p.transaction) = (f.collection, f.origin, 0) then p.id end
    from pgquorum.parked p where (p.collection, p.origin, p.transaction) ${side} (f.collection, f.origin, 0)
    order by p.collection ${order}, p.origin ${order}, p.transaction ${order}, p.id ${order} limit 1)`;

/** Uses a loose index scan, because a paused collection may have millions of parked changes. */
const flowsSql = `with recursive parked as (
    (select p.collection, p.origin from pgquorum.parked p order by p.collection, p.origin limit 1)
    union all select n.* from parked f cross join lateral (select p.collection, p.origin from pgquorum.parked p
      where (p.collection, p.origin) > (f.collection, f.origin) order by p.collection, p.origin limit 1) n),
  flow as (select collection, origin from parked union select collection, origin from pgquorum.pause where not missed)
  select f.collection, f.origin,
  exists (select from pgquorum.pause u where (u.collection, u.origin) = (f.collection, f.origin) and not u.missed) as
  paused,
    not exists (select from pgquorum.source s where s.origin = f.origin) as ended,
    coalesce((select (p.collection, p.origin) = (f.collection, f.origin) from pgquorum.parked p
      where (p.collection, p.origin, p.transaction) > (f.collection, f.origin, 0)
      order by p.collection, p.origin, p.transaction limit 1), false) as "hasTransactions",
    coalesce(${singleIdSql('<=', 'desc')}, 0)::text as "upTo", ${singleIdSql('>=', 'asc')}::float8 as "firstSingle"
  from flow f order by "firstSingle"`;

export const readFlows = async (session: ApplySession): Promise<Flow[]> =>
  (await session.run<Flow & pg.QueryResultRow>('flows', flowsSql, [])).rows;

export interface ParkedLimit {
  readonly changes: number;
  readonly bytes: number;
}

/** How many parked changes are retried at once. */
export const parkedLimit: ParkedLimit = { changes: 200, bytes: 64 * 1024 * 1024 };
/**
 * How many changes are tried at once if they wait for one another, for example rows that exchange unique values: these
 * can only be applied together.
 */
export const oneTransactionLimit = { changes: 5000, bytes: 64 * 1024 * 1024 };

/**
 * Reads the oldest changes of a flow that are parked without their transaction. Ids up to `after` are skipped, because
 * this round has tried them.
 */
export async function readParked(
  session: ApplySession,
  { collection, origin, upTo }: Pick<Flow, 'collection' | 'origin' | 'upTo'>,
  after: string,
  limit: ParkedLimit,
): Promise<ParkedChange[]> {
  const rows = await session.client.query<ParkedRow>(
    `select p.id::text, encode(p.payload, 'base64') as payload, ${parkedAgeSql('p')}
     from (select *, sum(length(payload)) over (order by id) - length(payload) as before from
       (select * from pgquorum.parked where collection = $1 and origin = $2 and transaction = 0 and id > $3
       and id <= $4 order by id limit $5) page) p
     where p.before < $6 order by p.id`,
    [collection, origin, after, upTo, limit.changes, limit.bytes],
  );
  return rows.rows.map(decodeParked);
}

/** The tables in which changes are set aside, in the order in which a change may pass through them. */
export const setAsideTables = ['parked', 'dead_letter'] as const;
export type SetAsideTable = (typeof setAsideTables)[number];

interface SetAsidePage {
  readonly table: SetAsideTable;
  readonly after: string;
  /** An SQL condition on the row `w`, with `values` as its parameters. */
  readonly where: string;
  readonly values?: readonly unknown[];
}

/** Reads a page in the order of the ids. If a change has a stored whole state, that state is returned in its place. */
export async function readSetAside(
  client: pg.Client,
  { table, after, where, values = [] }: SetAsidePage,
): Promise<ParkedChange[]> {
  const { rows } = await client.query<ParkedRow>(
    `select p.id::text, encode(p.payload, 'base64') as payload, ${parkedAgeSql('p')}
     from (select *, sum(length(payload)) over (order by id) - length(payload) as before from
       (select w.id, coalesce(w.whole_state, w.payload) as payload, w.at from pgquorum.${table} w
        where w.id > $${values.length + 1} and ${where} order by w.id limit ${parkedLimit.changes}) page) p
     where p.before < ${parkedLimit.bytes} order by p.id`,
    [...values, after],
  );
  return rows.map(decodeParked);
}

/** A row of pgquorum.parked, with the payload in base64. */
export type ParkedRow = { readonly id: string; readonly payload: string; readonly ageMs: number };

/** SQL: the column `ageMs` of a `ParkedRow`. The node computes it, because its clock has dated the row. */
export const parkedAgeSql = (alias: string): string =>
  `abs(date_part('epoch', statement_timestamp() - ${alias}.at)) * 1000 as "ageMs"`;

export function decodeParked({ id, payload, ageMs }: ParkedRow): ParkedChange {
  const { change, origin, commitTimeMs, commitLsn } = changeCodec().decode(
    Buffer.from(payload, 'base64'),
    'application/protobuf',
  );
  return {
    id,
    change: change as DataChange,
    commit: { origin, commitTimeMs, commitLsn },
    parkedAtMs: monotonicMs() - ageMs,
  };
}

export const removeParked = (session: ApplySession, ids: readonly string[]): Promise<unknown> =>
  session.run('unpark', 'delete from pgquorum.parked where id = any($1::bigint[])', [
    int8Array(ids.map((id) => BigInt(id))),
  ]);
