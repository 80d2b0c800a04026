/**
 * Three regions. Each has two nodes with their replicators, a gateway and a Kafka broker. All are real processes, and
 * reach the nodes and brokers of other regions through `Regions`.
 */
import { cpSync, mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freePorts } from '#embedded/ports.ts';
import { Regions } from '#embedded/regions.ts';
import { startKafkaCluster, type KafkaBroker } from '#testing/broker.kafka.ts';
import { findFakeClock } from '#testing/fake-clock.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient, type CollectionRequest } from '../../libs/client/index.ts';
import { pgBin } from '../backup/taking.ts';
import { AppProcess } from '../harness/processes.ts';
import { layouts, type Layout } from '../transactions/proof/scene.ts';
import { Journal } from './journal.ts';
import { preferBroker } from './priority.ts';

export const cluster = 'soak';
export const regionNames = ['eu', 'us', 'asia'] as const;
export const shards = 6;
export const distances = [
  { between: ['eu', 'us'], ms: 70 },
  { between: ['us', 'asia'], ms: 90 },
  { between: ['eu', 'asia'], ms: 150 },
] as const;
/** The index of the server whose clock can be set. */
export const clockPlace = 3;

export const regionOf = (place: number): string => regionNames[Math.floor(place / 2)]!;

/** Records expire after minutes instead of days. Otherwise an hour could not show that they are deleted. */
const shortRetention = {
  PGQUORUM_REQUEST_RETENTION_MS: '600000',
  PGQUORUM_CONFLICTS_KEPT_MS: '600000',
  PGQUORUM_EVENTS_KEPT_MS: '600000',
  PGQUORUM_TOMBSTONE_GRACE_MS: '120000',
  // A tombstone is purged after three comparisons that no fault disturbs.
  PGQUORUM_VERIFY_INTERVAL_MS: '240000',
  PGQUORUM_SNAPSHOT_THRESHOLD: '200',
};

export const heartbeatMs = 3000;
/**
 * Eighteen servers and programs share one machine. With the default timeouts and two cores, each busy moment would
 * start an election or end a lease.
 */
const sharedMachine = {
  PGQUORUM_HEARTBEAT_INTERVAL_MS: String(heartbeatMs),
  PGQUORUM_ELECTION_TIMEOUT_MIN_MS: '6000',
  PGQUORUM_ELECTION_TIMEOUT_MAX_MS: '9000',
  PGQUORUM_FAILURE_TIMEOUT_MS: '15000',
};

/** A node, or the listener of a broker for the clients of one region. */
interface Endpoint {
  readonly name: string;
  readonly url: string;
  readonly zone: string;
}

/** A gateway or replicator. If it ends without being told to, that is a finding, and it is started again. */
export class Program {
  readonly name: string;
  readonly process: AppProcess;
  /** Where a gateway listens, or has listened last. */
  url = '';
  /** False while it is frozen, and from a kill until it has started again. */
  isAwake = false;
  readonly #journal: Journal;
  #isEnding = false;

  constructor(name: string, process: AppProcess, journal: Journal) {
    this.name = name;
    this.process = process;
    this.#journal = journal;
  }

  async start(): Promise<void> {
    this.#isEnding = false;
    this.process.start();
    void this.#journal.guard('a process does not start', () => this.#watch());
    if (this.name.startsWith('gateway')) this.url = (await this.process.listening()).http;
    this.isAwake = true;
  }

  /** Returns the exit code. */
  end(signal: 'SIGKILL' | 'SIGTERM'): Promise<number | null> {
    this.#isEnding = true;
    this.isAwake = false;
    return this.process.kill(signal);
  }

  signal(signal: 'SIGSTOP' | 'SIGCONT'): void {
    this.process.signal(signal);
    this.isAwake = signal === 'SIGCONT';
  }

  async #watch(): Promise<void> {
    const signal = await this.process.endedBy();
    if (this.#isEnding) return;
    this.#journal.find('a process has ended by itself', `${this.name}, ${signal ?? 'without a signal'}`);
    await this.start();
  }
}

export class Scene implements AsyncDisposable {
  readonly journal: Journal;
  /** The environment of one server. FAKETIME is the offset of its clock, from its next start. */
  readonly clock: { FAKETIME: string };
  regions!: Regions<Endpoint>;
  brokers: readonly KafkaBroker[] = [];
  readonly replicators: Program[] = [];
  readonly gateways: Program[] = [];
  /** For each collection that was created here, whether it is held in parts. */
  readonly collections = new Map<string, boolean>();
  /** The number of each node, by its name. */
  readonly numbers = new Map<string, number>();
  readonly #servers: Servers;

  private constructor(servers: Servers, clock: Scene['clock']) {
    this.#servers = servers;
    this.clock = clock;
    this.journal = new Journal(servers.folder);
  }

  /** Starts only the servers. */
  static async create(): Promise<Scene> {
    const found = findFakeClock();
    if ('missing' in found) throw new Error(found.missing);
    // `FakeClock` needs no restart. But under this load it crashes a server within minutes.
    const clock = { LD_PRELOAD: found.library, FAKETIME: '+0', FAKETIME_DONT_FAKE_MONOTONIC: '1' };
    const environment = (place: number) => (place === clockPlace ? clock : {});
    const settings = { max_connections: '300' };
    return new Scene(await startServers({ count: 6, originPrivileges: true, environment, settings }), clock);
  }

  get servers(): readonly TestServer[] {
    return this.#servers.nodes;
  }

  get folder(): string {
    return this.#servers.folder;
  }

  get backups(): string {
    return join(this.folder, 'backups');
  }

