/** Other folders import health/ through this file. None of these parts talks to a server. */
export {
  historyView,
  leaderView,
  reportOf,
  setViews,
  topologyView,
  unstableReasons,
  votersOf,
  whyNeeded,
  type DecisionView,
  type LeaderView,
  type TopologyView,
} from './decisions/views.ts';

export { explain, noReplicator, otherwise } from './problems/causes.ts';
export type { HealthCheck } from './problems/check.ts';
export { whyNoDecisions } from './problems/control-problems.ts';
export {
  newestMember,
  type Evidence,
  type ExaminedNode,
  type HealthLimits,
  type KeySetOutage,
  type SqlPortState,
} from './problems/evidence.ts';
export { HealthMetrics } from './problems/metrics.ts';
export {
  causes,
  explanationOf,
  problemCodes,
  requestKinds,
  type ArchiveStatus,
  type Explanation,
  type Finding,
  type Health,
  type TableTopicState,
} from './problems/problem.ts';

export { doubtStates } from './status/in-doubt.ts';
export { replicaStatuses, type ReplicaView } from './status/replica-status.ts';
export type { NodeFacts } from './status/report.ts';
export { isSilent, stuckEdges, type Edge, type NodeReport } from './status/status.ts';

export { Flows, writesPerSecond } from './traffic/rates.ts';
export { samplePeriodMs, samplesKeptMs } from './traffic/samples.ts';
