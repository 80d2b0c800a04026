/**
 * The short form of the chaos run: docs/internals/chaos.md. Three nodes with both versions of Postgres, and a fourth
 * that joins and leaves.
 *
 *   PGQUORUM_TEST_SEED=<seed>    repeats the choices, but not the timing
 *   PGQUORUM_TEST_LOG=kafka      changes travel through a broker, which has faults too
 *   PGQUORUM_TEST_SKIP=<faults>  leaves out the acts (phases) that have one of these faults
 *   PGQUORUM_TEST_SECONDS=<n>    after this time, only the acts that every run needs are played
 */
import { expect, test } from '@jest/globals';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { askedLog, askedSeconds, skipped } from '#testing/variables.ts';
import { actsOf, available, finish, play, startChaosCluster, workloads } from '../harness/chaos.ts';
import { Run } from '../harness/run.ts';

const env = {
  PGQUORUM_ARCHIVE_INTERVAL_MS: '5000',
  // All processes share one machine. A busy moment should not start an election.
  PGQUORUM_ELECTION_TIMEOUT_MS: '3000',
};

test('all workloads under all faults lose nothing, and leave all nodes equal', async () => {
  const brokers = askedLog === 'kafka' ? 'own' : [];
  // With the WAL as the change log, the table topics have a broker without faults.
  const needsBroker = askedLog !== 'kafka' && (await kafkaAvailable()).kind === 'available';
  const tableTopicBrokers = needsBroker ? (await sharedKafka()).brokers : undefined;
  await using cluster = await startChaosCluster({ major: [18, 18, 16, 18], brokers, tableTopicBrokers, env });
  const run = await Run.start(cluster, workloads);
  const wanted = actsOf(run).filter(({ faults }) => !faults.some((name) => skipped.has(name)));
  const hasJoin = wanted.some(({ faults }) => faults.includes('node joins'));
  const acts = wanted.filter(({ faults }) => hasJoin || !faults.includes('node leaves'));
  expect(acts).not.toEqual([]);
  await play(run, acts, { available, seconds: askedSeconds });
  await finish(run);
}, 3_600_000);
