/** Computes the status of each node as a replica of all others, from the states of its edges. Pure. */
import type { Edge, EdgeState, NodeReport } from './status.ts';

/** One of the states of an edge, or `leaving`: the node gives up shards that it still has. */
export type ReplicaStatus = EdgeState | 'leaving';

export interface ReplicaView {
  readonly id: string;
  readonly status: ReplicaStatus;
  readonly lagMs: number | null;
  /** The node has applied what all its peers had committed up to this time. */
  readonly lastSync: string | null;
}

const worstFirst: readonly EdgeState[] = [
  'down',
  'resync',
  'joining',
  'syncing',
  'paused',
  'lagging',
  'active',
];

/**
 * A node lags as much as its slowest incoming edge. Edges from down nodes count only if the node has no other edges.
 */
export function replicaStatuses(
  reports: readonly NodeReport[],
  allEdges: readonly Edge[],
  nowMs: number,
): ReplicaView[] {
  const down = new Set(reports.filter((report) => report.facts === null).map((report) => report.name));
  return reports.map((report) => {
    const incoming = allEdges.filter((edge) => edge.to === report.name);
    const counted = incoming.some((edge) => !down.has(edge.from))
      ? incoming.filter((edge) => !down.has(edge.from))
      : incoming;
    const lags = counted.flatMap((edge) => edge.ms ?? []);
    const lagMs = lags.length > 0 && lags.length === counted.length ? Math.max(...lags) : null;
    return {
      id: report.name,
      status: statusOf(report, counted),
      lagMs,
      lastSync: lagMs === null ? null : new Date(nowMs - lagMs).toISOString(),
    };
  });
}

function statusOf({ facts }: NodeReport, counted: readonly Edge[]): ReplicaStatus {
  if (facts === null) return 'down';
  if (facts.leaving || facts.leavingShards > 0) return 'leaving';
  if (facts.joining || facts.joiningShards > 0) return 'joining';
  return worstFirst.find((state) => counted.some((edge) => edge.state === state)) ?? 'active';
}
