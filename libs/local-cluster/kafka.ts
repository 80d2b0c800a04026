/**
 * A real Apache Kafka on loopback ports: one process that is both broker and controller (KRaft). This file has its
 * jars, its configuration and its storage. `pgquorum up --kafka` and the tests start the process.
 *
 * All paths in the configuration are relative to the folder of the broker, so the process must run in that folder.
 */
import { existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { mavenJars, type Artifact, type DownloadOptions, type Jars } from './maven.ts';
import { run } from './process.ts';

export const kafkaVersion = '4.1.0';

/**
 * Kafka logs through SLF4J but includes no implementation. Without one, a broker that cannot start would not report
 * why.
 */
export const kafkaLogging: Artifact = {
  group: 'org.apache.logging.log4j',
  name: 'log4j-slf4j-impl',
  version: '2.24.3',
};

/** Returns the jars of the broker. It does not check the Java of this machine. */
export const kafkaJars = (options?: DownloadOptions): Promise<Jars> =>
  mavenJars(
    `kafka-${kafkaVersion}`,
    [{ group: 'org.apache.kafka', name: 'kafka_2.13', version: kafkaVersion }, kafkaLogging],
    options,
  );

/** Returns why the Java of this machine cannot run Kafka, or undefined if it can. */
export async function javaProblem(): Promise<string | undefined> {
  const { code, stderr } = await run('java', ['-version']);
  if (code !== 0) return 'Kafka needs Java 25 or newer (conda-forge: openjdk)';
  const major = Number(/version "(\d+)/.exec(stderr)?.[1]);
  return major >= 25
    ? undefined
    : `Kafka ${kafkaVersion} needs Java 25 or newer, and this is ${stderr.split('\n')[0]}`;
}

export interface Listener {
  readonly port: number;
  /** The broker tells the clients of this listener to connect to this port, which may be that of a proxy. */
  readonly advertisedPort: number;
  /** Such as `SASL_SSL`. Default: `PLAINTEXT`. */
  readonly protocol?: string;
}

export interface BrokerConfig {
  readonly folder: string;
  readonly jars: string;
  readonly port: number;
  readonly controllerPort: number;
  /** More listeners, by name. A name consists of capital letters, digits and underscores. */
  readonly listeners?: Readonly<Record<string, Listener>> | undefined;
  /** More lines for server.properties. They override the others. */
  readonly properties?: Readonly<Record<string, string | number>>;
  /** Users for SCRAM authentication, in the format of kafka-storage: `SCRAM-SHA-512=[name=a,password=b]`. */
  readonly scram?: readonly string[] | undefined;
}

/** A local broker has little work. The optimizing compiler and a parallel collector would cost more than they save. */
const lightFlags = ['-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC'];
/** Kafka wants 16 bytes in URL-safe base64. The value does not matter. */
const clusterId = 'cGdxdW9ydW0tdGVzdC1pZA';

/** The arguments of `java` that run the broker. */
export const brokerArguments = ({ folder, jars }: BrokerConfig): string[] => [
  '-Xmx512m',
  ...lightFlags,
  '-Djava.awt.headless=true',
  '-Dlog4j2.configurationFile=log4j2.properties',
  '-cp',
  join(jars, '*'),
  'kafka.Kafka',
  join(folder, 'server.properties'),
];

/** Writes the configuration. Formats the storage if the folder has none, or if its formatting was interrupted. */
export async function prepareBroker(config: BrokerConfig, signal?: AbortSignal): Promise<void> {
  const { folder, jars, scram = [] } = config;
  mkdirSync(folder, { recursive: true });
  writeFileSync(join(folder, 'server.properties'), serverProperties(config));
  writeFileSync(join(folder, 'log4j2.properties'), logging);
  if (existsSync(join(folder, 'data/meta.properties'))) return;
  rmSync(join(folder, 'data'), { recursive: true, force: true });
  const tool = ['-cp', join(jars, '*'), 'kafka.tools.StorageTool', 'format'];
  const users = scram.flatMap((user) => ['--add-scram', user]);
  const args = [...lightFlags, ...tool, '-t', clusterId, '-c', 'server.properties', ...users];
  const { code, stdout, stderr } = await run('java', args, { cwd: folder, signal });
  signal?.throwIfAborted();
  if (code !== 0)
    throw new Error(`the storage of Kafka in ${folder} could not be formatted: ${stderr}${stdout}`);
}

const logging = `
appender.console.type = Console
appender.console.name = console
appender.console.layout.type = PatternLayout
appender.console.layout.pattern = %d %p %m (%c{1})%n
rootLogger.level = info
rootLogger.appenderRef.console.ref = console
`;

/**
 * Internal topics have one replica, because there is only one broker. Buffers are small so that they fit into the heap.
 */
function serverProperties({ port, controllerPort, listeners, properties }: BrokerConfig): string {
  const all = Object.entries<Listener>({ PLAINTEXT: { port, advertisedPort: port }, ...listeners });
  const urls = (key: 'port' | 'advertisedPort'): string[] =>
    all.map(([name, listener]) => `${name}://127.0.0.1:${listener[key]}`);
  const protocols = all.map(([name, { protocol = 'PLAINTEXT' }]) => `${name}:${protocol}`);
  return Object.entries({
    'process.roles': 'broker,controller',
    'node.id': 1,
    'controller.quorum.voters': `1@127.0.0.1:${controllerPort}`,
    listeners: [...urls('port'), `CONTROLLER://127.0.0.1:${controllerPort}`].join(','),
    'advertised.listeners': urls('advertisedPort').join(','),
    'controller.listener.names': 'CONTROLLER',
    'listener.security.protocol.map': [...protocols, 'CONTROLLER:PLAINTEXT'].join(','),
    'log.dirs': 'data',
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
    ...properties,
  })
    .map(([name, value]) => `${name}=${value}\n`)
    .join('');
}
