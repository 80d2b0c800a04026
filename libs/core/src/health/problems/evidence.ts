/** Everything from which problems are found. Times are in ms since 1970, by the clock of the database. Pure. */
import type { Generation, Liveness, TopologyNode } from '../../cluster/topology/topology.ts';
import type { Edge, NodeReport, StatusLimits } from '../status/status.ts';
import type { MemberStatus, WaitsFor } from '../../cluster/topology/member-status.ts';

/** What a node or a witness says about its part in the decisions of the cluster. */
export interface ControlFacts extends Omit<MemberStatus, 'cluster' | 'term' | 'learners'> {
  readonly nowMs: number;
  readonly writable: boolean;
  /** The index up to which its replicator has carried out the topology. */
  readonly carriedOut: number;
  /** The start of its server, if its member has not taken part since then. */
  readonly restartedMs: number | null;
  /** Only meaningful with `restartedMs`. */
  readonly waitsFor?: WaitsFor | null;
  readonly generation?: Generation | null;
  /** The nodes and witnesses that were not removed. */
  readonly nodes: readonly (TopologyNode & { readonly liveness: Liveness | null })[];
}

/** A node reports this about the writers of a leased collection. */
export interface LeasedFacts {
  readonly collection: string;
  readonly shards: number;
  /** The index of its leases. */
  readonly index: number;
  readonly nowMs: number;
  /** `isAwaited`: another node waits for the lease, so the shard may be closed for its hand-over. */
  readonly leases: readonly {
    readonly shard: number;
    readonly holder: string;
    readonly since: string;
    readonly isAwaited: boolean;
  }[];
  /** The shards that this node writes. */
  readonly open: readonly number[];
}

/** What a node reports only when health is asked for. */
export interface NodeDetails {
  readonly isStandby: boolean;
  /** A commit waits for a synchronous standby. */
  readonly awaitsStandby?: boolean;
  readonly control: ControlFacts | null;
  /** Sources that have a problem or are being resynced. */
  readonly sources: readonly { readonly origin: number; readonly sinceMs: number }[];
  readonly pauses: readonly {
    readonly origin: number;
    readonly collection: string;
    readonly sqlstate: string | null;
    readonly reason: string;
    readonly sinceMs: number;
  }[];
  /** The edges that were not active in the last event about them. */
  readonly watched: readonly {
    readonly origin: number;
    readonly target: number;
    readonly state: string;
    readonly sinceMs: number;
  }[];
  /** Collections that the node cannot bring up to date. */
  readonly behind: readonly {
    readonly collection: string;
    readonly problem: string;
    readonly sinceMs: number;
  }[];
  readonly leased?: readonly LeasedFacts[];
  readonly oldestDeadLetter: { readonly sqlstate: string | null; readonly sinceMs: number } | null;
  readonly withDeadLetters: readonly string[];
  /** What verifications have found and not repaired. `inRows`: versions do not show some of it. */
  readonly differences: readonly {
    readonly collection: string;
    readonly keys: number;
    readonly inRows: boolean;
    readonly sinceMs: number;
  }[];
  /** Collection -> when rows were last written without its triggers. */
  readonly unversionedMs: Readonly<Record<string, number>>;
}

export interface ExaminedNode extends NodeReport {
  readonly details?: NodeDetails | undefined;
  /** Why this process must not use the database: a version, a setting or a right. */
  readonly unfit?: string | undefined;
  /** When this process lost the node. */
  readonly lostAtMs?: number | undefined;
  /** Whether the node has answered this process before. */
  readonly hasAnswered?: boolean;
  /** Since when statements of this process fail there because the disk is full. */
  readonly diskFullSinceMs?: number | undefined;
  /** When the first decision was made that the node has not carried out. */
  readonly undoneSinceMs?: number | undefined;
}

export interface HealthLimits extends StatusLimits {
  readonly electionTimeoutMaxMs: number;
}

export interface Evidence {
  readonly nodes: readonly ExaminedNode[];
  readonly edges: readonly Edge[];
  readonly limits: HealthLimits;
  /** Listed nodes that could not join yet. */
  readonly waiting?: readonly { readonly name: string; readonly problem: string }[];
  /** The witnesses that have answered. They are asked only if the other voters are in trouble. */
  readonly witnesses?: readonly ControlFacts[];
}

/** The facts of the node with the newest topology. */
export const newestControl = (nodes: readonly ExaminedNode[]): ControlFacts | undefined =>
  nodes.flatMap(({ details }) => details?.control ?? []).toSorted((a, b) => b.index - a.index)[0];
