/**
 * Runs a real Apache Kafka for tests: one process that is both broker and controller (KRaft), on loopback ports and in
 * its own folder.
 *
 * `sharedKafka` returns one broker for the whole test run, in which tests create topics with unique names. `startKafka`
 * returns a broker for a single test, which may stop or kill it. After a restart it has the same ports and data.
 * `startKafkaCluster` returns several such brokers, which replicate each other.
 */
import {
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { freePorts } from '#embedded/ports.ts';
import { run, signal } from '#embedded/process.ts';
import { type GuardedServer, startGuarded } from './guarded-server.ts';
import { kafkaAvailable } from './kafka-jars.ts';
import { sharedInTestRun, testRunPid } from './test-run.ts';

/**
 * The limit is long, because a busy machine needs minutes to start a broker. A broker that fails to start exits, and
 * that is noticed at once.
 */
const startMsMax = 300_000;
const stopMsMax = 30_000;
/**
 * A test broker runs for only a minute or two. The optimizing compiler and a parallel garbage collector would cost more
 * than they save.
 */
const shortRunFlags = ['-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC'];
/** Kafka wants 16 bytes in URL-safe base64. The value does not matter. */
const clusterId = 'cGdxdW9ydW0tdGVzdC1pZA';
const portTaken = /Address already in use|BindException/;

export interface KafkaOptions {
  /**
   * One more listener, for clients that connect through a proxy. The broker tells them to use the port of the proxy.
   */
  through?: { readonly port: number; readonly advertisedPort: number };
  /** More listeners. Maps a Kafka protocol such as `SASL_SSL` to its port. */
  listeners?: Readonly<Record<string, number>>;
  /** Users for SCRAM authentication, in the format of kafka-storage: `SCRAM-SHA-512=[name=a,password=b]`. */
  scram?: readonly string[];
  /** More lines for server.properties. They override the others. */
  properties?: Readonly<Record<string, string>>;
}

export interface KafkaAddress {
  brokers: string[];
}

/** Returns the broker of this test run. The first test that asks starts it, and it ends with the run. */
export function sharedKafka(): Promise<KafkaAddress> {
  shared ??= sharedInTestRun<KafkaAddress>({
    name: 'kafka',
    startMsMax,
    start: async (folder) => {
      const broker = await launch({ folder, options: {}, watchedPid: testRunPid() });
      return { brokers: broker.brokers };
    },
    answers: ({ brokers }) => answers(brokers),
  });
  return shared;
}

let shared: Promise<KafkaAddress> | undefined;

/** Starts a broker for the caller only. It ends with this process at the latest. */
export async function startKafka(options: KafkaOptions = {}): Promise<KafkaBroker> {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-kafka-'));
  return launch({ folder, options, watchedPid: process.pid });
}

export interface ClusterMember {
  /** Listeners for clients, by name. A client is told the `advertisedPort` of the same listener of each broker. */
  readonly listeners: Readonly<Record<string, NonNullable<KafkaOptions['through']>>>;
}

/** Starts brokers that form one cluster. Each is also a controller. They reach each other directly. */
export async function startKafkaCluster(members: readonly ClusterMember[]): Promise<KafkaBroker[]> {
  const availability = await kafkaAvailable();
  if (availability.kind === 'unavailable') throw new Error(availability.reason);
  const ports = await freePorts(2 * members.length);
  const voters = members.map((_, at) => `${at + 1}@127.0.0.1:${ports[2 * at + 1]}`).join(',');
  const starting = members.map(async ({ listeners }, at) => {
    const port = ports[2 * at]!;
    const controllerPort = ports[2 * at + 1]!;
    const all = Object.entries({ PLAINTEXT: { port, advertisedPort: port }, ...listeners });
    const urls = (key: 'port' | 'advertisedPort') =>
      all.map(([name, listener]) => `${name}://127.0.0.1:${listener[key]}`);
    const own = {
      'node.id': String(at + 1),
      'controller.quorum.voters': voters,
      listeners: [...urls('port'), `CONTROLLER://127.0.0.1:${controllerPort}`].join(','),
      'advertised.listeners': urls('advertisedPort').join(','),
      'listener.security.protocol.map': [...all, ['CONTROLLER']]
        .map(([name]) => `${name}:PLAINTEXT`)
        .join(','),
      // These are Kafka's defaults. With shorter times, the brokers on a busy machine would consider each other dead.
      'broker.session.timeout.ms': '9000',
      'broker.heartbeat.interval.ms': '2000',
      'log.cleaner.backoff.ms': '15000',
    };
    const folder = mkdtempSync(join(tmpdir(), 'pgquorum-kafka-'));
    const properties = serverProperties({ folder, port, controllerPort, options: { properties: own } });
    const storage = { folder, jars: availability.jars, properties, scram: [] };
    await format(storage);
    const broker = new KafkaBroker(storage, { port, watchedPid: process.pid });
    await broker.start();
    return broker;
  });
  return Promise.all(starting);
}

interface Launch {
  folder: string;
  options: KafkaOptions;
  watchedPid: number;
}

/** Starts a broker on free ports. If another process takes one of them first, this retries with other ports. */
async function launch({ folder, options, watchedPid }: Launch): Promise<KafkaBroker> {
  const availability = await kafkaAvailable();
  if (availability.kind === 'unavailable') throw new Error(availability.reason);
  for (let attempt = 1; ; attempt += 1) {
    const [port = 0, controllerPort = 0] = await freePorts(2);
    const storage = {
      folder,
      jars: availability.jars,
      properties: serverProperties({ folder, port, controllerPort, options }),
      scram: options.scram ?? [],
    };
    await format(storage);
    const broker = new KafkaBroker(storage, { port, watchedPid });
    try {
      await broker.start();
      return broker;
    } catch (error) {
      if (attempt === 3 || !portTaken.test((error as Error).message)) throw error;
    }
  }
}

export class KafkaBroker {
  readonly brokers: string[];
  readonly #storage: Storage;
  readonly #folder: string;
  readonly #watchedPid: number;
  #process: GuardedServer | undefined;

  constructor(storage: Storage, { port, watchedPid }: { port: number; watchedPid: number }) {
    this.#storage = storage;
    this.#folder = storage.folder;
    this.#watchedPid = watchedPid;
    this.brokers = [`127.0.0.1:${port}`];
  }

  get folder(): string {
    return this.#folder;
  }

  get pid(): number {
    if (!this.isRunning) throw new Error('this broker is not running');
    return this.#process!.identity.pid;
  }

  get isRunning(): boolean {
    return this.#process?.running() === true;
  }

  /** Freezes the broker, or lets it continue. */
  signal(name: 'SIGSTOP' | 'SIGCONT'): void {
    signal(this.pid, name);
  }

  /** Starts the broker, or starts it again with its stored data, and waits until it answers. */
  async start(): Promise<void> {
    if (this.isRunning) throw new Error('this broker is running already');
    const loggingOption = `-Dlog4j2.configurationFile=${join(this.#folder, 'log4j2.properties')}`;
    this.#process = await startGuarded({
      folder: this.#folder,
      command: 'java',
      args: [
        '-Xmx512m',
        ...shortRunFlags,
        '-Djava.awt.headless=true',
        loggingOption,
        '-cp',
        join(this.#storage.jars, '*'),
        'kafka.Kafka',
        join(this.#folder, 'server.properties'),
      ],
      watchedPid: this.#watchedPid,
    });
    await this.#waitUntilReady(this.#process);
  }

  /** Shuts the broker down cleanly, so that all logs are flushed and closed. */
  async stop(): Promise<void> {
    const stopped = await this.#process?.end('SIGTERM', stopMsMax);
    if (stopped === false) throw new Error(`the broker did not stop within ${stopMsMax} ms:\n${this.log()}`);
  }

  /** Kills the broker, like a crash. */
  async kill9(): Promise<void> {
    await this.#process?.end('SIGKILL', stopMsMax);
  }

  /** Simulates the loss of the disk: after the next start the broker has no topics. Stop the broker first. */
  async loseData(): Promise<void> {
    if (this.isRunning) throw new Error('this broker is running');
    await format(this.#storage);
  }

  /** The current size of each log file of a topic. */
  logSizes(topic: string): Map<string, number> {
    const data = join(this.#folder, 'data');
    const folders = readdirSync(data).filter((name) => name.startsWith(`${topic}-`));
    const files = folders.map((name) => join(data, name, '00000000000000000000.log'));
    return new Map(files.map((file) => [file, statSync(file).size]));
  }

  /**
   * Simulates a power failure: everything that was written after `logSizes` is lost, although it was acknowledged. Stop
   * the broker first.
   */
  loseSince(sizes: ReadonlyMap<string, number>): void {
    if (this.isRunning) throw new Error('this broker is running');
    for (const [file, size] of sizes) truncateSync(file, size);
  }

  log(): string {
    return readFileSync(join(this.#folder, 'log'), 'utf8');
  }

  /** Ends the broker and deletes its data. Nobody reads the data any more, so an orderly shutdown is not needed. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.kill9();
    rmSync(this.#folder, { recursive: true, force: true });
  }

  async #waitUntilReady(server: GuardedServer): Promise<void> {
    const deadline = Date.now() + startMsMax;
    while (!(await answers(this.brokers))) {
      if (!server.running()) throw new Error(`the broker ended while starting:\n${this.log()}`);
      if (Date.now() > deadline) {
        await this.kill9();
        throw new Error(`the broker did not answer within ${startMsMax} ms:\n${this.log()}`);
      }
      await delay(100);
    }
  }
}

/** Whether the broker can serve clients. It can once it has registered with its controller. */
async function answers(brokers: string[]): Promise<boolean> {
  // Not kafkajs, which prints a warning about a timer. The client is large, so only tests with Kafka load it.
  const { Admin } = await import('@platformatic/kafka');
  const admin = new Admin({
    clientId: 'a-test',
    bootstrapBrokers: brokers,
    connectTimeout: 2000,
    retries: 0,
  });
  try {
    const metadata = await admin.metadata({ topics: [] });
    return metadata.brokers.values().some(({ host, port }) => brokers.includes(`${host}:${port}`));
  } catch {
    // The broker is not ready yet, or no longer running. The caller decides how long to try, and prints the log of the
    // broker when it gives up.
    return false;
  } finally {
    await admin.close();
  }
}

interface Storage {
  readonly folder: string;
  readonly jars: string;
  readonly properties: string;
  readonly scram: readonly string[];
}

async function format({ folder, jars, properties, scram }: Storage): Promise<void> {
  rmSync(join(folder, 'data'), { recursive: true, force: true });
  rmSync(join(folder, 'log'), { force: true });
  mkdirSync(folder, { recursive: true });
  const config = join(folder, 'server.properties');
  writeFileSync(config, properties);
  writeFileSync(join(folder, 'log4j2.properties'), logging);
  const tool = [
    '-cp',
    join(jars, '*'),
    'kafka.tools.StorageTool',
    'format',
    '-t',
    clusterId,
    '-c',
    config,
    ...scram.flatMap((user) => ['--add-scram', user]),
  ];
  const { code, stdout, stderr } = await run('java', [...shortRunFlags, ...tool]);
  if (code !== 0) throw new Error(`the broker's storage could not be formatted: ${stderr}${stdout}`);
}

const logging = `
appender.console.type = Console
appender.console.name = console
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %d %p %m (%c{1})%n
rootLogger.level = info
rootLogger.appenderRef.console.ref = console
`;

interface PropertiesInput {
  folder: string;
  port: number;
  controllerPort: number;
  options: KafkaOptions;
}

/**
 * Internal topics have one replica, because there is only one broker. Buffers are small so that they fit into the heap.
 */
function serverProperties({ folder, port, controllerPort, options }: PropertiesInput): string {
  const { through, listeners = {} } = options;
  const listen = (at: (name: string) => number): string[] =>
    ['PLAINTEXT', ...Object.keys(listeners), ...(through === undefined ? [] : ['THROUGH'])].map(
      (name) => `${name}://127.0.0.1:${at(name)}`,
    );
  const portOf = (name: string): number => listeners[name] ?? (name === 'PLAINTEXT' ? port : through!.port);
  const advertised = listen((name) => (name === 'THROUGH' ? through!.advertisedPort : portOf(name)));
  const properties: Record<string, string | number> = {
    'process.roles': 'broker,controller',
    'node.id': 1,
    'controller.quorum.voters': `1@127.0.0.1:${controllerPort}`,
    listeners: [...listen(portOf), `CONTROLLER://127.0.0.1:${controllerPort}`].join(','),
    'advertised.listeners': advertised.join(','),
    'controller.listener.names': 'CONTROLLER',
    'listener.security.protocol.map': [
      'PLAINTEXT:PLAINTEXT',
      'CONTROLLER:PLAINTEXT',
      'THROUGH:PLAINTEXT',
      ...Object.keys(listeners).map((name) => `${name}:${name}`),
    ].join(','),
    'log.dirs': join(folder, 'data'),
    'auto.create.topics.enable': 'false',
    'offsets.topic.replication.factor': 1,
    'offsets.topic.num.partitions': 4,
    'transaction.state.log.replication.factor': 1,
    'transaction.state.log.min.isr': 1,
    'transaction.state.log.num.partitions': 4,
    'share.coordinator.state.topic.replication.factor': 1,
    'share.coordinator.state.topic.min.isr': 1,
    'group.initial.rebalance.delay.ms': 0,
    // A broker that was killed can join again only after its old session has ended. The default is 9 s.
    'broker.session.timeout.ms': 3_000,
    'broker.heartbeat.interval.ms': 500,
    'log.cleaner.dedupe.buffer.size': 4 * 1024 * 1024,
    // The log cleaner polls for work every 200 ms, instead of every 15 s.
    'log.cleaner.backoff.ms': 200,
    ...options.properties,
  };
  return Object.entries(properties)
    .map(([name, value]) => `${name}=${value}\n`)
    .join('');
}
