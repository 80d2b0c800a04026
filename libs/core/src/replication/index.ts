/** Other folders import replication/ through this file. None of these parts talks to a server. */
export { flushedUpTo } from './apply/lanes/early-commits.ts';

export {
  clashColumns,
  clashesOf,
  clashesSql,
  clashIdSql,
  needsDecisionSql,
  type Clash,
  type NotedClash,
} from './apply/parking/clash.ts';
export {
  compareDeadLetters,
  deadLetterColumns,
  deadLetterConditions,
  deadLetterQuery,
  deadLetterView,
  discardedSql,
  parseDeadLetterId,
  replayedSql,
  triedSql,
  type DeadLetterPosition,
  type DeadLetterQuery,
  type DeadLetterView,
  type StoredDeadLetter,
} from './apply/parking/dead-letter.ts';
export { classifyFailure } from './apply/parking/failure.ts';

export { binaryRows } from './apply/target/copy-format.ts';
export { receivable, receivedSql, type TypeShape } from './apply/target/type-shape.ts';
export { CopyRefused, nothingWritten, RowsNeeded, type ApplyCounts } from './apply/target/outcomes.ts';
export type { TargetTable } from './apply/target/target-table.ts';

export {
  awaitBarriers,
  barriersOf,
  drain,
  drainsOfMerges,
  lagText,
  type Barrier,
  type Lag,
  type LogReplica,
  type Unapplied,
} from './drain/drain.ts';

export { emptyReport, kindsText, type Difference, type Report, type ReportedView } from './verify/report.ts';
export { parseVerifyRequest, verifyArguments } from './verify/request.ts';
