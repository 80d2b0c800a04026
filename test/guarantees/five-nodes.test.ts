/**
 * Histories of reads and writes on five nodes, for schedules that three nodes do not have: two nodes are out at once,
 * majorities overlap in one node only, and each fault begins before the cluster has recovered from the last one.
 */
import { test } from '@jest/globals';
import { clockFaults, clockPlace, faults, finish, startChaosCluster } from '../harness/chaos.ts';
import { Run } from '../harness/run.ts';
import { orderedWrites, versionedWrites } from '../harness/workloads/histories.ts';

const acts = [
  { names: ['two nodes lost one way'], place: 0 },
  { names: ['server killed'], place: 2 },
  { names: [...clockFaults, 'region cut off'], place: clockPlace },
  { names: ['server frozen', 'two nodes lost one way'], place: 4 },
];

test('no acknowledged write is missed by a later read, although faults overlap', async () => {
  const regions = ['eu', 'asia', 'us', 'eu', 'us'];
  await using cluster = await startChaosCluster({ count: 5, spare: 0, regions, gateways: 3 });
  const run = await Run.start(cluster, [orderedWrites, versionedWrites], { slowdown: 0.3 });
  for (const { names, place } of run.choice.some(acts, Infinity)) {
    run.say(`${cluster.nodes[place]!.name}: ${names.join(', ')}`);
    const chosenFaults = names.map((name) => faults[name]!);
    await run.under(chosenFaults, place, () => run.goesOn(['ordered requests'], 20));
  }
  await finish(run);
});
