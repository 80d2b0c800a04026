/**
 * The port for transactions (port.ts and two-phase/port.ts) with a node in memory (memory-node.testing.ts).
 * The caller provides the network.
 */
import {
  decisionsPerPage,
  type Decided,
  type DecisionReplica,
  type Ending,
  type Holdings,
  type WantedDecisions,
} from '#core/two-phase/port.ts';
import { bytesOfParts } from '#core/topology/transaction-state.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import {
  groupText,
  neededGroupsSetting,
  shardLease,
  shardLeasesOf,
  transactionGroup,
} from '#core/tables/writers.ts';
import type { WriteChange } from '#core/model/changes/change.ts';
import { dotText, type HlcValue } from '#core/model/clocks/dot.ts';
import { hlcMs } from '#core/model/clocks/hlc.ts';
import type { Operations } from '#core/model/crdt/operation.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, randomId, setTimer } from '#core/platform/runtime.ts';
import { deadlineIn, within } from '#core/postgres/deadline.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import type { CommitProgress } from '#core/postgres/transaction.pg.ts';
import type { ExpectedTopology } from '#core/quorum/replica/expected-topology.ts';
import { versionMismatch } from '#core/quorum/replica/if-match.ts';
import { keyName, type Row, withGeneration } from '#core/quorum/replica/memory-store.testing.ts';
import {
  assertTopology,
  columnsOf,
  dotColumns,
  patchedRow,
  rowsOf,
  type Link,
} from '#core/quorum/replica/memory.testing.ts';
import type { StoredRow } from '#core/quorum/replica/port.ts';
import {
  patchesRow,
  type KeyItem,
  type PatchItem,
  type RequestIdentity,
  type WriteItem,
  type WrittenKey,
} from '#core/quorum/replica/writes.ts';
import {
  markerLock,
  partsOf,
  refusal,
  requestLock,
  type MemoryNode,
  type ServerTransaction,
} from './memory-node.testing.ts';
import type {
  Finding,
  HeldLease,
  Marker,
  NodeTransaction,
  TransactionLimits,
  TransactionReplica,
} from './port.ts';

const pollMs = 10;
const lockWaitMs = 100;

export const memoryTransactions = (node: MemoryNode, link: Link): TransactionReplica => ({
  begin: (limits, signal) => Promise.resolve(new MemoryTransaction(node, link, limits, signal)),
  readLeases: (collection, deadline) =>
    link.call(deadline, () => {
      const group = transactionGroup(collection);
      const { index, topology, leases } = node.log;
      const needed = topology.settings.get(neededGroupsSetting)?.value as string[] | undefined;
      return {
        index,
        isNeeded: needed?.includes(groupText(group)) ?? null,
        leases: [...leases.values()]
          .filter(({ resource }) => resource.startsWith(shardLeasesOf(group)))
          .map((lease) => ({ ...lease, isOpen: node.opened.get(lease.resource) === lease.epoch })),
      };
    }),
  readMarkers: (uuid, deadline) => link.call(deadline, () => node.answersOf(uuid)),
  block: ({ uuid }, deadline) => link.call(deadline, () => block(node, uuid)),
  endAttempt: (abort, deadline) =>
    link.call(deadline, () =>
      node.locking([requestLock(abort.request)], lockWaitMs, () => {
        const records = node.recordsOf(abort.request);
        if (!records.some(({ kind }) => kind === 'commit') && node.store.keep(abort) === abort)
          node.store.log.push(abort);
        return records;
      }),
    ),
});

async function block(node: MemoryNode, uuid: string): Promise<Finding> {
  const known = (): Finding | undefined => {
    const decision = node.decisionOf(uuid);
    if (node.answersOf(uuid).length > 0) return 'committed';
    return decision && (decision.isCommitted ? 'committed' : 'aborted');
  };
  const mark = (): Finding => {
    const name = `${uuid} ${node.store.name}`;
    if (!node.markers.has(name)) node.markers.set(name, 'blocked');
    return known() ?? (node.store.isConfirmed ? 'never' : 'open');
  };
  return (
    known() ??
    node.locking([markerLock(uuid)], lockWaitMs, mark).catch((cause: unknown) => {
      if (!hasCondition(cause, 'lock_not_available')) throw cause;
      return 'open';
    })
  );
}

