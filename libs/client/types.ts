/**
 * Types of requests and answers. Answers may have more fields than listed here, and callers without `topology:read`
 * get no fields that name nodes. 64-bit integers are texts. `npm run generate` makes this file from libs/api,
 * and from the contracts of the features.
 */
import type { Embedding, EmbeddingInput } from './embedding.ts';
import type { Problem } from './error.ts';

export interface CollectionPage {
  readonly items: readonly Collection[];
  readonly nextCursor?: string;
}

export interface Collection {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly shards: number;
  readonly createdAt: string;
  /** The table, if the collection is an attached one. */
  readonly table?: { readonly schema: string; readonly name: string };
}

export interface CollectionDefinition {
  readonly dimension: number;
  readonly metric: Metric;
  readonly vectorType: VectorType;
  readonly shards: number;
  readonly partitioning?: { readonly type: 'range'; readonly splitPoints: readonly string[] };
  readonly replicationFactor?: number;
  readonly consistency?: Consistency;
  readonly copies?: number;
  readonly zones?: number;
  readonly coordinator?: 'primary';
  readonly readOnly?: true;
  readonly writes: 'any' | 'leased';
  readonly conflicts: {
    readonly strategy: 'lww' | 'vector-clock' | 'crdt' | 'custom';
    readonly crdt?: Readonly<Record<string, CrdtType>>;
    readonly resolver?: string;
    readonly cosineTolerance?: number;
    readonly clashes?: 'delete' | 'merge';
    readonly lostWrites?: 'accept';
    /** Columns of an attached table whose concurrent changes add up. The list replaces the former one. */
    readonly counters?: readonly string[];
    readonly merge?: 'columns';
    /** With `merge: columns`: groups of columns that change as one, such as a text and its embedding. */
    readonly together?: readonly (readonly string[])[];
  };
  readonly index:
    | { readonly type: 'async' }
    | { readonly type: 'hnsw'; readonly m: number; readonly efConstruction: number }
    | { readonly type: 'none' };
  readonly quantization?: 'halfvec' | 'binary';
  readonly metadataIndex?: true;
  readonly rangeFields?: readonly string[];
  readonly textSearch?:
    | { readonly field: string; readonly language: string }
    | { readonly column: string; readonly language: string }
    | { readonly fields: readonly string[]; readonly language: string };
  readonly embedder?: Embedder;
  readonly nextEmbedder?: NextEmbedder;
  /** During a move to another model: the vector column that searches do not use. */
  readonly spareColumn?: { readonly name: string; readonly dimension: number };
  /** The column of the vectors, after a move to another model. */
  readonly embeddingColumn?: string;
  readonly tenant?: { readonly field: string } | { readonly column: string };
  readonly attached?: {
    readonly embedding: string | null;
    readonly metadata: string | null;
    readonly updatedAt: string | null;
    readonly withSchema?: true;
  };
}

export type Metric = 'cosine' | 'l2' | 'inner-product' | 'l1' | 'hamming' | 'jaccard';

export type VectorType = 'vector' | 'halfvec' | 'sparsevec' | 'bit';

/** How many replicas must confirm a write before it is acknowledged, or how many replicas a read asks. */
export type Consistency = 'one' | 'quorum' | 'all';

export type CrdtType = 'g-counter' | 'pn-counter' | 'lww-register' | 'or-set';

export interface Embedder {
  readonly endpoint: string;
  readonly model: string;
  readonly field?: string;
  readonly column?: string;
  readonly passagePrefix?: string;
  readonly queryPrefix?: string;
  readonly dimensions?: number;
  /** The embedder starts when all nodes have it. */
  readonly isPending?: true;
}

/** The model to which the collection is moving. */
export interface NextEmbedder {
  readonly endpoint: string;
  readonly model: string;
  readonly field?: string;
  readonly column?: string;
  readonly passagePrefix?: string;
  readonly queryPrefix?: string;
  readonly dimensions?: number;
  /** The embedder starts when all nodes have it. */
  readonly isPending?: true;
  /** The column that it fills. */
  readonly into: string;
  readonly dimension: number;
  readonly isFilled?: true;
}

export interface SizedCollectionPage {
  readonly items: readonly SizedCollection[];
  readonly nextCursor?: string;
}

export interface SizedCollection {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly shards: number;
  readonly createdAt: string;
  /** The table, if the collection is an attached one. */
  readonly table?: { readonly schema: string; readonly name: string };
  /** The size of one copy. It is missing while the table is locked, and for tenants. */
  readonly size?: CollectionSize;
}

export interface CollectionSize {
  readonly rows: number;
  readonly bytes: number;
  /** Whether `rows` is an estimate. */
  readonly estimated: boolean;
}

export interface MeasuredCollection {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly shards: number;
  readonly createdAt: string;
  /** The table, if the collection is an attached one. */
  readonly table?: { readonly schema: string; readonly name: string };
  /** Counted on one node. A tenant gets the number of its own rows. */
  readonly rows: number;
  /** A tenant gets 0. */
  readonly bytes: number;
  /** The index `async` on each node that answers. Absent with other indexes, and for tenants. */
  readonly vectorIndex?: readonly VectorIndexState[];
  /** The rows that wait for an embedding, by node. Absent without an embedder, and for tenants. */
  readonly embedding?: readonly EmbeddingState[];
}

export interface VectorIndexState {
  readonly node: string;
  /** What the index holds of each vector. Null while searches compare all rows, as in a small collection. */
  readonly quantization: Quantization | null;
  /** About how many vectors the node has. */
  readonly rows: number;
  /** From 0 to 1 while new codes are made. */
  readonly buildProgress: number | null;
  /** Why the last attempt to build or maintain the index has failed. */
  readonly problem: string | null;
}

export type Quantization = 'none' | 'halfvec' | 'binary';

export interface EmbeddingState {
  readonly node: string;
  /** The rows that wait for their embedding. At most 100,000 are counted. */
  readonly waiting: number;
  /** How long the oldest of them has waited. */
  readonly waitsMs: number;
  /** The rows whose text the endpoint refuses. They are tried again now and then. */
  readonly failed: number;
  /** One of these rows. */
  readonly failedKey: string | null;
  /** Why that row has failed. */
  readonly error: string | null;
  /** Why the last attempt to embed rows of this node has failed. */
  readonly problem: string | null;
}

export interface CollectionRequest {
  /** Required, unless there is an embedder. Its model then gives the dimension. */
  readonly dimension?: number;
  readonly metric?: Metric;
  readonly vectorType?: VectorType;
  readonly shards?: number;
  /** How many nodes hold each shard. Default: all. */
  readonly replicationFactor?: number;
  readonly partitioning?: { readonly type: 'hash' | 'range'; readonly splitPoints?: readonly string[] };
  readonly consistency?: Consistency;
  /** By default, a write waits for this many replicas. */
  readonly copies?: number;
  /** By default, a write waits for this many zones. */
  readonly zones?: number;
  /** Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default: `nearest`. */
  readonly coordinator?: 'nearest' | 'primary';
  /** `leased`: each shard has one node that writes it. */
  readonly writes?: 'any' | 'leased';
  readonly conflicts?: ConflictRules;
  readonly index?: IndexRequest;
  /**
   * Makes the vector index smaller. Searches rank its candidates by the whole vectors. Default: with the index
   * `async` each node measures what suffices, otherwise the most precise one that can index the dimension.
   */
  readonly quantization?: Quantization;
  /** An index on the metadata, for filters. Default: true with the indexes `async` and `hnsw`. */
  readonly metadataIndex?: boolean;
  /** Fields of the metadata that get an index for ranges. */
  readonly rangeFields?: readonly string[];
  readonly textSearch?: TextSearchRequest;
  readonly tenant?: TenantRequest;
  readonly embedder?: EmbedderRequest;
}

export interface ConflictRules {
  readonly strategy?: 'lww' | 'vector-clock' | 'crdt' | 'custom';
  /** CRDT fields. Concurrent writes to them are merged, instead of one write winning. */
  readonly crdt?: Readonly<Record<string, CrdtType>>;
  /** The function of the strategy `custom`, as `sql:<schema>.<function>`. */
  readonly resolver?: string;
  /**
   * If the vector of a losing row is within this cosine distance of the current vector, the conflict is shown
   * as noise.
   */
  readonly cosineTolerance?: number;
  /**
   * If two nodes have accepted one unique value. `report` (default): wait for a call. `delete`: keep the older
   * row, and delete the other one with the rows that refer to it. `merge`: make these refer to the older row.
   */
  readonly clashes?: 'report' | 'delete' | 'merge';
  /**
   * If many writes lose a conflict. `report` (default): health reports a problem. `accept`: it only counts
   * them.
   */
  readonly lostWrites?: 'report' | 'accept';
  /** Columns of an attached table whose concurrent changes add up. The list replaces the former one. */
  readonly counters?: readonly string[];
  /**
   * For an attached table. `rows` (default): of two concurrent updates, one row wins. `columns`: updates of
   * different columns both stay.
   */
  readonly merge?: 'rows' | 'columns';
  /** With `merge: columns`: groups of columns that change as one, such as a text and its embedding. */
  readonly together?: readonly (readonly string[])[];
}

export interface IndexRequest {
  /**
   * `async`: codes of the vectors, which gateways compare in memory. `hnsw`: the index of pgvector on the
   * table, which plain SQL uses too.
   */
  readonly type?: 'async' | 'hnsw' | 'none';
  readonly m?: number;
  readonly efConstruction?: number;
}

/** The text that searches with `text` use: a field of the metadata, a column, or several. */
export type TextSearchRequest = { readonly language?: string } & (
  | { readonly field: string; readonly column?: never; readonly fields?: never }
  | { readonly field?: never; readonly column: string; readonly fields?: never }
  | {
      readonly field?: never;
      readonly column?: never;
      /** Several fields of the metadata, such as a title and a body. `$columns.<name>` is a column. */
      readonly fields: readonly string[];
    }
);

/** Each row belongs to a tenant, which this field of its metadata names. It cannot be changed later. */
export interface TenantRequest {
  readonly field: string;
}

/** Makes the embeddings from a text of each row, and from the text of a search. */
export interface EmbedderRequest {
  /** A name in PGQUORUM_EMBEDDERS. Default: the only one. */
  readonly endpoint?: string;
  /** Default: the model that the settings name for the endpoint. */
  readonly model?: string;
  /** The field of the metadata that has the text. */
  readonly field?: string;
  /** Instead of `field`: the column that has the text. */
  readonly column?: string;
  /** Is put before the text of a row, as some models need. */
  readonly passagePrefix?: string;
  /** Is put before the text of a search. */
  readonly queryPrefix?: string;
  /** Asks the endpoint for shortened vectors. */
  readonly dimensions?: number;
}

