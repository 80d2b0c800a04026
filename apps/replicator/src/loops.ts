/**
 * The list of everything that the core of a replicator does continuously. Features add their own loops. After an error
 * a loop is restarted (supervisor.ts).
 */
import { watchSources } from '#core/topology/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { until, type Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { runHeartbeat } from '#core/changelog/index.pg.ts';
import { watchClocks } from '#core/nodes/index.pg.ts';
import { runRecovery, type TransactionEvent } from '#core/two-phase/index.ts';
import { postgresDecisions } from '#core/two-phase/index.pg.ts';
import { samplePeriodMs } from '#core/health/index.ts';
import { watchReplication } from '#core/health/index.pg.ts';
import {
  isLearner,
  ShardPlacement,
  withoutLearners,
  witnessesOf,
  type TopologyNode,
} from '#core/topology/index.ts';
import { runCompactor, runReferenceChecks } from '#core/replication/index.pg.ts';
import { applyChanges, applyParked, copyMissed, releasedAboveBytes, releaseWal } from './edges.ts';
import { feedTopic } from './feeds.ts';
import { runHousekeeping } from './housekeeping.ts';
import {
  admitNodes,
  buildIndexes,
  checkIdentity,
  fenceReturned,
  finishJoin,
  keepShards,
  rebalanceShards,
  reconcileTopology,
  runNodeJobs,
  serveNode,
  serveSchemaChanges,
  serveWitness,
} from './membership.ts';
import { endGoneLeases, writeShards } from './leases.ts';
import { applyLimits } from './throttle.ts';
import type { Replication, Numbered, LoopKind } from '#host/replicator/replication.ts';
import { verifyShards } from './verifying.ts';
import { Clashes, runClashes, runResolvers } from '#core/conflicts/index.pg.ts';
import { runSqlWaits } from '#core/writer/index.pg.ts';

/** One loop per process. */
const ofProcess: readonly LoopKind<[]>[] = [
  {
    name: 'clocks',
    everyMs: ({ heartbeatIntervalMs }) => Math.max(1000, heartbeatIntervalMs),
    does: 'records how far the clocks of the nodes are apart',
    run: (r) => (schedule) => watchClocks({ nodes: r.view.nodes, served: r.served }, schedule),
  },
  {
    name: 'throttle',
    everyMs: 500,
    does: 'applies the newest bandwidth limits to the edges, and reports which edges they slow down',
    run: applyLimits,
  },
  {
    name: 'removed nodes',
    everyMs: 5000,
    does: 'tells a returned node that it was declared lost and removed',
    run: fenceReturned,
  },
  {
    name: 'transactions',
    everyMs: 1000,
    does: 'commits, rolls back or redoes the transactions in doubt of all nodes, and forgets old decisions',
    run: recoverTransactions,
  },
  {
    name: 'waiting nodes',
    everyMs: 5000,
    does: 'lets listed nodes join that could not join when this process started',
    when: ({ waiting }) => waiting.length > 0,
    run: admitNodes,
  },
];

