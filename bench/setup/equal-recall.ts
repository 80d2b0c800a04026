/**
 * Compares the searches of several indexes: at default settings, and at the recall that the first has by default. An
 * index that finds more takes longer, so a limit of the time always comes with a limit of the recall.
 */
import { median, show, type Limit } from './figures.ts';
import { recallOf } from './search-cases.ts';

export interface Effort {
  readonly efSearch?: number;
  readonly candidates?: number;
}

export interface Searched {
  readonly name: string;
  /** The index holds binary codes, so its recall depends mostly on `candidates`. */
  readonly isBinary: boolean;
  /** For the time at default settings, as a ratio to that of the first index. */
  readonly limit: Limit | undefined;
  /** The nearest rows of each question. */
  readonly truth: readonly (readonly string[])[];
  ask(question: number, effort: Effort): Promise<readonly string[]>;
}

interface Way {
  readonly index: Searched;
  readonly effort: Effort;
}

interface Measured extends Way {
  readonly recall: number;
  readonly ms: number;
}

/** Two recalls count as equal if they differ by no more than this. */
const recallMargin = 0.005;
const steps = [12, 16, 22, 30, 40, 55, 75, 100, 130, 170, 220, 300, 400, 600, 1000];

/** The ways take turns. Each is at another question, or it would find the pages that the one before has just read. */
async function measure(ways: readonly Way[]): Promise<Measured[]> {
  const count = ways[0]!.index.truth.length;
  const runs = ways.map((way) => ({ ...way, found: 0, took: [] as number[] }));
  for (let turn = 0; turn < count; turn += 1)
    for (const [place, run] of runs.entries()) {
      const question = (turn + Math.floor((place * count) / runs.length)) % count;
      const began = performance.now();
      const found = await run.index.ask(question, run.effort);
      run.took.push(performance.now() - began);
      run.found += recallOf(found, run.index.truth[question]!);
    }
  return runs.map(({ index, effort, found, took }) => ({
    index,
    effort,
    recall: found / count,
    ms: median(took),
  }));
}

/** Lists of rising efforts. With a filter, the graph must be read beyond the candidates. */
const laddersOf = ({ isBinary }: Searched, isFiltered: boolean): Effort[][] =>
  isBinary
    ? (isFiltered ? [1, 4] : [1]).map((times) =>
        steps.map((candidates) => ({ candidates, efSearch: Math.min(1000, times * candidates) })),
      )
    : [steps.map((efSearch) => ({ efSearch }))];

/** The least effort that reaches the recall, or else the highest. */
async function leastEffort(index: Searched, ladder: readonly Effort[], recall: number): Promise<Way> {
  let low = 0;
  let high = ladder.length - 1;
  while (low < high) {
    const middle = (low + high) >> 1;
    const [tried] = await measure([{ index, effort: ladder[middle]! }]);
    if (tried!.recall >= recall) high = middle;
    else low = middle + 1;
  }
  return { index, effort: ladder[low]! };
}

const valueOf = ({ ms, recall }: Measured): string => `${ms.toFixed(2)} ms, recall ${recall.toFixed(3)}`;

export function showRecall(name: string, recall: number, limit: Limit | undefined): void {
  show({ name, value: recall.toFixed(3), ratio: recall, against: 'the exact answer', limit });
}

/** Without `tunes`, or with only one index, it shows only the default settings. */
export async function compareSearches(
  name: string,
  indexes: readonly Searched[],
  { isFiltered, tunes = true }: { readonly isFiltered: boolean; readonly tunes?: boolean },
): Promise<void> {
  const defaults = indexes.map((index): Way => ({ index, effort: {} }));
  const [first, ...others] = await measure(defaults);
  const enough = first!.recall - recallMargin;
  const tuned: Way[] = [];
  // If both find everything, they have compared all rows that pass, and there is nothing to tune.
  for (const { index, recall } of tunes ? others : [])
    if (Math.min(recall, first!.recall) < 0.9999)
      for (const ladder of laddersOf(index, isFiltered)) tuned.push(await leastEffort(index, ladder, enough));
  const measured = await measure([...defaults, ...tuned]);
  const base = measured[0]!;
  const compared = ({ ms }: Measured) => ({ ratio: ms / base.ms, against: base.index.name });
  for (const measurement of measured.slice(0, indexes.length)) {
    const { name: kind, limit } = measurement.index;
    show({
      name: `${name}: ${kind}`,
      value: valueOf(measurement),
      ...(measurement === base ? {} : { ...compared(measurement), limit }),
    });
    if (limit !== undefined) showRecall(`${name}: ${kind}, recall`, measurement.recall, { atLeast: 0.97 });
  }
  for (const index of tunes ? indexes.slice(1) : []) {
    const own = measured.filter((measurement) => measurement.index === index);
    const [fastest] = own.filter(({ recall }) => recall >= enough).toSorted((a, b) => a.ms - b.ms);
    const best = fastest ?? own.toSorted((a, b) => b.recall - a.recall)[0]!;
    const { efSearch, candidates } = best.effort;
    const effort =
      efSearch === undefined ? 'default' : `ef ${efSearch}${candidates ? `, ${candidates} cand.` : ''}`;
    show({
      name: `${name}: ${index.name}, tuned`,
      value: `${valueOf(best)} (${fastest === undefined ? 'LOWER' : 'equal'}; ${effort})`,
      ...compared(best),
    });
  }
}
