/**
 * Stores and reads the transactions that are parked whole. The edge of their origin adds them, in their order, and only
 * the drain of the node applies them (unparking/transaction-drain.pg.ts).
 *
 * A transaction that has failed itself is a root: its `behind` is 0, and the drain tries it in each round. Every other
 * transaction waits for a root, and has the number of that root in `behind`. A waiting transaction is not read again
 * until the root is gone. So a long queue costs nothing while it waits. `behind` only saves work: before a transaction
 * is applied, `readWaits` checks what it must wait for.
 *
 * The statements use row comparisons, such as `(a, b) > ($1, $2)`. Then the planner can choose only one index, even if
 * it plans a statement while the table is empty.
 */
import type { Commit } from '../../../changelog/index.ts';
import { keyText } from '../../../model/changes/change.ts';
import { int8Array, textArray } from '../../../postgres/binary-array.ts';
import type { ApplySession } from '../target/session.pg.ts';
import {
  decodeParked,
  park,
  parkedAgeSql,
  type ParkedChange,
  type ParkedRow,
  type ParkedLimit,
} from './parking.pg.ts';
import { changesOf, collectionsOf, Waits, type Blocker, type Ordered, type Ties } from './waits.ts';

/** `order` is the number of the transaction in pgquorum.parked. */
export interface ParkedTransaction extends Ordered {
  readonly rows: readonly ParkedChange[];
}

const numbersOf = (numbers: Iterable<number>): Buffer => int8Array([...numbers]);

/** Parks the transactions that a lane has held back (waits.ts). Call it in a transaction. */
export async function parkHeld<T extends Ordered & { readonly commit: Commit }>(
  session: ApplySession,
  origin: number,
  held: ReadonlyMap<T, Blocker<T> | null>,
): Promise<void> {
  if (held.size === 0) return;
  const { rows } = await session.run<{ number: number }>(
    'parked numbers',
    `select nextval('pgquorum.parked_id_seq')::float8 as number from generate_series(1, $1::int) order by 1`,
    [held.size],
  );
  const inOrder = [...held.keys()].toSorted((a, b) => a.order - b.order);
  const numbers = new Map(inOrder.map((transaction, at) => [transaction, rows[at]!.number]));
  const items = inOrder.flatMap((transaction) => {
    const root = held.get(transaction)?.root ?? 0;
    const place = {
      transaction: numbers.get(transaction)!,
      behind: typeof root === 'number' ? root : numbers.get(root)!,
    };
    return transaction.changes.map((change) => ({ change, commit: transaction.commit, ...place }));
  });
  await park(session, origin, items);
}

/** Updates `behind` for the parked transactions that still have to wait. */
export async function storeBehind(session: ApplySession, { held }: Waits<ParkedTransaction>): Promise<void> {
  if (held.size === 0) return;
  const roots = [...held.values()].map((blocker) => blocker?.root ?? 0);
  await session.run(
    'parked behind',
    `update pgquorum.parked p set behind = u.behind from unnest($1::bigint[], $2::bigint[]) u(transaction, behind)
     where p.transaction = u.transaction and p.behind <> u.behind`,
    [
      numbersOf(held.keys().map(({ order }) => order)),
      numbersOf(roots.map((root) => (typeof root === 'number' ? root : root.order))),
    ],
  );
}

/** Detaches parked changes from their transaction. They stay parked, but no longer block later changes. */
export const parkSingly = (session: ApplySession, rows: readonly ParkedChange[]): Promise<unknown> =>
  session.run(
    'parkSingly',
    'update pgquorum.parked set transaction = 0, behind = 0 where id = any($1::bigint[])',
    [int8Array(rows.map(({ id }) => BigInt(id)))],
  );

const isAttachedSql = (collection: string): string =>
  `jsonb_typeof(${collection}.definition -> 'attached') = 'object'`;

const tiesSql = `select u.name, array(
    select u.name where ${isAttachedSql('c')} or exists (select from pgquorum.pause p
      where (p.collection, p.origin) = (u.name, $1) and not p.missed)
    union select o.name from pg_constraint k join pgquorum.collection o
      on o.relation::oid = case c.relation::oid when k.conrelid then k.confrelid else k.conrelid end
    where k.contype = 'f' and c.relation::oid in (k.conrelid, k.confrelid)
      and (${isAttachedSql('c')} or ${isAttachedSql('o')})) as tied
  from unnest($2::text[]) u(name) left join pgquorum.collection c on c.name = u.name`;