export interface CollectionChange {
  /** A job then adds or removes replicas. A collection that was on all nodes becomes sharded for good. */
  readonly replicationFactor?: number;
  readonly consistency?: Consistency;
  /** By default, a write waits for this many replicas. */
  readonly copies?: number;
  /** By default, a write waits for this many zones. */
  readonly zones?: number;
  readonly conflicts?: ConflictRules;
  /** Replaces the whole index definition. The index is then rebuilt. */
  readonly index?: IndexRequest;
  /** The vector index is then rebuilt. */
  readonly quantization?: Quantization;
  /** An index on the metadata, for filters. */
  readonly metadataIndex?: boolean;
  /** Replaces the fields that have an index for ranges. */
  readonly rangeFields?: readonly string[];
  /** Null removes the text search. */
  readonly textSearch?: TextSearchRequest | null;
  /** Rows without an embedding then get one. Null removes the embedder. Another model needs `reembed`. */
  readonly embedder?: EmbedderRequest | null;
  /** `leased`: each shard has one node that writes it. */
  readonly writes?: 'any' | 'leased';
  /** Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default: `nearest`. */
  readonly coordinator?: 'nearest' | 'primary';
  /** Refuses all writes. To turn it on needs all nodes, and waits for open writes. */
  readonly readOnly?: boolean;
}

export interface ChangedCollection {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly shards: number;
  readonly createdAt: string;
  /** The table, if the collection is an attached one. */
  readonly table?: { readonly schema: string; readonly name: string };
  /** The job that builds the indexes, if the change needs any. */
  readonly job?: { readonly id: string; readonly state: JobState; readonly progress: JobProgress };
}

export type JobState = 'waiting' | 'running' | 'done' | 'failed' | 'cancelled';

export interface JobProgress {
  readonly done: number;
  readonly total: number | null;
  readonly unit: string;
  /** Estimated from how fast it went lately, while the job runs. */
  readonly secondsLeft?: number;
  /** How fast it went lately, in units per second. */
  readonly perSecond?: number;
}

export interface AliasPage {
  readonly items: readonly Alias[];
  readonly nextCursor?: string;
}

export interface Alias {
  readonly name: string;
  /** The collection that the name stands for. */
  readonly collection: string;
  readonly since: string;
  /** Whether there is also a collection with the name of the alias. */
  readonly hidesCollection: boolean;
}

export interface AliasRequest {
  readonly collection: string;
  /** Changes nothing unless the name stands for this collection now. A name that is no alias stands for itself. */
  readonly from?: string;
}

export interface AliasChanges {
  readonly changes: readonly AliasChange[];
}

export interface AliasChange {
  readonly alias: string;
  /** Null removes the alias. */
  readonly collection: string | null;
  /** Changes nothing unless the name stands for this collection now. A name that is no alias stands for itself. */
  readonly from?: string;
}

export interface ChangedAliases {
  readonly aliases: readonly Alias[];
}

export interface WriteQuery {
  readonly consistency?: Consistency;
  /** How long the gateway tries before it fails with timeout. */
  readonly timeoutMs?: number;
  readonly onTimeout?: 'fail' | 'degrade';
  /** The write also waits until this many replicas have it. Default: that of the collection, or else 1. */
  readonly copies?: number;
  /** The write also waits until it is in this many zones. Default: that of the collection, or else 1. */
  readonly zones?: number;
  readonly coordinator?: 'primary' | 'nearest';
}

export interface VectorItem {
  readonly id: string | number;
  /** Leave it out if the collection has an embedder, which makes it from the text in the metadata. */
  readonly embedding?: EmbeddingInput | null;
  readonly metadata?: Metadata;
}

export type Metadata = Readonly<Record<string, unknown>>;

export interface WriteAnswer {
  readonly results: readonly (WrittenItem | FailedItem)[];
  readonly consistency: Consistency;
  /** A read or search with this token sees the write. Null if a node does not report its position. */
  readonly token: string | null;
}

export interface WrittenItem {
  readonly id: string;
  readonly shard: number;
  readonly version: Version;
  /** The dot of the operation, if a patch changed CRDT fields. */
  readonly operation?: { readonly origin: string; readonly counter: string };
  readonly coordinator: string;
  readonly acks: readonly string[];
  /** The consistency level that was reached in time. Only with `onTimeout=degrade`. */
  readonly reached?: Consistency;
  /** The text is longer than the model reads, so its end is stored, but not part of the embedding. */
  readonly truncated?: true;
}

export interface Version {
  /** The value for `ETag` and `If-Match`. */
  readonly text: string;
  readonly origin: string;
  readonly counter: string;
  readonly hlc: string | null;
  readonly clock: Readonly<Record<string, string>> | null;
}

export interface FailedItem {
  readonly id: string | null;
  readonly error: Problem;
}

export interface ChangedRows {
  /** The number of rows that were deleted or patched. */
  readonly count: number;
  readonly consistency: Consistency;
  /** A read or search with this token sees the write. Null if a node does not report its position. */
  readonly token: string | null;
}

export interface StartedJob {
  readonly job: { readonly id: string; readonly state: JobState; readonly progress: JobProgress };
}

export interface ReadQuery {
  readonly consistency?: Consistency;
  /** How long the gateway tries before it fails with timeout. */
  readonly timeoutMs?: number;
  /** Also returns the open conflicts of the keys, or all other columns of the table. */
  readonly include?: 'siblings' | 'columns';
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token?: string;
}

export interface StoredVectors {
  readonly items: readonly (StoredVector | FailedItem)[];
}

export interface StoredVector {
  readonly id: string;
  readonly embedding: Embedding | null;
  readonly metadata: unknown;
  readonly version: Version | null;
  readonly node: string;
  /**
   * Set if the answer may lack writes that are more than ten seconds old. It has those that are older than
   * this.
   */
  readonly staleMs?: number;
  readonly crdt?: unknown;
  /** All other columns of the table, with `include=columns`. */
  readonly columns?: unknown;
  readonly siblings?: readonly Sibling[];
}

export interface Sibling {
  readonly conflictId: string;
  readonly embedding: Embedding | null;
  readonly metadata: unknown;
  readonly version: Version;
  readonly deleted?: true;
}

export interface RowReplicaPage {
  readonly items: readonly RowReplica[];
}

export interface RowReplica {
  readonly node: string;
  /** `absent` means that the node has neither the row nor a record of its delete. */
  readonly state: 'present' | 'deleted' | 'absent' | 'unknown';
  readonly version: Version | null;
  /** Why the state is `unknown`. */
  readonly problem?: string;
}

export interface VectorPatch {
  /** A JSON merge patch. */
  readonly metadata?: Metadata;
  readonly embedding?: EmbeddingInput | null;
  readonly crdt?: Readonly<Record<string, CrdtOperation>>;
}

export type CrdtOperation =
  | { readonly increment: number }
  | { readonly decrement: number }
  | { readonly add: string | number | boolean }
  | { readonly remove: string | number | boolean }
  | { readonly set: unknown };

export interface WrittenVector {
  readonly id: string;
  readonly shard: number;
  readonly version: Version;
  /** The dot of the operation, if a patch changed CRDT fields. */
  readonly operation?: { readonly origin: string; readonly counter: string };
  readonly coordinator: string;
  readonly acks: readonly string[];
  /** The consistency level that was reached in time. Only with `onTimeout=degrade`. */
  readonly reached?: Consistency;
  /** The text is longer than the model reads, so its end is stored, but not part of the embedding. */
  readonly truncated?: true;
  readonly consistency: Consistency;
  /** A read or search with this token sees the write. Null if a node does not report its position. */
  readonly token: string | null;
}

export interface ListRequest {
  readonly filter?: Readonly<Record<string, unknown>> | null;
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
  /** Default: the metadata. `columns` returns all other columns of the table. */
  readonly include?: readonly ('embedding' | 'metadata' | 'version' | 'crdt' | 'columns')[];
  /** Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached table. */
  readonly fields?: readonly string[];
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token?: string;
}

export interface VectorPage {
  readonly items: readonly ListedVector[];
  readonly nextCursor?: string;
  /**
   * Set if the answer may lack writes that are more than ten seconds old. It has those that are older than
   * this.
   */
  readonly staleMs?: number;
}

export interface ListedVector {
  readonly id: string;
  readonly embedding?: Embedding | null;
  readonly metadata?: unknown;
  /** The columns that the request asks for. Without `fields`, a match has the column of the embedder. */
  readonly columns?: unknown;
  readonly crdt?: unknown;
  readonly version?: Version | null;
}

export interface CountRequest {
  readonly filter?: Readonly<Record<string, unknown>> | null;
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token?: string;
}

export interface VectorCount {
  readonly count: number;
  /**
   * Set if the answer may lack writes that are more than ten seconds old. It has those that are older than
   * this.
   */
  readonly staleMs?: number;
}

export interface FacetsRequest {
  /** Named as in a filter. */
  readonly fields: readonly string[];
  readonly filter?: Readonly<Record<string, unknown>> | null;
  /** The most values of each field. Default: 10. */
  readonly limit?: number;
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token?: string;
}

export interface Facets {
  readonly facets: readonly Facet[];
  /**
   * Set if the answer may lack writes that are more than ten seconds old. It has those that are older than
   * this.
   */
  readonly staleMs?: number;
}

export interface Facet {
  readonly field: string;
  /** The most frequent value comes first. */
  readonly values: readonly FacetValue[];
  /** Whether the field has further values. */
  readonly hasMore: boolean;
  /** False if the shards have so many values that counts may be too low. */
  readonly exact: boolean;
}

export interface FacetValue {
  readonly value: unknown;
  readonly count: number;
}

export interface PatchWhereRequest {
  readonly filter?: Readonly<Record<string, unknown>> | null;
  /** Allows a filter that is missing or empty, and so means all rows. */
  readonly all?: boolean;
  /** A JSON merge patch. */
  readonly metadata: Metadata;
}

export interface ConflictQuery {
  readonly collection?: string;
  readonly key?: string;
  readonly state?: ConflictState;
  readonly kind?: ConflictKind;
  /** The node that accepted the losing write. */
  readonly origin?: string;
  /** Selects conflicts that were found at or after this time. */
  readonly since?: string;
  /** Selects conflicts that were found before this time. */
  readonly until?: string;
  readonly noise?: boolean;
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
}

export type ConflictState = 'open' | 'superseded' | 'resolved' | 'restored';

export type ConflictKind =
  | 'update-update'
  | 'update-delete'
  | 'delete-update'
  | 'delete-delete'
  | 'insert-insert'
  | 'returned'
  | 'replaced'
  | 'clash';

