/**
 * The time of the cluster: the median of the clocks of its nodes. `Nodes` feeds it with the results of its probes, and
 * runtime.ts corrects the clock of the process with it. wall-clock.md lists who depends on it. Pure.
 *
 * Each clock is kept as its offset from the steady clock of the process, which nobody can set. So the time stays right
 * while the clock of this machine, or of a minority of the nodes, is wrong by any amount.
 */

/** A clock that is this near to the time of the cluster counts as right, and is not corrected. */
export const clockToleranceMs = 2500;

/** Returns the time that a clock has shown. If that time cannot be right, returns the nearest one that can. */
export function boundedMs(shownMs: number, { fromMs, toMs }: { fromMs: number; toMs: number }): number {
  if (shownMs > toMs + clockToleranceMs) return toMs;
  return shownMs < fromMs - clockToleranceMs ? fromMs : shownMs;
}

/** A clock minus the steady clock. The offset may be wrong by half the round trip. */
interface Reading {
  readonly offsetMs: number;
  readonly roundTripMs: number;
}

/** Node name -> how far its clock is ahead, in ms. It has only the clocks that are wrong. */
export type ClockErrors = Readonly<Record<string, number>>;

/** A wrong clock is remembered for one to two such periods after its correction. */
const periodMs = 24 * 3_600_000;

/** The range of the offsets that were read in one period. */
const newPeriod = (sinceMs: number) => ({ sinceMs, lowestMs: Infinity, highestMs: -Infinity });

export class ClusterClock {
  #readings: ReadonlyMap<string, Reading | null> = new Map();
  #median: Reading | null = null;
  #period = newPeriod(-Infinity);
  #previous = this.#period;

  /** `readings` has the last reading of each node, or null if it has no recent one. `probed` is the newest reading. */
  note(readings: ReadonlyMap<string, Reading | null>, probed: Reading, steadyMs: number): void {
    this.#readings = readings;
    if (steadyMs - this.#period.sinceMs > periodMs) {
      this.#previous = this.#period;
      this.#period = newPeriod(steadyMs);
    }
    this.#period.lowestMs = Math.min(this.#period.lowestMs, probed.offsetMs + probed.roundTripMs / 2);
    this.#period.highestMs = Math.max(this.#period.highestMs, probed.offsetMs - probed.roundTripMs / 2);
    const votes = [...readings.values()].filter((reading) => reading !== null);
    if (2 * votes.length < readings.size) return;
    // The steady clock decides a tie. So of two clocks, the one that has not jumped is right.
    if (votes.length % 2 === 0) votes.push({ offsetMs: 0, roundTripMs: 0 });
    this.#median = votes.toSorted((a, b) => a.offsetMs - b.offsetMs)[votes.length >> 1]!;
  }

  /** False until half of the nodes have answered. */
  get isKnown(): boolean {
    return this.#median !== null;
  }

  /** Whether `errors` can tell if the clock of this node is wrong. */
  knows(node: string): boolean {
    return this.isKnown && this.#readings.get(node) != null;
  }

  /** How far a clock is ahead of the cluster. 0 unless it is certainly wrong. */
  errorMs({ offsetMs, roundTripMs }: Reading): number {
    if (this.#median === null) return 0;
    const errorMs = Math.round(offsetMs - this.#median.offsetMs);
    return Math.abs(errorMs) > clockToleranceMs + (roundTripMs + this.#median.roundTripMs) / 2 ? errorMs : 0;
  }

  get errors(): ClockErrors {
    const errors = [...this.#readings].map(
      ([name, reading]) => [name, reading ? this.errorMs(reading) : 0] as const,
    );
    return Object.fromEntries(errors.filter(([, errorMs]) => errorMs !== 0));
  }

  /** The lowest offset that any node has had recently. Infinite before the first probe. */
  get slowestOffsetMs(): number {
    return Math.min(this.#period.lowestMs, this.#previous.lowestMs);
  }

  /** How far the recent readings of all nodes are apart. */
  get spreadMs(): number {
    return Math.max(0, Math.max(this.#period.highestMs, this.#previous.highestMs) - this.slowestOffsetMs);
  }
}
