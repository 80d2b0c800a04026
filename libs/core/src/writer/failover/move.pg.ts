/**
 * The hand-over of the writer. It is a cutover (nodes/edges/cutover.ts), in which applications wait while the
 * writer is closed. So all connections, comparisons and most changes come before, and the drain is one round trip.
 *
 * Invariant: the lease is transferred only when the writer is closed, and its successor has all that the writer has.
 */
import type pg from 'pg';
import { cutover } from '../../nodes/index.ts';
import { countedNodes, peersOf } from '../../topology/index.ts';
import { whileClosed } from '../../two-phase/index.pg.ts';
import { portSessionsApplication } from '../../tables/writers.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { flushIfBehindSql } from '../../postgres/flush.pg.ts';
import { roundTripMs, spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { beatSql, expediteSql } from '../../replication/index.pg.ts';
import { revisionText, shardsOf, type LeaseGroup } from '../rules/desired.ts';
import { catchUpMs, closeShards, onNode, refuseWriting, writingSql } from './handover.pg.ts';
import {
  countedPeers,
  mergeInto,
  PeerReports,
  positionsIn,
  ownPositions,
  readPositions,
  wholeTables,
  type PositionContext,
} from './positions.pg.ts';
import {
  lacksOf,
  logEndsOf,
  neededAfter,
  writerSettingOf,
  type Lack,
  type Positions,
} from '../rules/terms.ts';

export interface WriterMove {
  readonly target: ClusterNode;
  readonly generation: number;
  /** The groups that are open under the writer lease. */
  readonly groups: readonly LeaseGroup[];
  readonly onClosing: () => void;
  readonly transfer: () => Promise<void>;
}

export const closePortSql = `select setval('pgquorum.writer_open', 0)`;
export const advanceSequencesSql = 'select pgquorum.advance_sequences()';

/** The gateways need about a second to notice that the writer is closed, and to end the transactions that go on. */
const portDrainMs = 2000;
/** A gateway that works ends its sessions within this time. One that hangs must not hold up the move. */
const sessionsEndMs = 800;
/** After this time, the successor gets the changes of a third node by a merge. */
const thirdNodesMs = 3000;

const handedSql = `insert into pgquorum.writer_note (generation, handed) values ($1, $2)
  on conflict (only_row) do update set generation = excluded.generation, handed = excluded.handed`;

/** If this throws, the writer may be closed. The caller then opens it again, if it still holds the lease. */
export async function moveWriterTo(context: PositionContext, move: WriterMove): Promise<void> {
  const { node, connections } = context;
  const { target, groups } = move;
  const there = await connections.on(target.address);
  await drainTo(context, target, { otherOrigins: [], withinMs: catchUpMs.open });
  const otherOrigins = await bringOthers(context, move);
  await awaitAll([
    // The successor does this again when it opens, and then has little left to do.
    there.query(advanceSequencesSql),
    there.query(handedSql, [move.generation, groups.map(revisionText)]),
  ]);
  await cutover({
    drain: (withinMs) => drainTo(context, target, { otherOrigins, withinMs }),
    catchUpMs: catchUpMs.open,
    drainMs: catchUpMs.closed,
    fence: async (drainAndCommit: (closedAtMs: number) => Promise<void>) => {
      await onNode(context, node, (client) => closeWriter(context, move, client));
      await drainAndCommit(monotonicMs());
    },
    commit: (closedAtMs) => awaitSessions(context, target, closedAtMs).then(move.transfer),
  });
}

async function closeWriter(
  { node, signal }: PositionContext,
  move: WriterMove,
  client: pg.Client,
): Promise<void> {
  await refusePrepared(client);
  const gates = { nodes: [{ node, client }], collections: move.groups.map(({ name }) => name), signal };
  await whileClosed(gates, async () => {
    move.onClosing();
    await closePort(client);
    for (const group of move.groups) await closeShards(client, group.name, shardsOf(group));
  });
}

/** Brings the target what this node has from other origins. Returns the origins whose edges to the target work. */
async function bringOthers(context: PositionContext, { target, groups }: WriterMove): Promise<ClusterNode[]> {
  const { node, signal } = context;
  const otherOrigins = countedPeers(context).filter(({ name }) => name !== target.name);
  let flowing: ClusterNode[] = [];
  if (wholeTables(context.topology).length === 0) return flowing;
  {
    using peers = new PeerReports(() => context, { rankOf: ({ isWhole }) => Number(isWhole) });
    const isFlowing = ({ name }: ClusterNode): boolean => {
      const origin = peers.first.get(name);
      const there = peers.latest.get(target.name);
      if (origin?.isWhole !== true || there == null || !context.isUp(name)) return false;
      return lacksOf(there, logEndsOf([origin])).every(({ kind }) => kind === 'set aside');
    };
    const areKnown = (): boolean => {
      peers.throwIfFailed();
      flowing = otherOrigins.filter(isFlowing);
      return otherOrigins.every((origin) => flowing.includes(origin) || !context.isUp(origin.name));
    };
    await until(areKnown, { everyMs: 20, withinMs: withTravel(context, thirdNodesMs), signal });
  }
  // Positions do not show the rows that this node has merged, or that a gateway has delivered to it.
  const leased = groups.flatMap(({ kind, name }) => (kind === 'writes' ? name : []));
  await mergeInto(context, {
    target,
    sources: [node],
    only: flowing.length < otherOrigins.length ? undefined : leased,
  });
  return flowing;
}

const withTravel = ({ nodes }: PositionContext, ms: number): number =>
  spreadTimeoutMs(
    nodes.map(({ address }) => address),
    'catchUp',
    ms,
  );

/** Waits until the target has on disk what this node has now of its own log, and of the logs of `otherOrigins`. */
async function drainTo(
  context: PositionContext,
  target: ClusterNode,
  { otherOrigins, withinMs }: { readonly otherOrigins: readonly ClusterNode[]; readonly withinMs: number },
): Promise<void> {
  const { node, topology, connections, logger, signal } = context;
  if (!peersOf(topology, node.name).includes(target.name)) return;
  const own = await ownPositions(context);
  const origins = [node, ...otherOrigins].filter(({ name }) => own.origins[name]?.position != null);
  const positions = positionsIn(own);
  const wanted: Positions = Object.fromEntries(origins.map(({ name }) => [name, positions[name]!]));
  const survey = { terms: writerSettingOf(topology).terms, nodes: countedNodes(topology), reports: [own] };
  for (const { address } of origins)
    connections
      .on(address)
      .then((client) => client.query(beatSql))
      .catch((err: unknown) => logger.debug({ err }, 'the hand-over waits for the next regular heartbeat'));
  const there = await connections.on(target.address);
  let lacks: Lack[] = [];
  const isDrained = async (): Promise<boolean> => {
    // The statements travel together, and at the same time as the changes that they wait for.
    const [, , report] = await awaitAll([
      there.query(expediteSql, [Object.keys(wanted)]),
      there.query('select pgquorum.await_origins($1, $2)', [
        origins.map(({ number }) => number),
        origins.map(({ name }) => wanted[name]),
      ]),
      readPositions(there, topology),
      there.query(flushIfBehindSql),
    ]);
    lacks = [
      ...lacksOf(report, wanted).filter(({ kind }) => kind !== 'set aside'),
      ...lacksOf(report, neededAfter(own, survey)).filter(({ kind }) => kind === 'set aside'),
    ];
    return lacks.length === 0;
  };
  if (!(await until(isDrained, { everyMs: 20, withinMs: withTravel(context, withinMs), signal })))
    throw new PgquorumError('not_ready', lacks.map(({ text }) => text).join(', '));
}

/** Any role can hold the lock of the port. Only a transaction that has also read the sequence may have written. */
async function portWriters(client: pg.Client): Promise<{ pid: number | null }[]> {
  const sql = writingSql('pgquorum.port_lock_key()', 'pgquorum.writer_open');
  return (await client.query<{ pid: number | null }>(sql)).rows;
}

/** No gateway can end a prepared transaction. Closing the port would end the sessions for nothing. */
async function refusePrepared(client: pg.Client): Promise<void> {
  const isFree = async (): Promise<boolean> => (await portWriters(client)).every(({ pid }) => pid !== null);
  if (!(await until(isFree, { everyMs: 20, withinMs: portDrainMs })))
    refuseWriting([{ pid: null }], 'through the SQL port');
}

/** Afterwards no transaction of the SQL port can commit a write. */
async function closePort(client: pg.Client): Promise<void> {
  await client.query(closePortSql);
  let writing: { pid: number | null }[] = [];
  const isDrained = async (): Promise<boolean> => {
    const locked = await client.query('select where pgquorum.take_lock(pgquorum.port_lock_key(), 50)');
    writing = locked.rows.length > 0 ? [] : await portWriters(client);
    return writing.length === 0;
  };
  await until(isDrained, { everyMs: 5, withinMs: portDrainMs });
  refuseWriting(writing, 'through the SQL port');
}

/** Waits until the gateways have ended their sessions here, which would read old rows once the successor is open. */
async function awaitSessions(
  { node, connections, signal }: PositionContext,
  target: ClusterNode,
  closedAtMs: number,
): Promise<void> {
  const client = await connections.on(node.address);
  const sql =
    'select from pg_stat_activity a where a.datname = current_database() and a.application_name = $1';
  const haveEnded = async (): Promise<boolean> =>
    (await client.query(sql, [portSessionsApplication])).rows.length === 0;
  // The successor opens only after the transfer, which takes some of this time.
  const withinMs = closedAtMs + sessionsEndMs - 2 * roundTripMs(target.address) - monotonicMs();
  await until(haveEnded, { everyMs: 10, withinMs, signal });
}
