/**
 * Creates, changes and drops collections. A change is first made in one open transaction on each node that can be
 * reached. If a node refuses it, nothing has happened. Otherwise it is proposed, and the transactions commit when it is
 * decided. A node that is down, cannot write, has its table locked, or loses its commit catches up by itself
 * (schema/reconcile-node.pg.ts).
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { begin } from '../../postgres/transaction.pg.ts';
import { type CollectionDefinition, sameDefinition, ownTable } from '../../collections/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { inLockOrder } from '../../postgres/locks.ts';
import { isConnectionError, hasCondition, isTransient } from '../../postgres/sqlstate.ts';
import { lockCollections } from '../../collections/catalog.pg.ts';
import { closeClient } from '../../postgres/connect.pg.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { settled } from '../../postgres/settled.ts';
import { TopologyStore } from '../../cluster/control/store.pg.ts';
import {
  noTopology,
  presentNodes,
  type DecidedCollection,
  collectionNamed,
  type LiveCollection,
} from '../../cluster/topology/topology.ts';
import {
  type CollectionChange,
  changedCollection,
  type CollectionCommand,
} from '../../cluster/topology/collection-commands.ts';
import { storeTopology } from '../../cluster/control/tables.pg.ts';
import {
  takesCollections,
  readReconciled,
  reconcileCollection,
  markReconciled,
} from './reconcile-collection.pg.ts';
import { cannotWrite, isWriteRefused, readUnwritable } from '../../postgres/unwritable.pg.ts';
import { answerTimeoutMs } from '../../postgres/timeouts.ts';

export interface CollectionRequest {
  readonly nodes: readonly NodeAddress[];
  readonly name: string;
  /** Who asks for it, for the history. */
  readonly by?: string | undefined;
}

/** Throws if the node cannot support the definition. */
export type DefinitionCheck = (client: pg.Client, definition: CollectionDefinition) => Promise<void>;

export interface CreateOptions extends CollectionRequest {
  readonly definition: CollectionDefinition;
  readonly check?: DefinitionCheck | undefined;
  /** The replicas of each shard. Required if the definition has a replication factor. */
  readonly replicas?: readonly (readonly string[])[] | undefined;
}

/** `created` is false if the collection exists with this definition. */
export function createCollection(options: CreateOptions): Promise<{ created: boolean }> {
  const { name, definition, check, replicas = [] } = options;
  if (definition.replicationFactor !== undefined && replicas.length === 0)
    throw new PgquorumError('internal', 'a collection with a replication factor needs a shard map');
  return changing(options, async (change) => {
    const { live } = change.decided;
    if (live !== null && !sameDefinition(live.definition, definition))
      throw new PgquorumError('collection_exists', `collection ${name} has a different definition`);
    await change.catchUp();
    if (live !== null) return { created: false };
    await change.onEach(async ({ client }) => check?.(client, definition));
    await change.make({ kind: 'create-collection', table: ownTable(name, definition), definition, replicas });
    return { created: true };
  });
}

export interface ChangeOptions extends CollectionRequest {
  readonly change: (before: CollectionDefinition) => CollectionDefinition;
  readonly check?: DefinitionCheck | undefined;
}

/** On each node, the definition and its triggers change with the same commit. */
export function changeCollection(options: ChangeOptions): Promise<void> {
  return changing(options, async (change) => {
    const before = change.live.definition;
    const definition = options.change(before);
    await change.catchUp();
    if (sameDefinition(before, definition)) return;
    await change.onEach(async ({ client }) => options.check?.(client, definition));
    await change.make({ kind: 'change-collection', definition });
  });
}

/** Drops the collection with its table and all its versions. */
export function dropCollection(options: CollectionRequest): Promise<void> {
  return changing(options, async (change) => {
    if (change.live.definition.attached !== undefined)
      throw new PgquorumError('collection_attached', `collection ${options.name} is an attached table`);
    await change.make({ kind: 'drop-collection', epoch: change.nextEpoch });
  });
}

export interface ChangingOptions extends CollectionRequest {
  /** Set if the work is impossible without every node. It says why. */
  readonly needsAll?: string;
}

const transientTries = 5;

/**
 * Runs `work` with an open transaction on the nodes, and commits them afterwards. After a transient error, such as a
 * deadlock with changes that are being applied, everything runs again.
 */
export async function changing<T>(
  options: ChangingOptions,
  work: (change: OpenChange) => Promise<T>,
): Promise<T> {
  const { nodes, name, needsAll } = options;
  for (let tries = 1; ; tries += 1) {
    // When these connections close, the servers roll back all transactions that were not committed.
    await using sessions = new Sessions(inLockOrder(nodes), {
      application: `pgquorum change ${name}`,
      patience: 'brief',
    });
    await using store = new TopologyStore(nodes);
    try {
      const [open] = await settled([
        needsAll === undefined ? sessions.onLive() : sessions.onAll(needsAll),
        store.read(),
      ]);
      const change = await OpenChange.begin(options, store, open);
      const result = await work(change);
      await change.commit();
      return result;
    } catch (cause) {
      if (isConnectionError(cause))
        throw new PgquorumError(
          'replicas_unavailable',
          needsAll ?? 'the connections to the nodes were lost',
          { cause },
        );
      if (!isTransient(cause) || tries === transientTries) throw cause;
    }
  }
}

type Open = Session<NodeAddress>;

