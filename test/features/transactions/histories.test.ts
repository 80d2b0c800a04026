/**
 * The chaos run checks histories of transactions with the program adya. That program is new, so these tests plant
 * anomalies that it must find. They also check what transactions without locking reads promise.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { available, check, type HistoryEvent, type Model, type Step } from '../../harness/checkers/adya.ts';
import { nothingIsLeft, replicasAreEqual } from '../../harness/checkers/cluster.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { Run } from '../../harness/run.ts';
import { lists, type ListsOptions } from '../../harness/workloads/lists.ts';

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

withAdya('histories of three nodes', () => {
  let cluster: Cluster;
  beforeAll(async () => {
    cluster = await startCluster({ env: { PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '300' } });
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  /** Anomalies occur only by chance, so the clients run until the history violates `model`. */
  async function runUntilNot(model: Model, locks: ListsOptions['locks']): Promise<Run> {
    const history: HistoryEvent[] = [];
    const options = {
      level: 'one',
      model: 'read-committed',
      clients: 6,
      pauseMs: 5,
      locks,
      history,
    } as const;
    const run = await Run.start(cluster, [lists({ layouts: ['single', 'single'], ...options })]);
    await eventually(`the history is not ${model}`, async () => {
      await run.goesOn(undefined, 30);
      return (await check(history, model)).valid === false;
    });
    return run;
  }

  test('with plain reads they are read committed, and not serializable', async () => {
    await (await runUntilNot('serializable', 'appends')).finish([replicasAreEqual], [nothingIsLeft]);
  });

  test('if appends leave out their locks, adya finds the lost ones', async () => {
    await using _ = await runUntilNot('read-committed', 'none');
  });
});