/** One loop per served node. */
const ofNode: readonly LoopKind<[ClusterNode]>[] = [
  {
    name: 'control',
    alone: true,
    everyMs: 0,
    does: 'takes part in the decisions of the cluster',
    run: serveNode,
  },
  {
    name: 'topology',
    everyMs: 500,
    does: 'reconciles the node with the topology',
    run: reconcileTopology,
  },
  {
    name: 'schema',
    everyMs: 500,
    does: 'fetches the role of the schema node, and closes the other nodes, for statements that wait',
    run: serveSchemaChanges,
  },
  {
    name: 'sources',
    alone: true,
    everyMs: 500,
    does: 'starts and stops the edges into the node when its peers change',
    run:
      ({ sources, edgesChanged }) =>
      (schedule, { name, address }) =>
        watchSources(address, (found) => (sources.set(name, found), edgesChanged()), schedule),
  },
  {
    name: 'leases',
    everyMs: 500,
    does: 'while the node leads: ends the leases of processes that are gone',
    run: endGoneLeases,
  },
  {
    name: 'sql-waits',
    everyMs: 0,
    does: 'answers its SQL sessions that wait for replicas',
    run:
      ({ nodes, metrics }) =>
      (schedule, node) => {
        const onAnswered = (level: string, tookMs: number): void =>
          metrics.sqlWaitSeconds.observe({ node: node.name, level }, tookMs / 1000);
        return runSqlWaits({ node, nodes, onAnswered }, schedule);
      },
  },
  {
    name: 'writer',
    alone: true,
    everyMs: 500,
    does: 'holds the leases of the writer, of shards, and of transactions with locks',
    run: writeShards,
  },
  {
    name: 'identity',
    // The identity of a node rarely changes. But peers consider a node dead if it does not report for the failure
    // timeout, so the node reports at least three times per failure timeout.
    everyMs: (settings) =>
      Math.max(settings.heartbeatIntervalMs, Math.min(2000, settings.failureTimeoutMs / 3)),
    does: 'checks that the node still has the same database; otherwise the node takes a new number',
    run: checkIdentity,
  },
  {
    name: 'heartbeat',
    alone: true,
    everyMs: (settings) => settings.heartbeatIntervalMs,
    does: 'writes a heartbeat, by which its peers measure their lag',
    run:
      ({ settings: { heartbeatIntervalMs: everyMs, failureTimeoutMs }, view }) =>
      (schedule, node) =>
        // The pause between the heartbeats of an idle node stays well below the failure timeout, so that one late
        // heartbeat does not make peers suspect the node.
        runHeartbeat(
          node.address,
          Math.max(everyMs, Math.min(2 * everyMs, 0.4 * failureTimeoutMs)),
          schedule,
          view.nodes.clock,
        ),
  },
  {
    name: 'watch',
    everyMs: (settings) => 2 * settings.heartbeatIntervalMs,
    does: 'writes events when the state of a node or an edge changes, and samples throughput and lag',
    run: (r) => (schedule, node) =>
      watchReplication(
        {
          node,
          board: r.view.board,
          led: () =>
            [...r.members].some(({ name, raft }) => name === node.name && raft.isLeader) ? r.nodes : [],
          lagExceededMs: Math.round(r.settings.lagReadyMaxMs / 3),
          inDoubtMaxMs: r.settings.transactionInDoubtMaxMs,
          samplePeriodMs: samplePeriodMs(r.settings.heartbeatIntervalMs),
        },
        schedule,
      ),
  },
  {
    name: 'feed',
    everyMs: 0,
    does: 'sends the changes in its WAL to its topic',
    when: ({ log }) => log === 'kafka',
    run: feedTopic,
  },
  {
    name: 'parked',
    everyMs: 500,
    does: 'retries parked changes',
    run: applyParked,
  },
  {
    name: 'clashes',
    everyMs: 1000,
    does: 'applies what a clash of unique values has kept out, and resolves clashes if their collection asks for it',
    run: resolveClashes,
  },
  {
    name: 'references',
    alone: true,
    everyMs: 5000,
    does: 'counts the rows whose parent is gone, after writes to the tables of a foreign key',
    run: (r) => (schedule, node) => runReferenceChecks(node, r.logger.child({ node: node.name }), schedule),
  },
  {
    name: 'jobs',
    everyMs: 500,
    does: 'runs the jobs that were started on the node',
    run: runNodeJobs,
  },
  {
    name: 'shards',
    everyMs: 500,
    does: 'deletes shards that it does not hold, and gives up shards that it has never copied',
    run: keepShards,
  },
  {
    name: 'rebalance',
    everyMs: 2000,
    does: 'while the node leads: closes unneeded edges, adds missing replicas, and plans rebalances',
    run: rebalanceShards,
  },
  {
    name: 'joining',
    everyMs: 500,
    does: 'while the node joins: waits until it has all rows, then ends the joining',
    run: finishJoin,
  },
  {
    name: 'folding',
    everyMs: 1000,
    does: 'compacts the counters of CRDT fields; pauses while a node is away',
    run: (r) => (schedule, node) => runCompactor({ node, nodes: r.nodes }, schedule),
  },
  {
    name: 'resolvers',
    everyMs: 1000,
    does: 'runs custom resolvers for the shards of which it is the primary',
    run: resolveConflicts,
  },
  {
    name: 'wal-budget',
    everyMs: 2000,
    does: 'drops slots whose unread WAL exceeds the budget',
    when: ({ log, isMoved, settings, nodes, topology }) =>
      (log === 'wal' || isMoved) &&
      (releasedAboveBytes(settings) < Infinity || nodes.some(({ name }) => isLearner(topology, name))),
    run: releaseWal,
  },
  {
    name: 'housekeeping',
    alone: true,
    everyMs: 5000,
    does: 'deletes expired records, and counts those that need attention',
    run: runHousekeeping,
  },
  {
    name: 'verify',
    everyMs: (settings) => Math.min(30_000, settings.verifyIntervalMs),
    does: 'compares its share of the shards, repairs differences, and purges old tombstones',
    when: ({ nodes, settings }) => settings.verifyRowsPerS > 0 && nodes.length > 1,
    run: verifyShards,
  },
  {
    name: 'index-builds',
    alone: true,
    everyMs: 1000,
    does: 'builds the indexes that other nodes have created concurrently',
    run: buildIndexes,
  },
];

/** One loop per served witness. */
const ofWitness: readonly LoopKind<[TopologyNode]>[] = [
  {
    name: 'control',
    alone: true,
    everyMs: 0,
    does: 'votes in the decisions of the cluster',
    run: serveWitness,
  },
];

/** One loop per served node and peer. */
const ofEdge: readonly LoopKind<[origin: ClusterNode, target: ClusterNode]>[] = [
  { name: 'edge', alone: true, everyMs: 0, does: "applies the origin's change log", run: applyChanges },
  { name: 'resync', alone: true, everyMs: 1000, does: 'copies what the edge has missed', run: copyMissed },
];

/**
 * Identifies a node in the keys of loops. Includes the node number, because the loops of a node must restart when it
 * gets a new number.
 */
