/** The writes that a replica commits, and its answers (port.ts). Pure. */
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { WriteChange, KeyTexts } from '../../model/changes/change.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import { dotText, type Dot } from '../../model/clocks/dot.ts';
import type { VersionColumns } from '../../model/versioning/version-view.ts';
import type { Version, ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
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
  /** If true, the patched columns are written again with the values that they have (quorum/writes/patch-votes.ts). */
  readonly isSeal?: boolean;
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
  /** Allows users' triggers to count, unless the node has a fence for another try (counting-triggers.ts). A uuid. */
  readonly tryId?: string;
  /** The write has no idempotency key, and follows one whose triggers may have counted. It gets no try id. */
  readonly mustNotCount?: boolean;
  /** The earliest time that the request's versions may get, in ms since 1970 (earlier-tries.ts). */
  readonly notBeforeMs?: number;
  /**
   * Writes of earlier tries that have lost against a concurrent write (lost-writes.ts), by `writeName`. They do not
   * count as done.
   */
  readonly lost?: ReadonlySet<string>;
}

/** Makes all other try ids of a request invalid for these keys (counting-triggers.ts). */
export interface TryFence {
  readonly tryId: string;
  readonly collection: string;
  readonly ids: readonly string[];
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
  /** Only for a seal: whether the row has all values that the patch names. */
  readonly hasValues?: boolean | undefined;
}

export type FirstOutcome =
  | WrittenPatch
  | { readonly kind: 'refused'; readonly error: PgquorumError }
  /** The node has not seen all writes in the patch's `needs`. Nothing was written. */
  | { readonly kind: 'behind' };

export type PatchOutcome =
  FirstOutcome | { readonly kind: 'recorded'; readonly records: readonly PatchRecord[] };

export interface ReservedItem extends KeyItem {
  /** If set, the commit rejects with ReservationMissed unless the new version fits the reservation. */
  readonly reservation?: Reservation;
}

export interface BasedPatch extends PatchItem, ReservedItem {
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
 * (quorum/writes/superseded-writes.ts).
 */
export interface SecondWrite {
  /** The first writes, by id. They must not stay as open conflicts of the second writes. */
  readonly first: ReadonlyMap<string, Dot>;
  /** Called for each key, with its version. If it returns true, the key is left as it is. */
  readonly skipsKey: (id: string, current: CurrentVersion | undefined) => boolean;
}

/*
 * The messages with which replicas fence the writers of patches (quorum/writes/patch-reservations.ts has the protocol).
 * All times are the milliseconds of an hlc.
 */

/** Allows one node to patch a key, with a timestamp before `untilMs`. */
export interface Reservation {
  /** The number of that node. */
  readonly writer: number;
  readonly untilMs: number;
  /** False if the gateway has chosen the writer only because another gateway uses it. */
  readonly leads: boolean;
  /** True for the patch of a transaction (features/transactions/protocol/patch-claims.ts). */
  readonly isClaim?: boolean;
  /** True if that transaction runs under the transaction lease of the shard. */
  readonly isLocking?: boolean;
  /** The patch raises the epoch of the key to this writer generation (tables/epoch.ts). */
  readonly generation?: number;
}

export interface ReservationRequest extends Reservation {
  /** If one of these writers has got a leading reservation of a key within `leadMs`, that key is not reserved. */
  readonly yieldsTo: readonly number[];
  /** Nor is a key reserved if its latest claim is for one of these writers, and ends after the version of the key. */
  readonly yieldsToClaims?: readonly number[];
  /** If true, `Grant.notBeforeMs` also covers the reservations that the version of the key has passed. */
  readonly includesEnded?: boolean;
}

export const leadMs = 1000;
/** A replica extends a reservation to this long after the lowest timestamp that the patch may get. */
export const marginMs = 10;

/** The answer of one replica for one key. */
export interface Grant {
  readonly id: string;
  /** The writers to which the request has yielded. Both are null if the key is reserved. */
  readonly leader: number | null;
  readonly claimant: number | null;
  /** The writer must have these writes before it patches the key. */
  readonly seen: Clock;
  /** The end of the other writers' reservations. 0 if the version of the key is beyond them all. */
  readonly notBeforeMs: number;
  readonly untilMs: number;
  /** The highest generation in the other writers' reservations. 0 if the version of the key has reached it. */
  readonly generation: number;
}

export interface VoteQuery {
  readonly request: string;
  readonly patches: readonly {
    readonly id: string;
    readonly dot: Dot;
    /** If null, the replica looks it up among the writes of the request. */
    readonly hlc: string | null;
    /** As in the patch's `Reservation`. Two such patches are no rivals, because the lease orders them. */
    readonly isLocking?: boolean;
  }[];
  /** The replica waits this long for the patches to arrive. */
  readonly waitMs: number;
}

/**
 * - `for`: the replica has the patch on disk, and no reservation here lets another writer win against it.
 * - `against`: another writer has reserved a later timestamp before the patch arrived.
 * - `unsure`: the replica has the copy of such a reservation, which does not say whether it came before the patch.
 * - `absent`: the patch has not arrived.
 * - `sealed`: a request record says that the patch is done (quorum/writes/patch-votes.ts).
 */
export type Vote = 'for' | 'against' | 'unsure' | 'absent' | 'sealed';

export interface Miss {
  /** The number that the node has now. */
  readonly writer: number;
  /** The end of other writers' reservations on the node. 0 if the patch was beyond them all. */
  readonly notBeforeMs: number;
  /** The timestamp of the patch, if that was beyond its reservation. Otherwise 0. */
  readonly lateMs: number;
  /** As in a `Grant`. */
  readonly generation: number;
}

/** The version of a patch did not fit its reservation, so the node has rolled it back. */
export class ReservationMissed extends PgquorumError {
  readonly miss: Miss;

  constructor(miss: Miss) {
    super('replicas_unavailable', 'other nodes kept patching the same row; this try has written nothing');
    this.miss = miss;
  }
}
