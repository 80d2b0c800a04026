/**
 * Watches all replicas and edges, and writes an event to one node when a state changes. An event stream reads only one
 * node, so each node gets the events about all nodes. A lock makes sure that only one process does this for a node. But
 * the lock is not what prevents duplicate events: the transaction that writes an event compares the state with the last
 * reported one.
 */
import type pg from 'pg';
import { every, type Schedule } from '../../platform/loops.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { replicaStatuses } from '../status/replica-status.ts';
import type { StatusBoard } from '../status.pg.ts';
import { eventOf, keyOf, observe, debounced, type Observation, type Transition } from './watch.ts';

export interface WatchOptions {
  /** The events are written to this node. */
  readonly node: ClusterNode;
  readonly board: StatusBoard;
  readonly lagExceededMs: number;
}

/** Runs until the signal aborts or the node is lost. */
export async function watchReplication(options: WatchOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  const connection = { application: 'pgquorum watch', answerWithinMs: 10_000 };
  await NodeLock.hold(address, 'watch', schedule, (lock) =>
    withConnection(address, connection, (client) => {
      const seen = new Map<string, string>();
      return every(schedule, async () => {
        await lock.check();
        await poll(client, options, seen);
      });
    }),
  );
}

async function poll(client: pg.Client, options: WatchOptions, seen: Map<string, string>): Promise<void> {
  const { reports, edges, readAtMs } = await options.board.read();
  const numbers = new Map(reports.map(({ name, number }) => [name, number]));
  const emitted = await readEmitted(client);
  const observations = observe({
    replicas: replicaStatuses(reports, edges, readAtMs),
    edges,
    numberOf: (name) => numbers.get(name)!,
    lagExceededMs: options.lagExceededMs,
    emitted,
  });
  const changed = debounced(observations, seen, emitted);
  if (changed.length > 0) await emit(client, changed);
}

async function readEmitted(client: pg.Client): Promise<Map<string, string>> {
  const { rows } = await client.query<Omit<Observation, 'facts'>>({
    name: 'emitted',
    text: 'select kind, origin, target, state from pgquorum.watched',
  });
  return new Map(rows.map((row) => [keyOf(row), row.state]));
}

async function emit(client: pg.Client, observations: readonly Observation[]): Promise<void> {
  await transaction(client, async () => {
    for (const change of await transitions(client, observations)) {
      const event = eventOf(change);
      if (event !== null) await emitEvent(client, event.type, event.body);
    }
  });
}

/** Returns the transitions in the order of the observations. Event streams follow the order of the inserts. */
async function transitions(client: pg.Client, observations: readonly Observation[]): Promise<Transition[]> {
  const { rows } = await client.query<{ place: number; was: string | null }>(
    `with seen as (
       select s.kind, s.origin, s.target, s.state, s.place, w.state as was
       from unnest($1::text[], $2::smallint[], $3::smallint[], $4::text[]) with ordinality
       s(kind, origin, target, state, place)
         left join pgquorum.watched w on w.kind = s.kind and w.origin = s.origin and w.target = s.target
       where w.state is distinct from s.state
       and not exists (select from pgquorum.member m where m.number in (s.origin, s.target) and m.retired)
     ), changed as (
       insert into pgquorum.watched as w (kind, origin, target, state) select kind, origin, target, state from seen
       on conflict (kind, origin, target) do update set state = excluded.state, since = excluded.since
       where w.state <> excluded.state
       returning w.kind, w.origin, w.target
     )
     select s.place::int as place, s.was from seen s join changed c on c.kind = s.kind and c.origin = s.origin
     and c.target = s.target order by s.place`,
    [
      observations.map(({ kind }) => kind),
      observations.map(({ origin }) => origin),
      observations.map(({ target }) => target),
      observations.map(({ state }) => state),
    ],
  );
  return rows.map(({ place, was }) => ({ ...observations[place - 1]!, was }));
}
