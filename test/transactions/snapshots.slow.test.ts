/** Where every node holds all rows, each snapshot on each node has whole transfers (proof/bank.ts). */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { Bank } from './proof/bank.ts';
import type { Level } from './proof/load.ts';
import { isLong, rounds, Scene } from './proof/scene.ts';

const levels: readonly Level[] = ['one', 'quorum', 'all'];
const pauseMs = 30;

let scene: Scene;
const banks: Bank[] = [];
beforeAll(async () => {
  scene = await Scene.start({ regions: true });
  for (const level of levels) banks.push(await Bank.open(scene, 'all nodes', level));
});
afterAll(() => scene?.[Symbol.asyncDispose]());

test.each([0, 150])('no snapshot is torn at any level, with %d ms between the nodes', async (roundTripMs) => {
  const torn: string[] = [];
  let snapshots = 0;
  let isReading = true;
  const readers = scene.servers.map(async (server) => {
    for (; isReading; await sleep(pauseMs))
      for (const [at, bank] of banks.entries()) {
        const { entries, isRight } = await bank.snapshotOf(server);
        if (!isRight) torn.push(`${server.name} at ${levels[at]} with ${entries} entries`);
        snapshots++;
      }
  });
  const commits = rounds * (roundTripMs === 0 ? 20 : 6);
  try {
    scene.regions!.shape({ roundTripMs, jitterMs: 4 });
    await Promise.all(banks.map((bank) => bank.survives(() => Promise.resolve(), { clients: 3, commits })));
    for (const bank of isLong ? banks : [])
      await bank.survives(async () => {
        await scene.killCoordinatorAt('transaction-committed');
        await scene.killReplicator(1 + banks.indexOf(bank));
      });
    scene.regions!.shape({ roundTripMs: 0 });
    await scene.expectClean();
  } finally {
    isReading = false;
    await Promise.all(readers);
  }
  process.stderr.write(
    `  ${snapshots} snapshots of ${banks.map(({ counts }) => counts.committed).join(', ')}\n`,
  );
  expect(torn).toEqual([]);
});

test('the processes stop in order, and leave no connection', () => scene.stop());
