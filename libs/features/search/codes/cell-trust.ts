/**
 * Decides whether the scans of one collection may leave out cells. Pure.
 *
 * A stage that gains nothing proves nothing about the later ones: a rare topic or a long row lies far from the centre
 * of its cell. So cells must earn trust. A **trial** reads all cells, and notes which matches an early stop would have
 * lost. Scans stop early only while the trials have lost little, and some of them remain trials.
 */

/**
 * The trials that are judged. The recent ones notice a change of the questions soon. The others keep a run of luck from
 * being trusted, which would then last long, because trials become rare.
 */
const judged = { recent: 100, all: 1000 };
const trialEvery = 32;
/** The share of the allowed misses that the cells may cause. The rest is for the errors of the codes. */
const shareOfMisses = 0.5;
/** The trials cannot tell smaller losses from none, so a search with a higher recall reads all cells. */
const recallMax = 0.99;
const kindsMax = 32;

/** Searches of one kind stop by the same rule. */
interface Kind {
  readonly k: number;
  readonly recall: number;
}

interface Trials {
  /** The matches that each trial would have lost, the newest last. */
  readonly losses: number[];
  isTrusted: boolean;
  scans: number;
}

export class CellTrust {
  readonly #kinds = new Map<string, Trials>();

  /** Counts a scan, and says how it reads the cells. */
  next(kind: Kind): 'all' | 'trial' | 'stops early' {
    if (kind.recall > recallMax) return 'all';
    const trials = this.#trialsOf(kind);
    return trials.isTrusted && ++trials.scans % trialEvery !== 0 ? 'stops early' : 'trial';
  }

  /** An early stop would have lost so many of the matches of a trial. */
  note(kind: Kind, lost: number): void {
    const trials = this.#trialsOf(kind);
    const { losses } = trials;
    if (losses.push(lost) > judged.all) losses.shift();
    const allowed = shareOfMisses * (1 - kind.recall) * kind.k;
    const keepsRecall = (some: readonly number[]): boolean =>
      some.reduce((sum, loss) => sum + loss, 0) <= allowed * some.length;
    trials.isTrusted =
      losses.length >= judged.recent && keepsRecall(losses.slice(-judged.recent)) && keepsRecall(losses);
  }

  #trialsOf({ k, recall }: Kind): Trials {
    const name = `${k} ${recall}`;
    const trials = this.#kinds.get(name) ?? { losses: [], isTrusted: false, scans: 0 };
    // The longest unused kind comes first.
    this.#kinds.delete(name);
    this.#kinds.set(name, trials);
    if (this.#kinds.size > kindsMax) this.#kinds.delete(this.#kinds.keys().next().value!);
    return trials;
  }
}
