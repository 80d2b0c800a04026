/**
 * Bank transfers over four nodes with collections that are held in parts (proof/bank.ts), while processes die and
 * shards move. The long form has more rounds, and each fault at more steps of the protocol. PGQUORUM_TEST_ROUNDS sets
 * another number of rounds.
 */
import { afterAll, beforeAll, describe, test } from '@jest/globals';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import { Bank } from './proof/bank.ts';
import { failOver, handOver, moveShards, restartParticipant } from './proof/faults.ts';
import { coordinatorPoints, isLong, rounds, Scene } from './proof/scene.ts';

const inDoubt: readonly Failpoint[] = [
  'transaction-part-committed',
  'transaction-decided',
  'transaction-prepared',
];

let scene: Scene;
beforeAll(async () => {
  scene = await Scene.start();
});
afterAll(() => scene?.[Symbol.asyncDispose]());

const pointOf = (round: number, fault: number): Failpoint => inDoubt[(round + fault) % inDoubt.length]!;
const eachKill = coordinatorPoints.map((point) => () => scene.killCoordinatorAt(point));

/** For the short form. The faults of the nodes have the other failpoints. */
async function allKills(): Promise<void> {
  for (const point of coordinatorPoints) if (!inDoubt.includes(point)) await scene.killCoordinatorAt(point);
}

async function inRounds(bank: Bank, faults: (round: number) => (() => Promise<unknown>)[]): Promise<void> {
  for (let round = 0; round < rounds; round++) for (const fault of faults(round)) await bank.survives(fault);
  await scene.expectClean();
  process.stderr.write(`  ${bank.accounts}: ${JSON.stringify(bank.counts)}\n`);
}

describe('money is constant, and the ledger has exactly the acknowledged transfers', () => {
  test('with one replica, while coordinators and servers die, a node fails over, and shards move', async () => {
    const bank = await Bank.open(scene, 'one replica', 'one');
    await inRounds(bank, (round) => [
      ...(isLong ? eachKill : [allKills]),
      () => failOver(scene, pointOf(round, 0), { server: scene.servers[round % 4]!, standby: 'synchronous' }),
      () =>
        restartParticipant(scene, pointOf(round, 1), async () => isLong && scene.killReplicator(round % 4)),
      () => moveShards(scene, pointOf(round, 2), [bank.accounts, ...(isLong ? [bank.ledger] : [])]),
    ]);
  });

  test('with three replicas, while coordinators die and shards move', async () => {
    const bank = await Bank.open(scene, 'three replicas', 'quorum');
    await inRounds(bank, (round) => [
      ...(isLong ? eachKill : []),
      () => moveShards(scene, pointOf(round, 0), [bank.accounts]),
    ]);
  });

  test('with leased shards, while coordinators and servers die, and the writers change', async () => {
    const bank = await Bank.open(scene, 'three replicas, leased', 'quorum');
    await inRounds(bank, (round) => [
      ...(isLong ? eachKill : []),
      () => handOver(scene, pointOf(round, 1), bank.accounts),
      ...(isLong ? [() => restartParticipant(scene, pointOf(round, 0))] : []),
      ...(isLong ? [() => moveShards(scene, pointOf(round, 2), [bank.accounts])] : []),
    ]);
  });
});

test('the processes stop in order, and leave no connection', async () => {
  await scene.stop();
  process.stderr.write(`  faults: ${JSON.stringify(scene.faults)}\n`);
});
