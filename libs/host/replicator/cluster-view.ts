/** How this process sees the cluster: which nodes are up, and the status of all nodes. All loops share it. */
import type { ControlMember } from '#core/topology/index.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { guardiansOf, type NodeTopology } from '#core/topology/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { StatusBoard } from '#core/health/index.pg.ts';
import type { HealthCheck } from '#core/health/index.ts';

interface ViewOptions {
  readonly nodes: readonly ClusterNode[];
  readonly topology: NodeTopology;
  readonly settings: Settings;
  readonly checks: readonly HealthCheck[];
  /** The Raft members that this process runs now. */
  readonly members: ReadonlySet<ControlMember>;
  /** Called when the nodes of the cluster change. */
  readonly nodesChanged: () => void;
  readonly tooOld: PromiseWithResolvers<PgquorumError>;
}

export class ClusterView {
  readonly nodes: Nodes;
  readonly board: StatusBoard;

  /** The clock of the `previous` view goes on, because it remembers wrong clocks, and loops hold on to it. */
  constructor(
    { nodes, topology, settings, checks, members, nodesChanged, tooOld }: ViewOptions,
    previous?: ClusterView,
  ) {
    this.nodes = new Nodes(nodes, {
      poolMax: 1,
      application: 'pgquorum watch',
      onlyWatches: true,
      // A node is probed by the replicators of its peers (see `guardiansOf`), and by the replicator of the leader.
      watches: (name, known) =>
        [...members].some(({ raft }) => raft.isLeader) ||
        (settings.replicatorNodes?.some((own) => own === name || guardiansOf(known, own).includes(name)) ??
          true),
      // Probes each node once per heartbeat interval, limited to between one and four seconds.
      probeEveryMs: Math.max(1000, Math.min(4000, settings.heartbeatIntervalMs)),
      topology,
      clock: previous?.nodes.clock,
      onTooOld: tooOld.resolve,
      lend: (address) => [...members].flatMap((member) => member.lend(address) ?? [])[0],
    });
    this.nodes.onChange(nodesChanged);
    // Reading the status of all nodes is the most expensive query. Several loops need that status, so they share one
    // result for almost two heartbeat intervals.
    this.board = new StatusBoard(this.nodes, settings, {
      keptMs: 1.8 * settings.heartbeatIntervalMs,
      checks,
    });
  }

  close(): Promise<void> {
    return this.nodes.close();
  }
}
