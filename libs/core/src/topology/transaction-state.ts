/**
 * The decisions to commit or abort two-phase transactions. This is a state machine of the Raft log, beside the topology
 * and the leases. Pure, but the state is updated in place, because there may be thousands of decisions.
 *
 * Invariant: the first decision about a transaction stands. The absence of a decision never means an abort. The
 * protocol is in docs/internals/transactions.md.
 */
import { notHeldText } from './lease-names.ts';
import type { MachineState } from './machine-state.ts';
import { nodeNamed } from './topology.ts';

/** The rows that one node has prepared in one collection. */
export interface TransactionPart {
  readonly node: string;
  /** The node number under which the node wrote the rows. */
  readonly origin: number;
  readonly collection: string;
  readonly shards: readonly number[];
  /** The encoded state of each written key (two-phase/write-set.ts). */
  readonly states: readonly string[];
}

/**
 * A lease that must still be held, or the transaction aborts. It is the caller's lease (`epoch`), or the lease of a
 * shard's writer.
 */
export type NeededLease = { readonly resource: string } & (
  { readonly epoch: number } | { readonly holder: string; readonly generation: number }
);

/** Identifies a request that has an idempotency key, so that a retry is recognized. */
export interface TransactionKey {
  readonly request: string;
  readonly bodyHash: string;
}

export interface CommitCommand {
  readonly kind: 'commit-transaction';
  readonly id: string;
  /**
   * The log index up to which decisions were known before the first part was prepared. The transaction aborts if a
   * later decision was forgotten, because that may have been an abort of this transaction.
   */
  readonly basedOn: number;
  readonly key: TransactionKey | null;
  readonly parts: readonly TransactionPart[];
  readonly leases: readonly NeededLease[];
  /** A redo stores it for a repeated commit (features/transactions/protocol/outcome.ts). */
  readonly redoAnswer?: string;
}

export interface AbortCommand {
  readonly kind: 'abort-transaction';
  readonly id: string;
  readonly reason: string;
}

export interface SettleCommand {
  readonly kind: 'settle-transactions';
  /** The transactions whose second phase is done. */
  readonly finished: readonly string[];
  /** The transactions whose decision and write set nobody needs any more. */
  readonly forgotten: readonly string[];
}

export type TransactionCommand = CommitCommand | AbortCommand | SettleCommand;

const kinds: readonly unknown[] = ['commit-transaction', 'abort-transaction', 'settle-transactions'];

export const isTransactionCommand = (entry: object): entry is TransactionCommand =>
  'kind' in entry && kinds.includes(entry.kind);

export interface TransactionDecision {
  readonly id: string;
  readonly index: number;
  readonly isCommitted: boolean;
  /** Why the transaction was aborted. Null if it was committed. */
  readonly reason: string | null;
  readonly key: TransactionKey | null;
  /** Empty if the transaction was aborted. */
  readonly parts: readonly TransactionPart[];
  readonly redoAnswer?: string;
  readonly isFinished: boolean;
}

/** The effect of one command. */
export interface DecisionChanges extends Omit<SettleCommand, 'kind'> {
  readonly added: readonly TransactionDecision[];
}

/** The state as JSON, for snapshots. */
export interface StoredDecisions {
  /** The log index of the last command. */
  readonly index: number;
  /** The highest log index of a decision that was forgotten, that is, deleted from this state. */
  readonly forgotten: number;
  readonly decisions: readonly TransactionDecision[];
}

export const noDecisions: StoredDecisions = { index: 0, forgotten: 0, decisions: [] };

/**
 * The limit on the total size of the write sets. Each Raft member keeps them in memory, and a snapshot has them all.
 * Far below this limit, replicators begin to forget write sets sooner. So the limit is only reached if replicators
 * cannot do that, or if the transactions are very large.
 */
export const writeSetBytesMax = 128 << 20;

export const bytesOfParts = (parts: readonly TransactionPart[]): number =>
  parts.flatMap(({ states }) => states).reduce((sum, { length }) => sum + length, 0);

export class TransactionDecisions {
  #bytes: number;
  #index: number;
  #forgotten: number;
  readonly #byId: Map<string, TransactionDecision>;

  constructor({ index, forgotten, decisions }: StoredDecisions = noDecisions) {
    this.#bytes = bytesOfParts(decisions.flatMap(({ parts }) => parts));
    this.#index = index;
    this.#forgotten = forgotten;
    this.#byId = new Map(decisions.map((decision) => [decision.id, decision]));
  }

  get index(): number {
    return this.#index;
  }

  get stored(): StoredDecisions {
    return { index: this.#index, forgotten: this.#forgotten, decisions: [...this.#byId.values()] };
  }

  apply(command: TransactionCommand, index: number, cluster: MachineState): DecisionChanges {
    this.#index = index;
    if (command.kind === 'settle-transactions') return this.#settle(command);
    const added = this.#byId.has(command.id) ? [] : [this.#decisionOf(command, index, cluster)];
    for (const decision of added) {
      this.#byId.set(decision.id, decision);
      this.#bytes += bytesOfParts(decision.parts);
    }
    return { added, finished: [], forgotten: [] };
  }

  #decisionOf(
    command: CommitCommand | AbortCommand,
    index: number,
    cluster: MachineState,
  ): TransactionDecision {
    const common = { id: command.id, index, isFinished: false };
    const reason = command.kind === 'abort-transaction' ? command.reason : this.#obstacle(command, cluster);
    if (command.kind === 'abort-transaction' || reason !== null)
      return { ...common, isCommitted: false, reason, key: null, parts: [] };
    const { key, parts, redoAnswer } = command;
    return { ...common, isCommitted: true, reason, key, parts, ...(redoAnswer && { redoAnswer }) };
  }

  /** Why the transaction must not commit at this place in the log. */
  #obstacle(
    { basedOn, parts, leases: needed }: CommitCommand,
    { topology, leases }: MachineState,
  ): string | null {
    // An abort of this transaction may be among the forgotten decisions.
    if (basedOn < this.#forgotten) return 'the request to commit reached the log too late';
    if (this.#bytes + bytesOfParts(parts) > writeSetBytesMax)
      return 'the log is full of the write sets of recent transactions';
    for (const { node: name, origin } of parts) {
      const node = nodeNamed(topology, name);
      if (node === undefined || node.change === 'lost') return `node ${name} was removed`;
      if (node.number > origin) return `node ${name} has failed over, or was restored`;
    }
    for (const required of needed) {
      const lease = leases.leases.get(required.resource);
      if ('epoch' in required) {
        if (lease?.epoch !== required.epoch) return notHeldText(required, lease);
      } else if (lease?.holder !== required.holder || lease.generation?.epoch !== required.generation)
        return `node ${required.holder} no longer writes ${required.resource}`;
    }
    return null;
  }

  #settle({ finished, forgotten }: SettleCommand): DecisionChanges {
    for (const id of finished) {
      const decision = this.#byId.get(id);
      if (decision !== undefined) this.#byId.set(id, { ...decision, isFinished: true });
    }
    for (const id of forgotten) {
      this.#forgotten = Math.max(this.#forgotten, this.#byId.get(id)?.index ?? 0);
      this.#bytes -= bytesOfParts(this.#byId.get(id)?.parts ?? []);
      this.#byId.delete(id);
    }
    return { added: [], finished, forgotten };
  }
}