export interface ConflictPage {
  readonly items: readonly Conflict[];
  readonly nextCursor?: string;
}

export interface Conflict {
  readonly id: string;
  readonly collection: string;
  readonly key: string;
  readonly shard: number;
  readonly kind: string;
  readonly state: string;
  readonly loser: { readonly version: Version; readonly deleted: boolean; readonly row: unknown };
  readonly winner: {
    readonly text: string;
    readonly origin: string;
    readonly counter: string;
    readonly hlc: string;
    readonly clock: Readonly<Record<string, string>> | null;
  };
  readonly current: {
    readonly version: Version;
    readonly deleted: boolean;
    /** The current row, like the losing one. Only a single record has it, and only with `vectors:read`. */
    readonly row?: unknown;
  } | null;
  /** True if the losing row equals the current row, or is within the cosine tolerance. Null if there is no row. */
  readonly noise: boolean | null;
  readonly decidedBy: string;
  readonly reason: string;
  /** The last failed attempt of the custom resolver. */
  readonly attempt: {
    readonly at: string;
    readonly resolver: string;
    readonly version: string | null;
    readonly error: string;
    readonly tries: number;
    readonly node: string;
  } | null;
  readonly foundAt: string;
  readonly stateAt: string;
  readonly stateHlc: string;
  readonly stateOrigin: string;
}

export interface ConflictCounts {
  readonly items: readonly {
    readonly collection: string;
    readonly state: string;
    readonly kind: string;
    readonly count: number;
  }[];
  readonly total: number;
}

/** If `state` is missing, the request applies to open conflicts. */
export interface ConflictSelection {
  readonly collection: string;
  readonly key?: string;
  readonly state?: ConflictState;
  readonly kind?: ConflictKind;
  /** The node that accepted the losing write. */
  readonly origin?: string;
  /** Selects conflicts that were found at or after this time. */
  readonly since?: string;
  /** Selects conflicts that were found before this time. */
  readonly until?: string;
}

export interface RestoredConflict {
  readonly id: string;
  readonly collection: string;
  readonly key: string;
  readonly deleted: boolean;
  readonly version: Version;
  readonly coordinator: string;
  readonly acks: readonly string[];
  /** The consistency level that was reached in time. Only with `onTimeout=degrade`. */
  readonly reached?: Consistency;
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token: string;
  /** The id of the conflict record for the row that was replaced. */
  readonly replaced: string | null;
}

export interface Resolution {
  readonly metadata?: Metadata;
  readonly embedding?: EmbeddingInput | null;
  /** Deletes the key. Then the other fields must be left out. */
  readonly deleted?: boolean;
}

export interface ResolvedConflict {
  readonly id: string;
  readonly collection: string;
  readonly key: string;
  readonly deleted: boolean;
  readonly version: Version;
  readonly coordinator: string;
  readonly acks: readonly string[];
  /** The consistency level that was reached in time. Only with `onTimeout=degrade`. */
  readonly reached?: Consistency;
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token: string;
  /** Ids of all conflict records that this call closed. */
  readonly resolved: readonly string[];
}

export interface ClashQuery {
  readonly collection?: string;
}

export interface ClashList {
  readonly items: readonly Clash[];
  readonly unreachable?: readonly string[];
}

export interface Clash {
  readonly id: string;
  readonly collection: string;
  /** The unique index or constraint. */
  readonly index: string;
  /** The keys of the two rows. */
  readonly keys: readonly string[];
  readonly since: string;
  /** Why `conflicts.clashes` of the collection has not resolved it. */
  readonly problem: string | null;
}

export interface InspectedClash {
  readonly id: string;
  readonly collection: string;
  /** The unique index or constraint. */
  readonly index: string;
  /** The keys of the two rows. */
  readonly keys: readonly string[];
  readonly since: string;
  /** Why `conflicts.clashes` of the collection has not resolved it. */
  readonly problem: string | null;
  /** The row whose last write is older comes first. */
  readonly rows: readonly ClashingRow[];
}

export interface ClashingRow {
  readonly key: string;
  /** A node that has the row. */
  readonly node: string;
  /** The value of each column, as text. */
  readonly row: Readonly<Record<string, string | null>>;
}

export interface ClashDecision {
  /** The key of the row that stays. */
  readonly keep: string;
  /** Rows that refer to the deleted row are not deleted with it, but refer to the one that stays. */
  readonly merge?: boolean;
}

export interface ResolvedClash {
  readonly id: string;
  readonly collection: string;
  readonly kept: string;
  readonly deleted: string;
  /** The node that has written the result. */
  readonly node: string;
  /** Rows that are kept as open conflicts, including the deleted one. */
  readonly conflicts: number;
  /** Rows that now refer to the row that stays. */
  readonly moved: number;
}

export interface DeadLetterQuery {
  /** The node that stores the dead letter. */
  readonly node?: string;
  readonly origin?: string;
  readonly collection?: string;
  readonly key?: string;
  readonly sqlstate?: string;
  readonly since?: string;
  readonly until?: string;
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
}

export interface DeadLetterPage {
  readonly items: readonly DeadLetter[];
  readonly nextCursor?: string;
  readonly unreachable?: readonly string[];
}

export interface DeadLetter {
  readonly id: string;
  readonly node: string;
  readonly origin: string;
  /** wal or kafka. */
  readonly log: string;
  /** WAL position of the commit on the origin. */
  readonly lsn: string | null;
  readonly collection: string;
  readonly key: string;
  /** Id of the change, as in the header `id` of the change log. */
  readonly change: string | null;
  readonly code: string | null;
  readonly sqlstate: string | null;
  readonly message: string;
  readonly commitTime: string | null;
  readonly at: string;
  /** Number of failed replays. */
  readonly tries: number;
  readonly triedAt: string | null;
  readonly bytes: number;
}

export interface InspectedDeadLetter {
  readonly id: string;
  readonly node: string;
  readonly origin: string;
  /** wal or kafka. */
  readonly log: string;
  /** WAL position of the commit on the origin. */
  readonly lsn: string | null;
  readonly collection: string;
  readonly key: string;
  /** Id of the change, as in the header `id` of the change log. */
  readonly change: string | null;
  readonly code: string | null;
  readonly sqlstate: string | null;
  readonly message: string;
  readonly commitTime: string | null;
  readonly at: string;
  /** Number of failed replays. */
  readonly tries: number;
  readonly triedAt: string | null;
  readonly bytes: number;
  /** The message pgquorum.v1.Change. */
  readonly payload: Readonly<Record<string, unknown>>;
}

export interface ReplayedDeadLetter {
  readonly id: string;
  readonly node: string;
  readonly collection: string;
  readonly key: string;
  readonly outcome: 'written' | 'seen' | 'conflict';
}

export interface Lag {
  /** Null if no edge has been measured yet. */
  readonly maxMs: number | null;
  readonly edges: readonly Edge[];
}

export interface Edge {
  readonly from: string;
  readonly to: string;
  readonly ms: number | null;
  readonly bytes: number | null;
  readonly kept: number | null;
  /** Number of changes that may be missing. It can be slightly too high while the origin is being written. */
  readonly changes: number | null;
  /** Number of these changes that are parked. */
  readonly parked: number | null;
  /** The age of the oldest parked change. */
  readonly parkedMs: number | null;
  readonly applied: string | null;
  readonly state: EdgeState;
  /** The reason for the state. */
  readonly problem: string | null;
}

export type EdgeState = 'joining' | 'syncing' | 'active' | 'lagging' | 'paused' | 'resync' | 'down';

export interface ReplicaPage {
  readonly items: readonly Replica[];
  readonly nextCursor?: string;
}

export interface Replica {
  readonly id: string;
  readonly status: EdgeState | 'leaving';
  readonly lagMs: number | null;
  readonly lastSync: string | null;
}

export interface Throttle {
  /** For each edge. Null if there is no limit. */
  readonly bytesPerSecond: number | null;
  /** For all edges into one node together. */
  readonly totalBytesPerSecond: number | null;
  /** Number of times that the limits were changed. With 0, the settings apply. */
  readonly revision: string;
}

export interface ThrottleRequest {
  readonly bytesPerSecond?: number | null;
  readonly totalBytesPerSecond?: number | null;
}

export interface NewReplica {
  readonly name: string;
  readonly url: string;
  readonly zone?: string;
  readonly weight?: number;
  readonly allow?: { readonly sequences?: boolean };
  /** False: the node joins no replica set, until a resize gives it shards. */
  readonly takesShards?: boolean;
}

export interface ResizeRequest {
  /** Databases that join, in this order. */
  readonly add?: readonly JoiningNode[];
  /** Nodes that have joined without shards, and now get their share. */
  readonly giveShards?: readonly string[];
  /** Nodes that leave. No node can join in the same call. */
  readonly remove?: readonly string[];
}

export interface JoiningNode {
  readonly name: string;
  readonly url: string;
  readonly zone?: string;
  readonly weight?: number;
  readonly allow?: { readonly sequences?: boolean };
  /** False: the node joins no replica set, until a resize gives it shards. */
  readonly takesShards?: boolean;
}

export interface RemoveQuery {
  /** The node cannot be reached and will not return. */
  readonly lost?: boolean;
  /** What answers at the address of the lost node, if its data is gone although something answers. */
  readonly despite?: string;
  /** With Kafka: whether the topics of the node are deleted. */
  readonly topics?: 'keep' | 'delete';
}

export interface VerifyRequest {
  /** Default: all collections. */
  readonly collection?: string;
  /** Also compares the values of rows, not only versions. */
  readonly deep?: boolean;
  /** `none`, `merge` or `prefer:<node>`. */
  readonly repair?: string;
}

export interface SchemaChanges {
  /** Empty if schema changes are not replicated. */
  readonly schemas: readonly string[];
  /** The schema node. Null if there is none. */
  readonly node: string | null;
  /** The nodes that answer. */
  readonly nodes: readonly SchemaChangesNode[];
}

export interface SchemaChangesNode {
  readonly name: string;
  /** Null if the node lacks the event triggers. */
  readonly migrationRole: string | null;
  /** The last schema change that has run on the node. */
  readonly number: number;
  /** Whether writers wait for a migration. */
  readonly isClosed: boolean;
}

export interface SchemaChangesRequest {
  /** The schemas to add. */
  readonly schemas?: readonly string[];
  /** Default: the present schema node, or the first node. */
  readonly node?: string;
}

/** Each type of event has additional fields. */
export interface EventData {
  readonly type: EventType;
  readonly at: string;
  readonly node: string;
  readonly [field: string]: unknown;
}

