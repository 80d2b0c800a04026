/**
 * Transactions that read lists and append to them. Each list is a row in one of two collections, and a few are in use
 * at a time. Each number is appended only once, so a list shows the order of its writes. adya checks the history.
 */
import { expect } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Transaction } from '../../../libs/client/index.ts';
import { available, check, type HistoryEvent, type Model, type Step } from '../checkers/adya.ts';
import type { Layout, Workload } from '../run.ts';
import { Transactions, type Attempt, type Level } from './transactions.ts';

export interface ListsOptions {
  readonly layouts: readonly [Layout, Layout];
  readonly level?: Level;
  /** Which reads use `forUpdate`. An append reads its list too. */
  readonly locks?: 'all reads' | 'appends' | 'none';
  readonly model?: Model;
  readonly clients?: number;
  readonly pauseMs?: number;
  /** Receives the events of the history, for a test that checks them itself. */
  readonly history?: HistoryEvent[];
}

const listsInUse = 6;
const appendsPerList = 4;

export const lists =
  ({ layouts, level = 'quorum', locks = 'all reads', history = [], ...options }: ListsOptions): Workload =>
  async (run) => {
    const { model = 'strict-serializable', clients = 2, pauseMs = 700 } = options;
    const collections = [await run.collection(layouts[0]), await run.collection(layouts[1])];
    const transactions = new Transactions(level);
    let numbers = 0;
    let attempts = 0;
    const firstInUse = (): number => Math.floor(numbers / (appendsPerList * listsInUse));

    async function runStep(transaction: Transaction, step: Step): Promise<Step> {
      const [kind, key] = step;
      const collection = collections[key % 2]!;
      const id = `list ${key} in ${layouts[0]}`;
      const isLocked = locks === 'all reads' || (locks === 'appends' && kind === 'append');
      const row = await (isLocked
        ? transaction.getForUpdate(collection, id)
        : transaction.get(collection, id));
      const list = (row?.metadata as { list: number[] } | undefined)?.list ?? [];
      if (kind === 'r') return [kind, key, list];
      const metadata = { list: [...list, step[2]] };
      if (row === null) await transaction.upsert(collection, [{ id, embedding: null, metadata }]);
      else await transaction.patch(collection, id, { metadata });
      return step;
    }

    function attemptOf(steps: readonly Step[]): Attempt {
      // In adya's history, a process must not continue after an unknown outcome. So each attempt is a new process.
      const process = attempts++;
      const done: Step[] = [];
      let hasEnded = false;
      history.push({ process, type: 'invoke', value: steps });
      return {
        run: async (transaction) => {
          for (const step of steps) done.push(await runStep(transaction, step));
        },
        ended: (outcome) => {
          // Record only the first outcome. If it is unknown, adya infers the real outcome from the history.
          if (hasEnded) return;
          hasEnded = true;
          const type = ({ committed: 'ok', refused: 'fail', unknown: 'info' } as const)[outcome];
          history.push({ process, type, value: type === 'ok' ? done : steps });
        },
      };
    }

    return {
      steps: {
        [`appends in ${layouts[0]}`]: (client) =>
          transactions.one(client, () => {
            const { choice } = client;
            const steps = Array.from({ length: choice.between(2, 4) }, (): Step => {
              const key = firstInUse() + choice.below(listsInUse);
              return choice.chance(50) ? ['r', key, null] : ['append', key, ++numbers];
            });
            // Most transactions lock their keys in ascending order. Otherwise they would spend most of their time in
            // deadlocks.
            return attemptOf(choice.chance(10) ? steps : steps.toSorted((a, b) => a[1] - b[1]));
          }),
      },
      pauseMs,
      clients,
      check: async () => {
        const client = run.client();
        const there = new Set<number>();
        for (let first = 0; first < firstInUse() + listsInUse; first += listsInUse) {
          const steps = Array.from({ length: listsInUse }, (_, at): Step => ['r', first + at, null]);
          await eventually('the lists are read', () => transactions.one(client, () => attemptOf(steps)));
          for (const number of history.at(-1)!.value.flatMap(([, , list]) => list)) there.add(number!);
        }
        const acknowledged = history.flatMap(({ type, value }) => (type === 'ok' ? value : []));
        expect(acknowledged.filter((step) => step[0] === 'append' && !there.has(step[2]))).toEqual([]);
        if (available) expect(await check(history, model)).toEqual({ valid: true, anomalies: {} });
        else run.say('skipped: the check of the history (adya is not installed)');
      },
    };
  };
