/** The sessions, the topology and the patience of one piece of work on schema changes. */
import { TopologyStore } from '../../topology/index.pg.ts';
import { edgesOn } from '../../nodes/index.pg.ts';
import { edgesFor, openEdges } from '../../nodes/index.ts';
import {
  isLearner,
  nodeAddresses,
  nodeNamed,
  schemaChangesRevision,
  schemaChangesSetting,
  withoutLearners,
  type SchemaChanges,
  type Topology,
} from '../../topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { isLockConflict } from '../../postgres/classify.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { placeSchemaChanges } from './place.pg.ts';

export const refused = (detail: string): PgquorumError => new PgquorumError('schema_change_refused', detail);

export interface Waiting {
  /** The limit for each wait. */
  readonly withinMs: number;
  readonly stop?: AbortSignal;
  /** Called while the work waits, with a text that names the node. */
  readonly onObstacle?: (text: string) => Promise<unknown>;
}

interface OpenOptions {
  readonly waiting?: Waiting;
  readonly answerWithinMs?: number;
  /** Learners take no writes, so a migration neither closes them nor waits for them. They follow by themselves. */
  readonly withLearners?: boolean;
}

/** SQL: the transactions that hold this lock. */
export const lockOwnersSql = (
  table: string,
  mode: string,
): string => `select l.virtualtransaction from pg_locks l
  where l.database = (select d.oid from pg_database d where d.datname = current_database())
  and l.relation = to_regclass('${table}') and l.mode = '${mode}' and l.granted`;

/** Returns false if the work has not got a lock in time. */
export const getsLocks = (work: Promise<unknown>): Promise<boolean> =>
  work.then(
    () => true,
    (cause: unknown) => {
      if (!isLockConflict(cause)) throw cause;
      return false;
    },
  );

export class SchemaCluster implements AsyncDisposable {
  /** Sessions on the nodes that take part. */
  readonly sessions: Sessions<NodeAddress>;
  readonly names: readonly string[];
  readonly waiting: Waiting;
  topology: Topology;
  readonly #store: TopologyStore;
  readonly #nodes: readonly NodeAddress[];

  private constructor(
    store: TopologyStore,
    topology: Topology,
    listed: readonly NodeAddress[],
    { waiting = { withinMs: 30_000 }, withLearners = false, ...connection }: OpenOptions,
  ) {
    const all = nodeAddresses(topology, listed).filter(({ name }) => nodeNamed(topology, name));
    const nodes = withLearners ? all : withoutLearners(topology, all);
    this.#store = store;
    this.#nodes = nodes;
    this.topology = topology;
    this.waiting = waiting;
    this.names = nodes.map(({ name }) => name);
    this.sessions = new Sessions(nodes, { application: 'pgquorum schema changes', ...connection });
  }

  static async open(listed: readonly NodeAddress[], options: OpenOptions = {}): Promise<SchemaCluster> {
    const store = new TopologyStore(listed);
    try {
      return new SchemaCluster(store, await store.read(), listed, options);
    } catch (cause) {
      await store[Symbol.asyncDispose]();
      throw cause;
    }
  }

  /** Throws unless this node can be the schema node. */
  requireFull(name: string): void {
    if (isLearner(this.topology, name))
      throw refused(
        `node ${name} is a learner and only serves reads: change the schema on node ` +
          withoutLearners(this.topology, this.#nodes)
            .map((node) => node.name)
            .join(' or '),
      );
    if (!this.names.includes(name)) throw new PgquorumError('node_not_found', `node ${name}`);
    if (nodeNamed(this.topology, name)?.change === 'leaving')
      throw refused(`node ${name} is being removed or demoted: change the schema on another node`);
  }

  /** Reads the topology again. Throws if it has other nodes than those of the sessions. */
  async refresh(): Promise<void> {
    const { size } = this.topology.nodes;
    this.topology = await this.#store.read();
    if (this.topology.nodes.size !== size) throw refused('a node is joining: repeat this when it has joined');
  }

  #command(value: SchemaChanges | null) {
    const revision = schemaChangesRevision(this.topology);
    return { kind: 'set', name: schemaChangesSetting, revision, value } as const;
  }

  /** Throws `version_mismatch` if the setting has changed. Afterwards `topology` may have later decisions too. */
  async propose(value: SchemaChanges | null, by?: string): Promise<void> {
    this.topology = await this.#store.propose(this.#command(value), by);
  }

  /** Opens the edges between all nodes. An edge that opens late copies the rows it missed, but not schema changes. */
  async connectAll(value: SchemaChanges, by: string | undefined): Promise<void> {
    const needed = edgesFor(this.topology, this.#command(value));
    if (!(await openEdges(edgesOn(this.#nodes), needed, { withinMs: this.waiting.withinMs, by })))
      throw refused('the edges between all nodes have not opened in time: pgquorum status says why');
  }

  /** Brings the topology to all nodes that are up. Their replicators would do that too, but only a moment later. */
  async reconcile(): Promise<void> {
    await this.#store.reconcileNodes();
    await this.place(await this.sessions.onLive());
  }

  /** Stores the settings for schema changes on these nodes. */
  async place(sessions: readonly Session[], work = placeSchemaChanges): Promise<void> {
    await awaitAll(
      sessions.map(({ name, client }) =>
        this.wait(`a long transaction on node ${name} is in the way: repeat this when it has ended`, () =>
          getsLocks(work(client, this.topology, name)),
        ),
      ),
    );
  }

  /** Polls until `isOver` returns true. If the time runs out, the obstacle becomes the refusal. */
  async wait(obstacle: string | (() => string), isOver: () => Promise<boolean>): Promise<void> {
    const text = (): string => (typeof obstacle === 'string' ? obstacle : obstacle());
    const poll = async (): Promise<boolean> => {
      if (await isOver()) return true;
      await this.waiting.onObstacle?.(text());
      return false;
    };
    if (!(await until(poll, { ...this.waiting, everyMs: 100 }))) throw refused(text());
  }

  /** Waits for the transactions that `ownersSql` lists now, and not for later ones. This blocks nobody. */
  async outwait({ client }: Session, ownersSql: string, obstacle: string): Promise<void> {
    let left: string[] | undefined;
    await this.wait(obstacle, async () => {
      const { rows } = await client.query<{ virtualtransaction: string }>(ownersSql);
      left = rows.map((row) => row.virtualtransaction).filter((id) => left?.includes(id) ?? true);
      return left.length === 0;
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await awaitAll([this.sessions.close(), this.#store[Symbol.asyncDispose]()]);
  }
}
