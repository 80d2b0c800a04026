import { expect, test } from '@jest/globals';
import { TimeLeft } from './time-left.ts';

test('nothing is said before anything is done, then the time follows the rate', () => {
  const left = new TimeLeft();
  expect(left.seconds(10, 110, 0)).toBeNull();
  expect(left.seconds(10, 110, 1000)).toBeNull();
  expect(left.seconds(20, 110, 1000)).toBe(9);
  expect(left.perSecond).toBe(10);
  expect(left.seconds(110, 110, 9000)).toBe(0);
});

test('a load that becomes slower is soon expected to take longer', () => {
  const left = new TimeLeft();
  for (let second = 0; second <= 60; second += 1) left.seconds(second * 100, 10_000, second * 1000);
  expect(left.seconds(6100, 10_000, 61_000)).toBe(39);
  let said: number | null = null;
  for (let second = 62; second <= 122; second += 1)
    said = left.seconds(6100 + (second - 61) * 10, 10_000, second * 1000);
  expect(said).toBe(329);
});

test('work that starts again is estimated again', () => {
  const left = new TimeLeft();
  left.seconds(0, 100, 0);
  expect(left.seconds(50, 100, 1000)).toBe(1);
  expect(left.seconds(0, 100, 2000)).toBeNull();
  expect(left.seconds(1, 100, 3000)).toBe(99);
});