export type EventType =
  | 'backup'
  | 'conflict'
  | 'dead-letter'
  | 'difference'
  | 'index'
  | 'lag-exceeded'
  | 'leader'
  | 'lease'
  | 'pause'
  | 'rebalance'
  | 'replica-status'
  | 'resync'
  | 'shard-moved'
  | 'synced'
  | 'throttled'
  | 'transaction';

export interface Leader {
  /** Null during an election, and while no majority of the voters runs. */
  readonly leader: string | null;
  readonly term: number;
  readonly since: string | null;
}

export interface TransferRequest {
  /** Default: any other voter. */
  readonly to?: string;
}

export interface Resumed {
  /** The voters that were waiting. */
  readonly resumed: readonly string[];
}

export interface TopologyQuery {
  /** Waits for a greater index. If none comes in time, the answer is the present topology. */
  readonly since?: number;
  /** How long to wait. Default: 25000. */
  readonly timeoutMs?: number;
}

export interface Topology {
  readonly index: number;
  /** Null during an election, and while no majority of the voters runs. */
  readonly leader: string | null;
  readonly term: number;
  readonly since: string | null;
  readonly nodes: readonly TopologyNode[];
  /** All replicas of a shard lie in one set. Each replication factor that is in use has its own sets. */
  readonly sets: readonly ReplicaSet[];
  readonly collections: readonly TopologyCollection[];
}

export interface TopologyNode {
  readonly name: string;
  readonly number: number;
  readonly zone: string;
  readonly weight: number;
  readonly role: 'voter' | 'learner' | 'witness';
  /** Follows the role after a moment. At most seven vote. */
  readonly votes: boolean;
  readonly state: 'joining' | 'active' | 'leaving' | 'lost';
  /** The leader decides this from the answers of the node. */
  readonly liveness: 'up' | 'suspect' | 'down' | 'returning';
  /** Whether its database answers this gateway. */
  readonly reachable: boolean;
  /** Whether a process takes part in decisions for it. */
  readonly served: boolean;
  /** The index of the topology that it has. */
  readonly index: number | null;
  /** How far it is behind its slowest peer. Null for a witness. */
  readonly lagMs: number | null;
  /** False if it is a witness, has joined without shards, or gives them up. */
  readonly takesShards: boolean;
  /** The nodes with which it exchanges changes. */
  readonly peers: readonly Peer[];
}

export interface Peer {
  readonly name: string;
  /** A thin edge leaves out the sharded collections. */
  readonly kind: 'full' | 'thin';
}

export interface ReplicaSet {
  readonly name: string;
  readonly replicationFactor: number;
  readonly nodes: readonly string[];
}

export interface TopologyCollection {
  readonly name: string;
  /** Tells this collection from dropped ones of its name. */
  readonly epoch: number;
  readonly revision: number;
  readonly shards: number;
  /** Empty if every node holds every shard. */
  readonly map: readonly {
    readonly shard: number;
    readonly epoch: number;
    readonly replicas: readonly string[];
    readonly next: readonly string[] | null;
  }[];
}

export interface DecisionPage {
  readonly items: readonly Decision[];
  readonly nextCursor?: string;
}

export interface Decision {
  readonly index: number;
  readonly at: string;
  readonly by: string;
  readonly what: string;
  /** Why the command changed nothing. */
  readonly refusal: { readonly code: string; readonly detail: string } | null;
}

export interface Stable {
  readonly index: number;
  /** Null during an election, and while no majority of the voters runs. */
  readonly leader: string | null;
  readonly term: number;
  readonly since: string | null;
}

export interface NewLearner {
  readonly name: string;
  readonly url?: string;
  readonly zone?: string;
  readonly weight?: number;
  readonly allow?: { readonly sequences?: boolean };
}

export interface NewWitness {
  readonly name: string;
  readonly url: string;
  readonly zone?: string;
}

export interface NodeRole {
  readonly name: string;
  readonly role: 'voter' | 'learner' | 'witness';
  /** A topology with this index has the role. */
  readonly index: number;
}

export interface Versions {
  /** Says which commands and formats the processes may write. */
  readonly clusterVersion: number;
  /** A process that was killed stays for 30 s. */
  readonly processes: readonly RunningProcess[];
  /** Processes that report to these nodes may be missing. */
  readonly unreachable: readonly string[];
}

export interface RunningProcess {
  readonly id: string;
  readonly application: 'gateway' | 'replicator';
  readonly host: string;
  readonly pid: number;
  /** The release of pgquorum that it runs. */
  readonly release: string;
  /** The highest cluster version that it knows. */
  readonly version: number;
  readonly startedAt: string;
}

export interface LeaseQuery {
  /** The beginning of the resources. `pgquorum:` lists pgquorum's own leases. */
  readonly prefix?: string;
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
}

export interface LeasePage {
  readonly items: readonly LeaseInfo[];
  readonly nextCursor?: string;
}

export interface LeaseInfo {
  readonly resource: string;
  readonly holder: string;
  /** Higher than that of every earlier holder. Writes name it. */
  readonly epoch: string;
  readonly since: string;
  readonly ttlMs: number;
  /** The holders that wait in line. The first one gets the lease next. */
  readonly waiting: readonly string[];
}

export interface LeaseState {
  readonly resource: string;
  /** Null while the resource is free. */
  readonly holder: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  readonly ttlMs: number | null;
  /** The holders that wait in line. The first one gets the lease next. */
  readonly waiting: readonly string[];
}

export interface AcquireRequest {
  /** A name for people. Two callers with the same name do not share a lease. */
  readonly holder: string;
  /** The lease ends if it is not renewed for this long. Default: 10000. */
  readonly ttlMs?: number;
  /** How long to wait in line while somebody else holds the lease. Default: 0. */
  readonly waitMs?: number;
}

export interface ClusterWriter {
  /** Null while no node holds the writer lease. */
  readonly node: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  /** False while the node catches up, hands over, or cannot be reached. */
  readonly open: boolean;
  /** Why the node has not opened, or cannot hand over. */
  readonly waitsFor: string | null;
  readonly movesTo: string | null;
  /** The nodes that are preferred after a failure, the best one first. */
  readonly order: readonly string[];
  /** Whether another node opens as the writer if it cannot read the log of the failed one. */
  readonly failover: 'move' | 'wait';
}

export interface WriterMove {
  readonly to: string;
  /** How long to wait. Default: 25000. */
  readonly timeoutMs?: number;
}

export interface WriterOrder {
  /** The other nodes follow, the oldest first. */
  readonly order?: readonly string[];
}

export interface WriterFailover {
  /** Whether another node opens as the writer if it cannot read the log of the failed one. */
  readonly failover: 'move' | 'wait';
}

export interface LateTransactionQuery {
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
}

export interface LateTransactionPage {
  readonly items: readonly LateTransaction[];
  readonly nextCursor?: string;
  /** The failovers whose late transactions may be missing from the list. */
  readonly incomplete: readonly IncompleteFailover[];
}

export interface LateTransaction {
  readonly id: string;
  /** The old writer. */
  readonly node: string;
  /** The writer that opened without the transaction. */
  readonly successor: string;
  /** By the clock of the old writer. */
  readonly committedAt: string;
  readonly collections: readonly string[];
  readonly rows: LateRowCounts;
  /** How many of its rows have the unique value of another row. */
  readonly clashes: number;
}

/** How many of its rows have each outcome. */
export interface LateRowCounts {
  readonly stayed: number;
  readonly lost: number;
  readonly won: number;
  readonly waits: number;
  readonly refused: number;
  readonly dropped: number;
}

export interface IncompleteFailover {
  readonly node: string;
  readonly successor: string;
  readonly reason: string;
}

export interface LateRowQuery {
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
}

export interface InspectedLateTransaction {
  readonly id: string;
  /** The old writer. */
  readonly node: string;
  /** The writer that opened without the transaction. */
  readonly successor: string;
  /** By the clock of the old writer. */
  readonly committedAt: string;
  readonly collections: readonly string[];
  readonly rows: LateRowCounts;
  /** How many of its rows have the unique value of another row. */
  readonly clashes: number;
  readonly writes: readonly LateRow[];
  readonly nextCursor?: string;
}

export interface LateRow {
  readonly collection: string;
  readonly key: string;
  readonly deleted: boolean;
  /**
   * The row as it was written. A value that may have a long number is a string with its JSON. Null for a
   * delete or a CRDT operation.
   */
  readonly values: Readonly<Record<string, unknown>> | null;
  /** The columns that `values` lacks: those above 64 KiB, and large ones that an update has not changed. */
  readonly omitted: readonly string[];
  /**
   * `lost`: a later write has won. `won`: it has replaced a concurrent write. `waits`: it is not applied yet.
   * `refused`: it is a dead letter. `dropped`: its collection was dropped.
   */
  readonly outcome: 'stayed' | 'lost' | 'won' | 'waits' | 'refused' | 'dropped';
  /** The conflict that has the row which lost. */
  readonly conflict: string | null;
  readonly clash: LateClash | null;
}

export interface LateClash {
  readonly id: string;
  readonly index: string;
  /** The row of the next writer that has the same unique value. */
  readonly acknowledgedKey: string;
}

export interface LateDismissal {
  /** Only this transaction, and the earlier ones of its node. Default: all, also the unknown ones. */
  readonly through?: string;
}

export interface WriterPage {
  readonly items: readonly ShardWriter[];
}

export interface ShardWriter {
  readonly shard: number;
  /** Null while no node holds the lease of the shard. */
  readonly writer: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  /** False while the writer catches up, hands over, or cannot be reached. */
  readonly open: boolean;
  /** The node that a transfer has named. */
  readonly desired: string | null;
}

export interface WriterTransfer {
  /** Null: the order of placement decides again. */
  readonly to: string | null;
  /** Default: all shards that the node holds. */
  readonly shards?: readonly number[];
  /** How long to wait. Default: 25000. */
  readonly timeoutMs?: number;
}

export interface ShardPage {
  readonly items: readonly Shard[];
  readonly nextCursor?: string;
}

export interface Shard {
  readonly id: number;
  /** The first available replica. Null if there is none. */
  readonly primary: string | null;
  readonly replicas: readonly string[];
  /** The new replicas, while the shard is being moved. */
  readonly next?: readonly string[];
  readonly status: 'active' | 'moving' | 'degraded' | 'unavailable';
  /** This field and the next two are null if they could not be measured. */
  readonly rows: number | null;
  readonly bytes: number | null;
  /** Average over the last minute. */
  readonly writesPerSecond: number | null;
  /** Counts only reads through the gateway that answers this request. */
  readonly readsPerSecond: number;
}

export interface ShardOfKey {
  readonly shard: number;
  readonly primary: string | null;
  readonly replicas: readonly string[];
}