  get programs(): readonly Program[] {
    return [...this.gateways, ...this.replicators];
  }

  async start(): Promise<void> {
    const nodes = this.servers.map(({ name, url }, place) => ({
      name,
      url,
      zone: regionOf(place),
      weight: 1,
    }));
    await this.#startNetwork(nodes);
    for (const broker of this.brokers) preferBroker(broker);
    await eventually('the cluster is founded', () => foundCluster({ nodes, cluster, log: 'kafka' }));
    mkdirSync(this.backups);
    for (const { name, zone } of nodes)
      this.replicators.push(this.#program('replicator', name, zone, { PGQUORUM_REPLICATOR_NODES: name }));
    const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' };
    for (const zone of regionNames)
      this.gateways.push(this.#program('gateway', zone, zone, { ...ports, PGQUORUM_ZONE: zone }));
    await Promise.all(this.programs.map((program) => program.start()));
    await this.healthy();
    for (const server of this.servers) {
      const read = () => query<{ number: number }>(server, 'select number from pgquorum.node');
      this.numbers.set(server.name, (await eventually(`${server.name} answers`, read))[0]!.number);
    }
  }

  /** The settings of a process in this region. */
  settings(region: string): Record<string, string> {
    const seen = this.regions.seenFrom(region);
    const brokers = seen.filter(({ name }) => name.endsWith(` for ${region}`));
    return {
      ...shortRetention,
      ...sharedMachine,
      PGQUORUM_CLUSTER: cluster,
      PGQUORUM_LOST_WRITES_MAX: '1000000000', // the clients make conflicts on purpose
      PGQUORUM_NODES: JSON.stringify(seen.filter(({ url }) => url.startsWith('postgres'))),
      PGQUORUM_KAFKA_BROKERS: brokers.map(({ url }) => new URL(url).host).join(','),
      PGQUORUM_BACKUP_TARGET: this.backups,
      PGQUORUM_PG_BIN: pgBin,
    };
  }

  /** A client in a region. It uses the gateway of that region only. */
  client(region = 0): PgquorumClient {
    const url = 'http://gateway';
    const local: typeof fetch = (input, init) =>
      fetch((input as string).replace(url, this.gateways[region]!.url), init);
    return new PgquorumClient({ url, fetch: local });
  }

  async create(name: string, layout: Layout, more: Partial<CollectionRequest> = {}): Promise<string> {
    const definition = {
      dimension: 3,
      shards,
      index: { type: 'none' as const },
      ...layouts[layout],
      ...more,
    };
    await eventually(`collection ${name} is made`, () => this.client().collections.put(name, definition), {
      everyMs: 1000,
    });
    this.collections.set(name, layout !== 'all nodes');
    return name;
  }

  async healthy(withinMs = 600_000): Promise<void> {
    for (const region of regionNames.keys())
      await eventually(
        `the gateway of ${regionNames[region]} says that the cluster is healthy`,
        async () => {
          const { problems } = await this.client(region).cluster.health();
          if (problems.length > 0) throw new Error(JSON.stringify(problems));
          return true;
        },
        { everyMs: 5000, withinMs },
      );
  }

  restoreDistances(): void {
    for (const { between, ms } of distances) this.regions.shape({ roundTripMs: ms }, between);
  }

  /** Keeps the logs and the data of nodes, brokers and backups. */
  async keep(): Promise<void> {
    this.#servers.keep();
    await Promise.all(this.programs.map((program) => program.end('SIGKILL')));
    for (const [at, broker] of this.brokers.entries()) {
      await broker.kill9();
      cpSync(broker.folder, join(this.folder, `broker-${regionNames[at]}`), { recursive: true });
    }
    this.journal.say(`logs and data are kept in ${this.folder}`);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.programs.map((program) => program.end('SIGKILL')));
    await Promise.all(this.brokers.map((broker) => broker[Symbol.asyncDispose]()));
    await this.regions?.[Symbol.asyncDispose]();
    await this.#servers[Symbol.asyncDispose]();
  }

  /** A broker tells clients where the others are. So it needs a listener for each region, with the links of that. */
  async #startNetwork(nodes: readonly Endpoint[]): Promise<void> {
    const ports = await freePorts(regionNames.length ** 2);
    const listeners = regionNames.flatMap((zone) =>
      regionNames.map((from) => ({
        name: `${zone} for ${from}`,
        zone,
        url: `kafka://127.0.0.1:${ports.pop()}`,
      })),
    );
    this.regions = await Regions.of<Endpoint>([...nodes, ...listeners], ({ zone }) => zone);
    this.restoreDistances();
    const listener = (zone: string, from: string) => {
      const portIn = (list: readonly Endpoint[]): number =>
        Number(new URL(list.find(({ name }) => name === `${zone} for ${from}`)!.url).port);
      return { port: portIn(listeners), advertisedPort: portIn(this.regions.seenFrom(from)) };
    };
    this.brokers = await startKafkaCluster(
      regionNames.map((zone) => ({
        listeners: Object.fromEntries(regionNames.map((from) => [from.toUpperCase(), listener(zone, from)])),
      })),
    );
  }

  #program(app: 'gateway' | 'replicator', of: string, region: string, own: Record<string, string>): Program {
    const usage = JSON.stringify(join(projectRoot, 'test/gateway/starvation/usage.mjs'));
    const env = { ...this.settings(region), ...own, NODE_OPTIONS: `--expose-gc --import=${usage}` };
    const name = `${app}-${of}`;
    return new Program(name, new AppProcess(app, env, join(this.folder, `${name}.log`)), this.journal);
  }
}
