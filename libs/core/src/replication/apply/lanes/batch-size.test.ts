import { expect, test } from '@jest/globals';
import { BatchSizer } from './batch-size.ts';

interface Cost {
  readonly fixedMs: number;
  readonly eachMs: number;
}

/** The batch sizes that the sizer chooses under a constant backlog. The durations vary by 5% in each direction. */
function sizes(limiter: BatchSizer, count: number, { fixedMs, eachMs }: Cost): number[] {
  return Array.from({ length: count }, (_, at) => {
    const changes = Math.min(1000, limiter.changesMax);
    const chance = 0.95 + 0.1 * ((at * 0.618) % 1);
    limiter.record({ changes, ms: (fixedMs + changes * eachMs) * chance });
    return changes;
  });
}
const median = (values: readonly number[]): number => values.toSorted((a, b) => a - b)[values.length >> 1]!;

test('the changes of a transaction take a quarter of a second, whatever one costs', () => {
  const limiter = new BatchSizer();
  expect(sizes(limiter, 4, { fixedMs: 2, eachMs: 0.05 })).toEqual([128, 256, 512, 1000]);
  const dear = sizes(limiter, 40, { fixedMs: 2, eachMs: 5 }).slice(10);
  expect(median(dear) * 5).toBeGreaterThan(150);
  expect(Math.max(...dear) * 5).toBeLessThan(1500);
  expect(median(sizes(limiter, 40, { fixedMs: 2, eachMs: 0.05 }).slice(20))).toBe(1000);
});

test.each([200, 260, 1000])('%d ms that a transaction takes by itself do not make it small', (fixedMs) => {
  const limiter = new BatchSizer();
  sizes(limiter, 20, { fixedMs: 2, eachMs: 5 });
  expect(median(sizes(limiter, 120, { fixedMs, eachMs: 0.1 }).slice(60))).toBeGreaterThan(500);
});

test('changes that come one by one do not keep the next batch small for long', () => {
  const limiter = new BatchSizer();
  for (let at = 0; at < 100; at += 1) limiter.record({ changes: 1, ms: 3 });
  expect(Math.max(...sizes(limiter, 8, { fixedMs: 2, eachMs: 0.05 }))).toBe(1000);
});
