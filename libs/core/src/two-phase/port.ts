/**
 * The interface to a node for deciding and recovering two-phase transactions. decide.ts, round.ts and recovery.ts ask a
 * node only through this interface. replica.pg.ts implements it with Postgres. The other calls to a node are in
 * quorum/replica/port.ts, which also lists the errors, and in features/transactions/protocol/port.ts.
 */
import type { WriteChange } from '../model/changes/change.ts';
import type { Deadline } from '../postgres/deadline.ts';
import type { RoutedNode, RoutedNodes } from '../nodes/index.ts';
import type {
  Topology,
  AbortCommand,
  CommitCommand,
  SettleCommand,
  TransactionDecision,
} from '../topology/index.ts';
import type { DecidedPart, Evidence, Share, Trace } from './part-progress.ts';

export interface DecisionReplicas<N extends RoutedNode = RoutedNode> {
  readonly nodes: RoutedNodes<N>;
  of(node: N): DecisionReplica;
  /** The redoer may keep a session to each node, until it is disposed of. */
  openRedoer(): PartRedoer<N>;
}

export interface DecisionReplica {
  /** Gives the command to the Raft log. Returns null if the node has no decision about its id after `waitMs`. */
  decide(
    command: CommitCommand | AbortCommand,
    waitMs: number,
    deadline: Deadline,
  ): Promise<SeenVerdict | null>;
  /** Gives the command to the Raft log without waiting for a decision, so the command may get lost. */
  propose(command: SettleCommand, deadline: Deadline): Promise<unknown>;
  /**
   * Commits or rolls back a prepared part. Returns false if the node has no such prepared transaction, or another
   * session is ending it.
   */
  endPrepared(part: PreparedPart, how: Ending, deadline: Deadline): Promise<boolean>;

  readOverview(deadline: Deadline): Promise<Overview>;
  readEvidence(ids: readonly string[], deadline: Deadline): Promise<Evidence[]>;
  readHoldings(ids: readonly string[], deadline: Deadline): Promise<Holdings>;
  /** The topology, with at least its nodes and collections. */
  readPlacement(deadline: Deadline): Promise<Topology>;
  /** Returns at most `decisionsPerPage`, the oldest first. */
  readDecisions(wanted: WantedDecisions, deadline: Deadline): Promise<Decided[]>;
  /** Returns null if the decision was forgotten in the meantime. */
  readWriteSet(part: DecidedPart, deadline: Deadline): Promise<WriteSet | null>;
  /** The size of all write sets in the log. */
  readWriteSetBytes(deadline: Deadline): Promise<number>;
  emitEvents(events: readonly TransactionEvent[], deadline: Deadline): Promise<void>;
}

export interface PartRedoer<N extends RoutedNode = RoutedNode> extends AsyncDisposable {
  /** Merges the node's shares of a write set and writes the marker, in one transaction. May be repeated. */
  redo(node: N, writeSet: WriteSet, shares: readonly Share[]): Promise<void>;
}

export type Ending = 'commit' | 'rollback';

export type Verdict = Pick<TransactionDecision, 'isCommitted' | 'reason'>;

/** A verdict, together with the Raft leader as far as the answering node knows. */
export type SeenVerdict = Verdict & { readonly leader: number | null };

/** The time that a node has to answer a query of recovery. */
export const askMs = 5000;

/**
 * How long markers are kept, and so how long a client can repeat a commit with only the transaction's id. It must be
 * longer than any transaction.
 */
export const markersKeptMs = 15 * 60_000;

export interface PreparedPart {
  /** A uuid. */
  readonly id: string;
  readonly node: string;
}

export interface Overview {
  /** The log index up to which the node has the decisions. */
  readonly index: number;
  readonly hasDecisions: boolean;
  /** Whether a process runs its Raft member. */
  readonly takesProposals: boolean;
  readonly prepared: readonly (PreparedPart & { readonly ageMs: number })[];
}

export interface Decided {
  readonly id: string;
  readonly index: number;
  readonly ageMs: number;
  /** The log index at which the second phase was finished. Null until then. */
  readonly finishedIndex: number | null;
  /** Empty if the transaction was aborted. */
  readonly parts: readonly DecidedPart[];
}

export interface WantedDecisions {
  readonly afterIndex: number;
  /**
   * A finished decision is returned only if it was finished up to this log index, or if one of its nodes may have lost
   * its part.
   */
  readonly expiredIndex: number;
  /** The nodes that answer. A finished part of any other node needs no work until that node is removed. */
  readonly reached: readonly string[];
  /** These nodes count as removed. */
  readonly gone: readonly string[];
}

export const decisionsPerPage = 500;

/** The parts of some transactions that a node has, and how far it has applied the change logs. */
export interface Holdings {
  readonly number: number;
  readonly isConfirmed: boolean;
  /** The current LSN of the node. The parts that it has committed lie before this LSN. */
  readonly position: number;
  /** Origin -> how far this node has applied the WAL of that origin. An origin is missing during a resync. */
  readonly applied: Readonly<Record<number, number>>;
  /**
   * For each collection and origin: the LSN of the first change that the node could not apply yet. With the position 0,
   * the collection may lack any change of any origin.
   */
  readonly parked: readonly {
    readonly collection: string;
    readonly origin: number;
    readonly position: number;
  }[];
  readonly traceOf: (part: PreparedPart) => Trace;
}

export interface WriteSet {
  readonly part: DecidedPart;
  readonly request: string | null;
  readonly bodyHash: string | null;
  readonly redoAnswer?: string | null;
  readonly states: readonly WriteChange[];
}

export interface TransactionEvent {
  readonly happened: 'in-doubt' | 'committed' | 'aborted' | 'redone' | 'failed';
  readonly transaction: string;
  /** For `failed`: the number of the node on which the transaction cannot be settled. `problem` says why. */
  readonly replica?: number;
  readonly problem?: string;
}
