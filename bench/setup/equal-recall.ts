/**
 * Compares searches at equal recall. An index that finds more takes longer, so a limit of the time always comes with a
 * limit of the recall. Only the measured recall counts: a search often finds more than its option `recall` asks for.
 */
import { median, show, type Targets } from './figures.ts';

/** Options of a search. Without any, it has the default settings. */
export interface Effort {
  readonly efSearch?: number;
  readonly recall?: number;
  /** How Weaviate applies a filter. With `flat`, it compares all rows that pass. */
  readonly strategy?: 'acorn' | 'sweeping' | 'flat';
}

/** The least effort with which a search always reads all cells, as one with a new filter does. */
export const allCells: Effort = { recall: 0.9901 };

/** Rising efforts: for a graph from 10 to 970, and for the default index from 0.5 to 0.9999. */
export const efforts: Record<'graph' | 'codes', readonly Effort[]> = {
  graph: Array.from({ length: 49 }, (_, step) => ({ efSearch: Math.round(10 * 1.1 ** step) })),
  codes: Array.from({ length: 29 }, (_, step) => ({ recall: Number((1 - 0.5 * 0.74 ** step).toFixed(5)) })),
};

export interface Searched {
  readonly name: string;
  readonly efforts: readonly Effort[];
  /** The number of questions of one measurement. */
  readonly questions: number;
  /** Searches, and returns the part of the exact answer that was found. */
  ask(question: number, effort: Effort): Promise<number>;
}

export interface Way {
  readonly index: Searched;
  readonly effort: Effort;
}

export interface Measured extends Way {
  readonly recall: number;
  /** The median. */
  readonly ms: number;
}

/** The ways take turns. Each is at another question, or it would find the pages that the one before has just read. */
export async function measure(ways: readonly Way[]): Promise<Measured[]> {
  const count = ways[0]!.index.questions;
  const runs = ways.map((way) => ({ ...way, found: 0, took: [] as number[] }));
  for (let turn = 0; turn < count; turn += 1)
    for (const [place, run] of runs.entries()) {
      const question = (turn + Math.floor((place * count) / runs.length)) % count;
      const began = performance.now();
      run.found += await run.index.ask(question, run.effort);
      run.took.push(performance.now() - began);
    }
  return runs.map(({ index, effort, found, took }) => ({
    index,
    effort,
    recall: Number((found / count).toFixed(6)),
    ms: median(took),
  }));
}

/** The least effort that reaches the recall. If none does, the least that finds as much as the highest. */
export async function leastEffort(
  index: Searched,
  recall: number,
  measureOne = async (way: Way): Promise<Measured> => (await measure([way]))[0]!,
): Promise<Measured> {
  const tried: Measured[] = [];
  const measureStep = async (step: number): Promise<Measured> =>
    (tried[step] ??= await measureOne({ index, effort: index.efforts[step]! }));
  const bisect = async (wanted: number): Promise<Measured> => {
    let low = 0;
    let high = index.efforts.length - 1;
    while (low < high) {
      const middle = (low + high) >> 1;
      if ((await measureStep(middle)).recall >= wanted) high = middle;
      else low = middle + 1;
    }
    return measureStep(low);
  };
  const found = await bisect(recall);
  return found.recall >= recall ? found : bisect(found.recall);
}

export const recallText = ({ recall, effort }: Pick<Measured, 'recall' | 'effort'>): string =>
  `found ${recall.toFixed(4)} (${Object.entries(effort).flat().join(' ') || 'default'})`;

export const timeText = (measured: Measured): string =>
  `${measured.ms.toFixed(2)} ms, ${recallText(measured)}`;

export function showRecall(name: string, recall: number, targets: Targets): void {
  show({ name, value: recall.toFixed(3), ratio: recall, against: 'the exact answer', ...targets });
}

/** The recall at which times are compared. Its limit leaves room for answers that change after the tuning. */
export const usualRecall = 0.98;
export const usualRecallTargets: Targets = { limit: { atLeast: 0.97 } };

/** The least recall at which searches with new filters are compared. */
export const highRecall = 0.99;
export const highRecallTargets: Targets = { limit: { atLeast: usualRecall }, goal: { atLeast: highRecall } };

/** Shows both indexes at default settings, and then at `usualRecall`. The targets are for the ratio of their times. */
export async function compareSearches(
  name: string,
  indexes: readonly [baseline: Searched, ours: Searched],
  targets: { readonly byDefault?: Targets; readonly tuned?: Targets },
): Promise<void> {
  const compare = async (about: string, ways: readonly Way[], ofTime: Targets = {}): Promise<void> => {
    const [baseline, ours] = (await measure(ways)) as [Measured, Measured];
    const against = baseline.index.name;
    show({ name: `${about}: ${against}`, value: timeText(baseline) });
    show({
      name: `${about}: ${ours.index.name}`,
      value: timeText(ours),
      ratio: ours.ms / baseline.ms,
      against,
      ...ofTime,
    });
    if (ofTime.limit !== undefined)
      showRecall(`${about}: ${ours.index.name}, recall`, ours.recall, usualRecallTargets);
  };
  // The tuning comes first, because it also warms the caches.
  const tuned: Way[] = [];
  for (const index of indexes) tuned.push(await leastEffort(index, usualRecall));
  await compare(
    name,
    indexes.map((index) => ({ index, effort: {} })),
    targets.byDefault,
  );
  await compare(`${name}, at ${usualRecall}`, tuned, targets.tuned);
}
