/**
 * The interface (port) through which transactions use a replica. The other files in this folder reach a node only
 * through this port, so the simulation runs them unchanged (docs/internals/simulation.md). quorum/replica/port.ts lists
 * the errors of all calls.
 *
 * replica.pg.ts implements it with Postgres, and memory.testing.ts in memory. Both pass the same contract
 * (test/replica/transaction-contract.ts).
 */
import type { RoutedNode } from '#core/nodes/index.ts';
import type { Fence, Lease, TransactionKey } from '#core/topology/index.ts';
import type { DecisionReplicas, Ending } from '#core/two-phase/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { RequestRecord, WriteChange } from '#core/model/changes/change.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import type { CommitProgress } from '#core/postgres/transaction.pg.ts';
import type {
  ExpectedTopology,
  StoredRow,
  KeyItem,
  PatchItem,
  RequestIdentity,
  WriteItem,
  WrittenKey,
  WrittenPatch,
} from '#core/quorum/index.ts';
import type { Filter } from '#core/rows/index.ts';

export interface TransactionReplicas<N extends RoutedNode = RoutedNode> {
  readonly decisions: DecisionReplicas<N>;
  of(node: N): TransactionReplica;
  /** Returns the ids of the rows that pass the filter on at least one replica. A majority of the replicas is asked. */
  findOnMajority(collection: CollectionRow, wanted: RowsWanted, deadline: Deadline): Promise<string[]>;
  /** Asks the cluster to grant the transaction leases of the collection to nodes. */
  requestLeases(collection: CollectionRow): Promise<void>;
  /** Waits until all transactions have ended. */
  close(): Promise<void>;
}

export interface TransactionReplica {
  /** The connection is cut if the signal aborts, or if the node is found to be down. */
  begin(limits: TransactionLimits, signal: AbortSignal): Promise<NodeTransaction>;
  /** The transaction leases of the collection, as this node knows them. */
  readLeases(collection: CollectionRow, deadline: Deadline): Promise<LeaseReport>;
  /**
   * Returns `Marker.answer` for each part of the transaction that the node has committed. For a part that a replicator
   * has redone from the Raft log, it is the `redoAnswer` of the decision, or null.
   */
  readMarkers(uuid: string, deadline: Deadline): Promise<(string | null)[]>;
  /** Returns what the node knows of a transaction. Afterwards the transaction can no longer begin to commit there. */
  block(query: OutcomeQuery, deadline: Deadline): Promise<Finding>;
  /**
   * Waits briefly for a transaction that is committing with the idempotency key, and returns the records of that key.
   * If none of the records is a commit, stores the record `abort`, so that the aborted attempt cannot commit on this
   * node.
   */
  endAttempt(abort: RequestRecord, deadline: Deadline): Promise<RequestRecord[]>;
}

/**
 * One transaction on one node, at READ COMMITTED. Calls take effect in their order, so the caller need not wait for
 * one before it makes the next. If one fails, those after it fail too. Writes lock their keys. A wait for a lock fails
 * with the SQLSTATE `lock_not_available` after `lockTimeoutMs`.
 */
export interface NodeTransaction {
  /** True if the connection is known to be closed. Nothing more can be sent on it, so the node rolls back. */
  readonly isLost: boolean;
  allowsPrepared(): Promise<boolean>;

  /**
   * Call it before each operation. `added` are the shards that the transaction uses for the first time. Checks the
   * topology, and that the node has all committed transactions on these shards.
   */
  enter(
    collection: CollectionRow,
    added: readonly ShardNumber[],
    expected: readonly ExpectedTopology[],
  ): Promise<unknown>;
  /**
   * Checks that the node holds these transaction leases, and has everything that earlier lease holders have committed
   * on the `shards`. A hand-over of these leases then waits until the transaction ends.
   */
  useLeases(
    collection: CollectionRow,
    shards: readonly ShardNumber[],
    leases: readonly HeldLease[],
  ): Promise<unknown>;

  /** Gives the following writes this timestamp, unless the node's clock is behind it. */
  useTimestamp(hlc: HlcValue): Promise<unknown>;
  /** Gives the following writes at least this timestamp, even if the node's clock is behind it. */
  raiseTimestamp(notBeforeMs: number): Promise<unknown>;

