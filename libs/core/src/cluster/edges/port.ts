/**
 * What the protocols that open edges and move shards ask of a cluster. They know no SQL, so the simulation runs them as
 * they are (docs/internals/simulation.md). cluster.pg.ts implements it with Postgres.
 */
import type { EdgeKind } from '../../model/names.ts';
import type { LogReplica } from '../../replication/door.ts';
import type { Command } from '../topology/decide.ts';
import type { Topology } from '../topology/topology.ts';

export interface ClusterPort<R extends EdgeReplica = EdgeReplica> {
  /** The newest topology that a reachable node has. */
  topology(): Promise<Topology>;
  /** Afterwards the nodes that can be reached have the new edges and shard maps. See `TopologyStore.decide`. */
  decide(command: Command, by?: string): Promise<Topology>;
  /** Connects to those of these nodes that answer. */
  reach(names: readonly string[]): Promise<Reach<R>>;
}

export interface Reach<R> extends AsyncDisposable {
  readonly live: readonly R[];
}

export interface EdgeReplica extends LogReplica {
  /** The origins whose logs this node reads, and how. */
  openSources(): Promise<ReadonlyMap<string, EdgeKind>>;
  /** Returns which setting of its server is too low for so many more peers. Null if none is. */
  lacksSlotsFor(peers: number): Promise<string | null>;
}