export interface MoveRequest {
  readonly from: string;
  readonly to: string;
}

export interface RebalanceRequest {
  /** Answers with the plan, and changes nothing. */
  readonly dryRun?: boolean;
  /** The plan evens out this measure between the nodes. Default: count. */
  readonly by?: 'count' | 'bytes' | 'load';
}

export interface RebalancePlan {
  readonly by: 'count' | 'bytes' | 'load';
  readonly summary: string;
  /** The least that must move until every node has its share, in the measure `by`. */
  readonly needed: number;
  /** The steps move this much, in the same measure. At most 1.2 times `needed`. */
  readonly moved: number;
  readonly steps: readonly RebalanceStep[];
  readonly nodes: readonly RebalanceNode[];
  /** Each note names something that the plan leaves as it is, and says why. */
  readonly notes: readonly string[];
}

export interface RebalanceStep {
  /** `prefer` makes another replica the primary, and copies nothing. */
  readonly kind: 'move' | 'prefer';
  readonly collection: string;
  readonly shard: number;
  readonly from: string;
  readonly to: string;
  /** The replicas before this step. */
  readonly replicas: readonly string[];
  readonly rows: number;
  readonly bytes: number;
  readonly cause: 'failure' | 'zones' | 'sets' | 'balance';
  readonly reason: string;
}

export interface RebalanceNode {
  readonly name: string;
  readonly zone: string;
  readonly weight: number;
  readonly state: 'up' | 'away' | 'failed';
  /** The node should hold this much, in the measure `by`. */
  readonly share: number;
  readonly before: Holdings;
  readonly after: Holdings;
}

export interface Holdings {
  readonly shards: number;
  readonly primaryOf: number;
  readonly bytes: number;
  readonly load: number;
}

export interface RebalanceMode {
  /** `load` is like `on`, and also moves hot shards. */
  readonly mode: 'off' | 'suggest' | 'on' | 'load';
  /** False if the mode is the setting of the gateway that answers. */
  readonly overridden: boolean;
}

export interface RebalanceModeRequest {
  /** With null, PGQUORUM_REBALANCE applies again. */
  readonly mode: 'off' | 'suggest' | 'on' | 'load' | null;
}

export interface HotShardPage {
  readonly items: readonly HotShard[];
  readonly nextCursor?: string;
}

export interface HotShard {
  readonly id: number;
  /** The first available replica. Null if there is none. */
  readonly primary: string | null;
  readonly replicas: readonly string[];
  /** The new replicas, while the shard is being moved. */
  readonly next?: readonly string[];
  readonly status: 'active' | 'moving' | 'degraded' | 'unavailable';
  /** This field and the next two are null if they could not be measured. */
  readonly rows: number | null;
  readonly bytes: number | null;
  /** Average over the last minute. */
  readonly writesPerSecond: number | null;
  /** Counts only reads through the gateway that answers this request. */
  readonly readsPerSecond: number;
  readonly collection: string;
  /** The average of reads and writes of the other shards of the collection. */
  readonly othersPerSecond: number;
}

export interface NodePage {
  readonly items: readonly Node[];
  readonly nextCursor?: string;
}

export interface Node {
  readonly id: string;
  readonly number: number;
  readonly zone: string;
  readonly status: 'alive' | 'degraded' | 'suspect' | 'down' | 'returning' | 'joining' | 'leaving';
  readonly lastHeartbeat: string | null;
  readonly shards: number | null;
  readonly openConflicts: number | null;
  readonly deadLetters: number | null;
  /** How far the clock of the node is ahead of the median of all nodes. */
  readonly clockOffsetMs: number | null;
  /** `clock_drift`, or null. */
  readonly problem: 'clock_drift' | null;
  /** The state of the gateway's circuit breaker for this node. If it is open, the node gets no requests. */
  readonly breaker: 'closed' | 'stalled' | 'suspect' | 'open' | 'half-open';
  readonly primaryOf: number | null;
}

export interface Health {
  readonly status: 'healthy' | 'degraded' | 'unavailable';
  readonly healthyNodes: number;
  readonly totalNodes: number;
  /** What callers cannot do now, the worst first. Absent if they can do everything. */
  readonly unavailable?: readonly Unavailable[];
  readonly problems: readonly HealthProblem[];
  /** Absent until the cluster has needed a writer. */
  readonly writer?: WriterStatus;
  /** The collections in which writes have lost a conflict lately. Absent if there is none. */
  readonly lostWrites?: readonly LostWrites[];
  /** How far the archive of changes reaches. Absent while none is known. */
  readonly archive?: ArchiveStatus;
  /** Absent if no collection has one. */
  readonly tableTopics?: readonly TableTopic[];
  /** Absent if there is none. They are a problem only after 30 seconds. */
  readonly transactionsInDoubt?: InDoubtSummary;
  /** The tables of attached schemas that are not replicated. Absent if there is none. */
  readonly localTables?: readonly LocalTable[];
  /** The indexes `async` that lack their codes, or have a build or a problem. Absent if there is none. */
  readonly vectorIndexes?: readonly BusyVectorIndex[];
  /** The codes in the memory of the gateway that answers. Absent if it has not needed any lately. */
  readonly searchMemory?: SearchMemory;
  /** The nodes with rows that wait for their embedding, or have failed. Absent if there is none. */
  readonly embedding?: readonly BusyEmbedding[];
  /** Absent unless a process knows a higher version than the cluster has. */
  readonly upgrade?: Upgrade;
  /** The shards whose move has begun, and has not ended. Absent if there is none. */
  readonly moves?: readonly UnfinishedMoves[];
}

export interface Unavailable {
  /** The requests that fail. `current_reads`: reads succeed, but may return old rows. */
  readonly fails: readonly (
    'reads' | 'searches' | 'writes' | 'decisions' | 'schema_changes' | 'current_reads'
  )[];
  /** Empty if it is about the whole cluster. */
  readonly collections: readonly string[];
  /** The shards of each of these collections in which requests fail. */
  readonly shards?: readonly number[];
  /** The level at which writes fail. Absent if they fail at every level. */
  readonly consistency?: 'one' | 'quorum' | 'all';
  /** The same, for people. */
  readonly what: string;
}

export interface HealthProblem {
  readonly code:
    | 'no_writable_node'
    | 'node_unreachable'
    | 'node_silent'
    | 'node_read_only'
    | 'node_disk_full'
    | 'node_commits_hang'
    | 'node_unfit'
    | 'node_cannot_join'
    | 'clock_drift'
    | 'too_few_voters'
    | 'no_leader'
    | 'member_waiting'
    | 'new_era'
    | 'topology_behind'
    | 'node_suspected'
    | 'node_declared_down'
    | 'node_returning'
    | 'kafka_unavailable'
    | 'log_moving'
    | 'edge_down'
    | 'edge_starting'
    | 'edge_lagging'
    | 'edge_resync'
    | 'changes_parked'
    | 'wal_over_budget'
    | 'late_schema_change'
    | 'late_transactions'
    | 'late_transactions_unknown'
    | 'writes_lost'
    | 'unique_clash'
    | 'rows_orphaned'
    | 'dead_letters'
    | 'nodes_differ'
    | 'collection_paused'
    | 'collection_behind'
    | 'demand_impossible'
    | 'no_writer'
    | 'shards_without_writer'
    | 'transaction_in_doubt'
    | 'sql_commits_wait'
    | 'sql_port_full'
    | 'jwks_unavailable'
    | 'login_failed'
    | 'secret_not_reloaded'
    | 'certificate_expires'
    | 'node_closed'
    | 'table_changed'
    | 'table_inherited'
    | 'local_rows'
    | 'views_outdated'
    | 'large_objects'
    | 'merge_unfit'
    | 'schemas_differ'
    | 'rows_unversioned'
    | 'index_broken'
    | 'index_failed'
    | 'index_invalid'
    | 'sql_needs_index'
    | 'search_memory_full'
    | 'codes_unreadable'
    | 'embedding_behind'
    | 'embedding_failed'
    | 'sequence_near_end'
    | 'sequence_unchecked'
    | 'backup_failed'
    | 'backup_overdue'
    | 'archive_behind'
    | 'archive_broken'
    | 'table_topic_behind'
    | 'table_topic_broken';
  /** The node that has the problem. For an edge, the node that receives the changes. */
  readonly node?: string;
  /** For an edge, the node that the changes come from. */
  readonly origin?: string;
  readonly collection?: string;
  /** Describes the problem for people. */
  readonly what: string;
  /** If no database knows the time, when this gateway first saw the problem. */
  readonly since: string;
  /** The kind of cause, for programs. */
  readonly cause:
    | 'lock'
    | 'disk_full'
    | 'read_only'
    | 'commits_hang'
    | 'version'
    | 'clock'
    | 'permission'
    | 'connection'
    | 'no_replicator'
    | 'kafka'
    | 'other';
  /** The cause, for people. */
  readonly why: string;
  /** Tells the operator the next step. */
  readonly next: string;
  /** The steps that a command can take. The first one never destroys. */
  readonly actions: readonly HealthAction[];
}

export interface HealthAction {
  /** The text for a button. */
  readonly label: string;
  /** A line for a POSIX shell. */
  readonly command: string;
  /** The id of the operation that does the same, if one call does. */
  readonly operation?: string;
  /** The parameters and the fields of the body of that operation, in one object. */
  readonly input?: Readonly<Record<string, unknown>>;
  /** The step can lose data or decisions. Ask before you take it. */
  readonly destroys: boolean;
}

export interface WriterStatus {
  readonly node: string | null;
  readonly open: boolean;
}

export interface LostWrites {
  readonly collection: string;
  /** At least so many in the last 5 minutes. */
  readonly count: number;
  readonly perMinute: number;
  /** They are few, or the collection accepts them. Otherwise they are a problem. */
  readonly tolerated: boolean;
}

export interface ArchiveStatus {
  readonly backup: string;
  /** The newest moment that can be restored. */
  readonly reachedAt: string;
  /** The age of that moment. */
  readonly lagMs: number;
  /** The archive has all that any node had committed by then. Absent while that is not known. */
  readonly completeAt?: string;
  /** The age of `completeAt`. */
  readonly completeLagMs?: number;
}

export interface TableTopic {
  readonly collection: string;
  readonly topic: string;
  readonly format: 'debezium' | 'debezium-schema';
  readonly partitions: number;
  /** When it was last switched on. */
  readonly since: string;
  /** Only `following` means that the topic has all rows, except those that wait. */
  readonly state: 'starting' | 'comparing' | 'following' | 'waiting' | 'broken' | 'no_collection';
  /** Why it is `waiting` or `broken`. */
  readonly problem?: string;
  /** The node whose replicator publishes. */
  readonly publisher?: string;
  /** The nodes from which the rows are read. */
  readonly sources: readonly string[];
  /** The rows that are known to differ from the topic. */
  readonly waitingRows?: number;
  /** How long the oldest write has waited for the topic. */
  readonly lagMs?: number;
  /** A comparison that runs or waits. Until it ends, the topic may lack earlier writes. */
  readonly comparison?: DueComparison;
  readonly lastComparison?: LastComparison;
}

