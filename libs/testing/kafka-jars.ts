/** Says whether tests can run Kafka and Kafka Connect on this machine, and downloads their jars on first use. */
import { javaProblem, kafkaJars, kafkaLogging, kafkaVersion } from '#local-cluster/kafka.ts';
import { mavenJars, type Artifact, type Jars } from '#local-cluster/maven.ts';
import { skipped } from './variables.ts';

/** Kafka Connect with its file sink, Debezium's JDBC sink, and the classes that Debezium's consumers use. */
const debeziumVersion = '3.2.0.Final';
const connectArtifacts: readonly Artifact[] = [
  { group: 'org.apache.kafka', name: 'connect-runtime', version: kafkaVersion },
  { group: 'org.apache.kafka', name: 'connect-file', version: kafkaVersion },
  { group: 'io.debezium', name: 'debezium-core', version: debeziumVersion },
  { group: 'io.debezium', name: 'debezium-connector-jdbc', version: debeziumVersion },
  kafkaLogging,
];

let known: Promise<Jars> | undefined;

/** Returns the folder of the jars, which are downloaded on first use, or why a broker cannot run on this machine. */
export function kafkaAvailable(): Promise<Jars> {
  known ??= findKafka();
  return known;
}

async function findKafka(): Promise<Jars> {
  const problem = skipped.has('kafka') ? 'it is left out of this run' : await javaProblem();
  const found: Jars = problem === undefined ? await kafkaJars() : { kind: 'unavailable', reason: problem };
  if (found.kind === 'unavailable') process.stderr.write(`skipped: what needs Kafka (${found.reason})\n`);
  return found;
}

/** Returns Kafka Connect and Debezium's classes, which are downloaded on first use, or why they are not available. */
export async function connectAvailable(): Promise<Jars> {
  const java = await javaProblem();
  return java === undefined
    ? mavenJars(`connect-${kafkaVersion}-debezium-jdbc-${debeziumVersion}`, connectArtifacts)
    : { kind: 'unavailable', reason: java };
}
