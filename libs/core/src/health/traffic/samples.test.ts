import { expect, test } from '@jest/globals';
import type { Edge, NodeReport } from '../status/status.ts';
import { Sampler, type Reading } from './samples.ts';

/**
 * `dots` has the write counter of each node, or null if the node does not answer. Each edge into a node that answers
 * has the lag `lagMs`.
 */
function reading(readAtMs: number, dots: readonly (number | null)[], lagMs = 0): Reading {
  const reports = dots.map(
    (dot, at) =>
      ({ name: `n${at + 1}`, number: at + 1, facts: dot && { dot, nowMs: readAtMs } }) as NodeReport,
  );
  const edges = reports.flatMap((from) =>
    reports.flatMap((to) =>
      to === from ? [] : ({ from: from.name, to: to.name, ms: to.facts && lagMs } as Edge),
    ),
  );
  return { reports, edges, readAtMs };
}

function samples(...readings: Reading[]): Record<string, number>[] {
  const sampler = new Sampler('n1', 10_000);
  return readings
    .flatMap((nextReading) => sampler.add(nextReading, () => 0) ?? [])
    .map(({ atMs, figures }) => ({
      atMs,
      ...Object.fromEntries(figures.map(({ origin, target, value }) => [`${origin}>${target}`, value])),
    }));
}

test('a sample has the writes per second and the greatest lag of its period', () => {
  expect(
    samples(
      reading(1000, [1, 1]),
      reading(3000, [101, 1], 70),
      reading(6000, [201, 6], 9),
      reading(10_000, [999, 9]),
    ),
  ).toEqual([{ atMs: 0, '1>1': 40, '2>2': 1, '1>2': 70, '2>1': 70 }]);
});

test('the lag of a target that has gone grows on from where it was, and only its origin records it', () => {
  const gone = [1, 1, null];
  expect(samples(reading(9000, [1, 1, 1], 5000), reading(12_000, gone), reading(20_000, gone))[1]).toEqual({
    atMs: 10_000,
    '1>1': 0,
    '2>2': 0,
    '1>2': 0,
    '2>1': 0,
    '1>3': 8000,
  });
});

test('neither a pause of the replicator nor a counter that went back makes a figure', () => {
  const [, afterPause, afterRestore] = samples(
    reading(1000, [1]),
    reading(59_000, [5000]),
    reading(61_000, [7]),
    reading(70_000, [7]),
  );
  expect([afterPause, afterRestore]).toEqual([{ atMs: 50_000 }, { atMs: 60_000 }]);
});
