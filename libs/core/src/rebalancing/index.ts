/** Other folders import rebalancing/ through this file. None of these parts talks to a server. */
export { changeFactorJob, moveJob, rebalanceJob, takeShardsJob, type TakeShardsJob } from './moves/jobs.ts';

export { hotShards, ReadRates, requestsOf } from './plan/load.ts';
export { measures, type Measure, type RebalancePlan } from './plan/plan.ts';
export { modeOf, stored } from './plan/state.ts';
