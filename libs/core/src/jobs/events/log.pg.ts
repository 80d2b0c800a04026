/**
 * Stores, reads and deletes the events of one node. A reader gets them in order, and only those that are older than
 * every running transaction on the server. So no event can become visible behind the position that a reader has
 * reached. A transaction that stays open for a long time delays events, but loses none. A prepared transaction delays
 * them only if it has written an event, because the event about a transaction in doubt must get through.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import { clockSpreadMs, wallClockMs } from '../../platform/runtime.ts';
import type { EventId, EventPosition, EventType, StoredEvent } from './event.ts';
import { expiryNowSql } from '../../postgres/expiry.ts';

type Client = Pick<pg.ClientBase, 'query'>;

const rowsPerStep = 5000;
/**
 * How far back a stream starts when it continues on another node. This must be more than the difference between the
 * times at which the nodes learn of an event.
 */
const overlapMs = 300_000;

const atMsSql = '(extract(epoch from e.at) * 1000)::bigint';

const expired = () => new PgquorumError('position_expired', 'the events after this one are no longer stored');

/**
 * Stores an event. If a transaction is open on the connection, the event is part of it. The body refers to nodes by
 * their numbers, in the fields `from`, `to`, `origin` and `replica`.
 */
export async function emitEvent(client: Client, type: EventType, body: StoredEvent['body']): Promise<void> {
  await client.query('insert into pgquorum.event (type, body) values ($1, $2)', [type, JSON.stringify(body)]);
}

/** The position for a stream that starts now. Events of transactions that are still running come later. */
export async function positionNow(client: Client): Promise<EventPosition> {
  const { rows } = await client.query<EventPosition>(
    `select pgquorum.event_horizon()::text as xid, '0' as arrival`,
  );
  return rows[0]!;
}

/**
 * The position at which a stream resumes after an event that this node has sent. If the node neither has the event nor
 * has deleted it, the node was reset to an earlier state since. The stream then resumes by the event's time
 * (`positionSince`).
 */
export async function positionAfter(client: Client, id: EventId): Promise<EventPosition> {
  const { rows } = await client.query<{ held: boolean; known: boolean }>(
    `select (f.xid, f.arrival) <= ($1::xid8, $2::bigint) as held,
       (f.xid, f.arrival) = ($1::xid8, $2::bigint)
       or exists (select from pgquorum.event e where e.xid = $1::xid8 and e.arrival = $2::bigint
       and ${atMsSql} = $3::bigint) as known
     from pgquorum.event_forgotten f`,
    [id.xid, id.arrival, id.atMs],
  );
  if (rows[0]?.held !== true) throw expired();
  return rows[0].known ? { xid: id.xid, arrival: id.arrival } : positionSince(client, id.atMs);
}

/**
 * The position at which a stream resumes after an event that another node has sent at `atMs`. It is `overlapMs` earlier
 * than that event, so the client gets some events twice. If clocks have differed, it is earlier by that much again. A
 * time in the future says nothing about the age of the event, so then the client gets all stored events.
 */
export async function positionSince(client: Client, atMs: number): Promise<EventPosition> {
  const isFuture = atMs > wallClockMs() + overlapMs / 2;
  const sinceMs = isFuture ? 0 : Math.max(0, atMs - overlapMs - clockSpreadMs());
  const { rows } = await client.query<{ held: boolean; xid: string | null; arrival: string | null }>(
    `select f.at < $1 as held, e.xid::text as xid, (e.arrival - 1)::text as arrival
     from pgquorum.event_forgotten f left join
     lateral (select e.xid, e.arrival from pgquorum.event e where e.at >= $2 order by e.xid, e.arrival limit 1) e on
     true`,
    [new Date(atMs - overlapMs), new Date(sinceMs)],
  );
  const row = rows[0];
  if (row?.held !== true) throw expired();
  return row.xid === null || row.arrival === null
    ? positionNow(client)
    : { xid: row.xid, arrival: row.arrival };
}

export interface EventPage {
  readonly events: readonly StoredEvent[];
  readonly next: EventPosition;
}

/**
 * Reads the events after the position `after`. Returns null if the node has not reached that position: the node was
 * reset to an earlier state, from a backup or by failover to a standby that was behind.
 */
export async function readEvents(
  client: Client,
  {
    after,
    types,
    limit,
  }: { readonly after: EventPosition; readonly types: readonly EventType[]; readonly limit: number },
): Promise<EventPage | null> {
  const { rows } = await client.query<{ horizon: string; reached: boolean; events: StoredEvent[] | null }>(
    `select s.horizon::text as horizon, $1::xid8 <= pg_snapshot_xmax(pg_current_snapshot()) as reached, (
       select jsonb_agg(to_jsonb(e) order by e.place) from (
         select e.xid::text as xid, e.arrival::text as arrival, ${atMsSql} as "atMs", e.type, e.body,
         row_number() over (order by e.xid, e.arrival) as place
         from pgquorum.event e where (e.xid, e.arrival) > ($1::xid8, $2::bigint) and e.xid < s.horizon
         and e.type = any($3::text[]) order by e.xid, e.arrival limit $4
       ) e) as events
     from (select pgquorum.event_horizon() as horizon offset 0) s`,
    [after.xid, after.arrival, types, limit],
  );
  const { horizon, reached, events } = rows[0]!;
  if (!reached) return null;
  const found = events ?? [];
  const last = found.at(-1);
  // If the page is not full, all events of these types with a transaction id below `horizon` have been returned. So the
  // position advances to `horizon`, even without new events.
  const next =
    last !== undefined && found.length === limit ? last : furthest(after, { xid: horizon, arrival: '0' });
  return { events: found, next: { xid: next.xid, arrival: next.arrival } };
}

const furthest = (a: EventPosition, b: EventPosition): EventPosition => {
  const difference = BigInt(a.xid) - BigInt(b.xid) || BigInt(a.arrival) - BigInt(b.arrival);
  return difference > 0n ? a : b;
};

/**
 * Deletes events that are older than `keptMs`, the oldest first, and records the position of the last deleted event.
 * Returns the number of deleted events.
 */
export async function pruneEvents(client: Client, keptMs: number): Promise<number> {
  for (let gone = 0; ;) {
    const step = await client.query(
      `with gone as (delete from pgquorum.event e
           where e.ctid = any(array(select o.ctid from pgquorum.event o
           where o.at < ${expiryNowSql()} - $1 * interval '1 millisecond' order by o.at limit ${rowsPerStep}))
           returning e.xid, e.arrival, e.at),
         last as (select g.xid, g.arrival from gone g order by g.xid desc, g.arrival desc limit 1),
         noted as (update pgquorum.event_forgotten f set xid = greatest(f.xid, l.xid),
         arrival = case when l.xid > f.xid then l.arrival when l.xid = f.xid then greatest(f.arrival, l.arrival) else
         f.arrival end,
           at = greatest(f.at, (select max(g.at) from gone g)) from last l)
       select from gone`,
      [keptMs],
    );
    gone += step.rowCount ?? 0;
    if ((step.rowCount ?? 0) < rowsPerStep) return gone;
  }
}