export async function readTies(
  session: ApplySession,
  origin: number,
  transactions: readonly Ordered[],
): Promise<Ties> {
  const { rows } = await session.run<{ name: string; tied: string[] }>('ties', tiesSql, [
    origin,
    textArray([...collectionsOf(changesOf(transactions))]),
  ]);
  return new Map(rows.map(({ name, tied }) => [name, tied]));
}

const isGoneSql = (number: string): string =>
  `(${number} > 0 and (select true from pgquorum.parked r where r.transaction = ${number} limit 1) is null)`;

/** SQL: finds the earliest parked transaction for each given key ($2, $3) and for each given collection ($4). */
const blockersSql = `select b.name, b.transaction::float8 as order, ${isGoneSql('b.behind')} as "isMoving",
    coalesce(nullif(b.behind, 0), b.transaction)::float8 as root
  from (
    select u.collection || ' ' || u.key as name, p.transaction, p.behind
    from unnest($2::text[], $3::text[]) u(collection, key) cross join lateral (
      select p.collection, p.origin, hashtextextended(p.key, 0) as hash, p.transaction, p.behind from pgquorum.parked p
      where (p.collection, p.origin, hashtextextended(p.key, 0)) >= (u.collection, $1, hashtextextended(u.key, 0))
        and p.transaction > 0 and (p.transaction <> all($5::bigint[]) or p.key <> u.key)
      order by 1, 2, 3, 4 limit 1) p
    where (p.collection, p.origin, p.hash) = (u.collection, $1, hashtextextended(u.key, 0))
    union all
    select u.collection, p.transaction, p.behind from unnest($4::text[]) u(collection) cross join lateral (
      select p.collection, p.origin, p.transaction, p.behind from pgquorum.parked p
      where (p.collection, p.origin, p.transaction) > (u.collection, $1, 0) and p.transaction <> all($5::bigint[])
      order by 1, 2, 3 limit 1) p
    where (p.collection, p.origin) = (u.collection, $1)) b`;

export interface WaitsWanted<T> {
  readonly origin: number;
  readonly transactions: readonly T[];
  /** Whether the transactions are already parked. If not, they are later than everything that is parked. */
  readonly areParked: boolean;
  /**
   * Collections whose tables another session has locked. Transactions that write such a collection must keep their
   * order (a tie, see waits.ts). The node does not store these ties, so the caller passes them.
   */
  readonly locked?: readonly string[];
}

/** Reads which other parked transactions block the given transactions. */
export async function readWaits<T extends Ordered>(
  session: ApplySession,
  { origin, transactions, areParked, locked = [] }: WaitsWanted<T>,
): Promise<Waits<T>> {
  const ties = await readTies(session, origin, transactions);
  const changes = changesOf(transactions);
  const { rows } = await session.run<Blocker<T> & { name: string }>('blockers', blockersSql, [
    origin,
    textArray(changes.map(({ collection }) => collection)),
    textArray(changes.map(({ key }) => keyText(key))),
    textArray([...new Set([...locked, ...[...ties.values()].flat()])]),
    numbersOf(areParked ? transactions.map(({ order }) => order) : []),
  ]);
  const waits = new Waits<T>();
  waits.tie(ties);
  waits.tie(new Map(locked.map((collection) => [collection, [collection]])));
  for (const { name, ...blocker } of rows) waits.claim(name, areParked ? blocker : { ...blocker, order: -1 });
  return waits;
}

/** SQL: the lowest value of `behind` that is greater than `after`, for the origin $1. */
const nextQueueSql = (after: string): string => `(select p.behind from (select p.origin, p.behind
  from pgquorum.parked p where p.transaction > 0 and (p.origin, p.behind) > ($1, ${after}) order by 1, 2 limit 1) p
  where p.origin = $1)`;

export async function isAnyParked(session: ApplySession, origin: number): Promise<boolean> {
  const sql = `select where ${nextQueueSql('-1')} is not null`;
  return (await session.run('any parked', sql, [origin])).rows.length > 0;
}

/**
 * SQL: the first $2 changes of the queues that fulfill the condition, without the changes of the transactions $3. A
 * queue consists of the parked transactions with the same `behind`.
 */
