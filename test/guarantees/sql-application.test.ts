/** The chaos run for an application in plain SQL, on three nodes that are 150 ms apart. */
import { afterAll, beforeAll, test } from '@jest/globals';
import { play } from '../harness/chaos.ts';
import { healthHasNoProblem, replicasAreEqual } from '../harness/checkers/cluster.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { diskDestroyed } from '../harness/faults/topology.ts';
import { Run } from '../harness/run.ts';
import { pgbench } from '../harness/workloads/pgbench.ts';
import { tallies } from '../harness/workloads/tallies.ts';
import { eventually } from '#testing/wait.ts';

// All processes share one machine. A busy moment should not start an election.
const env = { PGQUORUM_ELECTION_TIMEOUT_MS: '3000' };

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({
    regions: true,
    servers: true,
    children: 'replicators',
    supervised: true,
    env,
  });
  await cluster.ready();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

test('pgbench on all nodes, with kills and a partition, leaves the same sum in all its tables', async () => {
  const run = await Run.start(cluster, [pgbench]);
  cluster.regions.shape({ roundTripMs: 150 });
  const acts = [
    { faults: ['server killed'], place: 1 },
    { faults: ['replicator killed'], place: 1 },
    { faults: ['region cut off'], place: 2 },
  ];
  await play(run, acts, { available: ['pgbench on n1', 'pgbench on n3'] });
  await run.finish([healthHasNoProblem, replicasAreEqual]);
}, 1_200_000);

test('a disk is destroyed under load: no commit whose call has returned is lost', async () => {
  const run = await Run.start(cluster, [tallies]);
  await run.goesOn(undefined, 15);
  cluster.regions.cutOff('n3');
  const receipts = async (place: number) =>
    (await cluster.query<{ id: string }>(place, 'select id from store.receipt')).map(({ id }) => id);
  await run.goesOn(undefined, 3);
  await eventually('the node has commits that no other one has', async () => {
    const own = await receipts(2);
    const others = [await receipts(0), await receipts(1)];
    return own.some((id) => !others.flat().includes(id));
  });
  await run.under([diskDestroyed], 2, () => Promise.resolve(cluster.regions.reconnect()));
  await run.goesOn(undefined, 3);
  await run.finish([replicasAreEqual]);
}, 1_200_000);
