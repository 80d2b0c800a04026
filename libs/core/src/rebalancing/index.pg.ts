/** Other folders import rebalancing/ through this file. These parts talk to servers. */
export { runAutomaticRebalance } from './automatic/automatic.pg.ts';
export { RebalanceSurvey } from './automatic/survey.pg.ts';

export { emptyNode } from './moves/empty.pg.ts';
export {
  changeFactorWork,
  moveWork,
  rebalanceWork,
  takeShardsWork,
  type ShardJobSettings,
} from './moves/jobs.pg.ts';
export { measureShards, type ShardMeasure } from './moves/measure.pg.ts';
export { Mover, type MoverSettings } from './moves/mover.pg.ts';
export { runShardUpkeep } from './moves/upkeep.pg.ts';
