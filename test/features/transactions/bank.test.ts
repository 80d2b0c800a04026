/** Transactions under faults that the chaos run injects only by chance, or not at all. */
import { afterAll, beforeAll, test } from '@jest/globals';
import { nothingIsLeft, programsStopInOrder, replicasAreEqual } from '../../harness/checkers/cluster.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { failsOverAtEnd } from '../../harness/faults/database.ts';
import { regionsFarApart } from '../../harness/faults/network.ts';
import { coordinatorPoints } from '../../harness/faults/processes.ts';
import { shardMoves } from '../../harness/faults/topology.ts';
import { Run } from '../../harness/run.ts';
import { bank } from '../../harness/workloads/bank.ts';
import { lists } from '../../harness/workloads/lists.ts';

let cluster: Cluster;
beforeAll(async () => {
  // A long failure timeout, so that transactions do not fail over to another node just because the machine is busy.
  const env = { PGQUORUM_FAILURE_TIMEOUT_MS: '120000', PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '300' };
  cluster = await startCluster({
    servers: true,
    regions: true,
    gateways: 2,
    children: 'all',
    env,
  });
  await cluster.ready();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

test('no snapshot of any node has a part of a transfer, at any level, near and far', async () => {
  const levels = ['one', 'quorum', 'all'] as const;
  const options = { accounts: 'everywhere', ledger: 'everywhere', snapshots: true } as const;
  const run = await Run.start(
    cluster,
    levels.map((level) => bank({ ...options, level })),
  );
  await run.goesOn(undefined, 15);
  await run.under([regionsFarApart], 0, () => run.goesOn(undefined, 5));
  await run.finish([replicasAreEqual], [nothingIsLeft]);
});

test('contended transfers at QUORUM lose no update while their shards move', async () => {
  const run = await Run.start(cluster, [bank({ accounts: 'paired', ledger: 'paired', clients: 4 })]);
  for (const place of cluster.places) {
    await run.under([shardMoves('paired')], place, () => run.goesOn(undefined, 3));
    await run.goesOn(undefined, 3);
  }
  await run.finish([replicasAreEqual], [nothingIsLeft]);
});

test('nothing is lost or done in part if the coordinator dies at any step, or a node fails over', async () => {
  const run = await Run.start(
    cluster,
    [
      bank({ accounts: 'single', ledger: 'single', level: 'one', clients: 4 }),
      lists({ layouts: ['single', 'single'], level: 'one' }),
    ],
    { slowdown: 0.2 },
  );
  const gateway = cluster.gateways[1]!;
  for (const point of coordinatorPoints)
    if (point !== 'transaction-part-committed') await gateway.dies(point);
  await run.under([failsOverAtEnd], 1, () => gateway.dies('transaction-part-committed'));
  await gateway.start();
  await cluster.ready();
  await run.goesOn(undefined, 10);
  await run.finish([replicasAreEqual], [nothingIsLeft, programsStopInOrder]);
});