  /** With `onlyNew`, an existing row is not replaced, and its key is returned with `own: false`. */
  upsert(
    collection: CollectionRow,
    items: readonly WriteItem[],
    onlyNew: boolean,
  ): Promise<readonly WrittenKey[]>;
  patch(
    collection: CollectionRow,
    item: PatchItem,
    request: RequestIdentity,
  ): Promise<Pick<WrittenPatch, 'version' | 'operation'>>;
  delete(collection: CollectionRow, items: readonly KeyItem[]): Promise<readonly WrittenKey[]>;
  read(collection: CollectionRow, ids: readonly string[]): Promise<ReadonlyMap<string, StoredRow>>;
  /** Locks the keys, with or without a row, and reads them. */
  lock(collection: CollectionRow, ids: readonly string[]): Promise<ReadonlyMap<string, StoredRow>>;
  /** Runs the deferred triggers, and returns the keys that users' triggers have written. */
  readTriggeredKeys(): Promise<CollectionKeys[]>;
  /** The states of keys that the transaction has written. Null if the identity of the node is not confirmed. */
  readStates(
    collection: CollectionRow,
    ids: readonly string[],
    deadline: Deadline,
  ): Promise<ReadonlyMap<string, WriteChange> | null>;

  // Only the Postgres implementation supports the methods with filters.

  find(collection: CollectionRow, wanted: RowsWanted): Promise<string[]>;
  passes(collection: CollectionRow, id: string, filter: Filter): Promise<boolean>;
  /** Locks the rows, and deletes those that still pass the filter. */
  deletePassing(
    collection: CollectionRow,
    filter: Filter | null,
    ids: readonly string[],
  ): Promise<readonly WrittenKey[]>;

  /** Rejects if the node has ended the transaction, and so has released its locks. */
  ping(): Promise<unknown>;
  /** Writes the marker and commits, in one round trip. */
  commit(marker: Marker, progress: CommitProgress): Promise<unknown>;
  /** Writes the marker. Returns the index in the Raft log up to which the node knows the decisions. */
  mark(marker: Marker): Promise<number>;
  /** Prepares the transaction. It then keeps its locks, and survives the loss of its connection and a restart. */
  prepare(uuid: string): Promise<void>;
  /** Like `endPrepared` of `DecisionReplica`, but on this connection. */
  endPrepared(uuid: string, how: Ending): Promise<boolean>;
  /** Rolls back what is neither committed nor prepared. Resolves with the reason if the connection was cut. */
  end(failure?: unknown): Promise<unknown>;
}

export interface TransactionLimits {
  /** The node ends the transaction after this time, even if the gateway is frozen. */
  readonly timeoutMs: number;
  readonly lockTimeoutMs: number;
  /** The request id that is stored in the versions of the written rows. Null without an idempotency key. */
  readonly request: string | null;
  /** With a request id, the node refuses triggers that count unless this is true (keys.ts). */
  readonly mayCount?: boolean | undefined;
}

/**
 * A transaction lease: its number in the `transactionGroup` of the collection, and the epoch of its writer generation.
 */
export interface HeldLease {
  readonly shard: number;
  readonly generation: number;
}

/** The rows whose ids are to be found. The search stops when it has more than `max` ids. */
export interface RowsWanted {
  readonly filter: Filter | null;
  readonly shards: readonly ShardNumber[];
  readonly max: number;
}

/**
 * The record that each writing node stores as the last step of a transaction, so that the outcome can be found later.
 */
export interface Marker {
  readonly uuid: string;
  /** The answer that the caller gets if it repeats the commit request. */
  readonly answer: string;
  /** The names of all nodes that have written. */
  readonly writers: readonly string[];
  /** If set, the node refuses to write the marker unless its identity is confirmed under this node number. */
  readonly confirmedAs: NodeNumber | null;
  /** The lease that the caller has named. The transaction commits only if that lease is still held. */
  readonly fence: Fence | undefined;
  /**
   * Stored as the record `commit` of the idempotency key. The node refuses if the key already has a record `commit`, or
   * the record `abort` of this transaction.
   */
  readonly record: (TransactionKey & { readonly content: string; readonly hasTwoPhases: boolean }) | null;
  /** The versions of these written keys get at least the epoch of this writer generation. */
  readonly epochs: readonly {
    readonly collection: CollectionRow;
    readonly ids: readonly string[];
    readonly generation: number;
  }[];
}

export interface LeaseReport {
  /** The index in the Raft log up to which the node knows the leases. */
  readonly index: number;
  /** Whether the cluster has decided that this collection needs transaction leases. */
  readonly isNeeded: boolean | null;
  /** `isOpen`: this node holds the lease, and is ready for its transactions. */
  readonly leases: readonly (Lease & { readonly isOpen: boolean })[];
}

export interface OutcomeQuery {
  readonly uuid: string;
  /** The transaction did not begin before this time. */
  readonly notBeforeMs: number;
  /** The names of all nodes that are asked. */
  readonly asked: readonly string[];
}

/**
 * - `open`: the node does not know the outcome yet.
 * - `never`: the transaction has not committed on this node. If all nodes say so, it has not committed at all.
 * - `lost`: the transaction has not committed on this node, but a database that could have committed it is gone.
 */
export type Finding = 'committed' | 'aborted' | 'open' | 'lost' | 'never';

export interface CollectionKeys {
  readonly collection: CollectionRow;
  /** A key may occur several times. */
  readonly ids: readonly string[];
}
