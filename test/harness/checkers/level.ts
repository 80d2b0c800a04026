/**
 * Decides whether a measurement stays level during a run. The first quarter of the run is ignored, because caches and
 * tables are still filling then.
 */

export interface Sample {
  readonly minute: number;
  readonly value: number;
}

export interface Trend {
  /** `early` and `late` are the medians of the second and the last quarter. Medians ignore peaks caused by faults. */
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

/**
 * A measurement is level if it grows by at most 20 % plus `slack`. It is not level if one of the two compared quarters
 * has no samples.
 */
export function trendOf(samples: readonly Sample[], minutes: number, slack: number): Trend {
  const quarter = (at: number) => samples.filter(({ minute }) => Math.ceil((4 * minute) / minutes) === at);
  const [early, late] = [median(quarter(2)), median(quarter(4))];
  const peak = Math.max(...samples.map(({ value }) => value));
  return { early, late, peak, isLevel: late <= early * growthMax + slack };
}
