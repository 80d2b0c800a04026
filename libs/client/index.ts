/**
 * The client, which is the package `@pgquorum/client` (clients/typescript), and also `pgquorum/client`. It runs in
 * Node.js, browsers and edge runtimes. It only needs `fetch`, and no code of the server.
 */
export {
  PgquorumClient,
  type Change,
  type ChangedTransaction,
  type ChangesOptions,
  type Clear,
  type ClientOptions,
  type ClusterEvent,
  type Readiness,
} from './client.ts';
export type { DocumentOptions } from './documents.ts';
export type { Embedding, EmbeddingInput, SparseEmbedding } from './embedding.ts';
export { PgquorumError, type LocalCode, type Problem } from './error.ts';
export type { AcquireOptions, Held, Lease, Lost, NotGranted, Released } from './leases.ts';
export type { IfMatch, ConflictWriteOptions, WaitOptions } from './admin.ts';
export type { StreamOptions } from './server-events.ts';
export type { Condition, Transaction, TransactionOperation } from './transaction.ts';
export type { CommitOptions, RunOptions, TransactionOptions } from './transactions.ts';
export type { CallOptions } from './transport.ts';
export type * from './types.ts';
export type {
  ChosenRows,
  ExportOptions,
  GetOptions,
  Id,
  ImportOptions,
  SearchOptions,
  WriteOptions,
} from './vectors.ts';
