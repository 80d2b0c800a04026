/**
 * The interface through which the protocols that open edges and move shards use a cluster. These protocols contain no
 * SQL, so the simulation runs them unchanged (docs/internals/simulation.md). cluster.pg.ts implements it with Postgres.
 */
import type { EdgeKind } from '../../model/names.ts';
import type { LogReplica } from '../../replication/index.ts';
import type { Command, Topology } from '../../topology/index.ts';

export interface ClusterPort<R extends EdgeReplica = EdgeReplica> {
  /** The newest topology that a reachable node has. */
  topology(): Promise<Topology>;
  /** Afterwards the nodes that can be reached have the new edges and shard maps. See `TopologyStore.decide`. */
  decide(command: Command, by?: string): Promise<Topology>;
  /** Connects to the named nodes, and skips those that do not answer. */
  reach(names: readonly string[]): Promise<Reach<R>>;
}

export interface Reach<R> extends AsyncDisposable {
  readonly live: readonly R[];
}

export interface EdgeReplica extends LogReplica {
  /** The peers whose logs this node reads, each with the kind of its edge. */
  openSources(): Promise<ReadonlyMap<string, EdgeKind>>;
  /**
   * Returns which setting of the node's server is too low for `peers` more peers. Null if all settings are high enough.
   */
  lacksSlotsFor(peers: number): Promise<string | null>;
}
