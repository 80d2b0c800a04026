/** Other folders import replication/ through this file. These parts talk to servers. */
export { applyInParts, applyTogether, type Obstacle } from './apply/parking/apply-in-parts.pg.ts';
export {
  decodeParked,
  parkedAgeSql,
  oneTransactionLimit,
  park,
  readSetAside,
  recordMissed,
  setAsideTables,
  type ParkedChange,
  type ParkedRow,
} from './apply/parking/parking.pg.ts';

export { runMissedSchemaChanges } from './apply/schema/catch-up.pg.ts';
export { readSchemaNumber, schemaNumberSql } from './apply/schema/run.pg.ts';
export { shareSigningKeys } from './apply/schema/signature.pg.ts';

export { runCopy } from './apply/target/copy-statement.pg.ts';
export { readTypeShape } from './apply/target/target.pg.ts';
export { prepareTagging, type Tagging } from './apply/target/origin.pg.ts';
export { ApplySession } from './apply/target/session.pg.ts';

export { applyTransaction, type ApplyRequest } from './apply/transaction/transaction.pg.ts';

export { NodeCopy } from './copy/copy.pg.ts';
export { keyValuesSql, loadableTable, loadStates } from './copy/load.pg.ts';
export { NodeSource } from './copy/node-source.pg.ts';
export { copySetAside } from './copy/set-aside.pg.ts';

export {
  beatSql,
  expediteEveryMs,
  expediteSql,
  logsOf,
  PostgresLog,
  reachedOn,
  type Reached,
} from './drain/log-replica.pg.ts';

export { runCompactor } from './folding/compactor.pg.ts';

export { cleanShard, shardsToClean, type CleanResult } from './purging/cleaner.pg.ts';
export { dropPurged } from './purging/drop-purged.pg.ts';

export { runCopier } from './resync/copier.pg.ts';
export {
  collectionNames,
  compareAll,
  hasApplied,
  hasAppliedTopic,
  waitForNoParkedChanges,
  type HandOverOptions,
  type TopicApplied,
} from './resync/hand-over.pg.ts';
export { pinSlotPosition, pinTopicPosition, type PinOptions } from './resync/pin-position.pg.ts';
export { recreateSlot, waitForRunningTransactions, withWaitSql } from './resync/recreate-slot.pg.ts';
export { runResyncedEdge } from './resync/resynced-edge.pg.ts';
export { runResyncedFeed } from './resync/resynced-feed.pg.ts';
export { syncJob, syncWork, type SyncJob } from './resync/sync-job.pg.ts';
export { dropClosedSlots } from './resync/unused-slots.pg.ts';

export { findBlockingRow, noteClash, textsOfRow } from './unparking/blocking-row.pg.ts';
export { ParkedApplier } from './unparking/parked-applier.pg.ts';
export { drainParked } from './unparking/parked-drain.pg.ts';
export { StateFetcher } from './unparking/state-fetcher.pg.ts';
export { readWholeStates } from './unparking/whole-states.pg.ts';

export { verifyDue } from './verify/anti-entropy.pg.ts';
export { CollectionPass } from './verify/collection-pass.pg.ts';
export { runReferenceChecks } from './verify/orphans.pg.ts';
export type { PurgeBlocker } from './verify/purge.pg.ts';
export { compareSmall } from './verify/small-collections.pg.ts';
export { anyDueSql } from './verify/verified.pg.ts';
export { verifyJob, verifyWork } from './verify/verify-job.pg.ts';
