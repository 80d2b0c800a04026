import { afterEach, expect, test } from '@jest/globals';
import { judge, type Figure, type Limit } from '../../bench/setup/figures.ts';

const figure = (ratio: number, limit?: Limit): Figure => ({
  name: 'writes',
  value: '5/s',
  ratio,
  against: 'native',
  limit,
});

afterEach(() => {
  process.exitCode = 0;
});

test('a benchmark passes if its ratios are within their limits', () => {
  expect(judge([figure(0.5, { atLeast: 0.5 }), figure(2, { atMost: 2 }), figure(9)])).toEqual([]);
  expect(process.exitCode).toBeFalsy();
});

test.each<[number, Limit]>([
  [0.49, { atLeast: 0.5 }],
  [2.01, { atMost: 2 }],
  [NaN, { atMost: 2 }],
  [Infinity, { atLeast: 0.5 }],
])('the ratio %d misses the limit %j, which sets the exit code', (ratio, limit) => {
  expect(judge([figure(ratio, limit), figure(1, limit)])).toEqual([expect.stringContaining('writes')]);
  expect(process.exitCode).toBe(1);
});

test('a benchmark fails if it has judged no limit', () => {
  expect(judge([figure(1)])).toEqual([expect.stringContaining('no limit was judged')]);
  expect(process.exitCode).toBe(1);
});
