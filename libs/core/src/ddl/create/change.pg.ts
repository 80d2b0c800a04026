/**
 * Creates, changes and drops collections. A change is first made in one open transaction on each node that can be
 * reached. If a node refuses it, nothing has happened. Otherwise the change is proposed to the cluster, and the
 * transactions commit when it is decided. A node that is down, cannot write, has its table locked, or loses its commit
 * catches up by itself (ddl/reconcile-node.pg.ts). Some changes need all nodes instead (all-nodes.ts).
 *
 * All nodes work at once. On open connections, a creation takes one round trip for the locks and the state, one for the
 * statements, and one for the commit, plus the round trips of the decision. For distant nodes, a gateway lends the
 * connections that it already has open.
 */
import type pg from 'pg';
import { edgesOn } from '../../nodes/index.pg.ts';
import { edgesFor, openEdges, type Committed } from '../../nodes/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { isConnectionError, isKind, isLockConflict } from '../../postgres/classify.ts';
import { begin, rollBack } from '../../postgres/transaction.pg.ts';
import { type CollectionDefinition, sameDefinition, ownTable, tableNameOf } from '../../tables/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { Sessions, type Lender, type Session } from '../../postgres/sessions.pg.ts';
import type { TableName } from '../../postgres/identifier.ts';
import { inLockOrder } from '../../postgres/locks.ts';
import { lockCollections, tryLockCollections } from '../../tables/catalog.pg.ts';
import { refuseLeasedPartitions } from '../../tables/partitions.pg.ts';
import { closeClient } from '../../postgres/connect.pg.ts';
import { withFailpointAfterFirst } from '../../platform/faults/failpoint.ts';
import { retry, until } from '../../platform/loops.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { readMemberStatus, storeTopology, TopologyStore } from '../../topology/index.pg.ts';
import {
  changedCollection,
  collectionNamed,
  followedNumber,
  noTopology,
  presentNodes,
  schemaChangesOf,
  type CollectionChange,
  type CollectionCommand,
  type Command,
  type DecidedCollection,
  type LiveCollection,
  type MemberStatus,
  type Topology,
} from '../../topology/index.ts';
import {
  beginDetach,
  takesCollections,
  readState,
  reconcileCollection,
  markReconciledSql,
  prepareDrop,
  type CollectionState,
} from './reconcile-collection.pg.ts';
import { runAll } from '../tables/own-tables.pg.ts';
import { cannotWrite, readUnwritable } from '../../postgres/unwritable.pg.ts';
import { answerTimeoutMs, spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { checkMerged } from '../tables/merged-columns.pg.ts';
import { checkEmbedder } from '../tables/embedder.pg.ts';
import { embedderNeedsAll, startedEmbedders, whyAllNodes, withPending } from './all-nodes.ts';

export interface CollectionRequest {
  readonly nodes: readonly NodeAddress[];
  readonly name: string;
  /** Who asks for the change. Recorded in the history of the cluster's decisions. */
  readonly by?: string | undefined;
  /**
   * `lend` supplies connections that are already open. It saves round trips, and so does `onCommitted`. Work that needs
   * all nodes (`needsAll`) uses neither, because it may run for long.
   */
  readonly lend?: Lender;
  readonly onCommitted?: (committed: Committed) => void;
}

/** Throws if the node cannot support the definition. */
export type DefinitionCheck = (client: pg.Client, definition: CollectionDefinition) => Promise<void>;

export interface CreateOptions extends CollectionRequest {
  readonly definition: CollectionDefinition;
  readonly check?: DefinitionCheck | undefined;
  /** Chooses the replicas of each shard. Required if the definition has a replication factor. */
  readonly place?: ((topology: Topology) => readonly (readonly string[])[]) | undefined;
}

/** How long a change waits for a schema change that it depends on, such as `drop schema public`, to be recorded. */
const recordedWithinMs = 10_000;

/**
 * Returns the number of the last schema change that has dropped or created the schema public, or 0. Returns null if the
 * topology lacks that change, and so may still list dropped collections. If a node lacks it, this returns null too, or
 * with `leavesOut` goes on without that node.
 */
async function lastReset(change: OpenChange, leavesOut: boolean): Promise<number | null> {
  if (schemaChangesOf(change.topology) === null) return 0;
  const numbers = new Map<Open, number>();
  await change.onEach(async (session) => {
    const { rows } = await session.client.query<{ number: number }>(
      `select coalesce(max(s.number), 0)::float8 as number from pgquorum.schema_change s where s.schemas ? 'public'`,
    );
    numbers.set(session, rows[0]!.number);
  });
  const last = Math.max(0, ...numbers.values());
  const current = change.open.filter((session) => numbers.get(session) === last);
  if (followedNumber(change.topology) < last || (current.length < change.open.length && !leavesOut))
    return null;
  change.open = current;
  return last;
}

/** Creates the collection. `created` is false if it already exists with the same definition. */
export async function createCollection(options: CreateOptions): Promise<{ created: boolean }> {
  const outcome =
    (await until(() => tryCreation(options, false), { everyMs: 200, withinMs: recordedWithinMs })) ??
    (await tryCreation(options, true));
  if (outcome !== null) return outcome;
  throw new PgquorumError(
    'not_ready',
    'the cluster has not recorded the last change of schema public yet: try again',
  );
}

function tryCreation(options: CreateOptions, leavesOut: boolean): Promise<{ created: boolean } | null> {
  const { name, definition, check, place } = options;
  if (definition.replicationFactor !== undefined && place === undefined)
    throw new PgquorumError('internal', 'a collection with a replication factor needs a shard map');
  return changing(options, async (change) => {
    const after = await lastReset(change, leavesOut);
    if (after === null) {
      change.discard();
      return null;
    }
    const { live } = change.decided;
    // A request to create a collection cannot set `readOnly`, so ignore that flag when comparing the definitions.
    const asked =
      live?.definition.readOnly === true ? { ...definition, readOnly: true as const } : definition;
    if (live !== null && !sameDefinition(live.definition, asked))
      throw new PgquorumError('collection_exists', `collection ${name} has a different definition`);
    await change.catchUp();
    if (live !== null) return { created: false };
    await change.onEach(async ({ client }) => check?.(client, definition));
    const replicas = place?.(change.topology) ?? [];
    await change.make({
      kind: 'create-collection',
      table: ownTable(name, definition),
      definition,
      replicas,
      ...(after > 0 && { after }),
    });
    return { created: true };
  });
}

export interface ChangeOptions extends ChangingOptions {
  readonly change: (before: CollectionDefinition) => CollectionDefinition;
  /** Returns all nodes, in order, for each shard. Required if the collection gets its first replication factor. */
  readonly order?: ((definition: CollectionDefinition) => readonly (readonly string[])[]) | undefined;
  readonly check?: DefinitionCheck | undefined;
}

/** Changes the definition of a collection. On each node, definition and triggers change in one transaction. */
export async function changeCollection(options: ChangeOptions): Promise<void> {
  const outcome = await changeDefinition(options);
  switch (outcome.kind) {
    case 'done':
      return;
    case 'embedder-pending':
      return confirmEmbedders(options);
    case 'needs-all':
      return changeCollection({ ...options, needsAll: outcome.reason }).catch((cause: unknown) => {
        if (!isKind(cause, 'lock-timeout')) throw cause;
        const detail = `a transaction keeps ${options.name} locked on a node; ${outcome.reason}`;
        throw new PgquorumError('table_busy', detail, { cause });
      });
  }
}

/** Lets the pending embedders of a collection start. Needs all nodes. */
export async function confirmEmbedders(request: CollectionRequest): Promise<void> {
  const isConfirmed = await changing({ ...request, needsAll: embedderNeedsAll }, async (change) => {
    const definition = withPending(change.live.definition, () => false);
    if (sameDefinition(change.live.definition, definition)) return true;
    // A node that is behind must commit its trigger before the decision, because it may lose this commit too.
    if (change.hasLateNode) return change.catchUp().then(() => false);
    await change.make({ kind: 'change-collection', definition });
    return true;
  });
  if (!isConfirmed) await confirmEmbedders(request);
}

type ChangeOutcome =
  { readonly kind: 'done' | 'embedder-pending' } | { readonly kind: 'needs-all'; readonly reason: string };

function changeDefinition(options: ChangeOptions): Promise<ChangeOutcome> {
  return changing<ChangeOutcome>(options, async (change) => {
    const before = change.live.definition;
    const wanted = options.change(before);
    const reason = whyAllNodes(before, wanted);
    if (reason !== null && options.needsAll === undefined) {
      change.discard();
      return { kind: 'needs-all', reason };
    }
    const started = startedEmbedders(before, wanted);
    const definition = withPending(wanted, (embedder) => embedder.isPending ?? started.includes(embedder));
    const kind = started.length > 0 ? 'embedder-pending' : 'done';
    await change.catchUp();
    if (sameDefinition(before, definition)) return { kind };
    await change.onEach(async ({ client }) => {
      if (definition.writes === 'leased' && definition.attached !== undefined)
        await refuseLeasedPartitions(client, options.name);
      await options.check?.(client, definition);
      await checkMerged(client, tableNameOf(change.live.table), definition.conflicts);
      await checkEmbedder(client, change.live.table, definition);
    });
    const getsMap = before.replicationFactor === undefined && definition.replicationFactor !== undefined;
    const replicas = getsMap && { replicas: options.order?.(definition) ?? [] };
    await change.make({ kind: 'change-collection', definition, ...replicas });
    return { kind };
  });
}

/** Drops the collection with its table and all its versions. If this throws `table_busy`, nothing was changed. */
export function dropCollection(options: CollectionRequest): Promise<void> {
  return changing(options, async (change) => {
    if (change.live.definition.attached !== undefined)
      throw new PgquorumError('collection_attached', `collection ${options.name} is an attached table`);
    await change.drop();
  }).catch((cause: unknown) => {
    if (!isKind(cause, 'lock-timeout')) throw cause;
    const detail = `a backup or another transaction keeps ${options.name} locked on every node that answers`;
    throw new PgquorumError('table_busy', detail, { cause });
  });
}

export interface ChangingOptions extends CollectionRequest {
  /** Set if the work needs every node. The text says why, and becomes the error message. */
  readonly needsAll?: string;
}

const transientTries = 5;
/**
 * How long to wait for new edges to open. Then the change is made anyway, and the edges later copy what they missed.
 */
const edgesWithinMs = 10_000;

/**
 * Thrown to roll back the change, so that the edges that it needs can be opened first. Postgres creates a replication
 * slot only after all open write transactions have ended, including those of the change.
 */
class EdgesNeeded extends Error {
  readonly needed: ReturnType<typeof edgesFor>;

  constructor(needed: EdgesNeeded['needed']) {
    super('edges must be opened first');
    this.needed = needed;
  }
}

/** A schema change has made the collection on a node. The topology learns of that only after the commit. */
class NotRecorded extends PgquorumError {
  constructor(name: string) {
    super('not_ready', `the cluster has not recorded the new collection ${name} yet: try again`);
  }
}

/**
 * Runs `work` with an open transaction on the nodes, and commits them afterwards. After a transient error, such as a
 * deadlock with changes that are being applied, everything runs again.
 */
export async function changing<T>(
  options: ChangingOptions,
  work: (change: OpenChange) => Promise<T>,
): Promise<T> {
  const { nodes, name, needsAll } = options;
  const { lend, onCommitted }: Partial<CollectionRequest> = needsAll === undefined ? options : {};
  const connection = { application: `pgquorum change ${name}`, patience: 'brief', pipeline: true } as const;
  const attempt = async (opensEdges: boolean): Promise<T> => {
    // When these connections close, the servers roll back all transactions that were not committed.
    const sessions = new Sessions(inLockOrder(nodes), connection, lend);
    const store = new TopologyStore(nodes);
    let isCommitted = false;
    try {
      const change = await OpenChange.begin({ ...options, opensEdges }, store, sessions);
      const result = await work(change);
      const closing = store.release();
      const [committed] = await awaitAll([change.commit(), closing]);
      for (const session of committed) sessions.giveBack(session);
      if (change.open.length > 0)
        onCommitted?.({ revision: change.decided.revision, nodes: committed.map((session) => session.name) });
      isCommitted = change.open.length > 0;
      return result;
    } catch (cause) {
      if (isConnectionError(cause))
        throw new PgquorumError(
          'replicas_unavailable',
          needsAll ?? 'the connections to the nodes were lost',
          { cause },
        );
      throw cause;
    } finally {
      const closed = Promise.all([sessions.close(), store.release()]);
      // After a commit the sessions hold no locks, so do not spend another round trip waiting for them to close.
      if (!isCommitted) await closed;
    }
  };
  const whenRecorded = (opensEdges: boolean): Promise<T> =>
    retry(() => attempt(opensEdges), {
      on: (cause) => cause instanceof NotRecorded,
      everyMs: 200,
      withinMs: recordedWithinMs,
    });
  const run = (opensEdges: boolean): Promise<T> =>
    retry(() => whenRecorded(opensEdges), {
      on: (cause) => isKind(cause, 'deadlock'),
      attempts: transientTries,
    });
  return run(true).catch(async (cause: unknown) => {
    if (!(cause instanceof EdgesNeeded)) throw cause;
    await openEdges(edgesOn(nodes), cause.needed, { withinMs: edgesWithinMs, by: options.by });
    return run(false);
  });
}

type Open = Session<NodeAddress>;
type Attempt = ChangingOptions & { readonly opensEdges: boolean };

/** How long to wait for other changes of collections, and then for the transactions of users. */
const collectionsLockWithinMs = 10_000;
const tableWithinMs = 3000;
/** How many other changes may be queued for the collections lock. Their round trips are added to the lock timeout. */
const changesAhead = 10;
/** How long to wait for the commit of a node. A node that takes longer catches up by itself. */
const commitWithinMs = 5000;

/** What is read from a node once its collections lock is held. */
interface Locked {
  readonly isReady: boolean;
  readonly status: MemberStatus | null;
  readonly state: CollectionState;
}

export class OpenChange {
  /** The nodes that still take part. */
  open: readonly Open[] = [];
  readonly #options: Attempt;
  readonly #store: TopologyStore;
  readonly #locked = new Map<Open, Locked>();
  /** The state of the collection on each node, as long as this change has not modified it there. */
  readonly #states = new Map<Open, CollectionState>();
  /** The statements that a node runs with its commit. */
  readonly #last = new Map<Open, readonly string[]>();
  #topology = noTopology;
  /** The topology before the decision. */
  #before: Topology | undefined;

  private constructor(options: Attempt, store: TopologyStore) {
    this.#options = options;
    this.#store = store;
  }

  static async begin(
    options: Attempt,
    store: TopologyStore,
    sessions: Sessions<NodeAddress>,
  ): Promise<OpenChange> {
    const { needsAll } = options;
    const change = new OpenChange(options, store);
    const lock = async (): Promise<void> => {
      change.open = await (needsAll === undefined ? sessions.onLive() : sessions.onAll(needsAll));
      return change.#lockAll();
    };
    // Work that needs all nodes will lock users out of a table. Let the topology store connect now, so that users do
    // not have to wait while it connects.
    await awaitAll([lock(), needsAll === undefined ? undefined : store.read()]);
    const locked = change.open.map((session) => ({ one: session, ...change.#locked.get(session)! }));
    const unready = locked.find(({ isReady }) => !isReady);
    if (unready !== undefined && needsAll !== undefined)
      throw new PgquorumError(
        'not_ready',
        `node ${unready.one.name} does not receive the changes of the others yet`,
      );
    change.open = locked.flatMap(({ one, isReady }) => (isReady ? [one] : []));
    for (const { one, state } of locked) change.#states.set(one, state);
    change.#topology = await store.readWith(
      locked.flatMap(({ one: { node: address, client }, status }) =>
        status === null ? [] : { ...status, address, client },
      ),
    );
    if (needsAll !== undefined) change.#refuseMissing();
    return change;
  }

  async #lockAll(): Promise<void> {
    await this.onEach((session) => this.#lock(session, tryLockCollections));
    if (this.open.every((session) => this.#locked.has(session))) return;
    await Promise.all(this.open.map(({ client }) => rollBack(client)));
    const wait = (client: pg.Client): Promise<boolean> => lockCollections(client).then(() => true);
    // One node after the other, so that two changes wait for each other instead of causing a deadlock.
    for (const next of this.open) await this.onEach((session) => this.#lock(session, wait), [next]);
  }

  /** Begins the transaction, takes the lock with `take`, and reads the state of the node. */
  async #lock(session: Open, take: (client: pg.Client) => Promise<boolean>): Promise<void> {
    const { client, name } = session;
    const { nodes, name: collection } = this.#options;
    const requireWritable = async (): Promise<void> => {
      // Try even if the disk is full: there may be enough space for this change, and dropping a collection frees space.
      const why = await readUnwritable(client);
      if (why !== null && why !== 'disk_full') throw cannotWrite(name, why);
    };
    const waitMs = collectionsLockWithinMs + changesAhead * spreadTimeoutMs(nodes, 'change', 0);
    const [, , isHeld, , isReady, status, state] = await awaitAll([
      requireWritable(),
      begin(client, { settings: { lock_timeout: waitMs, enable_seqscan: 'on' } }),
      take(client),
      client.query(`set local lock_timeout = ${tableWithinMs}`),
      takesCollections(client),
      readMemberStatus(client),
      readState(client, collection),
    ]);
    if (isHeld) this.#locked.set(session, { isReady, status, state });
  }

  /** Throws if a node is being removed, or if the topology has a new node that this process has not heard of yet. */
  #refuseMissing(): void {
    for (const { name, role, change } of presentNodes(this.#topology)) {
      if (role === 'witness') continue;
      if (change !== null)
        throw new PgquorumError('not_ready', `node ${name} is being removed: try again afterwards`);
      if (!this.open.some((session) => session.name === name))
        throw new PgquorumError('not_ready', `node ${name} has just joined the cluster: try again`);
    }
  }

  get topology(): Topology {
    return this.#topology;
  }

  /** The collection as it is decided now. */
  get decided(): DecidedCollection {
    return this.decidedOf(this.#options.name);
  }

  /** Like `decided`, for any collection. Used when one change covers several collections. */
  decidedOf(name: string): DecidedCollection {
    return collectionNamed(this.#topology, name);
  }

  /** Throws `collection_not_found`. */
  get live(): LiveCollection {
    const { name, live, revision } = this.decided;
    if (live !== null) return live;
    const isAhead = ({ state: { here, done } }: Locked): boolean =>
      here?.definition.attached !== undefined && done.revision >= revision;
    if (schemaChangesOf(this.#topology) !== null && this.#locked.values().some(isAhead))
      throw new NotRecorded(name);
    throw new PgquorumError('collection_not_found', `collection ${name}`);
  }

  /** The epoch for the next collection of this name. */
  get nextEpoch(): number {
    return this.#topology.index + 1;
  }

  /**
   * Runs `work` on all nodes at once. A node that is lost, busy or unable to write takes no further part, unless it is
   * the last one. Any other error fails the change.
   */
  async onEach(
    work: (one: Open) => Promise<unknown>,
    nodes = this.open,
    mayLag = (cause: unknown) => isKind(cause, 'connection-lost', 'unwritable', 'lock-timeout'),
  ): Promise<void> {
    const results = await Promise.allSettled(nodes.map(work));
    for (const [at, result] of results.entries()) {
      if (result.status === 'fulfilled') continue;
      const others = this.open.filter((session) => session !== nodes[at]);
      if (!mayLag(result.reason) || others.length === 0 || this.#options.needsAll !== undefined)
        throw result.reason;
      this.open = others;
      await closeClient(nodes[at]!.client);
    }
  }

  /**
   * Returns the state of the collection on a node. The first call returns the state that `#lock` has read. Later calls
   * read the state again, because the caller has changed it.
   */
  async #takeState(session: Open): Promise<CollectionState> {
    const state = this.#states.get(session);
    this.#states.delete(session);
    return state ?? readState(session.client, this.#options.name);
  }

  /** Whether a node had missed an earlier decision when this change began. */
  get hasLateNode(): boolean {
    return this.open.some(
      (session) => this.#locked.get(session)!.state.done.revision < this.decided.revision,
    );
  }

  /** Brings nodes up to date that have missed earlier decisions. A node on which that fails takes no further part. */
  async catchUp(): Promise<void> {
    const { decided } = this;
    const revisionOf = (session: Open): number => this.#locked.get(session)!.state.done.revision;
    const like = this.open.find((session) => revisionOf(session) === decided.revision)?.client;
    const reconcile = async (session: Open): Promise<void> =>
      reconcileCollection(session.client, decided, {
        node: session.name,
        when: 'late',
        like,
        state: await this.#takeState(session),
      });
    for (const behind of this.open.filter((session) => revisionOf(session) < decided.revision))
      await this.onEach(reconcile, [behind], () => true);
  }

  /** Drops or detaches earlier collections of these names on the nodes that still have them. */
  dropEarlier(names = [this.#options.name]): Promise<void> {
    const isOwn = (name: string): boolean => name === this.#options.name;
    return this.onEach(async (session) => {
      const states = await awaitAll(
        names.map((name) => (isOwn(name) ? this.#takeState(session) : readState(session.client, name))),
      );
      for (const [at, name] of names.entries()) {
        const statements = await prepareDrop(session.client, this.decidedOf(name), 'late', states[at]!);
        if (statements.length === 0 && isOwn(name)) this.#states.set(session, states[at]!);
        await runAll(session.client, statements);
      }
    });
  }

  /** Makes the change in the open transactions, and then proposes it to the cluster. */
  make(change: CollectionChange): Promise<void> {
    return this.#decideAfter(change, async (session, next) =>
      reconcileCollection(session.client, next, {
        node: session.name,
        when: 'now',
        state: await this.#takeState(session),
      }),
    );
  }

  /**
   * Like `make`, for dropping the collection. A drop locks out readers, and its success does not depend on the rows. So
   * before the decision the nodes only try it and roll back. They drop the table with their commit.
   */
  drop(): Promise<void> {
    return this.#decideAfter({ kind: 'drop-collection', epoch: this.nextEpoch }, async (session, next) => {
      const dropping = await prepareDrop(session.client, next, 'now', await this.#takeState(session));
      const statements = [...dropping, markReconciledSql(next)];
      await runAll(session.client, ['savepoint trial', ...statements, 'rollback to savepoint trial']);
      this.#last.set(session, statements);
    });
  }

  /** Like `make`, for detaching the table. The triggers stay for now, because dropping them locks out readers. */
  detach(losers: TableName | null): Promise<void> {
    return this.#decideAfter(
      { kind: 'drop-collection', epoch: this.nextEpoch, losers },
      async (session, next) => beginDetach(session.client, next, await this.#takeState(session)),
    );
  }

  /**
   * For a caller that makes the changes itself. `statementsOn` returns the remaining statements for each node. All
   * changes are decided together. Without changes, the statements only run.
   */
  async decide(
    changes: readonly (CollectionChange & { readonly name: string })[],
    statementsOn: (node: string) => readonly string[],
  ): Promise<void> {
    const commands = changes.map((change) => ({ ...change, revision: this.decidedOf(change.name).revision }));
    const recording = commands.map((command) =>
      markReconciledSql(changedCollection(this.#topology, command)),
    );
    const run = ({ client, name }: Open): Promise<void> =>
      runAll(client, [...statementsOn(name), ...recording]);
    if (commands.length === 0) return this.onEach(run);
    return this.#proposeAfter(
      commands.length === 1 ? commands[0]! : { kind: 'change-collections', commands },
      run,
    );
  }

  /**
   * Runs `work` with the collection as it will be, and then proposes the change. If the change is not allowed, this
   * throws before `work` runs.
   */
  async #decideAfter(
    change: CollectionChange,
    work: (one: Open, next: DecidedCollection) => Promise<void>,
  ): Promise<void> {
    const { name, revision } = this.decided;
    const command: CollectionCommand = { ...change, name, revision };
    const next = changedCollection(this.#topology, command);
    return this.#proposeAfter(command, (session) => work(session, next));
  }

  async #proposeAfter(command: Command, work: (one: Open) => Promise<void>): Promise<void> {
    if (this.#options.opensEdges && command.kind !== 'drop-collection') {
      const needed = edgesFor(this.#topology, command);
      if (needed.edges.length > 0) throw new EdgesNeeded(needed);
    }
    await awaitAll([this.onEach(work), this.#store.prepare()]);
    this.#before = this.#topology;
    this.#topology = await this.#store.propose(command, this.#options.by);
  }

  /** Commits nothing. The work so far is rolled back when the connections close. */
  discard(): void {
    this.open = [];
  }

  /** Returns the nodes that have committed. A node that is lost now does not keep the others from committing. */
  async commit(): Promise<Open[]> {
    const failures: unknown[] = [];
    const committed: Open[] = [];
    await withFailpointAfterFirst('collections-committed', this.open, (session) =>
      this.#commitOn(session).then(
        (isDone) => void (isDone && committed.push(session)),
        (cause: unknown) => void failures.push(cause),
      ),
    );
    const unexpected = failures.find((cause) => !isKind(cause, 'connection-lost', 'unwritable'));
    const isEnough = this.#options.needsAll === undefined && failures.length < this.open.length;
    if (unexpected !== undefined || (failures.length > 0 && !isEnough)) throw unexpected ?? failures[0];
    return committed;
  }

  async #commitOn(session: Open): Promise<boolean> {
    const { client, node } = session;
    const last = this.#last.get(session) ?? [];
    const withinMs = commitWithinMs + (last.length === 0 ? 0 : tableWithinMs);
    const commit = { text: [...last, 'commit'].join(';'), query_timeout: answerTimeoutMs(node, withinMs) };
    try {
      // Store the topology too, so that the node knows the decision even if its Raft member is not running.
      await awaitAll([client.query(commit), storeTopology(client, this.#topology, this.#before)]);
      return true;
    } catch (cause) {
      // A user has locked the table since `drop` tried the statements. The change is decided, so the node makes it
      // later.
      if (last.length === 0 || !isLockConflict(cause)) throw cause;
      await closeClient(client);
      return false;
    }
  }
}