export interface DueComparison {
  readonly cause: string;
  readonly dueForMs: number;
}

export interface LastComparison {
  readonly cause: string;
  readonly endedAt: string;
  readonly tookMs: number;
  readonly differences: number;
}

export interface InDoubtSummary {
  /** At least so many. */
  readonly count: number;
  /** The age of the oldest. */
  readonly oldestMs: number;
}

export interface LocalTable {
  readonly table: string;
  readonly reason: 'no_key' | 'unlogged' | 'materialized' | 'foreign' | 'extension' | 'not_attached';
  /** Whether it is declared local. */
  readonly isDeclared: boolean;
  readonly nodes: readonly string[];
}

export interface BusyVectorIndex {
  readonly collection: string;
  readonly node: string;
  /** What the index holds of each vector. Null while searches compare all rows, as in a small collection. */
  readonly quantization: Quantization | null;
  /** About how many vectors the node has. */
  readonly rows: number;
  /** From 0 to 1 while new codes are made. */
  readonly buildProgress: number | null;
  /** Why the last attempt to build or maintain the index has failed. */
  readonly problem: string | null;
}

export interface SearchMemory {
  readonly bytes: number;
  readonly bytesMax: number;
  readonly collections: readonly CodesInMemory[];
}

export interface CodesInMemory {
  readonly collection: string;
  readonly bytes: number;
  /** How many codes are in memory. Replicas share theirs. */
  readonly codes: number;
  /** Into how many cells of similar codes they are grouped. A small collection has none. */
  readonly cells: number;
  /** The nodes whose codes are in memory. */
  readonly nodes: readonly string[];
  /** The fields of filters whose values the gateway remembers. */
  readonly fields: readonly string[];
  /** About how much the collection needs, if it does not fit. */
  readonly neededBytes: number | null;
  /** Why the attempts to read the codes from a node keep failing. */
  readonly problem: string | null;
}

export interface BusyEmbedding {
  readonly collection: string;
  readonly node: string;
  /** The rows that wait for their embedding. At most 100,000 are counted. */
  readonly waiting: number;
  /** How long the oldest of them has waited. */
  readonly waitsMs: number;
  /** The rows whose text the endpoint refuses. They are tried again now and then. */
  readonly failed: number;
  /** One of these rows. */
  readonly failedKey: string | null;
  /** Why that row has failed. */
  readonly error: string | null;
  /** Why the last attempt to embed rows of this node has failed. */
  readonly problem: string | null;
}

export interface Upgrade {
  readonly clusterVersion: number;
  /** The highest version that a running process knows. */
  readonly newestVersion: number;
  /** The number of running processes that do not know it. */
  readonly olderProcesses: number;
}

export interface UnfinishedMoves {
  readonly collection: string;
  readonly shards: number;
}

export interface Overview {
  readonly at: string;
  readonly health: Health;
  /** Null during an election, and while no majority of the voters runs. */
  readonly leader: string | null;
  readonly term: number;
  readonly since: string | null;
  /** Their number. Null if no node answers. */
  readonly collections: number | null;
  /** With the witnesses. */
  readonly nodes: readonly OverviewNode[];
  /** The other ports on which this gateway listens. */
  readonly ports: GatewayPorts;
  /** All replicas of a shard lie in one set. Each replication factor that is in use has its own sets. */
  readonly sets: readonly ReplicaSet[];
  readonly edges: readonly OverviewEdge[];
}

export interface OverviewNode {
  readonly name: string;
  readonly zone: string;
  readonly role: 'voter' | 'learner' | 'witness';
  readonly status: 'alive' | 'degraded' | 'suspect' | 'down' | 'returning' | 'joining' | 'leaving';
  readonly shards: number | null;
  readonly openConflicts: number | null;
  readonly deadLetters: number | null;
  /** Rows written on this node in the last seconds, also by SQL. */
  readonly writesPerSecond: number | null;
}

export interface GatewayPorts {
  readonly grpc: number;
  /** Null if the SQL port is closed. */
  readonly sql: number | null;
}

export interface OverviewEdge {
  readonly from: string;
  readonly to: string;
  readonly ms: number | null;
  readonly bytes: number | null;
  readonly kept: number | null;
  /** Number of changes that may be missing. It can be slightly too high while the origin is being written. */
  readonly changes: number | null;
  /** Number of these changes that are parked. */
  readonly parked: number | null;
  /** The age of the oldest parked change. */
  readonly parkedMs: number | null;
  readonly applied: string | null;
  readonly state: EdgeState;
  /** The reason for the state. */
  readonly problem: string | null;
  /** Changes applied in the last seconds. Null unless this gateway was asked shortly before. */
  readonly changesPerSecond: number | null;
}

export interface TrafficQuery {
  /** How far to look back. Default: 3600000. */
  readonly rangeMs?: number;
}

export interface Traffic {
  /** The start of the first step. */
  readonly from: string;
  readonly stepMs: number;
  /** The length of each series. At most 360. */
  readonly steps: number;
  readonly nodes: readonly NodeTraffic[];
  readonly edges: readonly EdgeTraffic[];
  /** Nodes whose samples could not be read. The others have theirs. */
  readonly unreachable: readonly string[];
}

export interface NodeTraffic {
  readonly name: string;
  /** The average of each step. Null (in gRPC: NaN) if nothing was measured. */
  readonly writesPerSecond: readonly (number | null)[];
}

export interface EdgeTraffic {
  readonly from: string;
  readonly to: string;
  /** The greatest lag in each step. Null (in gRPC: NaN) if nothing was measured. */
  readonly lagMs: readonly (number | null)[];
}

export interface JobQuery {
  readonly state?: JobState;
  readonly kind?: string;
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
}

export interface JobPage {
  readonly items: readonly Job[];
  readonly nextCursor?: string;
  /** Nodes that could not be reached. The list does not contain their jobs. */
  readonly unreachable?: readonly string[];
}

export interface Job {
  readonly id: string;
  readonly kind: string;
  readonly state: JobState;
  readonly progress: JobProgress;
  /** The node that stores the job. */
  readonly home: string;
  readonly arguments: unknown;
  readonly cancelRequested?: true;
  /** Only if the state is done. */
  readonly result?: unknown;
  /** The error that ended the job, or the temporary problem that it waits for. */
  readonly error?: { readonly code: string; readonly detail: string };
  readonly createdAt: string;
  readonly updatedAt: string;
}

export interface EmbeddedNodePage {
  readonly items: readonly EmbeddedNode[];
}

export interface EmbeddedNode {
  readonly name: string;
  /** A node is `stopped` only on request. After a crash it is `starting`. */
  readonly state: 'running' | 'starting' | 'stopped';
}

export interface EmbeddedLinkPage {
  readonly items: readonly EmbeddedLink[];
}

export interface EmbeddedLink {
  /** The two zones that it connects. */
  readonly zones: readonly string[];
  readonly roundTripMs: number;
  readonly cut: boolean;
}

export interface EmbeddedLinkChange {
  /** Two zones mean the link between them, and one zone means its links. Default: all links. */
  readonly zones?: readonly string[];
  /** A link that is cut drops all data, and reports no error. */
  readonly cut?: boolean;
  readonly roundTripMs?: number;
}

export interface EmbeddedCatchUp {
  /** What each node that has not caught up waits for. */
  readonly behind: readonly string[];
}

export interface ConflictingWrites {
  readonly collection: string;
  readonly id: string;
  /** The fields that the first node sets. This write usually loses. */
  readonly first: Metadata;
  /** The fields that the second node sets. */
  readonly second: Metadata;
}

export interface ConflictingNodes {
  readonly first: string;
  readonly second: string;
}

export interface Ready {
  readonly status: 'ready';
  readonly warnings?: readonly string[];
}

export interface Access {
  /** Whether this gateway asks for API keys or JWTs. */
  readonly needsKey: boolean;
  /** The name of the caller in the audit log. Null if the request has no valid key or JWT. */
  readonly principal: string | null;
  /** The tenant as which the caller acts. */
  readonly tenant?: string;
  /** The operations that the caller may call without naming a collection. */
  readonly operations: readonly string[];
  readonly collections: readonly {
    /** The name of a collection, or the beginning of names followed by `*`. */
    readonly pattern: string;
    /** The operations that the caller may call on these collections. */
    readonly operations: readonly string[];
  }[];
}

export interface AttachRequest {
  readonly table: string;
  readonly updatedAtColumn?: string;
  readonly embedding?: string;
  readonly metadata?: string;
  readonly metric?: Metric;
  readonly tenant?: TenantColumn;
  readonly shards?: number;
  readonly conflicts?: ConflictRules;
  /**
   * What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the rows of all
   * other nodes.
   */
  readonly merge?: string;
  /** Reports what the request would do, and changes nothing. */
  readonly dryRun?: boolean;
  readonly allow?: {
    readonly uniqueConstraints?: boolean;
    readonly sequences?: boolean;
    readonly triggers?: readonly string[];
  };
}

/** Each row belongs to the tenant in this column. It must be the first column of the primary key. */
export interface TenantColumn {
  readonly column: string;
}

export interface AttachPreview {
  readonly created: readonly string[];
  readonly warnings: readonly string[];
  readonly rows: {
    readonly nodes: readonly {
      readonly node: string;
      readonly rows: number;
      /** Number of rows that only this node has. */
      readonly onlyHere: number;
      /** Number of different rows for which the row of this node would win. */
      readonly wins: number;
    }[];
    /** Number of keys that several nodes have. */
    readonly shared: number;
    /** How many of these have different rows. */
    readonly differing: number;
    readonly samples: readonly {
      readonly key: string;
      readonly nodes: readonly string[];
      readonly winner: string;
    }[];
  } | null;
}

export interface AttachedTable {
  readonly job: { readonly id: string; readonly state: JobState; readonly progress: JobProgress };
  /** Nodes on which the table was created. */
  readonly created: readonly string[];
  readonly warnings: readonly string[];
}

export interface DetachRequest {
  /** schema.table: a table that each node creates for the losing rows of open conflicts. */
  readonly losers?: string;
  /** How long to wait for changes that are on their way. Default: 20000. */
  readonly waitMs?: number;
  /** Detaches after that wait even if the nodes differ. Each node keeps the rows that it has. */
  readonly force?: boolean;
}

