/** Other folders import changelog/ through this file. These parts talk to servers. */
export { readStart, setLogId, setProblem, type EdgeStart } from './progress.pg.ts';
export {
  copyRecords,
  copyReservations,
  insertRecords,
  readRecords,
  recordColumnsSql,
} from './request-records.pg.ts';
export {
  beginResync,
  beginResyncWithin,
  createdWhileAbsent,
  emitResyncEvent,
  finishResync,
  readSourceState,
  reportGap,
  resyncForGap,
  saveCursor,
  savePinnedPosition,
  saveTotal,
  storePosition,
  type PinnedPosition,
  type Resync,
  type SourceId,
  type SourceState,
} from './resync-state.pg.ts';

export { runFeed, type FeedOptions } from './kafka/feed.pg.ts';

export { binarySql, isReadOutdated, OriginCatalog, type PublishedCollection } from './wal/catalog.pg.ts';
export {
  confirmedSql,
  hasAcknowledgedSql,
  requireConfirmed,
  requireConfirmedOn,
} from './wal/confirmed.pg.ts';
export {
  createSlot,
  reportEveryMs,
  transactionTextSql,
  watchSlotCreation,
  type NewSlot,
  type SlotWait,
} from './wal/create-slot.pg.ts';
export { fingerprintsSql, versionsOidSql, type Fingerprints } from './wal/fingerprints.pg.ts';
export { runHeartbeat } from './wal/heartbeat.pg.ts';
export { WalChangeLog } from './wal/log.pg.ts';
export { foreignOriginsSql } from './wal/origins.pg.ts';
export {
  mayHaveSkippedSql,
  publicationOptions,
  publicationsIdSql,
  publishedFingerprintSql,
  publishMissing,
  readPublicationsId,
  reconcilePublication,
  skipFingerprintSql,
} from './wal/publication.pg.ts';
export type { ReplicaFallbackOptions } from './wal/replica-fallback.pg.ts';
export {
  copyOutStates,
  isRowless,
  isVisible,
  readFitting,
  readStates,
  withRequest,
} from './wal/reread.pg.ts';
export { SlotStream } from './wal/slot.pg.ts';
export { partsBySize, stateSizeSql } from './wal/state-size.pg.ts';
export { runWalBudget } from './wal/wal-budget.pg.ts';
