/**
 * Histories of transactions that append to lists (proof/lists.ts), checked by adya. That program is young, so the tests
 * also plant anomalies that it must find.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { available, check, type HistoryEvent, type Model, type Step } from '../harness/checkers/adya.ts';
import { failOver, moveShards, restartParticipant } from './proof/faults.ts';
import { Lists } from './proof/lists.ts';
import { coordinatorPoints, isLong, rounds, Scene, type Layout } from './proof/scene.ts';

const withAdya = available ? describe : describe.skip;

/** Steps are written as `x+1` for an append, and `x=12` for a read. All transactions run at the same time. */
function historyOf(transactions: readonly string[]): HistoryEvent[] {
  const stepOf = ([key, kind, ...digits]: string): Step =>
    kind === '+'
      ? ['append', key!.charCodeAt(0), Number(digits[0])]
      : ['r', key!.charCodeAt(0), digits.map(Number)];
  const ends = transactions.map((text, process): HistoryEvent => {
    const [type, ...steps] = text.split(' ');
    return { process, type: type as HistoryEvent['type'], value: steps.map(stepOf) };
  });
  const unread = (step: Step): Step => (step[0] === 'r' ? ['r', step[1], null] : step);
  return [...ends.map((end) => ({ ...end, type: 'invoke' as const, value: end.value.map(unread) })), ...ends];
}

withAdya('histories that are written by hand', () => {
  test.each<[string, string, Model, string[]]>([
    ['writes that cross', 'G0', 'read-committed', ['ok x+1 y+1', 'ok x+2 y+2', 'ok x=12 y=21']],
    ['a read of an aborted write', 'G1a', 'read-committed', ['fail x+1', 'ok x=1']],
    ['a read of an unfinished write', 'G1b', 'read-committed', ['ok x+1 x+2', 'ok x=1']],
    ['reads that cross', 'G1c', 'read-committed', ['ok x+1 y=1', 'ok y+1 x=1']],
    ['a replaced append', 'incompatible-order', 'read-committed', ['ok x+1', 'ok x+2', 'ok x=1', 'ok x=2']],
    ['half of a transaction', 'G-single-item', 'serializable', ['info x+1 y+1', 'ok x=1 y=', 'ok y=1']],
    ['write skew', 'G2-item', 'serializable', ['ok x= y+1', 'ok y= x+1', 'ok x=1 y=1']],
  ])('adya finds %s', async (_name, anomaly, model, transactions) => {
    const { valid, anomalies } = await check(historyOf(transactions), model);
    expect([valid, Object.keys(anomalies)]).toEqual([false, expect.arrayContaining([anomaly])]);
  });
});

withAdya('histories of four nodes', () => {
  let scene: Scene;
  beforeAll(async () => {
    scene = await Scene.start();
  });
  afterAll(() => scene?.[Symbol.asyncDispose]());

  async function expectValid(lists: Lists, model: Model): Promise<void> {
    expect(await lists.readAll()).toEqual([]);
    expect(await check(lists.history, model)).toEqual({ valid: true, anomalies: {} });
    await scene.expectClean();
    process.stderr.write(`  ${lists.collections[0]}, ${model}: ${JSON.stringify(lists.counts)}\n`);
  }

  /** Anomalies need luck, so the clients go on until there is one. */
  async function runUntilNot(lists: Lists, model: Model): Promise<void> {
    for (let turn = 0; turn < 50; turn++) {
      await lists.during(() => Promise.resolve(), { clients: 6, commits: 30 * rounds });
      const { valid, anomalies } = await check(lists.history, model);
      if (valid === false) return void process.stderr.write(`  not ${model}: ${JSON.stringify(anomalies)}\n`);
    }
    throw new Error(`the history is still ${model}`);
  }

  const layouts: Layout[] = isLong
    ? ['one replica', 'three replicas', 'three replicas, leased', 'all nodes']
    : ['one replica'];

  test.each(layouts)('with locking reads they are strictly serializable: %s', async (layout) => {
    const lists = await Lists.open(scene, layout, layout === 'one replica' ? 'one' : 'quorum', 'all reads');
    const faults = async (round: number): Promise<void> => {
      if (layout === 'all nodes') return scene.killCoordinatorAt('transaction-committed');
      for (const point of isLong ? coordinatorPoints : []) await scene.killCoordinatorAt(point);
      if (isLong) await moveShards(scene, 'transaction-decided', lists.collections);
      if (layout !== 'three replicas') await restartParticipant(scene, 'transaction-part-committed');
      if (isLong && layout === 'one replica')
        await failOver(scene, 'transaction-decided', {
          server: scene.servers[round % 4]!,
          standby: 'synchronous',
        });
    };
    for (let round = 0; round < rounds; round++) await lists.during(() => faults(round), { commits: 40 });
    await expectValid(lists, 'strict-serializable');
  });

  test('with plain reads they are read committed, and not serializable', async () => {
    const lists = await Lists.open(scene, 'one replica', 'one', 'appends');
    if (isLong) await lists.during(() => restartParticipant(scene, 'transaction-part-committed'));
    await runUntilNot(lists, 'serializable');
    await expectValid(lists, 'read-committed');
  });

  test('if appends leave out their locks, adya finds the lost ones', async () => {
    await runUntilNot(await Lists.open(scene, 'one replica', 'one', 'none'), 'read-committed');
    await scene.expectClean();
  });

  test('the processes stop in order, and leave no connection', async () => {
    await scene.stop();
    process.stderr.write(`  faults: ${JSON.stringify(scene.faults)}\n`);
  });
});
