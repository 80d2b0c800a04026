/**
 * One open transaction: it sends each operation to the nodes of its shards (choose-nodes.ts), and collects the results.
 * commit.ts ends it. Only one call may run at a time.
 *
 * From its first locking read at QUORUM or ALL, a transaction is **fenced**: it uses a shard with several replicas only
 * on the node that holds the shard's lease, and commits only while that node still holds the lease.
 */
import { createHash } from 'node:crypto';
import type { RoutedNode } from '#core/nodes/index.ts';
import type { LeaseReader } from '#core/leases/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { shardOf, shardsFrom } from '#core/model/placement/partitioning.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { versionView } from '#core/model/versioning/version-view.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError, unreachable } from '#core/platform/errors/error.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import { clearTimer, jittered, setTimer } from '#core/platform/runtime.ts';
import { isConnectionError, isKind } from '#core/postgres/classify.ts';
import { timeOver, deadlineIn, isOver, remainingMs, type Deadline } from '#core/postgres/deadline.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { sessionTimeoutMs } from '#core/postgres/timeouts.ts';
import {
  catchUpAll,
  expectInTransaction,
  keysBehind,
  needsCatchUp,
  noDemand,
  patchesRow,
  resultOf,
  type KeyItem,
  type LevelContext,
  type QuorumReplicator,
  type RequestIdentity,
  type Router,
  type StoredRow,
} from '#core/quorum/index.ts';
import type { Filter } from '#core/rows/index.ts';
import type { NodeChooser, ShardOf } from './choose-nodes.ts';
import { aborted, abortReasonOf, failureOf, preparingDisabled } from './errors.ts';
import type { Holder, LeaseHolders } from './lease-holders.ts';
import {
  headOf,
  inOperation,
  isWrite,
  needsLock,
  onShard,
  parseOperation,
  type Operation,
  type OperationResult,
  type TransactionVector,
} from './operations.ts';
import { Participant, type Versioned } from './participant.ts';
import { PatchClaims } from './patch-claims.ts';
import type { TransactionReplicas } from './port.ts';

export type TransactionSettings = Pick<
  Settings,
  | 'consistencyLevel'
  | 'failureTimeoutMs'
  | 'openTransactionsMax'
  | 'transactionLockTimeoutMs'
  | 'wholeTransactionBytesMax'
>;

/** The parts that all transactions of a process share. */
export interface TransactionParts {
  readonly settings: TransactionSettings;
  readonly router: Router;
  readonly replicator: QuorumReplicator;
  readonly replicas: TransactionReplicas;
  readonly leases: Pick<LeaseReader, 'read'>;
  readonly chooser: NodeChooser;
  readonly holders: LeaseHolders;
}

export interface TransactionPlan {
  /** Undefined: each collection uses its own level. */
  readonly level: Consistency | undefined;
  readonly tenant: string | null;
  /** The end of the whole transaction. */
  readonly deadline: Deadline;
  /** Set if the transaction is sent in a single request. `request` is null without an idempotency key. */
  readonly whole?: { readonly request: string | null; readonly mayCount?: boolean };
}

/** One node's share of an operation. */
interface Step {
  readonly at: number;
  readonly operation: Operation;
  readonly shards: readonly ShardNumber[];
}

/** The overhead that each row adds to the size of a transaction. Replication counts the same overhead. */
const rowBytes = 200;

const placeOf = ({ collection, shard }: ShardOf): string => `${collection.name} ${shard}`;

const inShards = <T extends KeyItem>(items: readonly T[], shards: readonly ShardNumber[]): T[] =>
  items.filter(({ shard }) => shards.includes(shard));

export const levelOf = (
  { definition }: CollectionRow,
  level: Consistency | undefined,
  settings: TransactionSettings,
) => level ?? definition.consistency ?? settings.consistencyLevel;

export const hasSeveralReplicas = ({ definition }: CollectionRow, { nodes }: Router): boolean =>
  (definition.replicationFactor ?? nodes.full.length) > 1;

/** The most that one request may read, in bytes of text. Parsing and serializing the rows blocks all other requests. */
const readBytesMax = 8 * 1024 * 1024;