export const memoryDecisions = (node: MemoryNode, link: Link): DecisionReplica => ({
  decide: (command, waitMs, deadline) =>
    link.call(deadline, async () => {
      node.propose(command);
      const decision = await until(() => node.decisionOf(command.id) ?? null, {
        everyMs: pollMs,
        withinMs: waitMs,
      });
      return decision && { isCommitted: decision.isCommitted, reason: decision.reason, leader: null };
    }),
  propose: (command, deadline) => link.call(deadline, () => node.propose(command)),
  endPrepared: ({ id }, how, deadline) => link.call(deadline, () => node.endPrepared(id, how)),
  readOverview: (deadline) =>
    link.call(deadline, () => ({
      index: node.log.decisionIndex,
      hasDecisions: node.log.decisions.length > 0,
      takesProposals: true,
      prepared: node.prepared.map(({ marker, preparedAtMs }) => ({
        id: marker!.uuid,
        node: node.store.name,
        ageMs: monotonicMs() - preparedAtMs,
      })),
    })),
  readEvidence: (ids, deadline) =>
    link.call(deadline, () =>
      ids.map((id) => {
        const decision = node.decisionOf(id);
        const seen = decision && { ...decision, ageMs: monotonicMs() - node.times.get(id)!.storedMs };
        return { id, hasMarker: node.answersOf(id).length > 0, decision: seen ?? null };
      }),
    ),
  readHoldings: (ids, deadline) => link.call(deadline, () => holdingsOf(node, ids)),
  readPlacement: (deadline) => link.call(deadline, () => node.log.topology),
  readDecisions: (wanted, deadline) => link.call(deadline, () => decisionsOf(node, wanted)),
  readWriteSet: (part, deadline) => link.call(deadline, () => node.writeSetOf(part)),
  readWriteSetBytes: (deadline) =>
    link.call(deadline, () => bytesOfParts(node.log.decisions.flatMap(({ parts }) => parts))),
  emitEvents: (_events, deadline) => link.call(deadline, () => undefined),
});

function holdingsOf(node: MemoryNode, ids: readonly string[]): Holdings {
  const { number, isConfirmed, log, tables, nodeNames } = node.store;
  const traces = new Map(
    ids.flatMap((id) => nodeNames.map((name) => [id + name, node.traceOf(id, name)] as const)),
  );
  return {
    number,
    isConfirmed,
    position: log.length,
    applied: Object.fromEntries(tables.applied),
    parked: [],
    traceOf: (part) => traces.get(part.id + part.node) ?? 'none',
  };
}

function decisionsOf(node: MemoryNode, { afterIndex, expiredIndex, reached }: WantedDecisions): Decided[] {
  const all = node.log.decisions.map((decision): Decided => {
    const { id, index } = decision;
    const { storedMs, finishedIndex = null } = node.times.get(id)!;
    return { id, index, ageMs: monotonicMs() - storedMs, finishedIndex, parts: partsOf(decision) };
  });
  const isDue = (decision: Decided): boolean =>
    decision.finishedIndex === null ||
    (decision.finishedIndex <= expiredIndex && decision.parts.every((part) => reached.includes(part.node)));
  return all.filter((decision) => decision.index > afterIndex && isDue(decision)).slice(0, decisionsPerPage);
}

const hasNoFilters = (): Promise<never> =>
  Promise.reject(new PgquorumError('not_supported', 'a node in memory has no filters'));

class MemoryTransaction implements NodeTransaction {
  isLost = false;
  readonly find = hasNoFilters;
  readonly passes = hasNoFilters;
  readonly deletePassing = hasNoFilters;
  readonly #node: MemoryNode;
  readonly #link: Link;
  readonly #limits: TransactionLimits;
  readonly #signal: AbortSignal;
  readonly #request: RequestIdentity;
  /** Undefined until the first call has reached the node. */
  #server: ServerTransaction | undefined;
  #hasFailed = false;
  #timestampMs = Infinity;
  #notBeforeMs = 0;
  #last: Promise<unknown> = Promise.resolve();

  constructor(node: MemoryNode, link: Link, limits: TransactionLimits, signal: AbortSignal) {
    this.#node = node;
    this.#link = link;
    this.#limits = limits;
    this.#signal = signal;
    this.#request = { id: limits.request ?? randomId(), bodyHash: null };
  }

  /** Sends a call after the earlier ones. If its answer does not arrive, the connection is lost. */
  #send<T>(work: () => T | Promise<T>, progress?: CommitProgress): Promise<T> {
    const answer = async (): Promise<{ done: T } | { cause: unknown }> => {
      try {
        return { done: await work() };
      } catch (cause) {
        return { cause };
      }
    };
    const call = async (): Promise<T> => {
      if (this.isLost) throw refusal('admin_shutdown', 'the connection was lost');
      const deadline = deadlineIn(3_600_000, this.#signal);
      const sent = this.#link.call(deadline, answer, () => progress && (progress.commitSent = true));
      const found = await within(deadline, sent).catch((cause: unknown) => {
        this.isLost = true;
        // Tries to roll back. If this call does not reach the node either, the timeout ends the transaction.
        this.#link.call(deadlineIn(1000), () => this.#rollBack()).catch(() => undefined);
        throw cause;
      });
      if ('done' in found) return found.done;
      if (progress !== undefined) progress.commitSent = false;
      throw found.cause;
    };
    const result = this.#last.then(call);
    this.#last = result.catch(() => undefined); // its caller gets the error
    return result;
  }

