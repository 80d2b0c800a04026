import { expect, test } from '@jest/globals';
import { LanePause } from './lane-pause.ts';

const restsOf = (...tookMs: number[]): number[] => {
  const rest = new LanePause();
  return tookMs.map((ms) => Math.round(rest.pauseMs(ms)));
};

test('nothing waits after short work, nor after work that always takes long', () => {
  expect(restsOf(1, 3.9, 2)).toEqual([0, 0, 0]);
  expect(restsOf(30, 31, 45, 33)).toEqual([0, 0, 0, 0]);
});

test('after several that took much longer than they can others have their turn, but not for ever', () => {
  expect(restsOf(2, 10, 10, 10, 200, 200, 200, 2)).toEqual([0, 0, 0, 24, 24, 24, 50, 0]);
});

test('one that had to wait for something is no reason to wait', () => {
  expect(restsOf(2, 2, 200, 200, 2, 200)).toEqual([0, 0, 0, 0, 0, 0]);
});

test('what was quick once is forgotten', () => {
  const rest = new LanePause();
  rest.pauseMs(2);
  const rests = Array.from({ length: 3000 }, () => rest.pauseMs(20));
  expect(Math.max(...rests)).toBe(50);
  expect(rests.at(-1)).toBe(0);
});

test('a burst of small runs is not delayed, but a long stream of them is', () => {
  const pause = new LanePause();
  const delays = Array.from({ length: 1000 }, (_, run) => pause.nextBeginMs(4 * run, 2) - 4 * run);
  expect(Math.max(...delays.slice(0, 30))).toBeLessThan(0);
  expect([Math.max(...delays), delays.at(-1)]).toEqual([16, 16]);
  expect(pause.nextBeginMs(5000, 2)).toBeLessThan(5000);
});