export const keyOf = ({ name, number }: Numbered): string => `${name}=${number}`;

export const servedOf = <T extends { readonly name: string }>(
  all: readonly T[],
  { replicatorNodes }: Settings,
): T[] => all.filter(({ name }) => replicatorNodes?.includes(name) ?? true);

/** The loops that should run now, by key. A running loop continues as long as its key is in this map. */
export function wantedLoops(r: Replication): Map<string, LoopOptions> {
  const { nodes, served } = r;
  const edges = served.flatMap((target) =>
    (r.sources.get(target.name) ?? []).flatMap((source) => {
      const origin = nodes.find(({ name }) => name === source.origin);
      const loops = origin === undefined ? [] : loopsOf(r, ofEdge, [[origin, target]]);
      return loops.map(([key, loop]): [string, LoopOptions] => [
        `${key} ${source.since} ${source.kind} ${source.log}`,
        loop,
      ]);
    }),
  );
  const ownNodes = served.map((node): [ClusterNode] => [node]);
  const witnesses = servedOf(witnessesOf(r.topology), r.settings).map((witness): [TopologyNode] => [witness]);
  return new Map([
    ...loopsOf(r, ofProcess, [[]]),
    ...loopsOf(r, [...ofNode, ...r.parts.flatMap(({ loops = [] }) => loops)], ownNodes),
    ...loopsOf(r, ofWitness, witnesses),
    ...edges,
  ]);
}

/**
 * Delays the restart of a loop while commits hang on its node. A hanging commit keeps its session on the server, even
 * after the loop has given up. Repeated restarts would therefore use up the node's connections.
 */
async function untilCommitting(
  r: Replication,
  node: Numbered | undefined,
  signal: AbortSignal,
): Promise<void> {
  const commits = (): boolean => r.view.nodes.byName(node?.name ?? '')?.unwritable !== 'commits_hang';
  if (!commits()) await until(commits, { everyMs: 250, signal });
}

const loopsOf = <On extends readonly Numbered[]>(
  r: Replication,
  kinds: readonly LoopKind<On>[],
  places: readonly On[],
): [string, LoopOptions][] =>
  kinds.flatMap(({ name, everyMs, does, alone, when, run }) => {
    if (when?.(r) === false) return [];
    const running = run(r);
    const all = alone ? [] : [...r.nodes.map(keyOf), ...r.waiting.map((node) => node.name)].toSorted();
    return places.map((on): [string, LoopOptions] => [
      JSON.stringify([name, on.map(keyOf), all]),
      {
        name: [name, ...on.map((node) => node.name)].join(' '),
        everyMs: typeof everyMs === 'number' ? everyMs : everyMs(r.settings),
        does,
        run: async (schedule) => {
          await untilCommitting(r, on.at(-1), schedule.signal);
          if (!schedule.signal.aborted) await running(schedule, ...on);
        },
      },
    ]);
  });

function recoverTransactions({ view, members, logger, metrics }: Replication) {
  const isFirst = (): boolean => [...members].some(({ raft }) => raft.isLeader);
  const onEvent = ({ happened }: TransactionEvent): void => metrics.recovered.inc({ outcome: happened });
  return (schedule: Schedule): Promise<void> =>
    runRecovery({ replicas: postgresDecisions(view.nodes), isFirst, logger, onEvent }, schedule);
}

function resolveClashes({ nodes, view, settings, logger, metrics }: Replication) {
  const clashes = new Clashes(settings.cluster, () => withoutLearners(view.nodes.topology, nodes));
  return (schedule: Schedule, node: ClusterNode): Promise<void> =>
    runClashes(
      {
        node,
        nodes: view.nodes,
        clashes,
        logger: logger.child({ node: node.name }),
        onResolved: ({ collection }) => metrics.clashesResolved.inc({ collection }),
      },
      schedule,
    );
}

/** Runs the custom resolvers of collections for the shards whose primary is the node. */
function resolveConflicts({ nodes, view, settings, logger, metrics }: Replication) {
  // Chooses the primary as gateways do: the first live node in the shard's order.
  const placement = new ShardPlacement(nodes, settings);
  return async (schedule: Schedule, node: ClusterNode): Promise<void> => {
    await runResolvers(
      {
        node,
        isPrimary: (collection, shard) =>
          (collection.writers === undefined
            ? view.nodes.firstUp(placement.replicasOf(collection, shard))?.name
            : collection.writers.byShard[shard]?.node) === node.name,
        timeoutMs: settings.resolverTimeoutMs,
        logger: logger.child({ node: node.name }),
        onResolved: (collection, records) => metrics.resolved.inc({ node: node.name, collection }, records),
        onFailed: (collection) => metrics.resolverFailures.inc({ node: node.name, collection }),
      },
      schedule,
    );
  };
}

export interface LoopOptions {
  /** Contains the kind of the loop and the nodes that it works for. */
  readonly name: string;
  readonly everyMs: number;
  /** The log message about a failure of the loop contains this text. */
  readonly does: string;
  /** Runs until the signal aborts or something breaks. */
  readonly run: (schedule: Schedule) => Promise<void>;
}
