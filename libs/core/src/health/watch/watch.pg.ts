/**
 * Watches all replicas and edges, and writes an event to one node when a state changes. An event stream reads only one
 * node, so each node gets the events about all nodes: its own replicator writes the events about its peers, and the
 * leader's replicator writes the others. A lock makes sure that only one process watches for a node. But the lock is
 * not what prevents duplicate events: the transaction that writes an event compares the state with the last reported
 * one. The status readings are also used for the samples of throughput and lag.
 */
import type pg from 'pg';
import { guardiansOf } from '../../topology/index.ts';
import { emitTransactionEvents } from '../../two-phase/index.pg.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { isOutOfService } from '../../postgres/classify.ts';
import { withConnection, type Server } from '../../postgres/connect.pg.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { msSql } from '../../postgres/expressions.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { transactionsInDoubt } from '../status/in-doubt.ts';
import { replicaStatuses } from '../status/replica-status.ts';
import type { ClusterStatus, StatusBoard } from '../status.pg.ts';
import { reportedTopology } from '../status/status.ts';
import { storeSample } from '../traffic/samples.pg.ts';
import { Sampler } from '../traffic/samples.ts';
import { eventOf, keyOf, observe, debounced, type Observation, type Transition } from './watch.ts';

export interface WatchOptions {
  /** The events are written to this node. */
  readonly node: ClusterNode;
  readonly board: StatusBoard;
  /** Returns all nodes while `node` is the leader, otherwise none. */
  readonly led: () => readonly ClusterNode[];
  readonly lagExceededMs: number;
  readonly inDoubtMaxMs: number;
  readonly samplePeriodMs: number;
}

/** Runs until the signal aborts or the node is lost. */
export async function watchReplication(options: WatchOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  await NodeLock.hold(address, 'watch', schedule, async (lock) => {
    await using checks = WorkChecks.on(address);
    const seen = new Map<string, string>();
    const sampler = new Sampler(options.node.name, options.samplePeriodMs);
    let last: ClusterStatus | undefined;
    await every(schedule, async () => {
      const status = await options.board.readRarely();
      if (status === last && options.board.isIdle) return;
      last = status;
      await lock.check();
      const emitted = await checks.use(readEmitted);
      await sample(checks, sampler, { status, emitted, node: options.node.name });
      const changed = await poll(address, { status, emitted, seen, lagExceededMs: options.lagExceededMs });
      if (changed.length > 0) await emitElsewhere(options, status, changed);
      await emitInDoubt(address, status, options.inDoubtMaxMs);
    });
  });
}

/** Options for the connection that writes events. Events are rare, so it is opened anew each time. */
const connection = { application: 'pgquorum watch', answerWithinMs: 10_000 };

/** The last reported state of each replica, edge and lag, and how long it has lasted. Keys come from `keyOf`. */
type Emitted = ReadonlyMap<string, { readonly state: string; readonly forMs: number }>;

interface Round {
  readonly status: ClusterStatus;
  readonly emitted: Emitted;
}

async function sample(checks: WorkChecks, sampler: Sampler, round: Round & { readonly node: string }) {
  const own = round.status.reports.find(({ name }) => name === round.node);
  const ended = sampler.add(round.status, (target) => {
    const edge = round.emitted.get(keyOf({ kind: 'edge', origin: own!.number, target }));
    return edge?.state === 'down' ? edge.forMs : 0;
  });
  if (ended !== null && own?.facts?.unwritable === null)
    await checks.use((client) => storeSample(client, ended));
}

async function poll(
  node: Server,
  round: Round & { readonly seen: Map<string, string>; readonly lagExceededMs: number },
): Promise<Observation[]> {
  const { reports, edges, readAtMs } = round.status;
  const numbers = new Map(reports.map(({ name, number }) => [name, number]));
  const emitted = new Map([...round.emitted].map(([key, { state }]) => [key, state]));
  const observations = observe({
    replicas: replicaStatuses(reports, edges, readAtMs),
    edges,
    numberOf: (name) => numbers.get(name)!,
    lagExceededMs: round.lagExceededMs,
    emitted,
  });
  const changed = debounced(observations, round.seen, emitted);
  if (changed.length > 0) await withConnection(node, connection, (client) => emit(client, changed));
  return changed;
}

/**
 * On the leader: writes the events to the other nodes that do not watch these replicas themselves. Skips nodes that are
 * down, because the replicator of such a node reads all nodes for a while when the node is back.
 */
async function emitElsewhere(
  { node: own, led }: WatchOptions,
  { reports }: ClusterStatus,
  changed: readonly Observation[],
): Promise<void> {
  const topology = reportedTopology(reports);
  const nameOf = (number: number): string | undefined =>
    reports.find((report) => report.number === number)?.name;
  for (const { name, address } of led()) {
    const watched = new Set<string | undefined>([name, ...guardiansOf(topology, name)]);
    const unseen = changed.filter(
      ({ origin, target }) => !watched.has(nameOf(origin)) || !watched.has(nameOf(target)),
    );
    const canWrite = reports.find((report) => report.name === name)?.facts?.unwritable === null;
    if (name === own.name || unseen.length === 0 || !canWrite) continue;
    await withConnection(address, connection, (client) => emit(client, unseen)).catch((cause: unknown) => {
      if (!isOutOfService(cause)) throw cause;
    });
  }
}

async function emitInDoubt(node: Server, { reports }: ClusterStatus, maxMs: number): Promise<void> {
  const events = transactionsInDoubt(reports)
    .filter(({ ageMs }) => ageMs > maxMs)
    .map(({ id }) => ({ happened: 'in-doubt', transaction: id }) as const);
  if (events.length > 0)
    await withConnection(node, connection, (client) => emitTransactionEvents(client, events));
}

async function readEmitted(client: Querying): Promise<Emitted> {
  const { rows } = await client.query<Omit<Observation, 'facts'> & { forMs: number }>({
    name: 'emitted',
    text: `select kind, origin, target, state, ${msSql('clock_timestamp() - since')} as "forMs" from pgquorum.watched`,
  });
  return new Map(rows.map((row) => [keyOf(row), row]));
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
