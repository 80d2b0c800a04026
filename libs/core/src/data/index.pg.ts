/** Other folders import data/ through this file. These parts talk to servers. */
export { Clashes, type ClashList, type InspectedClash, type ResolvedClash } from './clashes/clashes.pg.ts';
export { runClashes } from './clashes/resolve.pg.ts';

export { Aliases, type AliasView } from './collections/aliases.pg.ts';
export { CollectionDirectory } from './collections/directory.pg.ts';
export { sizesOf, statesOf } from './collections/sizes.pg.ts';

export { bulkDecisionJob, bulkDecisionWork, type BulkDecisionJob } from './conflicts/bulk-decision.pg.ts';
export { completeRecords } from './conflicts/complete-records.pg.ts';
export { ConflictStore, type ConflictCount } from './conflicts/conflict-store.pg.ts';
export { provokeConflict } from './conflicts/provoke.pg.ts';
export { countOpenConflicts, pruneConflicts } from './conflicts/prune.pg.ts';
export { RecordTransactions } from './conflicts/record-transaction.pg.ts';
export { ResolveCalls, type ResolveResult } from './conflicts/resolve-call.pg.ts';
export { resolverCheck, runResolvers } from './conflicts/resolvers.pg.ts';
export { ConflictRestorer, type RestoreResult } from './conflicts/restorer.pg.ts';

export {
  DeadLetterStore,
  type DeadLetterPage,
  type InspectedDeadLetter,
} from './dead-letters/dead-letter-store.pg.ts';
export { DeadLetterReplay, type ReplayResult } from './dead-letters/replay.pg.ts';

export { Documents, type ListedDocument, type WrittenDocument } from './documents/documents.pg.ts';

export { runEmbedder } from './embedding/loop.pg.ts';
export { reembedWork } from './embedding/reembed.pg.ts';

export { EventStreams } from './events/stream.pg.ts';

export { Exporter } from './exports/exporter.pg.ts';

export { readyBlock, type BlockOptions } from './imports/write-block.pg.ts';

export { JobBoard, type JobList } from './jobs/board.pg.ts';

export { ReplicaRouter } from './routing/replica-router.pg.ts';

export { ChangeCalls } from './rows/change-call.pg.ts';
export { changeRowsWork, deleteRowsJob, patchRowsJob } from './rows/change-job.pg.ts';
export { RowChanger } from './rows/changer.pg.ts';
export { countFacets, type Facet } from './rows/facets.ts';
export type { PageRow } from './rows/page.pg.ts';
export { RowScanner, type Scan } from './rows/scanner.pg.ts';

export {
  anyIndexDueSql,
  checkIndex,
  rebuildIndex,
  vectorIndexes,
  type IndexState,
  type VectorIndex,
} from './search/index-check.pg.ts';
export { SearchMemory } from './search/codes/memory.pg.ts';
export { Searcher } from './search/searcher.pg.ts';

export { SqlPort } from './sql/port.pg.ts';

export { Relay } from './transactions/relay.ts';
export { postgresTransactions } from './transactions/replica.pg.ts';

export { pruneRequests } from './writes/prune-requests.pg.ts';
