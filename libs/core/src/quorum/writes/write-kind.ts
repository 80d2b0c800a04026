/**
 * A kind of write defines for the coordinator (coordination.ts) how to commit such writes and how to find their earlier
 * tries. The kinds are upserts and deletes (row-writes.ts), patches (patches.ts), changes by filter
 * (../rows/changer.pg.ts), and decisions about conflicts (../conflicts/record-transaction.pg.ts).
 */
import type { RoutedNode } from '../../nodes/index.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import type { PgquorumError } from '../../platform/errors/error.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import type { ExpectedTopology } from '../replica/expected-topology.ts';
import type { KeyItem, RequestIdentity, UnchangedKey, SecondWrite } from '../replica/writes.ts';
import type { Router } from '../routing/router.ts';
import type { CommittedWrite } from './acknowledgement.ts';
import type { GroupCommit } from './group-commit.ts';
import type { QuorumReplicator } from './quorum-replicator.ts';
import type { WriteContext, Written } from './request.ts';
import type { writeOrder } from './write-order.ts';

export interface ExecutorParts {
  readonly router: Router;
  readonly replicator: QuorumReplicator;
}

/** A request while it is being coordinated. Its collection has the newest shard map that was read for it. */
export interface Attempt extends WriteContext, ExecutorParts {
  readonly request: RequestIdentity;
  /** Shared by all kinds of writes, so that the writes of one key keep their order. */
  readonly groups: GroupCommit;
  /** The collections in which a write has needed a try id. First tries then bring one (counting-triggers.ts). */
  readonly counting: Set<string>;
  /** Resolves when the request is answered. If set, later writes may be delayed until then (commit-delay.ts). */
  readonly answered?: Promise<void> | undefined;
}

/** An attempt on the node that is to commit. */
export type RoutedAttempt = Attempt & { readonly node: RoutedNode };

/** An attempt while its commit is being sent. */
export interface NodeAttempt extends RoutedAttempt {
  readonly expected: readonly ExpectedTopology[];
  readonly progress: CommitProgress;
  /** The last redirect of each item, by id. */
  readonly redirects: ReadonlyMap<string, Redirected>;
}

/** An item that this try, or an earlier one, has committed on one node. */
export interface Committed {
  /** The answer so far. Its `acks` has only the node that committed the item. */
  readonly result: Written;
  readonly write: CommittedWrite;
  /**
   * Set if the item needs a request record, because the row's version does not show a retry that the item is done. That
   * happens if a trigger has skipped the write, or if a later write has fulfilled the request (superseded-writes.ts).
   */
  readonly record?: UnchangedKey | undefined;
  /**
   * True for an operation on CRDT fields alone. The state of these fields names the request, so the replicas need not
   * remember the request separately.
   */
  readonly isOperation?: boolean;
  /** Only for a seal: true if the row is known to have all values that the patch names. */
  readonly hasValues?: boolean | undefined;
  /** True if the write had a try id. It has then seen all writes that were acknowledged before it began. */
  readonly hadTryId?: boolean;
  readonly onLoss: LossRule;
  /** The answer, given which of the tries in `onLoss` have won. */
  readonly resultOf?: (won: readonly boolean[]) => Written;
}

/** The gateway applies this rule to an item whose write has lost against a concurrent write (lost-writes.ts). */
export type LossRule =
  /** It is acknowledged, and leaves a conflict. The other rules do the same where their condition does not hold. */
  | { readonly kind: 'accept' }
  /** It is written again if the collection is leased, and all these earlier tries have lost. */
  | { readonly kind: 'redo-if-leased'; readonly tries: readonly Dot[] }
  /** It fails if all these earlier tries have lost. */
  | { readonly kind: 'fail'; readonly tries: readonly Dot[]; readonly error: PgquorumError };

/**
 * The harm of executing an item a second time. An increment would be `applied-twice`. A patch with If-Match would be
 * `refused-wrongly`, because its own earlier write has replaced the expected version.
 */
export type RepeatRisk = 'none' | 'applied-twice' | 'refused-wrongly';

export interface Refused {
  readonly error: PgquorumError;
  /** True if an earlier try has recorded this answer. The answer is then valid, whatever happened to other tries. */
  readonly isRecorded?: true;
}

/** Nothing was written, because another node is the writer for the patches of the row (patch-reservations.ts). */
export interface Redirected {
  /** The name of the node to try next. */
  readonly target: string;
  /** As in a `Reservation`. */
  readonly leads: boolean;
  /** True if a transaction has claimed the row on the target. No other redirect follows, so there is no circle. */
  readonly isToClaim?: boolean;
}

export type Outcome = Committed | Refused | Redirected;
/** The outcome of each item, by id. */
export type Outcomes = ReadonlyMap<string, Outcome>;

export interface WriteKind<T extends KeyItem> {
  /** Commits the items on one node. Items without an outcome go to the next node. */
  commit(attempt: NodeAttempt, items: readonly T[]): Promise<Outcomes>;
  /** Asks all nodes what earlier tries with the same idempotency key have written. */
  findEarlierTries?(attempt: Attempt, items: readonly T[]): Promise<Outcomes>;
  /** May replace the error of items that were certainly not written. `node` is the one that has refused them. */
  explainRefusal?(
    attempt: Attempt,
    items: readonly T[],
    cause: unknown,
    node: RoutedNode | null,
  ): Promise<PgquorumError | null>;
  /**
   * Default: `none`. If there is a risk, the nodes are asked for an earlier try, unless the caller says that this is
   * the first try.
   */
  repeatRisk?(item: T): RepeatRisk;
  /** The nodes in the order in which they are tried. Default: `writeOrder`. */
  readonly order?: typeof writeOrder;
  /** Whether the item must wait if the table is locked on its node, instead of going to another node. */
  waitsForLock?(item: T): boolean;
  /**
   * Returns null if the write depends on the current row. Other writes are "blind": they are checked after the commit,
   * and may be done a second time (superseded-writes.ts).
   */
  checkAfterCommit?(collection: Attempt['collection']): CheckAfterCommit<T> | null;
  /** Returns null unless the item is a patch that needs the votes of the replicas (patch-votes.ts). */
  voting?(attempt: Attempt, item: T): Voting | null;
}

export interface Voting {
  /** True with If-Match. Such a patch cannot be applied again, because the row no longer has the expected version. */
  readonly isConditional: boolean;
  /** Seals the row of an outvoted patch, or returns why that has failed. Null if the patch is a seal itself. */
  readonly seal: (() => Promise<Sealed | PgquorumError>) | null;
}

export type Sealed = Pick<Committed, 'hasValues'>;

export interface CheckAfterCommit<T extends KeyItem> {
  readonly deletes: boolean;
  /** Returns the kind of write to use if the key must be written a second time. */
  readonly secondWriteKind: (second: (node: RoutedNode) => SecondWrite) => WriteKind<T>;
}
