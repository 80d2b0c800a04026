/** Other folders import data/ through this file. None of these parts talks to a server. */
export { CallRates } from './access/call-rates.ts';

export {
  changeRequest,
  definitionRequest,
  indexesToBuild,
  parseChange,
  parseDefinition,
  type DefinitionDefaults,
} from './collections/definition-request.ts';

export {
  conflictFilter,
  conflictQuery,
  kinds,
  states,
  type BulkDecision,
  type BulkDecisionArguments,
  type ConflictFilter,
} from './conflicts/query.ts';
export type { Sibling } from './conflicts/siblings.ts';
export { plainConflict, type ConflictView } from './conflicts/view.ts';

export { sourceBytesMax } from './documents/passage-id.ts';
export { passageTokensDefault, passageTokensMin } from './documents/split.ts';

export { Embedders } from './embedding/embedders.ts';
export { planReembed, reembedJob, type ReembedJob } from './embedding/reembed.ts';
export { Rerankers } from './embedding/rerankers.ts';
export { rerankedMax } from './search/request.ts';
export { searchAndRerank } from './embedding/reranking.ts';
export { embedItems } from './writes/text-embedder.ts';
export { attempt, embedSearches, parseSearches, searchesMax } from './search/batch.ts';

export { exportLine, floatBytes, lastLine, parseExportOptions, type ExportOptions } from './exports/line.ts';

export { blockDigest, type Block, type BodyPart } from './imports/blocks.ts';
export { importBody, type ReadyBlock } from './imports/import.ts';
export { parseLine, type ParseLine } from './imports/line.ts';
export type { BlockOutcome, ImportProgress } from './imports/progress.ts';

export { LevelReader } from './reads/level-reader.ts';
export { Reader } from './reads/reader.ts';
export type { ReadResult, StoredVector } from './reads/stored-vector.ts';

export { usualReplica } from './routing/router.ts';

export { listRows, type ListedVector } from './rows/list.ts';
export { parseRowChange, type ChangeRequest } from './rows/row-change.ts';

export { fieldsMax, parseFields } from './search/fields.ts';
export { parseRowFilter } from './search/filter-sql.ts';
export {
  candidatesMax,
  efSearchMax,
  kMax,
  parseSearch,
  recallMin,
  type SearchRequest,
} from './search/request.ts';
export { plainOutcome, type Match, type SearchOutcome, type SearchResult } from './search/result.ts';
export { tenantFilter } from './search/tenant-filter.ts';

export { plainChange, plainResults, plainRow, throwPlain } from './tenants/plain.ts';
export {
  headOf,
  inOperation,
  operationNames,
  plainOperation,
  type OperationResult,
  type TransactionVector,
} from './transactions/operations.ts';

export {
  checkOperations,
  Coordinator,
  operationsMax,
  transactionMsMax,
  type Begun,
  type CommitCall,
  type TransactionEnd,
} from './transactions/coordinator.ts';
export type { CommitAnswer } from './transactions/outcome.ts';

export type { Receipt } from './writes/acknowledgement.ts';
export { checkPatched, checkVerb, shapeOf, storedIds, type TableVerb } from './writes/attached.ts';
export { embeddingOfText, type EmbeddingView } from './writes/embedding.ts';
export { Fencing } from './writes/fencing.ts';
export { checkKey, keyBytesMax, parseIds, parseItem, parseItems, type ParsedItem } from './writes/item.ts';
export {
  checkIdempotencyKey,
  defaultTimeoutMs,
  parseReadOptions,
  parseTimeout,
  parseToken,
  parseWriteOptions,
} from './writes/options.ts';
export { parsePatch } from './writes/patch-item.ts';
export { QuorumReplicator } from './writes/quorum-replicator.ts';
export type { ItemResult, WriteContext } from './writes/request.ts';
export { positionsOf } from './writes/write-token.ts';
export { Writer, type WriteResults } from './writes/writer.ts';
