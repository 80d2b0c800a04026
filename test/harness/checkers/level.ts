/** Decides whether a figure stays level. The first quarter of a run does not count, because caches and tables fill. */

export interface Sample {
  readonly minute: number;
  readonly value: number;
}

export interface Trend {
  /** The medians of the second and the last quarter. They ignore the peaks that faults cause. */
  readonly early: number;
  readonly late: number;
  readonly peak: number;
  readonly isLevel: boolean;
}

const growthMax = 1.2;

function median(samples: readonly Sample[]): number {
  const values = samples.map(({ value }) => value).toSorted((a, b) => a - b);
  return values[Math.floor(values.length / 2)] ?? NaN;
}

/** A figure may grow by a fifth and by `slack`. One that has no samples in a quarter is not level. */
export function trendOf(samples: readonly Sample[], minutes: number, slack: number): Trend {
  const quarter = (at: number) => samples.filter(({ minute }) => Math.ceil((4 * minute) / minutes) === at);
  const [early, late] = [median(quarter(2)), median(quarter(4))];
  const peak = Math.max(...samples.map(({ value }) => value));
  return { early, late, peak, isLevel: late <= early * growthMax + slack };
}
