/** The writes that a replica commits, and its answers (port.ts). Pure. */
import type { CollectionRow } from '../collections/catalog.pg.ts';
import type { WriteChange, KeyTexts } from '../model/changes/change.ts';
import type { Clock } from '../model/clocks/clock.ts';
import { dotText, type Dot } from '../model/clocks/dot.ts';
import type { VersionColumns } from '../model/versioning/version-view.ts';
import type { Version, ShardNumber } from '../model/versioning/version.ts';
import type { PgquorumError } from '../platform/errors/error.ts';
import type { Deadline } from '../postgres/deadline.ts';
import type { CommitProgress } from '../postgres/transaction.pg.ts';
import type { ExpectedTopology } from './expected-topology.ts';

export const metadataBytesMax = 1024 * 1024;

/** Refers to a vector by its key. */
export interface KeyItem {
  readonly id: string;
  readonly shard: ShardNumber;
}

export interface WriteItem extends KeyItem {
  /** In the binary format of its type. Null: no embedding. */
  readonly embedding: Buffer | null;
  /**
   * The text to embed, if the collection's embedder makes the embedding. For a write in a transaction, the replicators
   * make the embedding later.
   */
  readonly text?: string;
  /** JSON text of an object. Null: an existing row keeps its metadata. */
  readonly metadata: string | null;
  /** JSON text with the values that the CRDT fields shall have. Only set by imports. */
  readonly crdt?: string;
}

/** Splits an id into the values of the key columns. The id of a key with several columns is a JSON array. */
export const keyOf = ({ table }: CollectionRow, id: string): KeyTexts =>
  table.key.length === 1 ? [id] : (JSON.parse(id) as string[]);

export interface PatchItem {
  readonly id: string;
  readonly shard: ShardNumber;
  /** JSON text of a merge patch. Null: the metadata stays as it is. */
  readonly metadata: string | null;
  /** In the binary format of its type. Undefined: the embedding stays as it is. */
  readonly embedding: Buffer | null | undefined;
  /** As in a `WriteItem`. */
  readonly text?: string;
  /** JSON text of the operations, by field. Null: none. */
  readonly operations: string | null;
  /** `<origin>.<counter>`: the patch applies only if the vector has this version. */
  readonly ifMatch: string | null;
}

/** Whether the patch changes the row itself. Operations on CRDT fields alone do not change the row's version. */
export const patchesRow = ({ metadata, embedding }: PatchItem): boolean =>
  metadata !== null || embedding !== undefined;

export interface RequestIdentity {
  /**
   * A uuid. Writes of a key under the same id count as one write, so requests with different bodies never share an id.
   */
  readonly id: string;
  /** A uuid that stands for the idempotency key, whatever the body is. Default: `id`. */
  readonly keyId?: string;
  /**
   * The hash of the request's body. Set only if the user gave an idempotency key. The write is then done once, however
   * often the request is repeated.
   */
  readonly bodyHash: string | null;
  /** An earlier try of this request may have been committed. */
  readonly mayBeCommitted?: boolean;
  /** The earliest time that the request's versions may get, in ms since 1970 (earlier-tries.ts). */
  readonly notBeforeMs?: number;
  /**
   * Writes of earlier tries that have lost against a concurrent write (lost-writes.ts), by `writeName`. They do not
   * count as done.
   */
  readonly lost?: ReadonlySet<string>;
}

/** The approximate size of the values that an item sends. */
export const bytesOf = (
  item: KeyItem & { embedding?: Buffer | null | undefined; metadata?: string | null },
): number => (item.embedding?.length ?? 0) + (item.metadata?.length ?? 0);

export const writeName = (id: string, dot: Dot): string => `${dotText(dot)} ${id}`;

/** The dot of an operation on CRDT fields that was done together with the row, if there was one. */
export interface AlongWithRow {
  readonly operation?: { readonly origin: number; readonly counter: string } | null;
}

export interface WrittenKey extends VersionColumns, AlongWithRow {
  readonly id: string;
  /** Whether this transaction wrote the version. */
  readonly own: boolean;
  readonly deleted: boolean;
  /** True if the transaction has checked that the identity of the node is confirmed. */
  readonly confirmed?: boolean | null;
}

