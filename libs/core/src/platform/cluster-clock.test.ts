import { expect, test } from '@jest/globals';
import { ClusterClock } from './cluster-clock.ts';
import { followClock, slowestClockMs, wallClockMs } from './runtime.ts';

const hourMs = 3_600_000;

/** Notes one probe of each node. The offsets are in hours. */
function probed(offsets: readonly (number | null)[], clock = new ClusterClock(), atMs = 0): ClusterClock {
  const readings = new Map(
    offsets.map((hours, at) => [
      `n${at + 1}`,
      hours === null ? null : { offsetMs: hours * hourMs, roundTripMs: 2 },
    ]),
  );
  for (const reading of readings.values()) if (reading !== null) clock.note(readings, reading, atMs);
  return clock;
}

const hoursAhead = (timeMs: number): number => (timeMs - Date.now()) / hourMs;

test('the median is right, and of two clocks the one that has not jumped', () => {
  expect(probed([5, 9, 5]).errors).toEqual({ n2: 4 * hourMs });
  expect(probed([0, 1]).errors).toEqual({ n2: hourMs });
  expect(probed([-1, 0]).errors).toEqual({ n1: -hourMs });
  expect(probed([1, null, null]).isKnown).toBe(false);
});

test('a slow answer does not make a clock wrong', () => {
  expect(probed([0, 0, 0]).errorMs({ offsetMs: 10_000, roundTripMs: 20_000 })).toBe(0);
});

test('a process with a wrong clock uses the time of the cluster', () => {
  using _ = followClock(probed([-3, -3, 0]));
  expect(hoursAhead(wallClockMs())).toBeCloseTo(-3);
});

test('nothing expires early when clocks jump ahead, even if all do', () => {
  const clock = probed([0, -2, 0]);
  using _ = followClock(clock);
  probed([900, 900, 900], clock, hourMs);
  expect(hoursAhead(slowestClockMs())).toBeCloseTo(-2);
  for (const hours of [25, 50]) probed([900, 900, 900], clock, hours * hourMs);
  expect(hoursAhead(slowestClockMs())).toBeCloseTo(900);
});
