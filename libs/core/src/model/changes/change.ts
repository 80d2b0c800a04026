/**
 * A change: one write of one key, with its version and row. Capture creates changes and apply consumes them, whichever
 * change log carries them. Pure types.
 *
 * Column values stay in Postgres's binary format all the way from the origin's WAL to the statement on the target. A
 * value is parsed only if some code needs it.
 */
import type { Clock } from '../clocks/clock.ts';
import type { ConflictKind, RememberedRequest } from '../versioning/merge.ts';
import type { ShardNumber, Version } from '../versioning/version.ts';
import type { Dot, HlcValue, NodeNumber } from '../clocks/dot.ts';

export interface ColumnImage {
  readonly name: string;
  /**
   * Name of the type without its schema (`text`, `vector`, `jsonb`), because an extension may be in another schema on
   * another node.
   */
  readonly type: string;
  readonly isKey: boolean;
}

/** All rows of a table share this object until the table's definition changes. */
export interface TableImage {
  readonly collection: string;
  readonly columns: readonly ColumnImage[];
}

export interface RowImage {
  readonly table: TableImage;
  /** In the order of `table.columns`, in the binary format of the column's type. Null is an SQL null. */
  readonly values: readonly (Buffer | null)[];
}

/**
 * A row in which some columns may be left out. A column that is left out is `undefined` in `values`. It has the same
 * value as in the version on which the change builds (`Base`).
 */
export interface RowDelta {
  readonly table: TableImage;
  readonly values: readonly (Buffer | null | undefined)[];
}

/** The version on which a change builds: the key's current version on the origin, before the change's transaction. */
export interface Base {
  readonly dot: Dot;
  /**
   * Set only for an operation on CRDT fields, which carries no row and changes neither the winning nor the losing
   * versions. A node that has seen this clock already knows the key's winning and losing versions, so it can apply the
   * operation.
   */
  readonly seen?: Clock;
}

/** Canonical texts of the key columns, in key order. */
export type KeyTexts = readonly string[];

/**
 * The position of a scan that reads the states of all keys, shard by shard in key order. The scan continues with the
 * keys of `shard` after `after`, and then with the later shards.
 */
export interface StatePlace {
  readonly shard: number;
  readonly after: KeyTexts | null;
}

/**
 * A key as one text: the text of a single key column, or a JSON array of the texts of several. Used for hashing, Kafka
 * keys, routes and records.
 */
export const keyText = (key: KeyTexts): string => (key.length === 1 ? key[0]! : JSON.stringify(key));

export type ConflictState = 'open' | 'superseded' | 'resolved' | 'restored';

/**
 * One concurrent write that lost. These records are replicated as a set with the key (collection, key, loser's dot).
 * The state of a record only advances.
 */
export interface ConflictRecord {
  /** Derived from (collection, key, loser's dot), so it is the same on every node. */
  readonly id: string;
  readonly collection: string;
  readonly key: KeyTexts;
  readonly shard: ShardNumber;
  readonly kind: ConflictKind | 'returned' | 'replaced' | 'clash';
  readonly loser: Version;
  /** The losing row as JSON text: column name -> Postgres text form or null. Null for a losing delete. */
  readonly row: string | null;
  /** Dot and hlc of the version that won when the conflict was found. */
  readonly winner: { readonly dot: Dot; readonly hlc: HlcValue };
  readonly state: ConflictState;
  /**
   * When and where the state last advanced. If two nodes reach different final states, the greater (hlc, origin) wins.
   */
  readonly stateHlc: HlcValue;
  readonly stateOrigin: NodeNumber;
  /** The rule that chose the winner, for example `lww`. `reason` explains the choice. */
  readonly decidedBy: string;
  readonly reason: string;
}

export interface WriteChange {
  readonly kind: 'write';
  readonly collection: string;
  readonly key: KeyTexts;
  readonly shard: ShardNumber;
  readonly version: Version;
  /** The whole row. Null for a tombstone, a delta, and an operation on CRDT fields (delta.ts). */
  readonly row: RowImage | null;
  /**
   * Takes the place of `row` if columns are left out. The version in `base` is then a row that exists, not a tombstone.
   */
  readonly delta?: RowDelta;
  /**
   * For consumers outside the cluster: a whole row for a delta or an operation. The values that the change left out
   * were read from a later state of the row, so no node may store this row.
   */
  readonly shown?: RowImage;
  /**
   * If the row of a delta or an operation was deleted later, consumers outside the cluster get that delete instead.
   * This field then holds the original change, and nodes apply it instead of the delete.
   */
  readonly original?: WriteChange;
  /**
   * The version on which this write builds. Null if the key had no version on the origin. Absent if the base is
   * unknown, as for a change that carries the key's whole state.
   */
  readonly base?: Base | null;
  /**
   * Everything that the origin had seen of the key. Null if that equals the version's clock. It can exceed the
   * version's clock for an operation on CRDT fields, and for a change that carries the key's whole state.
   */
  readonly seen: Clock | null;
  /** The key's open conflict records, if the change carries the key's whole state. Empty for single writes. */
  readonly losers: readonly ConflictRecord[];
  /**
   * If the change carries the key's whole state: the gateway requests whose writes have been overwritten since. Without
   * them, a node that only received the state would not recognize a retry of such a request, and would keep an open
   * conflict or do the write again. A state that capture read again from the table lists the request of the write that
   * caused the read. A copied state has all requests that its source remembers. A state that a gateway sends has the
   * latest request. Empty for single writes.
   */
  readonly requests: readonly RememberedRequest[];
}

