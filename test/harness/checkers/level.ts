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
 * For a measurement that keeps its highest value, such as resident memory. It takes a step whenever a fault needs more
 * than any fault before. Replaces each rise between two samples with the median rise, so that only steady growth is
 * left.
 */
export function withoutSteps(samples: readonly Sample[]): Sample[] {
  const rises = samples
    .slice(1)
    .map(({ minute, value }, at) => ({ minute, value: value - samples[at]!.value }));
  const usual = median(rises);
  return samples.map(({ minute }, at) => ({ minute, value: samples[0]!.value + at * usual }));
}

/**
 * A measurement is level if it grows by at most 20 % plus `slack`. It is not level if one of the two compared quarters
 * has no samples.
 */
export function trendOf(samples: readonly Sample[], minutes: number, slack: number): Trend {
  const quarter = (at: number) => samples.filter(({ minute }) => Math.ceil((4 * minute) / minutes) === at);
  const early = median(quarter(2));
  const late = median(quarter(4));
  const peak = Math.max(...samples.map(({ value }) => value));
  return { early, late, peak, isLevel: late <= early * growthMax + slack };
}
