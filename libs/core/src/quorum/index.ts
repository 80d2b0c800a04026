/** Other folders import quorum/ through this file. None of these parts talks to a server. */
export { LevelReader } from './reads/level-reader.ts';
export { Reader } from './reads/reader.ts';
export type { Sibling } from './reads/siblings.ts';
export { readRowReplicas, type RowReplica } from './reads/row-replicas.ts';
export { resultOf, staleMsOf, type ReadResult, type StoredVector } from './reads/stored-vector.ts';

export {
  expectAssigned,
  expectInTransaction,
  replicaLists,
  type ExpectedTopology,
} from './replica/expected-topology.ts';
export { checkIfMatch, parseIfMatch } from './replica/if-match.ts';
export type { Replicas, StoredRow } from './replica/port.ts';
export {
  checkTokenOf,
  checkTokenTenant,
  decodeToken,
  fitsInToken,
  joinTokens,
  notYetVisible,
  tokenText,
  type Token,
} from './replica/token.ts';
export {
  keyIdOf,
  keyOf,
  marginMs,
  metadataBytesMax,
  patchesRow,
  type DotColumns,
  type Grant,
  type KeyItem,
  type NodeOutcome,
  type PatchItem,
  type RequestIdentity,
  type ReservedItem,
  type WriteItem,
  type WrittenKey,
  type WrittenPatch,
} from './replica/writes.ts';

export { Router, usualReplica, type Assignment, type Routed, type RouteState } from './routing/router.ts';

export type { CommittedWrite, LevelContext, LevelOptions, Receipt } from './writes/acknowledgement.ts';
export { checkPatched, checkVerb, shapeOf, storedIds, type TableVerb } from './writes/attached.ts';
export { catchUpAll, keysBehind, laggingOf, needsCatchUp } from './writes/catch-up.ts';
export { checkDefinedDemand, demandOf, noDemand } from './writes/demands.ts';
export {
  embeddingBytes,
  embeddingOfText,
  encodeBits,
  encodeEmbedding,
  hasDirection,
  jsonOfEmbedding,
  parseEmbedding,
  textOfBytes,
  textOfEmbedding,
  type Embedding,
  type EmbeddingView,
} from './writes/embedding.ts';
export { Fencing } from './writes/fencing.ts';
export type { GroupWrite } from './writes/group-commit.ts';
export {
  checkEmbeddingFields,
  checkJson,
  checkKey,
  idText,
  keyBytesMax,
  metadataLevelsMax,
  metadataText,
  parseIds,
  parseItem,
  parseItems,
  textIn,
  type ItemShape,
  type ParsedItem,
} from './writes/item.ts';
export {
  checkIdempotencyKey,
  defaultTimeoutMs,
  parseReadOptions,
  parseTimeout,
  parseToken,
  parseWriteOptions,
} from './writes/options.ts';
export { parsePatch } from './writes/patch-item.ts';
export { askForClaims, catchUpWith, commitReserved, type Granted } from './writes/patch-reservations.ts';
export { PatchVotes, type Candidate } from './writes/patch-votes.ts';
export { votingOf } from './writes/patches.ts';
export { QuorumReplicator } from './writes/quorum-replicator.ts';
export {
  findRecords,
  isMajorityUp,
  recordTooLate,
  replicateRecord,
  storeRecord,
  type Stored,
} from './writes/records.ts';
export {
  asRetry,
  hashOf,
  identify,
  idWithBody,
  isNotFound,
  type ItemResult,
  type WriteContext,
} from './writes/request.ts';
export { rowKind } from './writes/row-writes.ts';
export {
  embedItems,
  embedTexts,
  noTextEmbedder,
  probeWithinMs,
  type EmbeddingCall,
  type TextEmbedder,
  type Texts,
} from './writes/text-embedder.ts';
export type { Attempt, NodeAttempt, WriteKind } from './writes/write-kind.ts';
export { homesOf } from './writes/write-order.ts';
export { positionsOf, tokenOfWrites } from './writes/write-token.ts';
export { WriteExecutor, type WriteResults } from './writes/write-executor.ts';