export interface SchemaRequest {
  /** Their names as the catalog has them, without quotes. */
  readonly schemas: readonly string[];
  /** schema.table: attaches only these local tables of attached schemas, also if they are declared local. */
  readonly tables?: readonly string[];
  /** schema.table: tables that are declared local. The other nodes get them without rows. */
  readonly exclude?: readonly string[];
  /** The node whose objects the others get. Default: the one with the most tables. */
  readonly from?: string;
  /**
   * What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the rows of all
   * other nodes.
   */
  readonly merge?: string;
  /** Gives each node its own numbers of the sequences, and runs the statements that the plan offers. */
  readonly fix?: boolean;
  /** Triggers that may run again for replicated rows, if the role cannot switch them off. */
  readonly allowTriggers?: readonly string[];
}

export interface SchemaPlan {
  /** The node whose objects the others get. */
  readonly from: string;
  readonly tables: readonly PlannedTable[];
  readonly nodes: readonly PlannedNode[];
  /** The job starts only if there is none, and no script. */
  readonly refusals: readonly PlanRefusal[];
  readonly notes: readonly string[];
}

export interface PlannedTable {
  readonly table: string;
  readonly action: 'attach' | 'attached' | 'local' | 'refused';
  readonly collection: string | null;
  /** The estimate of Postgres, if it has one. */
  readonly rows: number | null;
  /** The nodes on which the table is created. */
  readonly created: readonly string[];
  /** Why the table stays local, or what it has beside its key. */
  readonly notes: readonly string[];
  /** The statements that `fix` runs. */
  readonly fixes: readonly string[];
}

export interface PlannedNode {
  readonly node: string;
  readonly creates: readonly PlannedObjects[];
  /** For psql. A superuser must run it before the job can start. */
  readonly script: string | null;
}

export interface PlannedObjects {
  readonly kind: string;
  readonly count: number;
}

export interface PlanRefusal {
  /** Null if the reason concerns all nodes. */
  readonly node: string | null;
  readonly reason: string;
  readonly wayOut: string;
}

export interface LocalTablesRequest {
  /** schema.table: tables or materialized views. */
  readonly tables: readonly string[];
  /** Takes the declaration back. */
  readonly undo?: boolean;
}

export interface BackupRequest {
  /** Default: all collections. */
  readonly collections?: readonly string[];
  /** A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET. */
  readonly target?: string;
}

export interface BackupQuery {
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
  /** A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET. */
  readonly target?: string;
}

export interface BackupPage {
  readonly items: readonly Backup[];
  readonly nextCursor?: string;
  readonly target: string;
  /** The ids of backups whose manifest cannot be read. */
  readonly damaged: readonly string[];
}

export interface Backup {
  readonly id: string;
  readonly cluster: string;
  /** The time of the snapshot. */
  readonly at: string;
  readonly finishedAt: string;
  /** The size of its own files, without the archive. */
  readonly bytes: number;
  readonly collections: readonly BackupCollection[];
  /** The nodes that were dumped. */
  readonly nodes: readonly string[];
  readonly scheduled: boolean;
  /** Whether the changes after the snapshot are archived. */
  readonly archive: boolean;
  /** Reasons why the backup may lack writes that were made before it. */
  readonly warnings: readonly string[];
  /** Only for an incremental backup: the backup that it builds on. */
  readonly base?: string;
}

export interface BackupCollection {
  readonly name: string;
  readonly rows: number;
  /** The table, if the collection is an attached one. */
  readonly table?: { readonly schema: string; readonly name: string };
}

export interface BackupVerifyRequest {
  /** A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET. */
  readonly target?: string;
  /** Also restores into throw-away nodes, and compares. */
  readonly restore?: boolean;
}

export interface RestoreRequest {
  /** Default: the backup that comes closest to the moment. */
  readonly backup?: string;
  /** A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET. */
  readonly target?: string;
  /** Default: the newest state. */
  readonly to?: RestoreMoment;
  /** Default: all of the backup. */
  readonly collections?: readonly string[];
  /** Restores one collection under this name. */
  readonly as?: string;
  /** Reports what the restore would change, and changes nothing. */
  readonly dryRun?: boolean;
  /** Overwrites rows also if writes from before the moment may be missing. A dry run names them. */
  readonly allowIncomplete?: boolean;
}

export interface RestoreMoment {
  /** A time with its zone, such as `2026-12-20 14:05 UTC`, or one like `10 minutes ago`. */
  readonly time?: string;
  /** The snapshot of the backup, without its archive. */
  readonly snapshot?: boolean;
}

export interface BackupScheduleStatus {
  /** Left out if no schedule is set. */
  readonly schedule?: BackupSchedule;
  /** When the next backup begins. Left out while one runs. */
  readonly nextAt?: string;
  readonly running?: RunningBackup;
  /** The last regular backup that has succeeded. */
  readonly last?: LastBackup;
  /** The last failure, until a backup succeeds. */
  readonly failure?: BackupFailure;
}

export interface BackupSchedule {
  /** The time from the start of one backup to the start of the next. */
  readonly everyMs: number;
  readonly keep: BackupRetention;
  readonly target: string;
  readonly verify: 'off' | 'files' | 'restore';
  /** When it was set. */
  readonly since: string;
}

/** A backup is kept if either limit keeps it. */
export interface BackupRetention {
  /** Keeps so many backups. */
  readonly count?: number;
  /** Keeps all that is needed to restore to any moment that is at most so old. */
  readonly ageMs?: number;
}

export interface RunningBackup {
  readonly step: 'backup' | 'verify';
  readonly jobId: string;
  readonly startedAt: string;
}

export interface LastBackup {
  readonly backup: string;
  readonly target: string;
  readonly startedAt: string;
  readonly finishedAt: string;
}

export interface BackupFailure {
  readonly step: 'backup' | 'verify';
  readonly code: string;
  readonly detail: string;
  readonly since: string;
}

export interface BackupScheduleRequest {
  /** The time from the start of one backup to the start of the next. */
  readonly everyMs: number;
  readonly keep: BackupRetention;
  /** A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET. */
  readonly target?: string;
  /** Checks the `files` of each backup, or also tries a `restore`. Default: `off`. */
  readonly verify?: 'off' | 'files' | 'restore';
}

/** docs/guides/changes.md#the-stream-of-changes describes the other fields. */
export interface ChangeData {
  readonly id: string;
  readonly op: 'upsert' | 'delete' | 'conflict';
  readonly collection: string;
  readonly key: string;
  readonly shard: number;
  readonly origin: string;
  readonly committedAt: string;
  readonly lsn: string;
  readonly transaction: TransactionPlace;
  /** The version as text. Of two writes of a row, the one with the greater text is newer. */
  readonly order?: string;
  readonly row?: Readonly<Record<string, unknown>> | null;
  /** Columns that this change did not write, and that have the values of a later change. */
  readonly laterColumns?: readonly string[];
  readonly [field: string]: unknown;
}

/** The place of a change in its transaction. */
export interface TransactionPlace {
  /** Counts the changes of the transaction in this stream, from 0. */
  readonly index: number;
  readonly last: boolean;
  /** Why the transaction does not come exactly as it was committed. */
  readonly rowByRow?: 'size' | 'fetched' | 'incomplete';
}

export interface TableTopicPage {
  readonly items: readonly TableTopic[];
  readonly nextCursor?: string;
}

export interface TableTopicRequest {
  /** Kafka Connect needs the schema in each message. Default: `debezium-schema`. */
  readonly format?: 'debezium' | 'debezium-schema';
  /** Fixed when the topic is made. Default: 1. */
  readonly partitions?: number;
}

export interface ReembedRequest {
  /** A name in PGQUORUM_EMBEDDERS. Default: the only one. */
  readonly endpoint?: string;
  /** Default: the model that the settings name for the endpoint. */
  readonly model?: string;
  /** The field of the metadata that has the text. */
  readonly field?: string;
  /** Instead of `field`: the column that has the text. */
  readonly column?: string;
  /** Is put before the text of a row, as some models need. */
  readonly passagePrefix?: string;
  /** Is put before the text of a search. */
  readonly queryPrefix?: string;
  /** Asks the endpoint for shortened vectors. */
  readonly dimensions?: number;
  /** For an attached table: the new column. Default: the present name with the next number. */
  readonly into?: string;
  /** Switches even if rows lose their embedding by that. */
  readonly allowMissing?: boolean;
}

export interface EmbedderEndpointPage {
  readonly items: readonly EmbedderEndpoint[];
  readonly nextCursor?: string;
}

export interface EmbedderEndpoint {
  readonly name: string;
  /** Its default model. */
  readonly model?: string;
}

export interface DocumentRequest {
  /** The name of the document, such as its path or its URL. */
  readonly source: string;
  /** An empty text removes the passages. */
  readonly text: string;
  /** Default: `markdown`. In both formats, a form feed begins a new page. */
  readonly format?: 'markdown' | 'text';
  /** Default: from the front matter, or the main heading. */
  readonly title?: string;
  /** Each passage gets these fields. */
  readonly metadata?: Metadata;
  /** The most model tokens of a passage, if the model reads them. Default: 256. */
  readonly passageTokens?: number;
}

export interface WrittenDocument {
  readonly source: string;
  /** The number of passages that the text has. */
  readonly passages: number;
  /** The passages that were new, or had another place or other metadata. */
  readonly written: number;
  /** Those of them that the model had to embed. */
  readonly embedded: number;
  readonly removed: number;
  /** False if the time did not suffice. The same request then continues. The clients send it. */
  readonly done: boolean;
  readonly consistency: Consistency;
  /** A read or search with this token sees the write. Null if a node does not report its position. */
  readonly token: string | null;
}

export interface DocumentQuery {
  /** Only sources that begin with this text. */
  readonly prefix?: string;
  readonly limit?: number;
  /** The `nextCursor` of the previous page. */
  readonly cursor?: string;
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token?: string;
  /** How long the gateway tries before it fails with timeout. */
  readonly timeoutMs?: number;
}

export interface DocumentPage {
  readonly items: readonly ListedDocument[];
  readonly nextCursor?: string;
}

export interface ListedDocument {
  readonly source: string;
  readonly passages: number;
}

/** The rows of an export can be imported unchanged. */
export interface ImportItem {
  readonly id: string | number;
  /** Leave it out if the collection has an embedder, which makes it from the text in the metadata. */
  readonly embedding?: EmbeddingInput | null;
  readonly metadata?: Metadata;
  /** New values for CRDT fields. Other fields do not change. */
  readonly crdt?: Readonly<Record<string, unknown>>;
  /** Ignored, because an import creates new versions. */
  readonly version?: unknown;
}

