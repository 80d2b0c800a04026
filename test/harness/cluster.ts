/**
 * The one cluster of the tests: nodes, replicators, gateways, and optionally regions and Kafka.
 *
 *     await using cluster = await startCluster({ collections: { docs: {} } });
 *     await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
 *     await cluster.converged('docs');
 *
 * Collections and requests have the defaults of the product: the index `async`, and the level `quorum`.
 *
 * The other defaults are the cheapest: databases on the shared server, and a replicator and a gateway in this process.
 * Ask for own servers and child processes only to kill or freeze them. A child that crashes fails the test. If a test
 * fails, the logs are kept, and their folder is printed. A "place" is the index of a node.
 */
import { randomBytes } from 'node:crypto';
import { cpSync, mkdtempSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import pg from 'pg';
import { readTopology } from '#core/topology/control/tables.pg.ts';
import { peersOf } from '#core/topology/edges.ts';
import type { Topology } from '#core/topology/topology.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { readMap } from '#core/tables/shard-map.pg.ts';
import { decideMoveToKafka } from '#core/membership/log-move/move.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import type { ShardMap } from '#core/model/shards/entry.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { edgesIndexSql, hasAppliedSql } from '#core/replication/apply/reached.ts';
import { createCollection } from '#core/ddl/create/change.pg.ts';
import type { Feature } from '#host/feature.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import type { Regions } from '#local-cluster/regions.ts';
import type { KafkaBroker } from '#testing/broker.kafka.ts';
import type { LogName } from '#testing/change-logs.ts';
import { testDefinition } from '#testing/definition.ts';
import { FakeClock } from '#testing/fake-clock.ts';
import { freshNodes, type FreshNodesOptions } from '#testing/fresh-nodes.pg.ts';
import { noteResults, query, readOn } from '#testing/query.pg.ts';
import { startServers, type Servers, type ServersOptions } from '#testing/servers.pg.ts';
import type { TestNode, TestServer } from '#testing/servers.pg.ts';
import { eventually, noteResponse, type WaitOptions } from '#testing/wait.ts';
import { routes } from '../../libs/client/calls.ts';
import { PgquorumClient, type ClientOptions } from '../../libs/client/index.ts';
import { convergedServers, versionLinesSql } from './checkers/states.ts';
import { placedExactly } from './checkers/placed.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { pgBin } from '../support/pg-bin.ts';
import { Edges } from './edges.ts';
import { startNetwork, type BrokerChoice, type Endpoint, type Network } from './network.ts';
import { Program, type Env } from './program.ts';

export interface ClusterOptions extends FreshNodesOptions {
  /** Default: a unique name. */
  readonly name?: string;
  /** The number of nodes at the start. Default: 3. */
  readonly count?: number;
  /** The number of additional databases that are not nodes yet. They can join later. */
  readonly spare?: number;
  /** Gives each database a server of its own. */
  readonly servers?: true | Pick<ServersOptions, 'settings' | 'environment' | 'fsync'>;
  /** The library of `findFakeClock`. Each server then shares a clock with the child processes beside it. */
  readonly clockLibrary?: string | undefined;
  readonly weights?: readonly number[];
  /** Default: `wal`, unless `brokers` is set. With `wal`, programs get the brokers only after `decideMoveToKafka`. */
  readonly log?: LogName;
  /** Default: `shared`. */
  readonly brokers?: BrokerChoice;
  /** The brokers to which the replicators publish table topics. Default: those of the change log. */
  readonly tableTopicBrokers?: readonly string[] | undefined;
  /** The region of each database, which is also its zone. True: each database gets its own region, named after it. */
  readonly regions?: true | readonly string[];
  /**
   * Sets the latencies between regions before any program starts. A program that has once measured a node as near keeps
   * treating that node as near.
   */
  readonly shape?: (regions: Regions<Endpoint>) => void;
  /** The names of collections, or for each name the fields that differ from `testDefinition`. */
  readonly collections?: readonly string[] | Readonly<Record<string, Partial<CollectionDefinition>>>;
  /** One replicator for all nodes (the default), or one for each node. With regions, the default is `each`. */
  readonly replicators?: 'one' | 'each' | 'none';
  /** Default: 1. With regions, the first gateway is in the first region, and so on. */
  readonly gateways?: number;
  /** Which programs run as child processes. */
  readonly children?: 'replicators' | 'gateways' | 'all';
  /** Restarts a child process that has crashed, or that could not start because a node was down. */
  readonly supervised?: boolean;
  /** Settings for all programs. */
  readonly env?: Env;
  /** Further settings of the replicators. */
  readonly replicatorEnv?: Env;
  /** Other values for the limits and intervals that users cannot set, in all programs. */
  readonly tuning?: Partial<Tuning>;
  /** The features of all programs. Default: all. Child processes can only have all or none. */
  readonly features?: readonly Feature[];
  /**
   * How much is started. The test can start the rest itself. Default: everything.
   * - `gateways`: all but the replicators.
   * - `nodes`: no program. The cluster is initialized, and has its collections.
   * - false: only the databases.
   */
  readonly started?: boolean | 'gateways' | 'nodes';
  /** Databases that the test has prepared, instead of new ones. */
  readonly nodes?: readonly TestNode[];
}

export const hasFeature = ({ features }: ClusterOptions, name: string): boolean =>
  features?.some((feature) => feature.name === name) ?? true;

export interface ProgramChoice {
  /** The node that a replicator serves. Default: all. With regions, the program runs in the region of this node. */
  readonly beside?: number;
  readonly env?: Env;
  readonly tuning?: Partial<Tuning>;
  readonly isChild?: boolean;
  /** Runs the program from the build in this folder, instead of the current build. */
  readonly root?: string;
}

export interface JobBody {
  readonly id: string;
  readonly state: string;
  readonly home: string;
  readonly result?: Record<string, unknown>;
  readonly error?: { readonly code: string; readonly detail: string };
}

/** The Jest environment deletes the folders in this list, unless a test has failed. */
const logFolders = (globalThis as Record<symbol, string[] | undefined>)[Symbol.for('pgquorum.logFolders')];

/** Resolves when all programs run. Their edges may not be ready yet: see `healthy`. */
export async function startCluster(options: ClusterOptions = {}): Promise<Cluster> {
  await using stack = new AsyncDisposableStack();
  const { servers: own, regions, clockLibrary } = options;
  const databases = { ...options, count: (options.count ?? 3) + (options.spare ?? 0) };
  const clocks =
    clockLibrary === undefined
      ? []
      : Array.from({ length: databases.count }, () => stack.use(new FakeClock(clockLibrary)));
  const environment = (place: number) => clocks[place]?.environment ?? {};
  const servers =
    own && stack.use(await startServers({ ...databases, environment, ...(own === true ? {} : own) }));
  const existingNodes = options.nodes ?? servers?.nodes;
  const { nodes, cluster: name } = existingNodes
    ? { nodes: existingNodes, cluster: `t${randomBytes(5).toString('hex')}` }
    : stack.use(await freshNodes(databases));
  const endpoints =
    regions &&
    nodes.map(({ name, url }, at) => ({ name, url, region: regions === true ? name : regions[at]! }));
  const brokers = options.brokers ?? (options.log === 'kafka' ? 'shared' : []);
  const network = await startNetwork(endpoints, brokers, stack);
  const cluster = new Cluster(options, {
    name,
    nodes,
    servers,
    clocks,
    endpoints,
    network,
    stack: stack.move(),
  });
  try {
    options.shape?.(cluster.regions);
    if (options.started !== false) await cluster.start();
    return cluster;
  } catch (cause) {
    await cluster[Symbol.asyncDispose]();
    throw cause;
  }
}

/** Starts a cluster without replicators, for a test that needs only its gateway. The cluster ends with the gateway. */
export async function freshGateway(options: ClusterOptions = {}): Promise<TestGateway> {
  const cluster = await startCluster({ ...options, started: 'gateways' });
  return { ...cluster.gateway, [Symbol.asyncDispose]: () => cluster[Symbol.asyncDispose]() };
}

interface Parts {
  readonly name: string;
  readonly nodes: readonly TestNode[];
  readonly servers: Servers | undefined;
  readonly clocks: readonly FakeClock[];
  readonly endpoints: readonly Endpoint[] | undefined;
  readonly network: Network;
  readonly stack: AsyncDisposableStack;
}

export class Cluster implements AsyncDisposable {
  readonly name: string;
  /** All databases, also the spare ones. */
  readonly nodes: readonly TestNode[];
  /** The indexes of the databases that are currently nodes. A program sees a change of this list at its next start. */
  places: readonly number[];
  /** The indexes of the learners that `addLearner` has added. They are not among the `places`. */
  learners: readonly number[] = [];
  /** Faults choose among `replicators`, so those of the learners are kept apart. */
  readonly learnerReplicators: Program[] = [];
  /** The initial nodes with their node numbers, in the form that the functions of libs/core expect. */
  numbered: readonly ClusterNode[] = [];
  readonly replicators: Program[] = [];
  readonly gateways: Program[] = [];
  readonly edges: Edges = new Edges(this);
  /** The folder for the logs. Tests may also put their own files there. */
  readonly folder = mkdtempSync(join(tmpdir(), 'pgquorum-logs-'));
  readonly #options: ClusterOptions;
  readonly #parts: Parts;
  readonly #programs: Program[] = [];
  #users = new AsyncDisposableStack();
  #knowsBrokers: boolean;

  constructor(options: ClusterOptions, parts: Parts) {
    this.#options = options;
    this.#parts = parts;
    this.#knowsBrokers = options.log !== 'wal';
    this.name = options.name ?? parts.name;
    this.nodes = parts.nodes;
    logFolders?.push(this.folder);
    this.places = [...this.nodes.keys()].slice(0, this.nodes.length - (options.spare ?? 0));
    const { replicators = options.regions ? 'each' : 'one', gateways = 1 } = options;
    if (replicators === 'one') this.replicators.push(this.program('replicator'));
    if (replicators === 'each')
      for (const beside of this.places) this.replicators.push(this.program('replicator', { beside }));
    const regions = parts.endpoints?.map(({ region }) => region);
    for (let at = 0; at < gateways; at++)
      this.gateways.push(
        this.program('gateway', regions && { beside: regions.indexOf([...new Set(regions)][at]!) }),
      );
  }

  /** The databases that are nodes. */
  get members(): TestNode[] {
    return this.places.map((place) => this.nodes[place]!);
  }

  /** The servers of all databases. */
  get servers(): readonly TestServer[] {
    return this.#parts.servers?.nodes ?? missing('servers');
  }

  get clocks(): readonly FakeClock[] {
    return this.#parts.clocks;
  }

  get regions(): Regions<Endpoint> {
    return this.#parts.network.regions ?? missing('regions');
  }

  /** The addresses of the brokers. Empty without Kafka. */
  get brokers(): readonly string[] {
    return this.#parts.network.brokersFor();
  }

  get tableTopicBrokers(): readonly string[] {
    return this.#options.tableTopicBrokers ?? this.brokers;
  }

  /** The brokers that the test may kill. */
  get ownBrokers(): readonly KafkaBroker[] {
    return this.#parts.network.ownBrokers;
  }

  get replicator(): Program {
    return this.replicators[0] ?? missing('replicators');
  }

  /** The first gateway, if it runs in this process. */
  get gateway(): TestGateway {
    return this.gateways[0]?.gateway ?? missing('gateways');
  }

  /** The logs of the replicators. */
  get log(): string {
    return this.replicators.map(({ log }) => log).join('');
  }

  /** The failpoints at which programs have died, sorted. */
  get reached(): Failpoint[] {
    return [...new Set(this.#programs.flatMap(({ reached }) => [...reached]))].toSorted();
  }

  get crashes(): string[] {
    return this.#programs.flatMap(({ crashes }) => crashes);
  }

  /** What each collection must have in its definition. Without the feature search, nobody would build an index. */
  get requiredFields(): Partial<Pick<CollectionDefinition, 'index'>> {
    return hasFeature(this.#options, 'search') ? {} : { index: { type: 'none' } };
  }

  /** Initializes the cluster, creates the collections of the options, and starts the programs. */
  async start(): Promise<void> {
    await this.initialize();
    const { collections = [], started } = this.#options;
    if (collections instanceof Array) for (const name of collections) await this.create(name);
    else for (const [name, definition] of Object.entries(collections)) await this.create(name, definition);
    if (started === 'nodes') return;
    const replicators = started === 'gateways' ? [] : this.replicators;
    await Promise.all([...replicators, ...this.gateways].map((program) => program.start()));
  }

  async initialize(
    log: LogName = this.#options.log ?? (this.brokers.length > 0 ? 'kafka' : 'wal'),
  ): Promise<void> {
    this.numbered = await initCluster({ nodes: this.addresses(), cluster: this.name, log });
  }

  /** Each program has the brokers from its next start on. */
  async decideMoveToKafka(): Promise<void> {
    await decideMoveToKafka(this.numbered, 'a test');
    this.#knowsBrokers = true;
  }

  regionOf(place: number): string {
    return this.#parts.endpoints?.[place]!.region ?? missing('regions');
  }

  /**
   * Returns the address of a database. With regions and `from`, it is the address that a program in the region of the
   * node `from` must use.
   */
  address(place: number, from?: number): NodeAddress {
    const { regions, weights } = this.#options;
    const { name, zone } = this.nodes[place]!;
    const seen = regions && from !== undefined ? this.regions.seenFrom(this.regionOf(from)) : this.nodes;
    const weight = weights?.[place] ?? 1;
    return {
      name,
      url: seen[place]!.url,
      zone: typeof regions === 'object' ? regions[place]! : zone,
      weight,
    };
  }

  addresses(from?: number): NodeAddress[] {
    return this.places.map((place) => this.address(place, from));
  }

  /**
   * Returns the environment for a program, such as the CLI. With regions, the program runs in the region of the node
   * `beside`.
   */
  env(beside?: number): Record<string, string> {
    const { tableTopicBrokers } = this.#options;
    const isRegional = this.#options.regions !== undefined && beside !== undefined;
    const brokers = this.#parts.network.brokersFor(isRegional ? this.regionOf(beside) : undefined);
    return {
      PGQUORUM_NODES: JSON.stringify(this.addresses(beside)),
      PGQUORUM_CLUSTER: this.name,
      PGQUORUM_HTTP_PORT: '0',
      PGQUORUM_GRPC_PORT: '0',
      PGQUORUM_PG_BIN: pgBin,
      // Many tests make conflicts on purpose, and expect a healthy cluster afterwards.
      PGQUORUM_LOST_WRITES_MAX: '1000000000',
      ...(this.#knowsBrokers && brokers.length > 0 && { PGQUORUM_KAFKA_BROKERS: brokers.join(',') }),
      ...(tableTopicBrokers && { PGQUORUM_TABLE_TOPICS_BROKERS: tableTopicBrokers.join(',') }),
      ...(isRegional && { PGQUORUM_ZONE: this.address(beside).zone }),
      ...this.#options.env,
    };
  }

  /** Defines an additional program without starting it. The program ends with the cluster. */
  program(
    app: 'gateway' | 'replicator',
    { beside, env, tuning, isChild, root }: ProgramChoice = {},
  ): Program {
    const { children, replicatorEnv, supervised = false } = this.#options;
    const node = beside === undefined ? undefined : this.nodes[beside]!.name;
    const own = app === 'replicator' && {
      ...replicatorEnv,
      ...(node && { PGQUORUM_REPLICATOR_NODES: node }),
    };
    const name = `${app}-${node ?? 'all'}-${this.#programs.length + 1}`;
    const clock = beside === undefined ? undefined : this.clocks[beside];
    const program = new Program({
      app,
      name,
      env: () => ({ ...this.env(beside), ...clock?.environment, ...own, ...env }),
      tuning: { ...this.#options.tuning, ...tuning },
      features: this.#options.features,
      logFile: join(this.folder, `${name}.log`),
      isChild: isChild ?? (children === 'all' || children === `${app}s`),
      isSupervised: supervised,
      root,
    });
    this.#programs.push(program);
    return program;
  }

  /** Starts an additional gateway in this process. It ends with the cluster at the latest. */
  async startGateway(env?: Env, beside?: number, tuning?: Partial<Tuning>): Promise<TestGateway> {
    const program = this.program('gateway', { env, beside, tuning, isChild: false });
    await program.start();
    return { ...program.gateway, [Symbol.asyncDispose]: () => program[Symbol.asyncDispose]() };
  }

  /**
   * Returns a client of the gateway with this index. The client still works after the gateway restarts on a new port.
   */
  client(at = 0, options: Partial<ClientOptions> = {}): PgquorumClient {
    const url = 'http://gateway';
    const following: typeof fetch = (input, init) =>
      fetch((input as string).replace(url, this.gateways[at]!.url), init).then(noteResponse);
    return new PgquorumClient({ url, fetch: following, ...options });
  }

  /** Sends a request to `gateway`, and returns the body of the answer. */
  async call<T>(method: string, path: string, body?: unknown): Promise<T> {
    if (mayRepeat(method, path)) return (await this.#answered(method, path, body)).body as T;
    return (await this.gateway.send(method, path, body === undefined ? {} : { body })).body as T;
  }

  /** Sends a request that is safe to retry, and throws if it fails. `call` would return the error as a normal body. */
  async insist(method: string, path: string, body?: unknown): Promise<void> {
    const answer = await this.#answered(method, path, body);
    if (answer.status >= 300) throw new Error(`${method} ${path}: ${JSON.stringify(answer.body)}`);
  }

  /** Retries after status 503 or 504, because on a busy machine the gateway may wrongly assume that a node is down. */
  #answered(method: string, path: string, body: unknown): Promise<{ status: number; body: unknown }> {
    return eventually(`${method} ${path} is answered`, async () => {
      const found = await this.gateway.send(method, path, body === undefined ? {} : { body });
      if (found.status === 503 || found.status === 504) throw new Error(JSON.stringify(found.body));
      return found;
    });
  }

  async job(id: string): Promise<JobBody> {
    return (await (await fetch(`${this.gateways[0]!.url}/v1/jobs/${id}`)).json()) as JobBody;
  }

  /** Waits until the job is done, has failed or is cancelled. */
  finished(id: string, options?: WaitOptions): Promise<JobBody> {
    const ended = async (): Promise<JobBody> => {
      const job = await this.job(id);
      if (['done', 'failed', 'cancelled'].includes(job.state)) return job;
      throw new Error(JSON.stringify(job));
    };
    return eventually(`job ${id} ends`, ended, options);
  }

  /** Runs one statement on a database, as the role of pgquorum. */
  query<R extends object = Record<string, unknown>>(
    place: number,
    sql: string,
    values?: unknown[],
  ): Promise<R[]> {
    return query<R>(this.nodes[place]!, sql, values);
  }

  /** Runs one statement on each node, and returns the rows of each. */
  everywhere<R extends object = Record<string, unknown>>(sql: string, values?: unknown[]): Promise<R[][]> {
    return Promise.all(this.places.map((place) => this.query<R>(place, sql, values)));
  }

  /** Runs statements in a new session of the superuser. */
  asSuper<R extends object = Record<string, unknown>>(place: number, sql: string): Promise<R[]> {
    return withClient(this.nodes[place]!.superUrl, async (client) => (await client.query<R>(sql)).rows);
  }

  /** Drops a slot after its reader has ended. The server may need a moment to end the backend. */
  async dropSlot(place: number, slot: string): Promise<void> {
    await eventually(`slot ${slot} is not read any more`, async () => {
      const [found] = await this.query<{ active: boolean }>(
        place,
        'select active from pg_replication_slots where slot_name = $1',
        [slot],
      );
      return found?.active === false;
    });
    await this.query(place, 'select pg_drop_replication_slot($1)', [slot]);
  }

  /** Opens a session of a user on a database, or at an address. It ends with the cluster at the latest. */
  async session(where: number | string, config: pg.ClientConfig = {}): Promise<pg.Client & AsyncDisposable> {
    const url = typeof where === 'string' ? where : this.nodes[where]!.url;
    const client = new pg.Client({ connectionString: url, application_name: 'a user', ...config });
    client.on('error', () => undefined); // the query that fails rejects
    noteResults(client);
    await client.connect();
    if (typeof where === 'number') await client.query('set pgquorum.scope = node');
    return this.use(Object.assign(client, { [Symbol.asyncDispose]: () => client.end() }));
  }

  /** Registers a resource, such as a workload, to be disposed before the programs of the cluster end. */
  use<T extends AsyncDisposable>(user: T): T {
    return this.#users.use(user);
  }

  /** Disposes of the sessions, and of all resources that were registered with `use`. */
  endUsers(): Promise<void> {
    const users = this.#users;
    this.#users = new AsyncDisposableStack();
    return users.disposeAsync();
  }

  /** Registers a resource that the programs need, such as a proxy, to be disposed after they have ended. */
  outlasting<T extends AsyncDisposable>(thing: T): T {
    return this.#parts.stack.use(thing);
  }

  /** Creates a collection. With a replication factor, the replicas of shard n begin at the nth node. */
  async create(name: string, more: Partial<CollectionDefinition> = {}): Promise<void> {
    const definition = { ...testDefinition, ...this.requiredFields, ...more };
    const nodes = this.addresses();
    const { shards, replicationFactor } = definition;
    const replicas = Array.from({ length: replicationFactor === undefined ? 0 : shards }, (_, shard) =>
      nodes.map((_, at) => nodes[(shard + at) % nodes.length]!.name).slice(0, replicationFactor),
    );
    // Retry, because on a busy machine connecting to a node may exceed the time limit for creating a collection.
    // The proposal of such an attempt may still take effect during the next one.
    const outcome = await eventually(`collection ${name} is created`, () =>
      createCollection({ nodes, name, definition, place: () => replicas }).catch((cause: Error) => {
        if (isPgquorumError(cause) && cause.code === 'replicas_unavailable') throw cause;
        if (cause.message.includes('has just changed collection')) throw cause;
        return cause;
      }),
    );
    if (outcome instanceof Error) throw outcome;
  }

  /** The shard map that the first node has. Empty if all nodes hold all rows. */
  map(collection: string): Promise<ShardMap> {
    return readOn(this.members[0]!, (client) => readMap(client, collection));
  }

  /** The topology that the first node has. */
  topology(): Promise<Topology> {
    return readOn(this.members[0]!, readTopology);
  }

  /** Waits until no gateway reports a problem. */
  async healthy(options?: WaitOptions): Promise<void> {
    for (const [at, { name }] of this.gateways.entries())
      await eventually(
        `${name} says that the cluster is healthy`,
        async () => {
          expect(await this.client(at).cluster.health()).toMatchObject({ status: 'healthy', problems: [] });
          return true;
        },
        options,
      );
  }

  /** Waits until each node is confirmed, and has complete edges from all its peers. This needs no gateway. */
  async ready(): Promise<void> {
    const sql = `select from pgquorum.node where started = pg_postmaster_start_time()
      and not exists (select from pgquorum.source where state <> 'ready')
      and (select count(*) from pgquorum.source where log <> 'capture') >= $1
      and (select count(*) from pgquorum.topology_node where name = any ($2)) = cardinality($2)`;
    const names = this.members.map(({ name }) => name);
    for (const node of this.members)
      await eventually(`${node.name} is confirmed, and all its edges are ready`, async () => {
        const peers = peersOf(await readOn(node, readTopology), node.name);
        return (
          (await query(node, sql, [peers.filter((peer) => names.includes(peer)).length, names])).length > 0
        );
      });
  }

  /** Waits until each node has applied or parked all that its peers have committed so far. */
  async caughtUp(): Promise<void> {
    const ends = await this.everywhere<{ number: number; lsn: string; index: number }>(
      `select number, (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as lsn, ${edgesIndexSql} as index
       from pgquorum.node`,
    );
    // On an idle node, only a heartbeat advances the positions that its peers have applied.
    await this.everywhere('update pgquorum.heartbeat set at = clock_timestamp()');
    const sql = `select from (values ($1::int, $2::bigint, $3::bigint)) b(origin, position, index)
      where ${hasAppliedSql('b')}`;
    for (const [at, origin] of this.members.entries())
      for (const target of this.members.filter((node) => node !== origin))
        await eventually(
          `${target.name} has applied the changes of ${origin.name}`,
          async () => (await query(target, sql, Object.values(ends[at]![0]!))).length > 0,
        );
  }

  /**
   * Returns the rows, versions and open conflicts of a collection as lines of text. Leaves out what may differ between
   * nodes that agree. Unlike `readState`, it has only the data, so it also compares a collection with a restored copy.
   */
  async state(place: number, collection: string): Promise<string[]> {
    const lines = async (text: string): Promise<string[]> =>
      (await this.query<{ line: string }>(place, text)).map((row) => row.line);
    return [
      ...(await lines(`select 'row ' || t::text as line from public.${collection} t order by 1`)),
      ...(await lines(versionLinesSql(collection))).map((line) => `version ${line}`),
      ...(await lines(
        `select 'conflict ' || jsonb_build_object('key', c.key, 'loser', c.loser_origin || '.' || c.loser_counter,
          'clock', c.loser_clock, 'deleted', c.loser_deleted, 'row', c.loser_row)::text as line
         from pgquorum.conflict c where c.collection = '${collection}' and c.state = 'open' order by 1`,
      )),
    ];
  }

  /** The state of each node, in the order of the nodes. */
  async states(collection: string): Promise<string[][]> {
    const states = [];
    for (const place of this.places) states.push(await this.state(place, collection));
    return states;
  }

  /** Waits until all replicas have the same state of each key, and no other node has the key. */
  async converged(collection: string, places = this.places): Promise<void> {
    const nodes = places.map((place) => this.nodes[place]!);
    // Wait for a first key, because empty nodes would be equal too.
    const anyKey = `select from pgquorum.version_${collection} limit 1`;
    await eventually(`${collection} has a key`, async () =>
      (await Promise.all(nodes.map((node) => query(node, anyKey)))).some(({ length }) => length > 0),
    );
    const { length: shards } = await readOn(nodes[0]!, (client) => readMap(client, collection));
    await (shards > 0 ? placedExactly(nodes, collection, { shards }) : convergedServers(nodes, collection));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#users.disposed) return;
    await using stack = this.#parts.stack;
    stack.defer(() => {
      for (const { name, logFile } of this.#parts.servers?.nodes ?? [])
        cpSync(logFile, join(this.folder, `${name}.log`));
      if (this.crashes.length > 0) throw new Error(this.crashes.join('\n'));
    });
    stack.defer(async () => {
      // Restore the network first. The programs in this process need it to shut down cleanly.
      this.#parts.network.regions?.reconnect();
      this.#parts.network.regions?.shape({ roundTripMs: 0 });
      await Promise.all(this.#programs.map((program) => program[Symbol.asyncDispose]()));
    });
    stack.defer(() => this.edges.stop());
    await this.#users.disposeAsync();
  }
}

const mayRepeat = (method: string, path: string): boolean =>
  method === 'GET' ||
  method === 'PUT' ||
  Object.values(routes).some(
    (route) =>
      route.repeatable &&
      route.method === method &&
      new RegExp(`^${route.path.replaceAll(/\{\w+\}/g, '[^/]+')}(\\?|$)`).test(path),
  );

function missing(option: keyof ClusterOptions): never {
  throw new Error(`this needs a cluster with the option "${option}"`);
}
