/**
 * Downloads the jars of Apache Kafka from Maven Central once, and keeps them in the cache folder. Maven verifies them.
 */
import { existsSync, mkdirSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { machineCacheDir } from '#embedded/find-postgres.ts';
import { waitForLock } from '#embedded/lock.ts';
import { run, type RunResult } from '#embedded/process.ts';
import { skipped } from './variables.ts';

export const kafkaVersion = '4.1.0';
const log4jVersion = '2.24.3';
const downloadMsMax = 300_000;

interface Artifact {
  readonly group: string;
  readonly name: string;
  readonly version: string;
}

const pomOf = (artifacts: readonly Artifact[]): string => `<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>pgquorum.testing</groupId>
  <artifactId>jars</artifactId>
  <version>1</version>
  <dependencies>
${artifacts
  .map(
    ({ group, name, version }) =>
      `    <dependency><groupId>${group}</groupId><artifactId>${name}</artifactId>` +
      `<version>${version}</version></dependency>`,
  )
  .join('\n')}
  </dependencies>
</project>
`;

/**
 * Kafka logs through SLF4J but includes no implementation. Without one, a broker that cannot start would not report
 * why.
 */
const logging: Artifact = {
  group: 'org.apache.logging.log4j',
  name: 'log4j-slf4j-impl',
  version: log4jVersion,
};

const kafkaArtifacts: readonly Artifact[] = [
  { group: 'org.apache.kafka', name: 'kafka_2.13', version: kafkaVersion },
  logging,
];

/** Kafka Connect with its file sink, Debezium's JDBC sink, and the classes that Debezium's consumers use. */
const debeziumVersion = '3.2.0.Final';
const connectArtifacts: readonly Artifact[] = [
  { group: 'org.apache.kafka', name: 'connect-runtime', version: kafkaVersion },
  { group: 'org.apache.kafka', name: 'connect-file', version: kafkaVersion },
  { group: 'io.debezium', name: 'debezium-core', version: debeziumVersion },
  { group: 'io.debezium', name: 'debezium-connector-jdbc', version: debeziumVersion },
  logging,
];

export type KafkaAvailability = { kind: 'available'; jars: string } | { kind: 'unavailable'; reason: string };

let known: Promise<KafkaAvailability> | undefined;

/** Returns the folder of the jars, which are downloaded on first use, or why a broker cannot run on this machine. */
export function kafkaAvailable(): Promise<KafkaAvailability> {
  known ??= findKafka();
  return known;
}

async function findKafka(): Promise<KafkaAvailability> {
  const problem = skipped.has('kafka') ? 'it is left out of this run' : await javaProblem();
  const found: KafkaAvailability =
    problem === undefined ? await kafkaJars() : { kind: 'unavailable', reason: problem };
  if (found.kind === 'unavailable') process.stderr.write(`skipped: what needs Kafka (${found.reason})\n`);
  return found;
}

/** Kafka 4 needs Java 17. */
async function javaProblem(): Promise<string | undefined> {
  const { code, stderr } = await run('java', ['-version']);
  if (code !== 0) return 'Kafka needs Java 17 or newer (Debian: apt-get install openjdk-17-jre-headless)';
  const major = Number(/version "(\d+)/.exec(stderr)?.[1]);
  return major >= 17
    ? undefined
    : `Kafka ${kafkaVersion} needs Java 17 or newer, and this is ${stderr.split('\n')[0]}`;
}

/** Returns only the jars, without checking the Java of this machine. An image with its own Java does not need it. */
export const kafkaJars = (): Promise<KafkaAvailability> => mavenJars(`kafka-${kafkaVersion}`, kafkaArtifacts);

/** Returns Kafka Connect and Debezium's classes, which are downloaded on first use, or why they are not available. */
export async function connectAvailable(): Promise<KafkaAvailability> {
  const java = await javaProblem();
  return java === undefined
    ? mavenJars(`connect-${kafkaVersion}-debezium-jdbc-${debeziumVersion}`, connectArtifacts)
    : { kind: 'unavailable', reason: java };
}

/** Returns the folder with the jars of these artifacts and of their dependencies. */
export async function mavenJars(name: string, artifacts: readonly Artifact[]): Promise<KafkaAvailability> {
  const folder = join(machineCacheDir(), name);
  const jars = join(folder, 'libs');
  mkdirSync(folder, { recursive: true, mode: 0o755 });
  const lock = await waitForLock(`${folder}.lock`, downloadMsMax);
  try {
    if (existsSync(jars)) return { kind: 'available', jars };
    writeFileSync(join(folder, 'pom.xml'), pomOf(artifacts));
    const fresh = `${jars}.new`;
    rmSync(fresh, { recursive: true, force: true });
    const goal = ['dependency:copy-dependencies', '-DincludeScope=runtime', `-DoutputDirectory=${fresh}`];
    const maven = await run('mvn', ['-q', '-B', ...goal], { cwd: folder, timeoutMs: downloadMsMax });
    if (maven.code !== 0) return { kind: 'unavailable', reason: mavenProblem(maven, name) };
    renameSync(fresh, jars);
    return { kind: 'available', jars };
  } finally {
    lock.release();
  }
}

/** Maven prints its errors to standard output. */
function mavenProblem({ code, stdout, stderr }: RunResult, name: string): string {
  if (code === 127) return `Maven is needed to fetch the jars of ${name} (Debian: apt-get install maven)`;
  const explained = stdout.split('\n').find((line) => line.includes('ERROR')) ?? stderr.split('\n')[0];
  return `Maven could not fetch the jars of ${name}: ${explained}`;
}
