/**
 * The port (interface) to the keys and the log position of one node. Writes, reads by id and routing ask a node only
 * through this interface. So their code has no SQL, and the simulation runs it unchanged
 * (docs/internals/simulation.md). Transactions have their part of the port in
 * features/transactions/protocol/port.ts.
 *
 * postgres/replica.pg.ts implements it with Postgres, and memory.testing.ts in memory. Both pass the same contract
 * (test/replica/contract.ts). Each call takes one round trip, unless it has to wait for a lock, or finds an earlier try
 * of the same request.
 *
 * Every call may reject with:
 * - an error for which `isNodeFailure` is true. Then ask another node. A commit may still have taken effect.
 * - `stale-map`, if the node does not have the expected topology. Then nothing was done.
 * - `table_busy`, `overloaded` or `timeout`.
 */
import type { RoutedNode, RoutedNodes } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import type { KeyTexts, WriteChange, RequestRecord } from '../../model/changes/change.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { Dot, NodeNumber } from '../../model/clocks/dot.ts';
import type { VersionColumns } from '../../model/versioning/version-view.ts';
import type { Version, VersionFields } from '../../model/versioning/version.ts';
import type { PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { ExpectedTopology } from './expected-topology.ts';
import type { LogLatency } from './log-latency.ts';
import type { Token, TokenPosition } from './token.ts';
import type {
  Grant,
  ReservationRequest,
  Vote,
  VoteQuery,
  KeyItem,
  WriteItem,
  BasedPatch,
  WriteGroup,
  NodeOutcome,
  PatchOutcome,
  PatchRecord,
  RecordedKey,
  RequestIdentity,
  TryFence,
  Unchanged,
} from './writes.ts';

export interface Replicas<N extends RoutedNode = RoutedNode> {
  readonly nodes: RoutedNodes<N>;
  of(node: N): Replica;
}

export interface Replica {
  readonly node: RoutedNode;

  // Each of the next three methods commits all of its writes or none, and resolves when they are on disk. The clock of
  // a new version covers all writes of its key that the node has. A repeated request with an idempotency key skips the
  // keys that it has written before.

  upsert(group: WriteGroup<WriteItem>): Promise<NodeOutcome>;
  /** Keys that have no row are neither in `written` nor in `recorded` of the outcome. */
  delete(group: WriteGroup<KeyItem>): Promise<NodeOutcome>;
  /** The outcomes by id. If the group has only one patch and that is refused, the call may reject instead. */
  patch(group: WriteGroup<BasedPatch>): Promise<ReadonlyMap<string, PatchOutcome>>;

  // The next two methods fence the writers of patches. They reject like `readDurableRows`.

  /** Resolves when the reservations are on disk, with one grant for each key. */
  reserve(keys: VersionKeys, request: ReservationRequest): Promise<readonly Grant[]>;
  /** Returns the votes in the order of `query.patches`. */
  readVotes(keys: ExpectedKeys, query: VoteQuery): Promise<readonly Vote[]>;

  // Reads leave out keys that have neither a row nor a version.

  /** For reads at consistency level ONE. Returns null if the node lacks writes that the token names. */
  readRows(keys: AskedKeys, options: RowOptions): Promise<ReadonlyMap<string, StoredRow> | null>;
  /**
   * For reads at levels above ONE. Resolves when the rows are on disk. Rejects if the node may have lost acknowledged
   * writes.
   */
  readDurableRows(keys: ExpectedKeys, options: RowOptions): Promise<DurableRows>;
  /**
   * Rejects like `readDurableRows`. If `beforeFlush` is given, it is called as soon as the versions are read, and the
   * promise resolves only when they are on disk.
   */
  readVersions(keys: VersionKeys, beforeFlush?: (digests: Digests) => void): Promise<Digests>;
  /** Returns what has become of earlier writes, in the order of `query.writes`. */
  readFates(query: FateQuery): Promise<readonly Fate[]>;

  /** Returns whole states by the text of their key, once they are on disk and the identity of the node is confirmed. */
  readStates(wanted: StatesWanted): Promise<ReadonlyMap<string, WriteChange>>;
  /**
   * Resolves when the node has merged the states and has them on disk. Returns its winning versions of the keys
   * `asked`. Rejects with RowsNeeded if it lacks values that a state has left out.
   */
  mergeStates(
    collection: CollectionRow,
    states: readonly WriteChange[],
    deadline: Deadline,
    asked?: readonly AwaitedKey[],
  ): Promise<Arrived>;
  /**
   * Waits for a while until the change log has brought writes of `source`, and they are on disk. Never rejects. The
   * result is reliable only if the identity of `source` is confirmed. Otherwise `source` may have been restored, and
   * have used the same dot for two writes.
   */
  awaitWrites(source: RoutedNode, writes: AwaitedWrites, patient?: Patient): Promise<Arrived>;
  /** How fast the change log brings the writes of `source`. */
  latencyFrom(source: RoutedNode): LogLatency;

  // The following methods read and store the records of a request with an idempotency key.

  recallWrites(
    query: RequestQuery,
    table: CollectionTable,
    ids: readonly string[],
  ): Promise<Recalled<RecordedKey>>;
  recallPatch(query: RequestQuery, table: CollectionTable, id: string): Promise<Recalled<PatchRecord>>;
  /**
   * Waits for running tries, stores the fence, and returns those of its keys that the request has written. Returns null
   * if the node may lack writes that it has committed.
   */
  fenceTries(query: RequestQuery, fence: TryFence): Promise<readonly string[] | null>;
  recallRecords(query: RequestQuery): Promise<Recalled<RequestRecord>>;
  /**
   * Stores a record, which the change log then replicates. If a record with that name exists already, returns the
   * existing record.
   */
  createRecord(record: Omit<RequestRecord, 'atMs'>, deadline: Deadline): Promise<RequestRecord>;
  /**
   * Stores a record that another node has created. Returns false if the record has the kind `plan`, and this node has
   * already stored it with different content.
   */
  copyRecord(record: RequestRecord, deadline: Deadline): Promise<boolean>;

  /**
   * The number of the node, or null if its identity is not confirmed. The dot of a write that the node has committed
   * under a confirmed number is unique.
   */
  confirmedNumber(deadline: Deadline): Promise<NodeNumber | null>;
  /** The current end of the node's WAL, for a token. */
  position(deadline: Deadline): Promise<TokenPosition>;
  /** Returns `table_changed` if the table of the collection was renamed or dropped on this node. */
  findTableChange(collection: string, deadline: Deadline): Promise<PgquorumError | null>;
}

export interface AskedKeys {
  readonly collection: CollectionRow;
  readonly items: readonly KeyItem[];
  readonly deadline: Deadline;
}

export interface ExpectedKeys extends AskedKeys {
  readonly expected: ExpectedTopology;
}

/** The check of `expected` waits while the topology is being changed. Null: there is no check. */
export type VersionKeys = AskedKeys & { readonly expected: ExpectedTopology | null };

export interface RowOptions {
  readonly siblings: boolean;
  readonly columns?: boolean | undefined;
  readonly token: Token | null;
}

/** An open conflict of a key. */
export interface SiblingJson extends VersionColumns {
  readonly id: string;
  readonly deleted: boolean;
  readonly row: { readonly embedding?: string | null; readonly metadata?: string | null } | null;
}

export interface StoredRow extends Partial<VersionColumns> {
  readonly id: string;
  /** False for a tombstone. */
  readonly present: boolean;
  readonly embedding: string | null;
  readonly metadata: string | null;
  readonly crdt?: unknown;
  /** All other columns as JSON text, if requested. */
  readonly columns?: string;
  readonly siblings?: readonly SiblingJson[];
  /** All writes of the key that the node has merged, if requested. Null if the key has no version. */
  readonly seen?: Clock | null;
}

export interface DurableRows {
  /** The rows include `seen`. */
  readonly rows: ReadonlyMap<string, StoredRow>;
  /** Whether the node has applied the logs up to the positions in the token. */
  readonly reached: boolean;
  /** Keys that were deleted and purged after the token's write, so that no version shows that write any more. */
  readonly purged: ReadonlySet<string>;
}

/**
 * If two nodes have the same digest of a key, they have the same state: the same winner, merged from the same writes.
 */
export type Digest = Pick<StoredRow, 'id' | 'origin' | 'counter' | 'seen'>;
export type Digests = ReadonlyMap<string, Digest>;

export interface FateQuery {
  readonly collection: CollectionRow;
  readonly deadline: Deadline;
  /** `lease` is the name of the lease that protects the shard of the key, if there is one. */
  readonly writes: readonly { readonly id: string; readonly dot: Dot; readonly lease?: string | undefined }[];
  /** The id of the request that made the writes. Needed for `won`, `isSecond` and `isFulfilled`. */
  readonly request?: string | undefined;
}

/** What one node knows about the outcome of one earlier write. */
export interface Fate {
  /** The current version of the key. */
  readonly fields: VersionFields | null;
  readonly clock: Clock | null;
  readonly hasSeen: boolean;
  readonly isLost: boolean;
  /** Its own conflict record has all that it has changed of the metadata and the embedding. */
  readonly hasLostValues: boolean;
  /** A later write that had seen this write has lost a conflict. */
  readonly mayBeLost: boolean;
  /** The writes of the same request that were the winner when they arrived at this node. */
  readonly won: readonly Dot[];
  /**
   * This write is a repetition: the same request has written the key before, on the same node
   * (quorum/writes/superseded-writes.ts).
   */
  readonly isSecond: boolean;
  /** A record of the request says that the key need not be written again. */
  readonly isFulfilled: boolean;
  /** The number of the shard's writer generation. */
  readonly generation: number | null;
}

export interface StatesWanted {
  readonly table: CollectionTable;
  readonly keys: readonly KeyTexts[];
  /**
   * The versions that are known to be on disk, each as the text of its dot. If a state still has one of them, there is
   * no need to wait for a flush.
   */
  readonly durable: ReadonlySet<string> | 'all';
  readonly deadline: Deadline;
  readonly expected: ExpectedTopology | null;
  /**
   * Values that the receiving replica should have already. The states are returned without them, if that is possible.
   */
  readonly unchanged?: Unchanged | undefined;
  /** The id of a request that the states must list, even if its writes were replaced long ago. */
  readonly request?: string | undefined;
}

/** The version of a key on a replica, and everything that the replica has seen of the key. */
export interface Winner {
  readonly version: Version;
  readonly seen: Clock;
}

export interface AwaitedKey extends KeyItem {
  /** The writes that a replica must have seen. Empty: whatever the source has. */
  readonly dots: readonly Dot[];
  /**
   * The id of the request that made the writes, if it has an idempotency key. A replica must remember this id too, even
   * if it has received only a later write that replaced them. Otherwise a retry that asks a majority could miss the
   * writes, and write again.
   */
  readonly request?: string | undefined;
}

/** The writes of one request that one node has committed. */
export interface AwaitedWrites {
  readonly collection: CollectionRow;
  readonly keys: readonly AwaitedKey[];
}

/**
 * The keys whose awaited writes a node has, each with its winning version there. The value is null if the winner is the
 * first awaited write of the key.
 */
export type Arrived = ReadonlyMap<AwaitedKey, Winner | null>;

/**
 * Makes `awaitWrites` wait without a time limit, for writes that cannot be sent directly. Each wait adds a function to
 * this set, and the caller ends the wait by calling it.
 */
export type Patient = Set<() => void>;

export interface RequestQuery {
  readonly request: RequestIdentity;
  readonly deadline: Deadline;
}

export interface Recalled<R> {
  /** False if the node may have lost writes that it has acknowledged. Its answer then does not count for a majority. */
  readonly isComplete: boolean;
  /** The hashes of the request bodies with which the node has seen the idempotency key. */
  readonly bodyHashes: readonly string[];
  readonly recorded: readonly R[];
}