export interface ImportReport {
  /** Number of finished lines. To continue an interrupted import after them, pass this number as `from`. */
  readonly line: number;
  readonly written: number;
  readonly failed: number;
  /** The texts that were embedded, also for lines that are not finished. */
  readonly embedded?: number;
  /** The written rows whose text is longer than the model reads. Absent while there is none. */
  readonly truncated?: number;
  /** Rows per second. */
  readonly rate: number;
  /** Only in the last line, and only if the import has read the whole body. */
  readonly done: boolean;
  /** Lines that failed, counted from 1. At most the first hundred. */
  readonly errors?: readonly { readonly line: number; readonly id: string | null; readonly error: Problem }[];
  /**
   * Only in the last line. A read with this token sees the whole import. Null if a node does not report its
   * position.
   */
  readonly token?: string | null;
  /** Estimated, if the request has a `content-length`. */
  readonly secondsLeft?: number;
  /** Why the import ended before the end of its body. */
  readonly error?: Problem;
}

export interface ExportedVector {
  readonly id: string;
  readonly embedding: Embedding | null;
  readonly metadata?: Metadata;
  /** All other columns of the table. An import does not accept them. */
  readonly columns?: Readonly<Record<string, unknown>>;
  readonly crdt?: Readonly<Record<string, unknown>>;
  readonly version?: Version;
}

/** The last line. If it is missing, the export is incomplete. */
export interface ExportEnd {
  readonly export: {
    readonly complete: boolean;
    /** Number of lines before this one. */
    readonly rows: number;
    readonly error?: Problem;
  };
}

/** Searches near an embedding, or near the vector with this id. Send one of them, or only a text. */
export type SearchRequest = {
  readonly k?: number;
  /** Leaves out this many of the best matches. */
  readonly offset?: number;
  /** Returns the best matches of the best groups. `k` and `offset` then count groups. */
  readonly groupBy?: GroupBy;
  readonly filter?: Readonly<Record<string, unknown>> | null;
  readonly exact?: boolean;
  /** The share of the nearest rows to find, on average. Default: 0.99. Less is faster, and 1 is exact. */
  readonly recall?: number;
  /** How many candidates `hnsw` keeps. The index `async` ignores it. */
  readonly efSearch?: number;
  readonly probes?: number;
  /** How many rows a quantized `hnsw` finds, to be ranked by their whole vectors. At least `k`. */
  readonly candidates?: number;
  readonly include?: readonly ('embedding' | 'metadata' | 'version' | 'crdt')[];
  /** Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached table. */
  readonly fields?: readonly string[];
  readonly maxDistance?: number;
  /**
   * With an embedder, searches by the meaning of this text. With `textSearch`, searches for its words. With
   * both, or with a vector, the ranks of both searches are combined.
   */
  readonly text?: string;
  /** Default: a row needs any word of the text. With `all`, the text may also have quotes, `or` and `-`. */
  readonly textMatch?: 'any' | 'all';
  /** How much the text counts beside the vector. Default: 0.5. */
  readonly textWeight?: number;
  /** Lets a model sort the best matches again, by how well their texts answer the question. */
  readonly rerank?: Rerank;
  /** The answer then says how each node found its matches. */
  readonly explain?: boolean;
  /** With `all-shards`, the search fails if a shard is missing, even with `allowPartial`. */
  readonly consistency?: 'one' | 'all-shards';
  /** Searches only the shards with an available replica, instead of failing. */
  readonly allowPartial?: boolean;
  /** The token from the answer to a write. The answer then includes that write. */
  readonly token?: string;
} & (
  | { readonly embedding: EmbeddingInput; readonly id?: never }
  | { readonly embedding?: never; readonly id: string | number }
  | {
      readonly embedding?: never;
      readonly id?: never;
      /**
       * With an embedder, searches by the meaning of this text. With `textSearch`, searches for its words. With
       * both, or with a vector, the ranks of both searches are combined.
       */
      readonly text: string;
    }
);

export interface GroupBy {
  /** Named as in a filter. */
  readonly field: string;
  /** The most matches of one group. Default: 1. */
  readonly size?: number;
}

export interface Rerank {
  /** A name in PGQUORUM_RERANKERS. Default: the only one. */
  readonly endpoint?: string;
  /** Default: the model that the settings name for the endpoint. */
  readonly model?: string;
  /** How many of the best matches the reranker gets. Default: 30, or as many as the page needs. */
  readonly candidates?: number;
  /** The text of a row, named as in a filter. Default: that of the embedder, or of `textSearch`. */
  readonly field?: string;
  /** The question. Default: the `text` of the search. */
  readonly text?: string;
}

export interface SearchAnswer {
  readonly matches: readonly Match[];
  readonly shardsSearched: number;
  readonly shardsTotal: number;
  readonly partial: boolean;
  readonly nodes: readonly string[];
  /**
   * Set if the answer may lack writes that are more than ten seconds old. It has those that are older than
   * this.
   */
  readonly staleMs?: number;
  readonly explain?: readonly {
    readonly node: string;
    /**
     * `nearest`: by a vector index. `index`: the same, until enough rows have passed the filter. `all`: all rows
     * that pass were compared. `text`: by words.
     */
    readonly way: 'nearest' | 'index' | 'all' | 'text';
    /** Estimated number of rows that match the filter. Null if no estimate was needed. */
    readonly rowsMatching: number | null;
    /** Set if a quantized index has found the candidates. */
    readonly quantization?: 'halfvec' | 'binary';
    /** With the index `async`: who has compared the codes. The node does while the gateway lacks them. */
    readonly codes?: 'gateway' | 'node';
    /** How many codes the gateway has compared, in all its scans. Cells and narrow filters make it less. */
    readonly compared?: number;
    /** The fields of the filter that the gateway has tested in its own memory. */
    readonly fields?: readonly string[];
    /** With the index `async`: how many keys the node was sent to rank. */
    readonly candidates?: number;
    readonly ms: number;
  }[];
}

export interface Match {
  readonly id: string;
  /** Null if the row was found by its text, and the search or the row has no vector. */
  readonly distance: number | null;
  /** The score of a better match is greater. With `text`, it only compares the matches of one search. */
  readonly score: number;
  /** With `text` or `rerank`: the score that the vector alone would have. Use it for thresholds. */
  readonly vectorScore?: number;
  /** The value of the field of `groupBy`. */
  readonly group?: unknown;
  readonly embedding?: Embedding;
  readonly metadata?: unknown;
  /** The columns that the request asks for. Without `fields`, a match has the column of the embedder. */
  readonly columns?: unknown;
  readonly crdt?: unknown;
  readonly version?: Version | null;
}

export interface SearchBatchAnswer {
  readonly results: readonly (SearchAnswer | FailedSearch)[];
}

export interface FailedSearch {
  readonly error: Problem;
}

export interface BeginQuery {
  readonly consistency?: Consistency;
  /** The transaction is rolled back if it is still open after this time. */
  readonly timeoutMs?: number;
}

export interface BegunTransaction {
  readonly id: string;
  readonly expiresAt: string;
}

/** One operation of a transaction. `op` decides which fields it has. */
export interface OperationFields {
  readonly op: 'upsert' | 'patch' | 'delete' | 'get' | 'check';
  readonly collection: string;
  /** For upsert. */
  readonly vectors?: readonly VectorItem[];
  /** For patch and check. */
  readonly id?: string | number;
  /** For delete and get. */
  readonly ids?: readonly (string | number)[];
  /** A JSON merge patch. */
  readonly metadata?: Metadata;
  readonly embedding?: EmbeddingInput | null;
  readonly crdt?: Readonly<Record<string, CrdtOperation>>;
  /** For patch and check: the version that the row must have. */
  readonly ifMatch?: string;
  readonly filter?: Readonly<Record<string, unknown>> | null;
  /** Allows a filter that is missing or empty, and so means all rows. */
  readonly all?: boolean;
  /** For get: locks the ids, also those without a row. */
  readonly forUpdate?: boolean;
  /** For check: whether the id must have a row, or must have none. */
  readonly exists?: boolean;
}

export interface OperationResult {
  /** The number of rows that were written, deleted or found. */
  readonly count: number;
  /** For upsert, patch and delete. For a delete by filter, only if the caller may read the collection. */
  readonly written?: readonly { readonly id: string; readonly version: Version }[];
  /** For get. Ids without a row are left out. */
  readonly vectors?: readonly TransactionVector[];
}

export interface TransactionVector {
  readonly id: string;
  readonly embedding: Embedding | null;
  readonly metadata: unknown;
  readonly version: Version | null;
  readonly node: string;
  readonly crdt?: unknown;
}

export interface CommittedTransaction {
  readonly id: string;
  readonly consistency: Consistency;
  /** The nodes that have written. With several, the commit had two phases. */
  readonly nodes: readonly string[];
  /** By collection. A read or search with the token sees the rows of the transaction. */
  readonly tokens: Readonly<Record<string, string>>;
}

export interface TransactionResults {
  readonly id: string;
  readonly consistency: Consistency;
  /** The nodes that have written. With several, the commit had two phases. */
  readonly nodes: readonly string[];
  /** By collection. A read or search with the token sees the rows of the transaction. */
  readonly tokens: Readonly<Record<string, string>>;
  /** One for each operation. Empty in a repeat if the first answer was lost with its node. */
  readonly results: readonly OperationResult[];
}

export interface TransactionList {
  /** For more than a second. At most the oldest 200 of each node. */
  readonly inDoubt: readonly TransactionInDoubt[];
  readonly open: readonly OpenTransaction[];
  /** Nodes that could not be asked. */
  readonly unreachable: readonly string[];
}

export interface TransactionInDoubt {
  /** The id of the transaction, up to its dot. */
  readonly id: string;
  readonly state: 'undecided' | 'aborting' | 'committing' | 'redoing';
  readonly since: string;
  readonly ageMs: number;
  /** The nodes whose parts are not finished. */
  readonly nodes: readonly string[];
  readonly collections: readonly string[];
  /** Why it is not finished, for people. */
  readonly waitsFor: string;
  /** Tells the operator the next step. */
  readonly next: string;
}

export interface OpenTransaction {
  /** The id of the transaction, up to its dot. */
  readonly id: string;
  readonly caller: string;
  readonly since: string;
  readonly ageMs: number;
  readonly expiresAt: string;
  /** The nodes on which it has a connection. */
  readonly nodes: readonly string[];
}

export interface ResolvedTransaction {
  /** The id of the transaction, up to its dot. */
  readonly id: string;
  readonly outcome: 'committed' | 'aborted';
  /** If they have a part, they finish it when they are back. */
  readonly unreachable: readonly string[];
}
