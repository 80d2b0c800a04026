import { expect, test } from '@jest/globals';
import { clearTimer, monotonicMs, setTimer, sleep, toWallClockMs } from './runtime.ts';

test('the monotonic clock gives the right time of day', () => {
  const earliest = performance.timeOrigin + performance.now();
  const nowMs = toWallClockMs(monotonicMs());
  expect(nowMs).toBeGreaterThanOrEqual(earliest);
  expect(nowMs).toBeLessThanOrEqual(performance.timeOrigin + performance.now());
});

test('a timer that is too long for Node does not fire at once, and a cleared one never fires', async () => {
  const fired: string[] = [];
  using _ = setTimer(() => fired.push('long'), 2 ** 40);
  clearTimer(setTimer(() => fired.push('cleared'), 0));
  await sleep(20);
  expect(fired).toEqual([]);
});
