/**
 * How much the clocks of the nodes differ. A sample compares a node's clock with the monotonic clock of this process,
 * in the middle of a round trip. So its error is at most half the round trip. Differences are reported, but never
 * change how writes are merged: a write wins against every version that it has seen, whatever the clocks say. Pure.
 */

/** The node's clock minus the observer's clock, in ms. Only the differences between nodes have a meaning. */
export interface ClockSample {
  readonly offsetMs: number;
  readonly roundTripMs: number;
}

const samplesMax = 8;
/** Allows for rounding, and for the drift of two good clocks while the samples are kept. */
const toleranceMs = 1;

export function takeSample(nodeMs: number, sentMs: number, answeredMs: number): ClockSample {
  return { offsetMs: nodeMs - (sentMs + answeredMs) / 2, roundTripMs: answeredMs - sentMs };
}

/**
 * The newest samples, oldest first. Samples that contradict the newest one are dropped, because the node's clock was
 * set in between. If they were kept, an old sample with a short round trip would hide that the clock was set.
 */
export function withSample(samples: readonly ClockSample[], newest: ClockSample): ClockSample[] {
  const agrees = (sample: ClockSample) =>
    Math.abs(sample.offsetMs - newest.offsetMs) <=
    (sample.roundTripMs + newest.roundTripMs) / 2 + toleranceMs;
  return [...samples.slice(1 - samplesMax).filter(agrees), newest];
}

/** The sample with the shortest round trip is the most exact one. */
export function bestSample(samples: readonly ClockSample[]): ClockSample | null {
  return samples.reduce<ClockSample | null>(
    (best, sample) => (best === null || sample.roundTripMs <= best.roundTripMs ? sample : best),
    null,
  );
}

/** The samples of one observer, by node number. */
export type ClockView = ReadonlyMap<number, ClockSample>;

export function median(values: readonly number[]): number {
  const sorted = values.toSorted((a, b) => a - b);
  const middle = Math.floor(sorted.length / 2);
  return sorted.length % 2 === 1 ? sorted[middle]! : (sorted[middle - 1]! + sorted[middle]!) / 2;
}

/**
 * The difference between each node's clock and the median of all nodes. Each observer's samples are compared with that
 * observer's own median, so that the results of several observers are comparable. For each node, the median of these
 * results counts. Observers that see fewer nodes than others are left out, because their median is less reliable.
 */
export function offsetsAgainstMedian(views: readonly ClockView[]): Map<number, number> {
  const most = Math.max(0, ...views.map((view) => view.size));
  const found = new Map<number, number[]>();
  for (const view of views.filter((candidate) => candidate.size === most && candidate.size > 1)) {
    const middle = median([...view.values()].map((sample) => sample.offsetMs));
    for (const [node, sample] of view)
      found.set(node, [...(found.get(node) ?? []), sample.offsetMs - middle]);
  }
  return new Map([...found].map(([node, offsets]) => [node, Math.round(median(offsets) * 10) / 10]));
}

/** Whether the clock differs by more than `maxMs`. A positive offset means that the node's clock is ahead. */
export const drifts = (offsetMs: number | null, maxMs: number): boolean =>
  offsetMs !== null && Math.abs(offsetMs) > maxMs;