/** How long to wait for other changes of collections, and then for the transactions of users. */
const collectionsLockWithinMs = 10_000;
const tableWithinMs = 3000;
/** The other nodes keep their tables locked while one commit hangs. */
const commitWithinMs = 5000;

export class OpenChange {
  /** The nodes that still take part. */
  open: readonly Open[];
  readonly #options: ChangingOptions;
  readonly #store: TopologyStore;
  #topology = noTopology;

  private constructor(options: ChangingOptions, store: TopologyStore, open: readonly Open[]) {
    this.#options = options;
    this.#store = store;
    this.open = open;
  }

  static async begin(
    options: ChangingOptions,
    store: TopologyStore,
    open: readonly Open[],
  ): Promise<OpenChange> {
    const change = new OpenChange(options, store, open);
    const unready: Open[] = [];
    // One node after the other, so that two changes wait for each other instead of causing a deadlock.
    for (const one of open)
      await change.onEach(
        async ({ client, name }) => {
          // A full disk may have the space for this change, and to drop a collection frees space.
          const why = await readUnwritable(client);
          if (why !== null && why !== 'disk_full') throw cannotWrite(name, why);
          await begin(client, { settings: { lock_timeout: collectionsLockWithinMs } });
          await lockCollections(client);
          await client.query(`set local lock_timeout = ${tableWithinMs}`);
          if (!(await takesCollections(client))) unready.push(one);
        },
        [one],
      );
    if (unready.length > 0 && options.needsAll !== undefined)
      throw new PgquorumError(
        'not_ready',
        `node ${unready[0]!.name} does not receive the changes of the others yet`,
      );
    change.open = change.open.filter((one) => !unready.includes(one));
    change.#topology = await store.read();
    if (options.needsAll !== undefined) change.#refuseMissing();
    return change;
  }

  /** A process that has not heard of a new node yet would leave it out. */
  #refuseMissing(): void {
    for (const { name, role, change } of presentNodes(this.#topology)) {
      if (role === 'witness') continue;
      if (change !== null)
        throw new PgquorumError('not_ready', `node ${name} is being removed: try again afterwards`);
      if (!this.open.some((one) => one.name === name))
        throw new PgquorumError('not_ready', `node ${name} has just joined the cluster: try again`);
    }
  }

  /** The collection as it is decided now. */
  get decided(): DecidedCollection {
    return collectionNamed(this.#topology, this.#options.name);
  }

  /** Throws `collection_not_found`. */
  get live(): LiveCollection {
    const { name, live } = this.decided;
    if (live === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
    return live;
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
    mayLag = isLostOrBusy,
  ): Promise<void> {
    const results = await Promise.allSettled(nodes.map(work));
    for (const [at, result] of results.entries()) {
      if (result.status === 'fulfilled') continue;
      const others = this.open.filter((one) => one !== nodes[at]);
      if (!mayLag(result.reason) || others.length === 0 || this.#options.needsAll !== undefined)
        throw result.reason;
      this.open = others;
      await closeClient(nodes[at]!.client);
    }
  }

  /** Brings nodes up to date that have missed earlier decisions. A node on which that fails takes no further part. */
  async catchUp(): Promise<void> {
    const { decided } = this;
    const done = await settled(this.open.map(({ client }) => readReconciled(client, decided.name)));
    const like = this.open.find((_, at) => done[at]!.revision === decided.revision)?.client;
    for (const one of this.open.filter((_, at) => done[at]!.revision < decided.revision))
      await this.onEach(
        ({ client, name }) => reconcileCollection(client, decided, { node: name, when: 'late', like }),
        [one],
        () => true,
      );
  }

  /** Makes the change on the nodes, and has it decided. */
  make(change: CollectionChange): Promise<void> {
    return this.#decideAfter(change, ({ client, name }, next) =>
      reconcileCollection(client, next, { node: name, when: 'now' }),
    );
  }

  /** For a caller that has made the change on the nodes itself. */
  decide(change: CollectionChange): Promise<void> {
    return this.#decideAfter(change, ({ client }, next) => markReconciled(client, next));
  }

  /** `work` gets the collection as it will be. Throws before that if the change is not allowed. */
  async #decideAfter(
    change: CollectionChange,
    work: (one: Open, next: DecidedCollection) => Promise<void>,
  ): Promise<void> {
    const { name, revision } = this.decided;
    const command: CollectionCommand = { ...change, name, revision };
    const next = changedCollection(this.#topology, command);
    await this.onEach((one) => work(one, next));
    this.#topology = await this.#store.propose(command, this.#options.by);
  }

  /** Rolls back the work so far, when the connections close. */
  discard(): void {
    this.open = [];
  }

  /** A node that is lost now does not keep the others from committing what is decided. */
  async commit(): Promise<void> {
    const failures: unknown[] = [];
    for (const { client, node } of this.open)
      try {
        const commit = { text: 'commit', query_timeout: answerTimeoutMs(node, commitWithinMs) };
        await client.query(commit);
        failpoint('collections-committed');
        // With this the node knows of the decision, even if its Raft member does not run.
        await storeTopology(client, this.#topology);
      } catch (cause) {
        if (!isConnectionError(cause) && !isWriteRefused(cause)) throw cause;
        failures.push(cause);
      }
    const isEnough = this.#options.needsAll === undefined && failures.length < this.open.length;
    if (failures.length > 0 && !isEnough) throw failures[0];
  }
}

const isLostOrBusy = (cause: unknown): boolean =>
  isConnectionError(cause) || isWriteRefused(cause) || hasCondition(cause, 'lock_not_available');
