/**
 * The short form of the chaos run: docs/internals/chaos.md. Three nodes with both versions of Postgres, and a fourth
 * that joins and leaves.
 *
 *   PGQUORUM_TEST_SEED=<seed>    repeats the choices, but not the timing
 *   PGQUORUM_TEST_LOG=kafka      changes travel through a broker, which has faults too
 *   PGQUORUM_TEST_ACTS=<regexp>  runs only the acts (phases) that have a matching fault
 */
import { expect, test } from '@jest/globals';
import { actsOf, available, finish, play, startChaosCluster, workloads } from '../harness/chaos.ts';
import { Run } from '../harness/run.ts';

const chosen = new RegExp(process.env['PGQUORUM_TEST_ACTS'] ?? '');
const env = {
  PGQUORUM_ARCHIVE_INTERVAL_MS: '5000',
  // All processes share one machine. A busy moment should not start an election.
  PGQUORUM_ELECTION_TIMEOUT_MS: '3000',
};

test('all workloads under all faults lose nothing, and leave all nodes equal', async () => {
  const brokers = process.env['PGQUORUM_TEST_LOG'] === 'kafka' ? 'own' : [];
  await using cluster = await startChaosCluster({ major: [18, 18, 16, 18], brokers, env });
  const run = await Run.start(cluster, workloads);
  const acts = actsOf(run).filter(({ faults }) => faults.some((name) => chosen.test(name)));
  expect(acts).not.toEqual([]);
  await play(run, acts, { available });
  await finish(run);
}, 3_600_000);
