/**
 * What a move asks of the cluster, beyond nodes/edges/port.ts. shards.pg.ts implements it with Postgres, and the
 * simulation implements it in memory.
 */
import type { ClusterPort, EdgeReplica } from '../../nodes/index.ts';
import type { KeyTexts } from '../../model/changes/change.ts';
import type { ShardRole } from '../../model/shards/entry.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';

export interface ShardPlace {
  readonly collection: string;
  readonly shard: ShardNumber;
}

/** The role of a node for a shard, and the epoch of the entry by which it got that role. */
export interface ShardState {
  readonly role: ShardRole;
  readonly epoch: number;
}

export interface ShardReplica extends EdgeReplica {
  /** Null if the node does not have the collection. */
  stateOf(place: ShardPlace): Promise<ShardState | null>;
  /** Like `stateOf`, at a moment when no transaction writes to the shard. Returns `busy` if a writer takes too long. */
  stateUnlocked(place: ShardPlace): Promise<ShardState | null | 'busy'>;
  /** The shards that the node does not hold, but whose data it has not yet deleted completely. */
  leftovers(): Promise<readonly (ShardPlace & { readonly epoch: number })[]>;
  /** Records that the node has missed changes of an origin. The node resyncs the collection from that origin later. */
  recordMissed(missed: {
    readonly collection: string;
    readonly origin: number;
    readonly reason: string;
  }): Promise<void>;
  /** Whether the node has run transactions of gateways lately. */
  hasTransactions(): Promise<boolean>;
}

export interface ShardCluster<R extends ShardReplica = ShardReplica> extends ClusterPort<R> {
  /** The nodes that are not lost. */
  readonly nodes: readonly { readonly name: string; readonly number: number }[];
  /** Brings the newest topology to the nodes that can be reached. */
  reconcile(): Promise<void>;
  /** Adds the round trips between these nodes to a time limit. */
  withTravel(nodes: readonly R[], ms: number): number;
  /** Settles the transactions of the collection that are in doubt. */
  settleTransactions(nodes: readonly R[], collection: string, signal?: AbortSignal): Promise<void>;
  /** Runs `work` while the shard is closed to the transactions of gateways (two-phase/gate.pg.ts). */
  withoutTransactions<T>(
    closed: {
      readonly nodes: readonly R[];
      readonly place: ShardPlace;
      readonly signal: AbortSignal | undefined;
    },
    work: (seal: (epoch: number) => Promise<void>) => Promise<T>,
  ): Promise<T>;
}

export interface ShardCopier {
  /**
   * Merges the states of a shard into the target. Each step is durable on the target, and a later call can resume with
   * `after`.
   */
  copy(
    place: ShardPlace,
    way: { readonly source: string; readonly target: string; readonly after: KeyTexts | null },
  ): AsyncIterable<{ readonly keys: number; readonly after: KeyTexts | null | 'end' }>;
  /**
   * Compares the target with those sources that answer, and merges what differs. `compared` is the number of these
   * sources, or 0 if the target does not answer.
   */
  compare(
    place: ShardPlace,
    nodes: { readonly sources: readonly string[]; readonly target: string },
  ): Promise<{ readonly compared: number; readonly isEqual: boolean }>;
}
