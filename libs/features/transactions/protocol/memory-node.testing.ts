/**
 * The transactions of one node in memory, for memory.testing.ts: locks, prepared parts, markers, and the node's copy of
 * the Raft log. It follows the functions of migrations/000014_transactions.sql. It does not detect deadlocks, so only
 * the lock timeout ends them.
 */
import type { Lease } from '#core/topology/lease-state.ts';
import { livenessNamed, type Topology } from '#core/topology/topology.ts';
import type { TransactionCommand, TransactionDecision } from '#core/topology/transaction-state.ts';
import type { Ending, WriteSet } from '#core/two-phase/port.ts';
import type { DecidedPart, Share, Trace } from '#core/two-phase/part-progress.ts';
import { statesOf } from '#core/two-phase/write-set.ts';
import type { RequestRecord } from '#core/model/changes/change.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { sqlState, type Condition } from '#core/postgres/sqlstate.ts';
import { keyName, type MemoryStore, type StoredKey } from '#core/quorum/replica/memory-store.testing.ts';
import { lockPollMs } from '#core/quorum/replica/memory.testing.ts';
import type { KeyItem } from '#core/quorum/replica/writes.ts';

/** The state of the Raft log at one index. */
export interface LogState {
  readonly index: number;
  readonly topology: Topology;
  /** By resource. */
  readonly leases: ReadonlyMap<string, Lease>;
  /** The index of the last command about transactions. */
  readonly decisionIndex: number;
  readonly decisions: readonly TransactionDecision[];
}

/** The state of a transaction on the database server. */
export class ServerTransaction {
  state: 'open' | 'prepared' | 'ended' = 'open';
  preparedAtMs = 0;
  readonly keys = new Map<string, StoredKey>();
  /** By `keyName`. */
  readonly written = new Map<string, KeyItem & { readonly collection: string }>();
  /** The resource names of the transaction leases whose gates this transaction has passed. */
  readonly gates = new Set<string>();
  marker: { readonly uuid: string; readonly answer: string } | null = null;
  record: RequestRecord | null = null;
}

/** An error as Postgres would raise it. */
export const refusal = (condition: Condition, message: string): Error =>
  Object.assign(new Error(message), { code: sqlState(condition) });

export const requestLock = (request: string): string => keyName('', request);
export const markerLock = (uuid: string): string => keyName('', `marker ${uuid}`);

const redoLockMs = 500;

export class MemoryNode {
  readonly store: MemoryStore;
  /** Gives a command to the Raft log, which may lose it. */
  readonly propose: (command: TransactionCommand) => void;
  log: LogState;
  /** For each decision: when this node stored it, and at which index it learned that it is finished. */
  readonly times = new Map<string, { readonly storedMs: number; finishedIndex?: number }>();
  /** By `<uuid> <node of the part>`. `blocked` is a marker that is not committed. */
  readonly markers = new Map<
    string,
    'blocked' | { readonly answer: string | null; readonly isRedo?: true }
  >();
  /** The epochs of the transaction leases that the node has opened, by resource. */
  readonly opened = new Map<string, number>();
  readonly closedGates = new Set<string>();
  readonly transactions = new Set<ServerTransaction>();

  constructor(store: MemoryStore, log: LogState, propose: (command: TransactionCommand) => void) {
    this.store = store;
    this.log = log;
    this.propose = propose;
  }

  follow(log: LogState): void {
    this.log = log;
    for (const { id, isFinished } of log.decisions) {
      if (!this.times.has(id)) this.times.set(id, { storedMs: monotonicMs() });
      if (isFinished) this.times.get(id)!.finishedIndex ??= log.decisionIndex;
    }
  }

  /** Only prepared transactions survive a crash. */
  crash(): void {
    this.store.crash();
    this.opened.clear();
    for (const transaction of this.transactions)
      if (transaction.state === 'open') this.end(transaction, 'rollback');
  }

  begin(): ServerTransaction {
    const transaction = new ServerTransaction();
    this.transactions.add(transaction);
    return transaction;
  }

  /** Takes the locks in the order of their names. */
  async lock(holder: ServerTransaction, names: readonly string[], withinMs: number): Promise<void> {
    const { locks } = this.store;
    for (const name of names.toSorted()) {
      const isTaken = (): boolean => {
        if (holder.state !== 'open') throw refusal('admin_shutdown', 'the transaction has ended');
        return (locks.get(name) ?? holder) === holder && Boolean(locks.set(name, holder));
      };
      if (!(await until(isTaken, { everyMs: lockPollMs, withinMs })))
        throw refusal('lock_not_available', 'another transaction has the lock');
    }
    if (holder.state !== 'open') throw refusal('admin_shutdown', 'the transaction has ended');
  }

