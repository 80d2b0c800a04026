import { once } from 'node:events';
import { expect, test } from '@jest/globals';
import { fasterTime } from '#testing/time.ts';
import { armFaults } from './faults/arm.ts';
import {
  clearTimer,
  monotonicMs,
  setRepeatingTimer,
  setSpeed,
  setTimer,
  sleep,
  timeoutSignal,
  toWallClockMs,
  wallClockMs,
} from './runtime.ts';

const hourMs = 3_600_000;

const waits: Record<string, (ms: number) => Promise<unknown>> = {
  sleep,
  setTimer: (ms) => new Promise<void>((resolve) => void setTimer(resolve, ms)),
  setRepeatingTimer: async (ms) => {
    const { promise, resolve } = Promise.withResolvers<void>();
    using _ = setRepeatingTimer(resolve, ms);
    await promise;
  },
  timeoutSignal: (ms) => once(timeoutSignal(ms), 'abort'),
};

test.each(Object.keys(waits))('one factor shortens %s, and the clock agrees with it', async (name) => {
  using _ = fasterTime(hourMs / 50);
  const [began, reallyBegan] = [monotonicMs(), wallClockMs()];
  await waits[name]!(hourMs);
  expect(monotonicMs() - began).toBeGreaterThan(0.9 * hourMs);
  expect(wallClockMs() - reallyBegan).toBeLessThan(hourMs / 60);
});

test('the clock does not go back when its speed changes, and still gives the right time of day', async () => {
  let last = monotonicMs();
  for (const factor of [1000, 1, 0.001]) {
    using _ = fasterTime(factor);
    expect(monotonicMs()).toBeGreaterThanOrEqual(last);
    await sleep(20 * factor);
    const earliest = performance.timeOrigin + performance.now();
    last = monotonicMs();
    expect(toWallClockMs(last)).toBeGreaterThan(earliest - 1);
    expect(toWallClockMs(last)).toBeLessThan(performance.timeOrigin + performance.now() + 1);
  }
});

test('a timer that is too long for Node does not fire at once, and a cleared one never fires', async () => {
  const fired: string[] = [];
  using _ = setTimer(() => fired.push('long'), 2 ** 40);
  clearTimer(setTimer(() => fired.push('cleared'), 0));
  await sleep(20);
  expect(fired).toEqual([]);
});

test('a program takes its speed from the environment only if faults are on', () => {
  using _ = fasterTime(1);
  const before = setSpeed(1);
  expect(armFaults({ PGQUORUM_TEST_SPEED: '4' })).toBeNull();
  expect(armFaults({ PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_SPEED: '4' })).toMatch(/4 times/);
  expect(setSpeed(before)).toBe(4);
  expect(() => armFaults({ PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_SPEED: '0' })).toThrow(/above 0/);
});