  /** Runs a statement in the transaction. As in Postgres, a failure releases the locks at once. */
  #run<T>(work: (server: ServerTransaction) => T | Promise<T>, progress?: CommitProgress): Promise<T> {
    return this.#send(async () => {
      if (this.#server === undefined) {
        this.#server = this.#node.begin();
        setTimer(() => this.#rollBack(), this.#limits.timeoutMs).unref();
      }
      if (this.#hasFailed) throw refusal('in_failed_sql_transaction', 'an earlier statement has failed');
      if (this.#server.state !== 'open')
        throw refusal('admin_shutdown', 'the node has ended the transaction');
      try {
        return await work(this.#server);
      } catch (cause) {
        this.#hasFailed = true;
        this.#rollBack();
        throw cause;
      }
    }, progress);
  }

  /** Runs a statement that locks keys, and sees the writes of the transaction. */
  #locking<T>(
    { name }: CollectionRow,
    ids: readonly string[],
    work: (server: ServerTransaction) => T,
  ): Promise<T> {
    return this.#run(async (server) => {
      const names = ids.map((id) => keyName(name, id));
      await this.#node.lock(server, names, this.#limits.lockTimeoutMs);
      return this.#node.store.uncommitted(server.keys, () => work(server));
    });
  }

  #rollBack(): void {
    if (this.#server?.state === 'open') this.#node.end(this.#server, 'rollback');
  }

  allowsPrepared(): Promise<boolean> {
    return Promise.resolve(true);
  }

  enter(
    collection: CollectionRow,
    added: readonly ShardNumber[],
    expected: readonly ExpectedTopology[],
  ): Promise<unknown> {
    return this.#run(() => {
      for (const topology of expected) assertTopology(this.#node.store, topology, collection);
      if (added.length > 0 && collection.map !== undefined)
        this.#node.checkSettled(collection.name, added, collection.definition.replicationFactor === 1);
    });
  }

  useLeases(
    collection: CollectionRow,
    shards: readonly ShardNumber[],
    leases: readonly HeldLease[],
  ): Promise<unknown> {
    const node = this.#node;
    return this.#run((server) => {
      for (const { shard, generation } of leases) {
        const resource = shardLease(transactionGroup(collection), shard);
        const lease = node.log.leases.get(resource);
        if (node.closedGates.has(resource))
          throw refusal('transaction_unsettled', 'the transactions are moving');
        if (lease?.generation?.epoch !== generation || node.opened.get(resource) !== lease.epoch)
          throw refusal('writer_elsewhere', `node ${node.store.name} does not hold ${resource}`);
        server.gates.add(resource);
      }
      node.checkSettled(collection.name, shards, true);
    });
  }

  useTimestamp(hlc: HlcValue): Promise<unknown> {
    return this.#run(() => (this.#timestampMs = hlcMs(hlc)));
  }

  raiseTimestamp(notBeforeMs: number): Promise<unknown> {
    return this.#run(() => (this.#notBeforeMs = notBeforeMs));
  }

  /** Writes a row with the timestamp of the transaction. */
  #write(collection: CollectionRow, item: KeyItem, row: Row): WriteChange {
    const { store } = this.#node;
    this.#timestampMs = Math.min(this.#timestampMs, store.nowMs);
    return store.write(collection, item, row, this.#request, Math.max(this.#timestampMs, this.#notBeforeMs));
  }

  upsert(collection: CollectionRow, items: readonly WriteItem[], onlyNew: boolean): Promise<WrittenKey[]> {
    return this.#writeRows(collection, items, ({ metadata }, old) =>
      onlyNew && old !== null ? undefined : (metadata ?? old ?? '{}'),
    );
  }

  delete(collection: CollectionRow, items: readonly KeyItem[]): Promise<WrittenKey[]> {
    return this.#writeRows(collection, items, () => null);
  }

  /** If `rowOf` returns undefined, the key stays as it is. */
  #writeRows<T extends KeyItem>(
    collection: CollectionRow,
    items: readonly T[],
    rowOf: (item: T, old: Row) => Row | undefined,
  ): Promise<WrittenKey[]> {
    const { store } = this.#node;
    const { name } = collection;
    const write = (server: ServerTransaction, item: T): WrittenKey[] => {
      const { id, shard } = item;
      const { winner } = store.key(name, id);
      const old = winner?.row ?? null;
      const row = rowOf(item, winner?.row ?? null);
      if (row === undefined) return [{ id, ...columnsOf(winner!.version), own: false, deleted: false }];
      if (old === null && row === null) return [];
      server.written.set(keyName(name, id), { id, shard, collection: name });
      const { version } = this.#write(collection, item, row);
      return [{ id, ...columnsOf(version), own: true, deleted: row === null }];
    };
    const ids = items.map(({ id }) => id);
    return this.#locking(collection, ids, (server) => items.flatMap((item) => write(server, item)));
  }

  patch(
    collection: CollectionRow,
    item: PatchItem,
    request: RequestIdentity,
  ): ReturnType<NodeTransaction['patch']> {
    const { store } = this.#node;
    const { name } = collection;
    const { id, shard, ifMatch, metadata, operations } = item;
    return this.#locking(collection, [id], (server) => {
      const { winner } = store.key(name, id);
      if (winner?.row == null) throw new PgquorumError('vector_not_found', `vector ${JSON.stringify(id)}`);
      if (ifMatch !== null && ifMatch !== dotText(winner.version.dot))
        throw versionMismatch(columnsOf(winner.version));
      server.written.set(keyName(name, id), { id, shard, collection: name });
      if (patchesRow(item)) this.#write(collection, item, patchedRow(winner.row, metadata));
      const dot =
        operations === null
          ? null
          : store.operate(collection, item, JSON.parse(operations) as Operations, request);
      return { version: columnsOf(store.key(name, id).winner!.version), operation: dot && dotColumns(dot) };
    });
  }

  read(collection: CollectionRow, ids: readonly string[]): Promise<ReadonlyMap<string, StoredRow>> {
    return this.#locking(collection, [], () => this.#rowsOf(collection, ids));
  }

  lock(collection: CollectionRow, ids: readonly string[]): Promise<ReadonlyMap<string, StoredRow>> {
    return this.#locking(collection, ids, () => this.#rowsOf(collection, ids));
  }

  #rowsOf(collection: CollectionRow, ids: readonly string[]): Map<string, StoredRow> {
    return rowsOf(
      this.#node.store,
      collection,
      ids.map((id) => ({ id })),
    );
  }

  readTriggeredKeys(): Promise<never[]> {
    return Promise.resolve([]);
  }

  readStates(
    collection: CollectionRow,
    ids: readonly string[],
  ): Promise<ReadonlyMap<string, WriteChange> | null> {
    const { store } = this.#node;
    const { name } = collection;
    return this.#locking(collection, [], ({ written }) =>
      store.isConfirmed
        ? new Map(ids.map((id) => [id, store.state(name, written.get(keyName(name, id))!)!]))
        : null,
    );
  }

  ping(): Promise<unknown> {
    return this.#run(() => undefined);
  }

  commit(marker: Marker, progress: CommitProgress): Promise<unknown> {
    return this.#run(async (server) => {
      await this.#mark(server, marker);
      this.#node.end(server, 'commit');
    }, progress);
  }

  mark(marker: Marker): Promise<number> {
    return this.#run((server) => this.#mark(server, marker));
  }

  /** Writes the transaction's marker. No simulated caller passes a lease, so `fence` is not checked. */
  async #mark(
    server: ServerTransaction,
    { uuid, answer, confirmedAs, record, epochs }: Marker,
  ): Promise<number> {
    const node = this.#node;
    const { store } = node;
    await node.lock(
      server,
      [markerLock(uuid), ...(record === null ? [] : [requestLock(record.request)])],
      this.#limits.lockTimeoutMs,
    );
    const isTaken = node
      .recordsOf(record?.request ?? '')
      .some(({ kind, name }) => kind === 'commit' || (kind === 'abort' && name === uuid));
    if (isTaken || node.markers.has(`${uuid} ${store.name}`) || (confirmedAs !== null && !store.isConfirmed))
      throw refusal(
        'transaction_unsettled',
        'the key is taken, the transaction has ended, or the node is not confirmed',
      );
    for (const { collection, ids, generation } of epochs)
      for (const name of ids.map((id) => keyName(collection.name, id)))
        server.keys.set(name, withGeneration(server.keys.get(name)!, generation));
    server.marker = { uuid, answer };
    server.record = record && {
      request: record.request,
      bodyHash: record.bodyHash,
      kind: 'commit',
      name: record.hasTwoPhases ? `${uuid} ${store.name}` : uuid,
      content: record.content,
      atMs: Math.floor(store.nowMs),
    };
    return node.log.decisionIndex;
  }

  prepare(): Promise<void> {
    return this.#run((server) => {
      server.state = 'prepared';
      server.preparedAtMs = monotonicMs();
      this.#node.store.flush();
    });
  }

  endPrepared(uuid: string, how: Ending): Promise<boolean> {
    return this.#send(() => this.#node.endPrepared(uuid, how));
  }

  end(): Promise<unknown> {
    return this.#send(() => this.#rollBack()).catch((cause: unknown) => cause);
  }
}