export interface ConflictChange {
  readonly kind: 'conflict';
  readonly collection: string;
  readonly key: KeyTexts;
  readonly shard: ShardNumber;
  readonly record: ConflictRecord;
}

/** Shows that the origin is alive, so that replication from an idle origin can report its true lag. */
export interface HeartbeatChange {
  readonly kind: 'heartbeat';
}

/**
 * The log lacks changes of this collection that were committed before this point. They could not be read, or were not
 * published. A reader that needs all changes copies the current rows of the origin.
 */
export interface GapChange {
  readonly kind: 'gap';
  /** `anyCollection` is possible only with `forConsumers`. */
  readonly collection: string;
  /** What went wrong, and what to do if an operator has to act. */
  readonly reason: string;
  /** Only consumers outside the cluster lack the changes. The nodes get them in another way, and copy nothing. */
  readonly forConsumers?: true;
}

/** In a gap: changes of every collection may be missing. */
export const anyCollection = '*';

/**
 * A row of pgquorum.schema_change. Earlier changes in the log were written under the old schema, and later ones under
 * the new schema. The row is in the log of the node that first ran the DDL statement, and of every node that has
 * repeated the statement.
 */
export interface SchemaChange {
  readonly kind: 'schema';
  readonly number: number;
  /** The whole row as JSON text. */
  readonly row: string;
}

/** A row of pgquorum.request_record. */
export interface RequestRecord {
  /** The id of the request, derived from its idempotency key, and for the kind `unchanged` also from its body. */
  readonly request: string;
  readonly kind: 'plan' | 'unchanged' | 'attempt' | 'abort' | 'commit';
  readonly name: string;
  readonly bodyHash: string;
  readonly content: string | null;
  /** When the record was first stored, in ms since 1970. Null if it is not stored yet. */
  readonly atMs: number | null;
}

/** Carries a request record to other nodes. The record belongs to no collection, so every node stores it. */
export interface RequestChange {
  readonly kind: 'request';
  readonly record: RequestRecord;
}

export type Change =
  WriteChange | ConflictChange | HeartbeatChange | GapChange | SchemaChange | RequestChange;
export type DataChange = WriteChange | ConflictChange;

/** Whether the change is about a key. */
export const isDataChange = (change: Change): change is DataChange =>
  change.kind === 'write' || change.kind === 'conflict';

/** The approximate memory that a change uses, for memory limits. */
export const changeBytes = (change: DataChange): number =>
  change.kind === 'write'
    ? ((change.row ?? change.shown ?? change.delta ?? change.original?.delta)?.values ?? []).reduce(
        (sum, value) => sum + (value?.length ?? 0),
        200,
      )
    : 200;

/** The bytes of the rows in a change. */
export function rowBytes(change: Change): number {
  if (change.kind === 'heartbeat' || change.kind === 'gap') return 0;
  if (change.kind === 'schema') return change.row.length;
  if (change.kind === 'request') return change.record.content?.length ?? 0;
  if (change.kind === 'conflict') return change.record.row?.length ?? 0;
  let bytes = 0;
  for (const value of (change.row ?? change.shown ?? change.delta)?.values ?? []) bytes += value?.length ?? 0;
  for (const loser of change.losers) bytes += loser.row?.length ?? 0;
  return bytes;
}

/** A position in a log: an LSN in the WAL, an offset in Kafka. It only grows along the log. */
export type Position = bigint;

/** The position before the first change of a log. */
export const beforeAll: Position = -1n;

/**
 * Why the rows of a transaction may become visible one by one on a target:
 * - size: the transaction is larger than a limit.
 * - fetched: states were read again from the table, and may be newer than the transaction.
 * - incomplete: the reader of a topic began in the middle of the transaction, as it may after a resync.
 */
export type RowByRow = 'size' | 'fetched' | 'incomplete';

/**
 * The changes of one transaction of the origin, in commit order. A transaction is one batch with a position, or several
 * consecutive batches of which only the last has a position.
 */
export interface LogBatch {
  readonly origin: NodeNumber;
  readonly changes: readonly Change[];
  /**
   * A reader that has stored this position has everything up to the end of this batch. Null for all parts of a large
   * transaction except the last.
   */
  readonly position: Position | null;
  /** Commit time at the origin, ms since 1970. */
  readonly commitTimeMs: number;
  /** Commit LSN at the origin. */
  readonly commitLsn: bigint;
  /** Size of the rows in memory, for limits. */
  readonly bytes: number;
  /** If set, the rows of the transaction may become visible one by one, also those in its later batches. */
  readonly rowByRow?: RowByRow;
  /**
   * With Kafka: names the latest gap in the topic before this batch, if there was one. A gap arises if the slot that
   * feeds the topic was created again, or if the topic has lost changes that the slot no longer had.
   */
  readonly afterGap?: string;
  /** Set if the SQL port has made the transaction on the writer: the epoch of the writer lease. */
  readonly writerEpoch?: number;
}
