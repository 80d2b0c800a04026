/** Other folders import shards/ through this file. These parts talk to servers. */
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

export { runAutomaticRebalance } from './rebalance/automatic.pg.ts';
export { RebalanceSurvey } from './rebalance/survey.pg.ts';

export {
  isOpenWriter,
  moveWriter,
  orderWriters,
  readWriter,
  readWriters,
  requestLeases,
  requestWriter,
  setFailover,
  transferWriter,
  type ClusterWriterView,
  type WriterView,
} from './writers/requests.pg.ts';
export {
  LateTransactions,
  type InspectedLateTransaction,
  type LatePage,
  type LateRow,
  type LateTransaction,
} from './writers/late.pg.ts';
export { runWriter } from './writers/writer.pg.ts';