/**
 * A write that an earlier try of this request has done. If another write has replaced it since, hlc and clock are null.
 */
export interface RecordedWrite extends AlongWithRow {
  readonly isUnchanged: false;
  readonly id: string;
  readonly origin: number;
  readonly counter: string;
  readonly hlc: string | null;
  readonly clock: VersionColumns['clock'] | null;
}

/**
 * A key that an earlier try of the request has left unchanged. `origin` and `counter` are set if the write was skipped,
 * or if the winning version already fulfilled the request.
 */
export type UnchangedKey = { readonly id: string } & (
  { readonly origin: number; readonly counter: string } | { readonly origin: null; readonly counter: null }
);

export type RecordedKey = RecordedWrite | (UnchangedKey & { readonly isUnchanged: true });

export interface NodeOutcome {
  readonly written: ReadonlyMap<string, WrittenKey>;
  readonly recorded: ReadonlyMap<string, RecordedKey>;
  /** The states of the keys that parts with `readsBack` have written, by key text. Keys may be missing. */
  readonly states?: ReadonlyMap<string, WriteChange> | undefined;
}

export const keyIdOf = ({ id, keyId = id }: RequestIdentity): string => keyId;

/**
 * The values that the replica is expected to have, as long as the key has the version `dot`.
 * - `column`: this column, which has the same value in the version `base`.
 * - `row`: the whole row, for example after operations on CRDT fields. Without `dot`, that of any version.
 */
export type Unchanged =
  | { readonly kind: 'column'; readonly dot: Dot; readonly base: Dot; readonly column: string }
  | { readonly kind: 'row'; readonly dot?: Dot };

export interface DotColumns {
  readonly origin: number;
  readonly counter: string;
}

/** The effect of an earlier patch of this request on the row or its CRDT fields, and the row's current version. */
export interface PatchRecord extends DotColumns {
  readonly operation: boolean;
  readonly now: VersionColumns | null;
}

export interface WrittenPatch {
  readonly kind: 'written';
  readonly version: VersionColumns;
  readonly operation: DotColumns | null;
  readonly unchanged: Unchanged | undefined;
  /** The number of the node, if the transaction has found that its identity is confirmed. */
  readonly confirmed: number | null;
}

export type FirstOutcome =
  | WrittenPatch
  | { readonly kind: 'refused'; readonly error: PgquorumError }
  /** The node has not seen all writes in the patch's `needs`. Nothing was written. */
  | { readonly kind: 'behind' };

export type PatchOutcome =
  FirstOutcome | { readonly kind: 'recorded'; readonly records: readonly PatchRecord[] };

export interface BasedPatch extends PatchItem {
  /** Writes of the key that the node must have seen (catch-up.ts). */
  readonly needs?: Clock;
}

/** The part of one request in a transaction. */
export interface WritePart<T extends KeyItem> {
  readonly request: RequestIdentity;
  readonly items: readonly T[];
  /** If true, the states of the written keys are read along with the commit, to be sent to other replicas. */
  readonly readsBack?: boolean;
}

/** One transaction, for the parts of one or more requests. No two parts have a common key. */
export interface WriteGroup<T extends KeyItem> {
  readonly collection: CollectionRow;
  readonly parts: readonly WritePart<T>[];
  readonly expected: readonly ExpectedTopology[];
  readonly deadline: Deadline;
  readonly progress: CommitProgress;
  /** How long a statement waits for a lock. */
  readonly lockTimeoutMs: number;
  /**
   * True if the transaction must be short, because other requests wait for it. Only a short transaction may send its
   * commit together with its writes.
   */
  readonly isShort: boolean;
  readonly again?: SecondWrite;
}

/** The version that a key has on a node. */
export type CurrentVersion = Pick<Version, 'dot' | 'clock' | 'request' | 'deleted' | 'crdt'>;

/**
 * Marks a group as the second write of its only request, whose first write was superseded by another version
 * (data/writes/superseded-writes.ts).
 */
export interface SecondWrite {
  /** The first writes, by id. They must not stay as open conflicts of the second writes. */
  readonly first: ReadonlyMap<string, Dot>;
  /** Called for each key, with its version. If it returns true, the key is left as it is. */
  readonly skipsKey: (id: string, current: CurrentVersion | undefined) => boolean;
}
