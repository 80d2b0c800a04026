/**
 * A kind of write tells the coordinator (coordination.ts) how to commit it and how to find its earlier tries. The kinds
 * are upserts and deletes (row-writes.ts), patches (patches.ts), changes by filter (../rows/changer.pg.ts), and
 * decisions about conflicts (../conflicts/record-transaction.pg.ts).
 */
import type { RoutedNode } from '../../cluster/nodes/door.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import type { PgquorumError } from '../../platform/errors/error.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import type { ExpectedTopology } from '../../replica/expected-topology.ts';
import type { KeyItem, RequestIdentity, UnchangedKey, SecondWrite } from '../../replica/writes.ts';
import type { Router } from '../routing/router.ts';
import type { CommittedWrite } from './acknowledgement.ts';
import { afterEarlierTries } from './earlier-tries.ts';
import type { GroupCommit, GroupWrite } from './group-commit.ts';
import type { QuorumReplicator } from './quorum-replicator.ts';
import type { WriteContext, Written } from './request.ts';
import type { writeOrder } from './write-order.ts';

export interface WriterParts {
  readonly router: Router;
  readonly replicator: QuorumReplicator;
}

/** A request while it is being coordinated. Its collection has the newest shard map that was read for it. */
export interface Attempt extends WriteContext, WriterParts {
  readonly request: RequestIdentity;
  /** The same for all kinds of writes, so that those of one key keep their order. */
  readonly groups: GroupCommit;
  /** Resolves when the request is answered. Set if later writes may wait for that (commit-delay.ts). */
  readonly answered?: Promise<void> | undefined;
}

/** An attempt on the node that is to commit. */
export interface NodeAttempt extends Attempt {
  readonly node: RoutedNode;
  readonly expected: readonly ExpectedTopology[];
  readonly progress: CommitProgress;
}

/** An item that this try, or an earlier one, has committed on one node. */
export interface Committed {
  /** The answer so far. Only that node is among its `acks`. */
  readonly result: Written;
  readonly write: CommittedWrite;
  /**
   * Set if versions alone would not tell a repeat that the item is done: a trigger has skipped the write, or a later
   * write has carried it (superseded-writes.ts).
   */
  readonly record?: UnchangedKey | undefined;
  /** It is an operation on CRDT fields alone. Their state names the request, so the replicas need not remember it. */
  readonly isOperation?: boolean;
  /** As in WriteKind. */
  readonly countsTwice?: boolean;
  /**
   * Writes of earlier tries. In a leased collection, and with `ifLost`, one of them must have won (lost-writes.ts). If
   * all have lost, the item is written again.
   */
  readonly tries?: readonly Dot[];
  /** If this write loses while only its failed coordinator has it, the item is written again. */
  readonly mayBeRedone?: boolean;
  /** The answer, given which of the `tries` have won. */
  readonly resultOf?: (won: readonly boolean[]) => Written;
  /** Set if the item must not be written again. */
  readonly ifLost?: PgquorumError | undefined;
}

export interface Refused {
  readonly error: PgquorumError;
  /** An earlier try has recorded this answer. So it holds, whatever has become of other tries. */
  readonly isRecorded?: true;
}

export type Outcome = Committed | Refused;
/** By id. */
export type Outcomes = ReadonlyMap<string, Outcome>;

export interface WriteKind<T extends KeyItem> {
  /** Commits the items on one node. Items without an outcome go to the next node. */
  commit(attempt: NodeAttempt, items: readonly T[]): Promise<Outcomes>;
  /** Asks all nodes what earlier tries with the same idempotency key have written. */
  recall?(attempt: Attempt, items: readonly T[]): Promise<Outcomes>;
  /** May replace the error of items that were certainly not written. `node` is the one that has refused them. */
  explain?(
    attempt: Attempt,
    items: readonly T[],
    cause: unknown,
    node: RoutedNode | null,
  ): Promise<PgquorumError | null>;
  /**
   * A second write would do harm, so the nodes are asked for an earlier try unless the caller says that there is none.
   */
  isDelicate?(item: T): boolean;
  /** Without an idempotency key, a repeat would have its effect a second time. */
  countsTwice?(item: T): boolean;
  /** The nodes in the order in which they are tried. Default: `writeOrder`. */
  readonly order?: typeof writeOrder;
  /** The item must not go to another node because of a lock. */
  waitsForLock?(item: T): boolean;
  /** Set if the write does not depend on the row. Then it is checked afterwards (superseded-writes.ts). */
  blindIn?(collection: Attempt['collection']): BlindKind<T> | null;
}

export interface BlindKind<T extends KeyItem> {
  readonly deletes: boolean;
  /** The kind of the second write. */
  readonly again: (second: (node: RoutedNode) => SecondWrite) => WriteKind<T>;
}

/** Commits the items in a transaction that other requests may share. */
export function commitInGroup<T extends KeyItem, R>(
  attempt: NodeAttempt,
  write: GroupWrite<T, R>,
  items: readonly T[],
  readsBack = false,
): Promise<R> {
  const { router, groups, node, collection, expected, deadline, progress, answered } = attempt;
  const { nodes } = router;
  const part = { request: afterEarlierTries(attempt, nodes, attempt.request), items, readsBack };
  return groups.commit(router.replicas.of(node), {
    write,
    collection,
    part,
    expected,
    deadline,
    progress,
    answered,
  });
}