const queuedSql = (condition: string): string => `with recursive queue (behind) as (
    select ${nextQueueSql('-1')}
    union all select ${nextQueueSql('q.behind')} from queue q where q.behind is not null),
  chosen as materialized (select q.behind from queue q where ${condition}),
  queued as (select p.transaction, p.bytes from chosen q cross join lateral (
      select p.origin, p.behind, p.transaction, length(p.payload) as bytes from pgquorum.parked p
      where p.transaction > 0 and (p.origin, p.behind) >= ($1, q.behind) and (p.origin, p.behind) <= ($1, q.behind)
        and p.transaction <> all($3::bigint[])
      order by 1, 2, 3 limit $2) p order by p.transaction limit $2)`;

/**
 * Counts, up to a limit, the parked changes that the drain is about to apply because the failed transaction that they
 * waited for (their root) is no longer parked.
 */
export async function countMoving(session: ApplySession, origin: number, limit: number): Promise<number> {
  const sql = `${queuedSql(isGoneSql('q.behind'))} select count(*)::int as changes from queued`;
  const { rows } = await session.run<{ changes: number }>('moving', sql, [origin, limit, numbersOf([])]);
  return rows[0]!.changes;
}

const pageSql = (condition: string): string => `${queuedSql(condition)}
  select p.id::text, p.transaction::float8, encode(p.payload, 'base64') as payload, ${parkedAgeSql('p')}
  from pgquorum.parked p where p.transaction = any(array(select distinct q.transaction from (
    select transaction, sum(bytes) over (order by transaction rows unbounded preceding) - bytes as before from queued) q
    where q.before < $4))
  order by p.transaction, p.id`;

interface PageWanted {
  readonly origin: number;
  /** The size limit of a page. A transaction that begins within the limit is still read to its end. */
  readonly limit: ParkedLimit;
}

/**
 * Reads the first parked transactions that can be tried: those that failed themselves (roots), and those whose root is
 * no longer parked.
 */
export const readReady = (
  session: ApplySession,
  { origin, limit }: PageWanted,
  except: Iterable<number>,
): Promise<ParkedTransaction[]> =>
  transactionsOf(
    session.run('parked ready', pageSql(`q.behind = 0 or ${isGoneSql('q.behind')}`), [
      origin,
      limit.changes,
      numbersOf(except),
      limit.bytes,
    ]),
  );

/** Reads the first transactions that wait behind these roots. */
export const readBehind = (
  session: ApplySession,
  { origin, limit }: PageWanted,
  roots: readonly ParkedTransaction[],
): Promise<ParkedTransaction[]> =>
  transactionsOf(
    session.run('parked queues', pageSql('q.behind = any($5::bigint[])'), [
      origin,
      limit.changes,
      numbersOf([]),
      limit.bytes,
      numbersOf(roots.map(({ order }) => order)),
    ]),
  );

async function transactionsOf(
  reading: Promise<{ readonly rows: readonly (ParkedRow & { transaction: number })[] }>,
): Promise<ParkedTransaction[]> {
  const byNumber = Map.groupBy((await reading).rows, ({ transaction }) => transaction);
  return [...byNumber].map(([order, rows]) => parkedTransaction(order, rows.map(decodeParked)));
}

export const parkedTransaction = (order: number, rows: readonly ParkedChange[]): ParkedTransaction => ({
  order,
  rows,
  changes: rows.map(({ change }) => change),
});

/** Reads the first changes of a collection that are parked in transactions. */
export async function readFirstOf(
  session: ApplySession,
  { origin, limit }: PageWanted,
  collection: string,
): Promise<ParkedChange[]> {
  const { rows } = await session.run<ParkedRow>(
    'parked first',
    `select p.id::text, encode(p.payload, 'base64') as payload, ${parkedAgeSql('p')} from (
       select *, sum(length(payload)) over (order by transaction, id) - length(payload) as before from (
         select * from pgquorum.parked where (collection, origin, transaction) > ($1, $2, 0)
         order by collection, origin, transaction, id limit $3) page where (collection, origin) = ($1, $2)) p
     where p.before < $4 order by p.transaction, p.id`,
    [collection, origin, limit.changes, limit.bytes],
  );
  return rows.map(decodeParked);
}
