/** Other folders import conflicts/ through this file. These parts talk to servers. */
export { Clashes, type ClashList, type InspectedClash, type ResolvedClash } from './clashes/clashes.pg.ts';
export { runClashes } from './clashes/resolve.pg.ts';

export {
  DeadLetterStore,
  type DeadLetterPage,
  type InspectedDeadLetter,
} from './dead-letters/dead-letter-store.pg.ts';
export { DeadLetterReplay, type ReplayResult } from './dead-letters/replay.pg.ts';

export { bulkDecisionJob, bulkDecisionWork, type BulkDecisionJob } from './records/bulk-decision.pg.ts';
export { completeRecords } from './records/complete-records.pg.ts';
export { ConflictStore, type ConflictCount } from './records/conflict-store.pg.ts';
export { provokeConflict } from './records/provoke.pg.ts';
export { countOpenConflicts, pruneConflicts } from './records/prune.pg.ts';
export { RecordTransactions } from './records/record-transaction.pg.ts';
export { ResolveCalls, type ResolveResult } from './records/resolve-call.pg.ts';
export { resolverCheck, runResolvers } from './records/resolvers.pg.ts';
export { ConflictRestorer, type RestoreResult } from './records/restorer.pg.ts';
