/** Says whether tests can run Kafka and Kafka Connect on this machine, and downloads their jars on first use. */
import { javaProblem, kafkaJars, kafkaLogging, kafkaVersion } from '#local-cluster/kafka.ts';
import { mavenJars, type Artifact, type Jars } from '#local-cluster/maven.ts';
import { skipped } from './variables.ts';

/** Kafka Connect with one connector of Debezium. */
const debeziumVersion = '3.2.0.Final';
const connectArtifacts = (connector: string): Artifact[] => [
  { group: 'org.apache.kafka', name: 'connect-runtime', version: kafkaVersion },
  { group: 'io.debezium', name: 'debezium-core', version: debeziumVersion },
  { group: 'io.debezium', name: `debezium-connector-${connector}`, version: debeziumVersion },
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

/** Returns Kafka Connect and a connector of Debezium, which are downloaded on first use, or why they are missing. */
export async function connectAvailable(connector: 'jdbc' | 'postgres' = 'jdbc'): Promise<Jars> {
  const java = await javaProblem();
  return java === undefined
    ? mavenJars(
        `connect-${kafkaVersion}-debezium-${connector}-${debeziumVersion}`,
        connectArtifacts(connector),
      )
    : { kind: 'unavailable', reason: java };
}
