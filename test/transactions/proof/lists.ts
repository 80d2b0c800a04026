/**
 * Transactions that read lists and append to them, and their history. Each list is a row in one of two collections. A
 * few lists are in use at a time. Each number is appended only once, so a list shows the order of its writes.
 */
import { eventually } from '#testing/wait.ts';
import type { Transaction } from '../../../libs/client/index.ts';
import type { HistoryEvent, Step } from '../../harness/checkers/adya.ts';
import { below, ChangeOfMind, Load, type Attempt, type Level } from './load.ts';
import type { Layout, Scene } from './scene.ts';

/** Which reads use `forUpdate`. An append reads its list too. */
export type Locks = 'all reads' | 'appends' | 'none';

const listsInUse = 8;
const appendsPerList = 4;

export class Lists extends Load {
  readonly history: HistoryEvent[] = [];
  collections!: readonly string[];
  #locks!: Locks;
  #numbers = 0;
  #attempts = 0;

  static async open(scene: Scene, layout: Layout, level: Level, locks: Locks): Promise<Lists> {
    const lists = new Lists(scene, level);
    lists.collections = [await scene.create('lists', layout), await scene.create('lists', layout)];
    lists.#locks = locks;
    return lists;
  }

  get #firstInUse(): number {
    return Math.floor(this.#numbers / (appendsPerList * listsInUse));
  }

  protected attempt(): Attempt {
    const steps = Array.from({ length: 2 + below(3) }, (): Step => {
      const key = this.#firstInUse + below(listsInUse);
      return below(2) === 0 ? ['r', key, null] : ['append', key, ++this.#numbers];
    });
    // Most transactions lock in the order of the keys, or they would do little but wait in deadlocks.
    return this.#attemptOf(below(10) === 0 ? steps : steps.toSorted((a, b) => a[1] - b[1]));
  }

  /** Reads all lists, so that the history shows each append. Returns the acknowledged ones that are missing. */
  async readAll(): Promise<number[]> {
    const steps = Array.from({ length: this.#firstInUse + listsInUse }, (_, key): Step => ['r', key, null]);
    const read = () => this.one(this.scene.client(), () => this.#attemptOf(steps));
    await eventually('all lists are read', async () => (await read()) === 'committed');
    const there = new Set(this.history.at(-1)!.value.flatMap(([, , list]) => list));
    return this.history
      .flatMap(({ type, value }) => (type === 'ok' ? value : []))
      .flatMap((step) => (step[0] === 'append' && !there.has(step[2]) ? step[2] : []));
  }

  #attemptOf(steps: readonly Step[]): Attempt {
    // A process whose outcome is unknown must not be used again, so each attempt is a process.
    const process = this.#attempts++;
    const done: Step[] = [];
    let hasEnded = false;
    this.history.push({ process, type: 'invoke', value: steps });
    return {
      run: async (transaction) => {
        for (const step of steps) done.push(await this.#run(transaction, step));
        if (below(20) === 0) throw new ChangeOfMind();
      },
      ended: (outcome) => {
        // The checker finds out by itself what has become of an unknown outcome.
        if (hasEnded) return;
        hasEnded = true;
        const type = ({ committed: 'ok', refused: 'fail', unknown: 'info' } as const)[outcome];
        this.history.push({ process, type, value: type === 'ok' ? done : steps });
      },
    };
  }

  async #run(transaction: Transaction, step: Step): Promise<Step> {
    const [kind, key] = step;
    const [collection, id] = [this.collections[key % 2]!, `list ${key}`];
    const forUpdate = this.#locks === 'all reads' || (this.#locks === 'appends' && kind === 'append');
    const row = await (forUpdate
      ? transaction.getForUpdate(collection, id)
      : transaction.get(collection, id));
    const list = (row?.metadata as { list: number[] } | undefined)?.list ?? [];
    if (kind === 'r') return [kind, key, list];
    const metadata = { list: [...list, step[2]] };
    if (row === null) await transaction.upsert(collection, [{ id, embedding: [1, 2, 3], metadata }]);
    else await transaction.patch(collection, id, { metadata });
    return step;
  }
}
