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

export { HealthMetrics } from './problems/metrics.ts';
export { causes, problemCodes, requestKinds, type Health } from './problems/problem.ts';

export { doubtStates } from './status/in-doubt.ts';
export { replicaStatuses, type ReplicaView } from './status/replica-status.ts';
export type { NodeFacts } from './status/report.ts';
export { stuckEdges, type Edge, type NodeReport } from './status/status.ts';

export { Flows, writesPerSecond } from './traffic/rates.ts';
export { samplePeriodMs, samplesKeptMs } from './traffic/samples.ts';
export type { KeySetOutage, SqlPortState } from './problems/evidence.ts';
