/** Computes writes per second and applied changes per second from the counters in the cluster status. Pure. */
import type { NodeFacts } from '../status/report.ts';
import type { Edge } from '../status/status.ts';
import type { Reading } from './samples.ts';

/** The time over which a rate is averaged. Long enough that batches and heartbeats even out. */
const windowMs = 5000;
const baseAgeMs = { min: 900, max: 30_000 };

const perSecond = (count: number, ms: number): number | null =>
  count < 0 || !(ms > 0) ? null : Math.round((10_000 * count) / ms) / 10;

/** Computed from the write counter that the node stores at each heartbeat. Null if it has no recent heartbeat. */
export function writesPerSecond(facts: NodeFacts | null): number | null {
  if (facts === null) return null;
  const { nowMs, pulses, dot } = facts;
  const recent = pulses.filter(([atMs]) => nowMs - atMs <= baseAgeMs.max);
  const base = recent.findLast(([atMs]) => nowMs - atMs >= windowMs) ?? recent[0];
  return base === undefined ? null : perSecond(dot - base[1], nowMs - base[0]);
}

/**
 * Computes the applied changes per second of each edge. No database keeps past counts, so this class remembers the
 * readings of the last seconds.
 */
export class Flows {
  #earlier: Pick<Reading, 'edges' | 'readAtMs'>[] = [];

  /** Adds the rate to each edge. The rate is null at the first call, and after a long time without a call. */
  of({ edges, readAtMs }: Reading): (Edge & { readonly changesPerSecond: number | null })[] {
    const ageOf = (reading: Pick<Reading, 'readAtMs'>): number => readAtMs - reading.readAtMs;
    const usable = this.#earlier.filter((reading) => ageOf(reading) <= baseAgeMs.max);
    const kept = usable.slice(
      Math.max(
        0,
        usable.findLastIndex((reading) => ageOf(reading) >= windowMs),
      ),
    );
    this.#earlier = kept.at(-1)?.readAtMs === readAtMs ? kept : [...kept, { edges, readAtMs }];
    const base = kept.find((reading) => ageOf(reading) >= baseAgeMs.min);
    return edges.map((edge) => {
      const was = base?.edges.find(({ from, to }) => from === edge.from && to === edge.to)?.applied;
      const isKnown = was != null && edge.applied !== null;
      const changesPerSecond = isKnown ? perSecond(Number(edge.applied) - Number(was), ageOf(base!)) : null;
      return { ...edge, changesPerSecond };
    });
  }
}
