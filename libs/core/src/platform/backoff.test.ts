import { expect, test } from '@jest/globals';
import { backoffMs } from './backoff.ts';

test('pauses double from the first one up to the longest one, and stay there', () => {
  const pauses = [0, 1, 2, 3, 4, 5000].map((count) => backoffMs({ firstMs: 100, maxMs: 500 }, count));
  expect(pauses).toEqual([100, 200, 400, 500, 500, 500]);
});

test('pauses may grow by another factor', () => {
  expect(backoffMs({ firstMs: 100, maxMs: 500, growth: 1.5 }, 2)).toBe(225);
});