export class Transaction {
  readonly #parts: TransactionParts;
  readonly #plan: TransactionPlan;
  readonly #participants = new Map<RoutedNode, Participant>();
  /** The transaction keeps the shard maps that it has seen first. A node refuses them if they are out of date. */
  readonly #collections = new Map<string, CollectionRow>();
  /** The node that the transaction uses for each shard, and (below) the shard's lease holder. Keys: see `placeOf`. */
  readonly #places = new Map<string, RoutedNode>();
  readonly #holders = new Map<string, Holder>();
  readonly #cut = new AbortController();
  /** The lock timeout has a random part, so that two transactions in a deadlock between nodes do not both time out. */
  readonly #lockTimeoutMs: number;
  #bytes = 0;
  #isFenced = false;
  #readBytes = 0;

  constructor(parts: TransactionParts, plan: TransactionPlan) {
    this.#parts = parts;
    this.#plan = plan;
    const { transactionLockTimeoutMs: ms } = parts.settings;
    this.#lockTimeoutMs = Math.ceil(ms + jittered(ms / 4));
  }

  get isFenced(): boolean {
    return this.#isFenced;
  }

  get participants(): Participant[] {
    return this.#parts.chooser
      .inOrder(this.#participants.keys())
      .map((node) => this.#participants.get(node)!);
  }

  /** Runs the operations in their order on each node. If one fails, the transaction is rolled back. */
  async execute(
    rawOperations: readonly unknown[],
    deadline: Deadline,
    shard?: number,
  ): Promise<OperationResult[]> {
    this.#readBytes = 0;
    const where: { at?: number | undefined; node?: string; collection?: string } = {};
    try {
      return await this.until(deadline, async () => {
        const operations: Operation[] = [];
        for (const [at, rawOperation] of rawOperations.entries()) {
          where.at = at;
          operations.push(onShard(await this.#parse(rawOperation, deadline), shard));
        }
        where.at = undefined;
        const steps = await this.#assign(operations, deadline);
        const results = operations.map(({ kind }): OperationResult => emptyResult(kind));
        for (const node of this.#parts.chooser.inOrder(steps.keys())) {
          Object.assign(where, { at: undefined, node: node.name, collection: undefined });
          await this.#catchUpSteps(node, steps.get(node)!, deadline);
          for (const step of steps.get(node)!) {
            Object.assign(where, {
              at: step.at,
              node: node.name,
              collection: step.operation.collection.name,
            });
            results[step.at] = joined(results[step.at]!, await this.#run(node, step, deadline));
          }
        }
        return results.map((result, at) => inGivenOrder(result, operations[at]!));
      });
    } catch (cause) {
      const failure = await this.fail(cause, deadline, where);
      const isOwn = where.at !== undefined && abortReasonOf(failure) === undefined;
      throw this.#plan.whole !== undefined && isOwn ? inOperation(failure, where.at!) : failure;
    }
  }

  /** Runs `work`, and cuts all connections if it is still running at the deadline. */
  async until<T>(deadline: Deadline, work: () => Promise<T>): Promise<T> {
    if (isOver(deadline)) throw timeOver(deadline);
    const cut = (): void => this.cut();
    const timer = setTimer(cut, remainingMs(deadline));
    deadline.signal?.addEventListener('abort', cut, { once: true });
    try {
      return await work();
    } finally {
      clearTimer(timer);
      deadline.signal?.removeEventListener('abort', cut);
    }
  }

  /**
   * Cuts all connections of the transaction, so that a running call fails. The servers roll back what is not prepared.
   */
  cut(): void {
    this.#cut.abort();
  }

  /** Ends the transaction after a failure. Returns the error for the caller. */
  async fail(
    cause: unknown,
    deadline: Deadline,
    where: Parameters<typeof failureOf>[1] = {},
  ): Promise<unknown> {
    const wasCut = this.#cut.signal.aborted || isOver(deadline);
    const tooLarge = (await this.end(cause)).find((reason) => hasCode(reason, 'answer_too_large'));
    if (tooLarge !== undefined) return tooLarge;
    if (wasCut)
      return aborted(
        'timeout',
        `the request did not finish within ${Math.round(deadline.timeoutMs)} ms`,
        cause,
      );
    if (isConnectionError(cause)) this.#parts.router.nodes.byName(where.node ?? '')?.noticeLoss();
    const failure = failureOf(cause, where);
    if (
      abortReasonOf(failure) === 'topology' ||
      abortReasonOf(failure) === 'node' ||
      isKind(cause, 'stale-definition')
    )
      await this.#refresh(deadline);
    return failure;
  }

  /** Rolls back what is still open, and releases all connections. */
  async end(failure?: unknown): Promise<unknown[]> {
    const participants = [...this.#participants.values()];
    this.#participants.clear();
    const withinMs = Math.max(0, ...participants.map(({ node }) => sessionTimeoutMs(node.address, 1000)));
    const timer = setTimer(() => this.cut(), withinMs);
    const reasons = await Promise.all(
      participants.map((participant) => participant.transaction.end(failure)),
    );
    clearTimer(timer);
    return reasons;
  }

  /** Reloads the shard maps and marks the lease holders as doubtful, so that a retry uses the newest ones. */
  async #refresh(deadline: Deadline): Promise<void> {
    const { directory } = this.#parts.router;
    if (this.#isFenced) this.#parts.holders.doubt();
    await Promise.all(
      [...this.#collections.values()].map((row) =>
        directory.newerThan(row, deadline).catch(() => directory.forget(row.name)),
      ),
    );
  }

  async #parse(rawOperation: unknown, deadline: Deadline): Promise<Operation> {
    const { collection: name } = headOf(rawOperation);
    if (!this.#collections.has(name))
      this.#collections.set(name, await this.#parts.router.directory.get(name, deadline));
    const operation = await parseOperation(rawOperation, this.#collections.get(name)!, this.#plan.tenant);
    if (isWrite(operation)) this.#parts.router.nodes.checkTables(name);
    this.#count(operation.items.reduce((sum, item) => sum + bytesOf(item), 0));
    return operation;
  }

  get #bytesLeft(): number {
    return this.#parts.settings.wholeTransactionBytesMax - this.#bytes;
  }

  #count(bytes: number): void {
    this.#bytes += bytes;
    if (this.#bytesLeft < 0)
      throw new PgquorumError(
        'transaction_too_large',
        `the rows of a transaction may have ${this.#parts.settings.wholeTransactionBytesMax} bytes, and each counts ` +
          `with ${rowBytes} bytes more; nothing was written`,
      );
  }

  /** Divides the operations among the nodes, and checks before the first write that they can commit together. */
  async #assign(operations: readonly Operation[], deadline: Deadline): Promise<Map<RoutedNode, Step[]>> {
    const { chooser, replicator } = this.#parts;
    const shardsOf = (operation: Operation): readonly ShardNumber[] =>
      operation.kind === 'delete-where'
        ? (operation.shards ?? shardsFrom(operation.collection.table, 0))
        : [...new Set(operation.items.map(({ shard }) => shard))];
    const wanted = operations.map((operation) =>
      shardsOf(operation).map((shard) => ({ collection: operation.collection, shard })),
    );
    const single =
      this.#plan.whole === undefined || operations.some(needsLock)
        ? undefined
        : chooser.holdingAll(wanted.flat());
    if (
      !this.#isFenced &&
      operations.some((operation) => needsLock(operation) && this.#levelOf(operation.collection) !== 'one')
    )
      await this.#fence(deadline);
    await this.#findHolders(wanted.flat(), deadline);
    const steps = new Map<RoutedNode, Step[]>();
    for (const [at, operation] of operations.entries()) {
      const byNode = Map.groupBy(wanted[at]!, (of) => {
        const place = placeOf(of);
        // Prefer the recent lease holder. The transaction may lock rows later, and can do so only if its writes went to
        // the lease holder.
        if (!this.#places.has(place))
          this.#places.set(place, single ?? this.#parts.holders.recent(of) ?? chooser.nodeOf(of));
        return this.#places.get(place)!;
      });
      for (const [node, nodeShards] of byNode) {
        if (!steps.has(node)) steps.set(node, []);
        steps.get(node)!.push({ at, operation, shards: nodeShards.map(({ shard }) => shard) });
      }
      if (!isWrite(operation)) continue;
      for (const { collection, shard } of wanted[at]!) {
        const error = await replicator.whyUnreachable(this.#context(collection, deadline), shard);
        if (error !== null) throw error;
      }
    }
    await awaitAll([...steps.keys()].map((node) => this.#join(node)));
    await this.#requirePrepared(steps);
    return steps;
  }

  #needsLease({ collection, shard }: ShardOf, deadline: Deadline): boolean {
    return (
      this.#isFenced &&
      collection.definition.replicationFactor !== 1 &&
      needsCatchUp(this.#parts.router, this.#context(collection, deadline), shard)
    );
  }

  /** Assigns each shard that needs a transaction lease to the node that holds that lease. */
  async #findHolders(all: readonly ShardOf[], deadline: Deadline): Promise<void> {
    for (const of of all) {
      if (this.#holders.has(placeOf(of)) || !this.#needsLease(of, deadline)) continue;
      const holder = await this.#parts.holders.of(of, deadline);
      this.#holders.set(placeOf(of), holder);
      this.#places.set(placeOf(of), holder.node);
    }
  }

  #assignedTo(collection: CollectionRow, shards: readonly ShardNumber[]): Map<ShardNumber, Holder> {
    return new Map(
      shards.flatMap((shard) => {
        const holder = this.#holders.get(placeOf({ collection, shard }));
        return holder === undefined ? [] : [[shard, holder]];
      }),
    );
  }

  /**
   * Makes the transaction fenced. Rows that it has already written need the lease too. So these rows must have been
   * written on the lease holder, and that node must not lack other writes of these rows.
   */
  async #fence(deadline: Deadline): Promise<void> {
    this.#isFenced = true;
    for (const participant of this.participants)
      for (const { collection, written } of participant.uses.values()) {
        const items = [...written]
          .map(([id, { shard }]) => ({ id, shard, collection }))
          .filter((item) => this.#needsLease(item, deadline));
        if (items.length === 0) continue;
        const { node } = participant;
        await this.#findHolders(items, deadline);
        const shards = items.map(({ shard }) => shard);
        const holders = this.#assignedTo(collection, shards);
        const other = [...holders.values()].find((holder) => holder.node !== node)?.node;
        if (other !== undefined)
          throw aborted(
            'node',
            `node ${other.name} runs the locking reads of ${collection.name}, but the transaction has written on ` +
              `node ${node.name}`,
          );
        await participant.useLeases(collection, holders);
        await participant.claims.renew(this.#context(collection, deadline), items);
        if (
          (await keysBehind(this.#parts.router, this.#context(collection, deadline), node, items)).length > 0
        )
          throw aborted('conflict', `another node may have changed a written row of ${collection.name}`);
      }
  }

  async #join(node: RoutedNode): Promise<void> {
    if (this.#participants.has(node)) return;
    const limits = {
      timeoutMs: remainingMs(this.#plan.deadline),
      lockTimeoutMs: this.#lockTimeoutMs,
      request: this.#plan.whole?.request ?? null,
      mayCount: this.#plan.whole?.mayCount,
    };
    const transaction = await this.#parts.replicas.of(node).begin(limits, this.#cut.signal);
    const claims = new PatchClaims(this.#parts.router, node, (of) => this.#holders.get(placeOf(of)));
    this.#participants.set(node, new Participant(node, transaction, claims));
  }

  async #requirePrepared(steps: ReadonlyMap<RoutedNode, readonly Step[]>): Promise<void> {
    const writing = this.participants.filter(
      ({ node, hasWritten }) => hasWritten || steps.get(node)?.some(({ operation }) => isWrite(operation)),
    );
    if (writing.length < 2) return;
    const allowed = await awaitAll(writing.map((participant) => participant.transaction.allowsPrepared()));
    const names = writing.map(({ node }) => node.name);
    const unable = names.filter((_, at) => !allowed[at]);
    if (unable.length > 0) throw preparingDisabled(`writes on the nodes ${names.join(', ')}`, unable);
  }

  #levelOf(collection: CollectionRow): Consistency {
    return levelOf(collection, this.#plan.level, this.#parts.settings);
  }

  /** Only the commit knows the demand, because it may replace that of the collection. */
  #context(collection: CollectionRow, deadline: Deadline): LevelContext {
    return { collection, deadline, level: this.#levelOf(collection), demand: noDemand, onTimeout: 'fail' };
  }

  async #run(node: RoutedNode, step: Step, deadline: Deadline): Promise<OperationResult> {
    const participant = this.#participants.get(node)!;
    const { operation, shards } = step;
    const { collection } = operation;
    const context = this.#context(collection, deadline);
    const here = <T extends KeyItem>(items: readonly T[]): T[] => inShards(items, shards);
    const { nodes } = this.#parts.router;
    const entered = participant.enter(collection, shards, (added) =>
      expectInTransaction(collection, added, { level: context.level, nodes, fence: undefined }),
    );
    const work = async (): Promise<OperationResult> => {
      switch (operation.kind) {
        case 'upsert':
          return this.#written(await participant.upsert(collection, here(operation.items)));
        case 'patch': {
          const item = operation.items[0]!;
          const rows = await participant.patch(collection, item, this.#requestOf(step));
          if (patchesRow(item)) await participant.claims.check(context, item, rows[0]!);
          return this.#written(rows);
        }
        case 'delete':
          return this.#written(await participant.delete(collection, here(operation.items)));
        case 'delete-where':
          return this.#written(await this.#deleteWhere(participant, context, { ...operation, shards }));
        case 'get': {
          const ids = here(operation.items).map(({ id }) => id);
          const rows = await participant[operation.forUpdate ? 'lock' : 'read'](collection, ids);
          return this.#found(participant, [...rows.values()]);
        }
        case 'check':
          return {
            count: Number(await participant.check(collection, operation.items[0]!.id, operation.condition)),
          };
        default:
          return unreachable(operation);
      }
    };
    const leased = participant.useLeases(collection, this.#assignedTo(collection, shards));
    const timed = participant.shareTimestamp(this.participants);
    const raised = participant.raiseTimestamp(this.participants);
    return (await awaitAll([entered, leased, timed, raised, work()]))[4];
  }

  /** Catches up on the keys of all steps together, so that they cost one round trip. */
  async #catchUpSteps(node: RoutedNode, steps: readonly Step[], deadline: Deadline): Promise<void> {
    const participant = this.#participants.get(node)!;
    const byCollection = Map.groupBy(steps, ({ operation }) => operation.collection);
    await awaitAll(
      [...byCollection].map(([collection, itsSteps]) => {
        const items = itsSteps.flatMap(({ operation, shards }) => inShards<KeyItem>(operation.items, shards));
        const distinct = [...new Map(items.map((item) => [item.id, item])).values()];
        const patched = itsSteps.flatMap(({ operation }) =>
          operation.kind === 'patch' ? operation.items.filter(patchesRow).map(({ id }) => id) : [],
        );
        return this.#catchUp(participant, this.#context(collection, deadline), distinct, new Set(patched));
      }),
    );
  }

  /**
   * Beyond ONE, a transaction must see each write that was acknowledged at QUORUM before: even an upsert could lose to
   * it otherwise. The transaction's node may lack such a write, because other writes go to any replica. So this
   * compares the node's versions with those of a majority, and copies the rows that differ, which is rare.
   *
   * The copy is written on another connection, so keys that this transaction has locked or written are left out. The
   * copy may wait for a lock of another transaction, so it is limited by the lock timeout.
   *
   * The `patched` keys are claimed in the same round trip (patch-claims.ts).
   */
  async #catchUp(
    participant: Participant,
    context: LevelContext,
    items: readonly KeyItem[],
    patched: ReadonlySet<string> = new Set(),
  ): Promise<void> {
    const { node } = participant;
    const { collection, deadline } = context;
    const withinMs = Math.min(remainingMs(deadline), sessionTimeoutMs(node.address, this.#lockTimeoutMs));
    const holds = (id: string): boolean => participant.holds(collection, id);
    const claimed = items.filter(({ id }) => patched.has(id));
    const others = items.filter(({ id }) => !patched.has(id) && !holds(id));
    const { router } = this.#parts;
    const limited = { ...context, deadline: deadlineIn(withinMs, this.#cut.signal) };
    try {
      const [behind] = await awaitAll([
        keysBehind(router, limited, node, others),
        participant.claims.take(limited, claimed, holds),
      ]);
      await catchUpAll(router, limited, node, behind);
    } catch (cause) {
      if (!hasCode(cause, 'timeout')) throw cause;
      throw aborted(
        'lock_timeout',
        `node ${node.name} did not get the newest rows of ${collection.name} in time`,
        cause,
      );
    }
  }

  /**
   * Deletes the rows that pass a filter. If another transaction has changed some of the found rows meanwhile, searches
   * again, because that transaction may also have added rows.
   */
  async #deleteWhere(
    participant: Participant,
    context: LevelContext,
    { filter, shards }: { readonly filter: Filter | null; readonly shards: readonly ShardNumber[] },
  ): Promise<Versioned[]> {
    const { router, replicas } = this.#parts;
    const { collection, deadline } = context;
    const wanted = () => ({ filter, shards, max: this.#bytesLeft / rowBytes });
    const replicated = shards.filter((shard) => needsCatchUp(router, context, shard));
    const elsewhere =
      replicated.length === 0
        ? []
        : await replicas.findOnMajority(collection, { ...wanted(), shards: replicated }, deadline);
    if (elsewhere.length > wanted().max) this.#count(elsewhere.length * rowBytes);
    const toItem = (id: string): KeyItem => ({ id, shard: shardOf(id, collection.definition) });
    await this.#catchUp(participant, context, elsewhere.map(toItem));
    const seen = new Set(elsewhere);
    const deleted: Versioned[] = [];
    for (const tried = new Set<string>(); ;) {
      const ids = (await participant.transaction.find(collection, wanted())).filter((id) => !tried.has(id));
      if (ids.length === 0) return deleted;
      this.#count(ids.length * rowBytes);
      await this.#catchUp(participant, context, ids.filter((id) => !seen.has(id)).map(toItem));
      const gone = await participant.deletePassing(collection, filter, ids);
      for (const row of gone) deleted.push(row);
      if (gone.length === ids.length) return deleted;
      for (const id of ids) tried.add(id);
    }
  }

  /** Operations on CRDT fields are applied only once per request id. So each patch of a transaction gets its own id. */
  #requestOf({ at }: Step): RequestIdentity {
    const request = this.#plan.whole?.request ?? null;
    if (request === null) return { id: '', bodyHash: null };
    return { id: keyedRequestId(createHash('sha256').update(`${request} ${at}`).digest()), bodyHash: '' };
  }

  readonly #nameOf = (number: number): string => this.#parts.router.nodes.nameOf(number);

  #written(rows: readonly Versioned[]): OperationResult {
    return {
      count: rows.length,
      written: rows.map((row) => ({ id: row.id, version: versionView(row, this.#nameOf) })),
    };
  }

  async #found({ node }: Participant, rows: readonly StoredRow[]): Promise<OperationResult> {
    const read = rows.flatMap((row) => {
      const found = resultOf(row, { node: node.name, nameOf: this.#nameOf });
      return 'error' in found ? [] : [found];
    });
    for (const { embedding, metadata } of read)
      this.#readBytes += (embedding?.text.length ?? 0) + (metadata?.text.length ?? 0);
    if (this.#readBytes > readBytesMax)
      throw new PgquorumError(
        'answer_too_large',
        `one request of a transaction may read ${readBytesMax} bytes`,
      );
    const vectors = await mapInSlices(read, (found): TransactionVector => ({
      ...found,
      embedding: found.embedding?.parse() ?? null,
      metadata: found.metadata?.parse() ?? null,
    }));
    return { count: vectors.length, vectors };
  }
}

function bytesOf(
  item: KeyItem & { embedding?: Buffer | null | undefined; metadata?: string | null },
): number {
  return rowBytes + Buffer.byteLength(item.id + (item.metadata ?? '')) + (item.embedding?.length ?? 0);
}

const emptyResult = (kind: Operation['kind']): OperationResult =>
  kind === 'check' ? { count: 0 } : kind === 'get' ? { count: 0, vectors: [] } : { count: 0, written: [] };

const joined = (a: OperationResult, b: OperationResult): OperationResult => ({
  count: a.count + b.count,
  ...(a.written === undefined ? {} : { written: [...a.written, ...b.written!] }),
  ...(a.vectors === undefined ? {} : { vectors: [...a.vectors, ...b.vectors!] }),
});

function inGivenOrder({ count, written, vectors }: OperationResult, { items }: Operation): OperationResult {
  const places = new Map(items.map(({ id }, at) => [id, at]));
  const sorted = <T extends { readonly id: string }>(rows: readonly T[]): T[] =>
    rows.toSorted((a, b) => (places.get(a.id) ?? 0) - (places.get(b.id) ?? 0));
  return {
    count,
    ...(written && { written: sorted(written) }),
    ...(vectors && { vectors: sorted(vectors) }),
  };
}
