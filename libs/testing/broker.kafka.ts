/**
 * Runs a real Apache Kafka for tests: one process that is both broker and controller (KRaft), on loopback ports and in
 * its own folder.
 *
 * `sharedKafka` returns one broker for the whole test run, in which tests create topics with unique names. `startKafka`
 * returns a broker for a single test, which may stop or kill it. After a restart it has the same ports and data.
 * `startKafkaCluster` returns several such brokers, which replicate each other.
 */
import { mkdtempSync, readdirSync, readFileSync, rmSync, statSync, truncateSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { brokerArguments, prepareBroker, type BrokerConfig, type Listener } from '#local-cluster/kafka.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { signal } from '#local-cluster/process.ts';
import { type GuardedServer, startGuarded } from './guarded-server.ts';
import { kafkaAvailable } from './kafka-jars.ts';
import { sharedInTestRun, testRunPid } from './test-run.ts';

/**
 * The limit is long, because a busy machine needs minutes to start a broker. A broker that fails to start exits, and
 * that is noticed at once.
 */
const startMsMax = 300_000;
const stopMsMax = 30_000;
const portTaken = /Address already in use|BindException/;

export interface KafkaOptions {
  /**
   * One more listener, for clients that connect through a proxy. The broker tells them to use the port of the proxy.
   */
  through?: Listener;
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
  readonly listeners: Readonly<Record<string, Listener>>;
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
    const properties = {
      'node.id': String(at + 1),
      'controller.quorum.voters': voters,
      // These are Kafka's defaults. With shorter times, the brokers on a busy machine would consider each other dead.
      'broker.session.timeout.ms': '9000',
      'broker.heartbeat.interval.ms': '2000',
    };
    const folder = mkdtempSync(join(tmpdir(), 'pgquorum-kafka-'));
    const config = { folder, jars: availability.jars, port, controllerPort, listeners, properties };
    await format(config);
    const broker = new KafkaBroker(config, process.pid);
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
  const listeners: Record<string, Listener> = options.through ? { THROUGH: options.through } : {};
  for (const [protocol, port] of Object.entries(options.listeners ?? {}))
    listeners[protocol] = { port, advertisedPort: port, protocol };
  // The log cleaner polls for work every 200 ms, instead of every 15 s.
  const properties = { 'log.cleaner.backoff.ms': 200, ...options.properties };
  for (let attempt = 1; ; attempt += 1) {
    const [port = 0, controllerPort = 0] = await freePorts(2);
    const { jars } = availability;
    const config = { folder, jars, port, controllerPort, listeners, properties, scram: options.scram };
    await format(config);
    const broker = new KafkaBroker(config, watchedPid);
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
  readonly #config: BrokerConfig;
  readonly #folder: string;
  readonly #watchedPid: number;
  #process: GuardedServer | undefined;

  constructor(config: BrokerConfig, watchedPid: number) {
    this.#config = config;
    this.#folder = config.folder;
    this.#watchedPid = watchedPid;
    this.brokers = [`127.0.0.1:${config.port}`];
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
    this.#process = await startGuarded({
      folder: this.#folder,
      command: 'java',
      args: brokerArguments(this.#config),
      cwd: this.#folder,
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
    await format(this.#config);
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

/** Gives the broker an empty storage and an empty log. */
async function format(config: BrokerConfig): Promise<void> {
  rmSync(join(config.folder, 'data'), { recursive: true, force: true });
  rmSync(join(config.folder, 'log'), { force: true });
  await prepareBroker(config);
}
