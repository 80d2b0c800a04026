/** The shared dependencies of all loops, how a loop is declared, and what a feature adds to a replicator. */
import type { ControlMember, WantedSource } from '#core/topology/index.pg.ts';
import type { Limiters } from '#core/platform/bandwidth/limiter.ts';
import type { NodeAddress, Settings } from '#core/platform/config/settings.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import type { ClusterNode, WaitingNode } from '#core/postgres/cluster-node.ts';
import type { InitOptions } from '#core/membership/index.pg.ts';
import type { LogKind } from '#core/model/names.ts';
import type { RaftMemory } from '#core/raft/storage.pg.ts';
import type { NodeTopology } from '#core/topology/index.ts';
import type { ClusterView } from './cluster-view.ts';
import type { ReplicationMetrics } from './metrics.ts';
import type { Schedule } from '#core/platform/loops.ts';
import type { JobWorks } from '#core/jobs/job.ts';
import type { Registry } from '#core/platform/observability/metrics.ts';
import type { HealthCheck } from '#core/health/index.ts';

export const REPLICATION = Symbol('replication');

export interface Replication {
  readonly settings: Settings;
  /** The change log of the settings. During a move to Kafka, some edges still read the WAL: see `sources`. */
  readonly log: LogKind;
  /** Whether this process has brokers, and its cluster moves to Kafka or has done so. */
  readonly isMoved: boolean;
  readonly logger: Logger;
  readonly metrics: ReplicationMetrics;
  /** What the features add. */
  readonly parts: readonly ReplicatorPart[];
  readonly checks: readonly HealthCheck[];
  /** The bandwidth limits of this process's edges. */
  readonly limiters: Limiters;
  /** The Raft members that this process runs now. */
  readonly members: Set<ControlMember>;
  /**
   * The nonce of the last write of each Raft member, by node name. After a restart, the member uses the nonce to check
   * that its database has lost no write.
   */
  readonly memories: Map<string, RaftMemory>;
  /** Says for the served nodes whether they are the open writer. A node without an entry is not. */
  readonly writers: Map<string, { readonly isOpen: boolean }>;
  /** The options with which this process has opened its cluster (`openCluster`). */
  readonly opening: InitOptions;
  /** Call this if the nodes of the cluster, or their node numbers, differ from `nodes`. */
  readonly nodesChanged: () => void;
  /**
   * Maps the name of each served node to the origins from which it replicates. Call `edgesChanged` after changing this
   * map.
   */
  readonly sources: Map<string, readonly WantedSource[]>;
  readonly edgesChanged: () => void;
  /** Resolves if the cluster version is raised to one that this release does not support. All loops then stop. */
  readonly tooOld: PromiseWithResolvers<PgquorumError>;

  // The fields below are replaced when the nodes of the cluster change (supervisor.ts).
  nodes: readonly ClusterNode[];
  /** The nodes that this process serves. */
  served: readonly ClusterNode[];
  /** The topology from which `nodes` were taken. */
  topology: NodeTopology;
  /** Nodes that the settings list, but that were removed from the cluster. */
  removed: readonly NodeAddress[];
  /** Nodes that the settings list, but that cannot join yet. */
  waiting: readonly WaitingNode[];
  view: ClusterView;
}

export interface Numbered {
  readonly name: string;
  readonly number: number;
}

/** A kind of loop. `On` is what each loop of this kind works for: nothing, a node, a witness, or an edge. */
export interface LoopKind<On extends readonly Numbered[]> {
  readonly name: string;
  /** The pause between two rounds of an idle loop. 0 means that the loop waits for changes instead. */
  readonly everyMs: number | ((settings: Settings) => number);
  readonly does: string;
  /** Set if the loop does not depend on the list of all nodes. It then keeps running when other nodes join or leave. */
  readonly alone?: true;
  /** No loop of this kind is started if this function returns false. */
  readonly when?: (r: Replication) => boolean;
  readonly run: (r: Replication) => (schedule: Schedule, ...on: On) => Promise<void>;
}

/**
 * The TTL of the leases that loops hold. With less than three seconds, a busy machine would lose its leases
 * again and again.
 */
export const ttlMsOf = ({ failureTimeoutMs }: Settings): number => Math.max(3000, failureTimeoutMs);

export interface ReplicatorPart {
  /** Each of these runs once for each served node. */
  readonly loops?: readonly LoopKind<[ClusterNode]>[];
  readonly jobs?: (r: Replication) => JobWorks;
}

/** Called once, before the cluster is opened. It may register metrics, and throw `settings_invalid`. */
export type MakeReplicatorPart = (settings: Settings, registry: Registry) => ReplicatorPart;
