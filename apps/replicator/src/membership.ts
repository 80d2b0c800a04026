/** The loops that keep a node in its cluster, configured by the settings. */
import {
  admitWaiting,
  catchUpSchema,
  closeLateNode,
  openWitness,
  runFinishJoin,
  watchIdentity,
  watchReturned,
} from '#core/membership/index.pg.ts';
import { removeReplicaJob, resizeJob, type TopologyNode } from '#core/topology/index.ts';
import { runAutomaticRebalance, runShardUpkeep } from '#core/rebalancing/index.pg.ts';
import { deleteRowsJob, patchRowsJob } from '#core/rows/index.pg.ts';
import { runJobs } from '#core/jobs/runner.pg.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { jobWorks, shardSettings } from './job-works.ts';
import type { Replication } from '#host/replicator/replication.ts';
import { controlSettings, runControlMember } from '#core/topology/index.pg.ts';
import { runIndexBuilds, runNodeReconciler, serveSchemaAsks } from '#core/ddl/index.pg.ts';

type ProcessLoop = (r: Replication) => (schedule: Schedule) => Promise<void>;
type NodeLoop = (r: Replication) => (schedule: Schedule, node: ClusterNode) => Promise<void>;

export const fenceReturned: ProcessLoop =
  ({ removed, nodes, view, logger, settings }) =>
  (schedule) => {
    const members = nodes.map(({ address }) => address);
    const known = () => view.nodes.topology;
    return watchReturned({ listed: removed, members, known, logger, cluster: settings.cluster }, schedule);
  };

export const admitNodes: ProcessLoop =
  ({ waiting, opening, nodesChanged }) =>
  ({ signal, healthy }) => {
    healthy?.();
    const isIn = (now: typeof waiting): boolean =>
      waiting.some(({ name }) => !now.some((node) => node.name === name));
    return admitWaiting({ opening, onWaiting: (now) => void (isIn(now) && nodesChanged()) }, signal);
  };

const othersOf = (nodes: readonly ClusterNode[], { name }: ClusterNode): ClusterNode[] =>
  nodes.filter((other) => other.name !== name);

const runRaftMember =
  (r: Replication) =>
  (schedule: Schedule, { name, address }: Pick<ClusterNode, 'name' | 'address'>): Promise<void> => {
    const memory = r.memories.get(name) ?? { nonces: [] };
    r.memories.set(name, memory);
    return runControlMember(
      {
        node: address,
        listed: r.opening.nodes,
        running: r.members,
        memory,
        settings: controlSettings(r.settings),
        watch: {
          failureTimeoutMs: r.settings.failureTimeoutMs,
          // Reads `r.view` at each call, because this loop keeps running when the view is replaced.
          hasCaughtUp: (peer, since) => r.view.nodes.hasCaughtUp(peer, since),
        },
        logger: r.logger.child({ node: name }),
      },
      schedule,
    );
  };

/** Runs the node's Raft member. This loop restarts after each outage, so it first applies missed schema migrations. */
export const serveNode: NodeLoop = (r) => async (schedule, node) => {
  await catchUpSchema(node.address, r.settings.cluster);
  await runRaftMember(r)(schedule, node);
};

export const serveWitness =
  (r: Replication) =>
  async (schedule: Schedule, witness: TopologyNode): Promise<void> => {
    const nodes = r.nodes.map(({ address }) => address);
    const address = await openWitness(witness, { cluster: r.settings.cluster, nodes });
    await runRaftMember(r)(schedule, { name: witness.name, address });
  };

export const reconcileTopology: NodeLoop =
  ({ nodes, view, logger }) =>
  (schedule, node) =>
    runNodeReconciler(
      {
        node,
        nodes,
        isBehind: () => view.nodes.missesDecisions(node.name),
        close: (client) => closeLateNode(client, node.name),
        logger: logger.child({ node: node.name }),
      },
      schedule,
    );

export const serveSchemaChanges: NodeLoop =
  ({ nodes, logger, metrics }) =>
  (schedule, node) =>
    serveSchemaAsks(
      {
        node,
        nodes,
        logger: logger.child({ node: node.name }),
        onAnswered: (need, outcome) => metrics.schemaAsks.inc({ node: node.name, need, outcome }),
      },
      schedule,
    );

export const checkIdentity: NodeLoop =
  ({ nodes, view, settings, logger, nodesChanged }) =>
  (schedule, node) =>
    watchIdentity(
      {
        node,
        peers: othersOf(nodes, node),
        statusOf: (peer) => view.nodes.byName(peer),
        aliveMs: settings.failureTimeoutMs,
        logger: logger.child({ node: node.name }),
        onRenumbered: nodesChanged,
      },
      schedule,
    );

export const finishJoin: NodeLoop =
  ({ nodes, logger }) =>
  (schedule, node) =>
    runFinishJoin(
      { node, others: othersOf(nodes, node), logger: logger.child({ joining: node.name }) },
      schedule,
    );

export const keepShards: NodeLoop = (r) => (schedule, node) =>
  runShardUpkeep(
    { ...shardSettings(r), node, nodes: r.nodes, logger: r.logger.child({ node: node.name }) },
    schedule,
  );

export const rebalanceShards: NodeLoop = (r) => (schedule, node) =>
  runAutomaticRebalance(
    {
      ...shardSettings(r),
      node,
      nodes: r.nodes,
      logger: r.logger.child({ node: node.name }),
      loadCheckIntervalMs: r.settings.loadCheckIntervalMs,
      onLoadChecked: (outcome) => r.metrics.loadChecks.inc({ outcome }),
    },
    schedule,
  );

/** The number of jobs that one process runs at once for one node. */
const atOnceMax = 2;
/**
 * The kinds of jobs that remove nodes. They have a separate limit, because jobs that wait for an unreachable node could
 * otherwise fill all of `atOnceMax` and block its removal.
 */
const awaited = [removeReplicaJob.kind, resizeJob.kind];
const ofApplications = [deleteRowsJob.kind, patchRowsJob.kind];

export const runNodeJobs: NodeLoop = (r) => {
  const { nodes, logger } = r;
  const works = jobWorks(r);
  return (schedule, home) =>
    runJobs({ home, nodes, works, atOnceMax, awaited, ofApplications, logger }, schedule);
};

export const buildIndexes =
  ({ logger, metrics }: Replication) =>
  (schedule: Schedule, { name: node, address }: ClusterNode): Promise<void> =>
    runIndexBuilds(
      {
        node: address,
        logger: logger.child({ node }),
        onCount: (unbuilt) => metrics.unbuiltIndexes.set({ node }, unbuilt),
      },
      schedule,
    );
