/**
 * The input from which the health check finds problems. Times are in ms since 1970, by the clock of the database. Pure.
 */
import type { MemberStatus } from '../../topology/index.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import type { NodeDetails, PlacedFacts } from '../status/report.ts';
import type { Edge, NodeReport, StatusLimits } from '../status/status.ts';
import type { CertificateExpiry } from './certificate-problems.ts';
import type { NamedSchema } from './schema-problems.ts';

export interface ExaminedNode<Details = unknown> extends NodeReport {
  readonly member?: MemberStatus | null;
  readonly details?: (NodeDetails & Details) | undefined;
  /** The node's collections with their shard maps. They are fetched only while the cluster has a problem. */
  readonly placed?: readonly PlacedFacts[] | undefined;
  /** Why this process must not use the database: a wrong version, a wrong setting or a missing privilege. */
  readonly unfit?: string | undefined;
  /** When this process lost contact with the node. */
  readonly lostAtMs?: number | undefined;
  /** Whether the node has answered this process before. */
  readonly hasAnswered?: boolean;
  /** Since when statements of this process fail on the node because its disk is full. */
  readonly diskFullSinceMs?: number | undefined;
  /** The time of the oldest decision with which the node is not reconciled yet. */
  readonly undoneSinceMs?: number | undefined;
}

export interface HealthLimits extends StatusLimits {
  readonly electionTimeoutMs: number;
  readonly transactionInDoubtMaxMs: number;
  readonly lostWritesMax: number;
  /** The consistency level of writes to collections that define no level of their own. */
  readonly consistencyLevel: Consistency;
}

export interface Evidence<Details = unknown> {
  readonly nodes: readonly ExaminedNode<Details>[];
  readonly edges: readonly Edge[];
  readonly limits: HealthLimits;
  /** Nodes that the settings list, but that could not join yet. */
  readonly waiting?: readonly { readonly name: string; readonly problem: string }[];
  /** The witnesses that have answered. They are asked only if the other voters are in trouble. */
  readonly witnesses?: readonly MemberStatus[];
  /** The schemas of the nodes that could be read. */
  readonly schemas?: readonly NamedSchema[];
  /** Only a gateway has these two, and only its own. */
  readonly sqlPort?: SqlPortState | undefined;
  readonly keySetOutage?: KeySetOutage | undefined;
  /** Of this process: node -> why a new login has failed, and why changed files are not used. */
  readonly failedLogins?: ReadonlyMap<string, string>;
  readonly refusedSecrets?: readonly string[];
  readonly expiries?: readonly CertificateExpiry[];
}

/** The Raft member that has the newest topology. */
export const newestMember = (nodes: readonly ExaminedNode[]): MemberStatus | undefined =>
  nodes.flatMap(({ member }) => member ?? []).toSorted((a, b) => b.index - a.index)[0];

export interface KeySetOutage {
  readonly why: string;
  /** How long the last good keys still verify JWTs. */
  readonly leftMs: number;
}

export interface SqlPortState {
  readonly isFull: boolean;
  /** The number of sessions whose commit has waited for long, and the reasons. */
  readonly lateCommits: number;
  readonly problems: readonly string[];
}