  /** Runs `work` in a short transaction of its own, which has these locks. */
  async locking<T>(names: readonly string[], withinMs: number, work: () => T): Promise<T> {
    const transaction = this.begin();
    try {
      await this.lock(transaction, names, withinMs);
      return this.store.commit(work);
    } finally {
      this.end(transaction, 'rollback');
    }
  }

  end(transaction: ServerTransaction, how: Ending): void {
    const { store } = this;
    const { keys, written, marker, record } = transaction;
    if (how === 'commit') {
      store.commit((changes) => {
        for (const [name, key] of keys) store.tables.keys.set(name, key);
        for (const item of written.values())
          changes.push({ ...store.state(item.collection, item)!, requests: [] });
        if (record !== null) store.keep(record);
      });
      if (record !== null) store.log.push(record);
      this.markers.set(`${marker!.uuid} ${store.name}`, { answer: marker!.answer });
    }
    transaction.state = 'ended';
    this.transactions.delete(transaction);
    for (const [name, holder] of store.locks) if (holder === transaction) store.locks.delete(name);
  }

  get prepared(): ServerTransaction[] {
    return [...this.transactions].filter(({ state }) => state === 'prepared');
  }

  endPrepared(uuid: string, how: Ending): boolean {
    const found = this.prepared.find(({ marker }) => marker!.uuid === uuid);
    if (found !== undefined) this.end(found, how);
    return found !== undefined;
  }

  /** The answers in the committed markers of a transaction. */
  answersOf(uuid: string): (string | null)[] {
    return this.store.nodeNames.flatMap((node) => {
      const marker = this.markers.get(`${uuid} ${node}`);
      return typeof marker === 'object' ? [marker.answer] : [];
    });
  }

  traceOf(id: string, node: string): Trace {
    const marker = this.markers.get(`${id} ${node}`);
    if (typeof marker === 'object') return marker.isRedo ? 'redone' : 'committed';
    return node === this.store.name && this.prepared.some((transaction) => transaction.marker!.uuid === id)
      ? 'prepared'
      : 'none';
  }

  recordsOf(request: string): RequestRecord[] {
    return [...this.store.tables.records.values()].filter((record) => record.request === request);
  }

  decisionOf(id: string): TransactionDecision | undefined {
    return this.log.decisions.find((decision) => decision.id === id);
  }

  /** The committed parts of other nodes that are not finished, and have no marker here. */
  get lackingParts(): DecidedPart[] {
    return this.log.decisions
      .flatMap(partsOf)
      .filter(
        ({ id, node, isFinished }) =>
          !isFinished && node !== this.store.name && this.traceOf(id, node) === 'none',
      );
  }

  /** Does the same as pgquorum.check_settled. */
  checkSettled(collection: string, shards: readonly number[], isOnlyWriter: boolean): void {
    const isInTheWay = ({ node, collections }: DecidedPart): boolean =>
      (isOnlyWriter || (livenessNamed(this.log.topology, node)?.state ?? 'up') !== 'up') &&
      collections.some(
        (written) =>
          written.collection === collection && written.shards.some((shard) => shards.includes(shard)),
      );
    if (!this.store.isConfirmed || this.lackingParts.some(isInTheWay))
      throw refusal(
        'transaction_unsettled',
        `node ${this.store.name} may still lack a committed transaction`,
      );
  }

  writeSetOf(part: DecidedPart): WriteSet | null {
    const decision = this.decisionOf(part.id);
    if (decision === undefined) return null;
    const states = decision.parts.filter(({ node }) => node === part.node).flatMap(statesOf);
    return {
      part,
      states,
      request: null,
      bodyHash: null,
      redoAnswer: decision.redoAnswer ?? null,
      ...decision.key,
    };
  }

  redo(
    { part, states, request, bodyHash, redoAnswer = null }: WriteSet,
    shares: readonly Share[],
  ): Promise<void> {
    const own = states.filter((state) =>
      shares.some(
        ({ collection, shards }) => collection === state.collection && shards.includes(state.shard),
      ),
    );
    const names = own.map(({ collection, key }) => keyName(collection, key[0]!));
    return this.locking(names, redoLockMs, () => {
      for (const state of own) this.store.merge(state);
      if (this.traceOf(part.id, part.node) === 'none')
        this.markers.set(`${part.id} ${part.node}`, { answer: redoAnswer, isRedo: true });
      if (request !== null)
        this.store.keep({
          request,
          bodyHash: bodyHash!,
          kind: 'commit',
          name: `${part.id} redo`,
          content: redoAnswer,
          atMs: null,
        });
    });
  }
}

export const partsOf = ({ id, parts, isFinished }: TransactionDecision): DecidedPart[] =>
  [...Map.groupBy(parts, ({ node }) => node)].map(([node, nodeParts]) => ({
    id,
    node,
    isFinished,
    origin: nodeParts[0]!.origin,
    collections: nodeParts.map(({ collection, shards }) => ({ collection, shards })),
  }));
