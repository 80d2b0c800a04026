import { expect, test } from '@jest/globals';
import { Hedging } from './hedging.ts';

test('late is what takes longer than nearly all others did, and never a moment', () => {
  const hedging = new Hedging();
  expect(hedging.begin('a')).toBe(100);
  for (let ms = 1; ms <= 100; ms += 1) hedging.answered('a', ms);
  // Only the last 64 answers count, which took 37 to 100 ms.
  expect(hedging.begin('a')).toBe(97);
  expect(hedging.begin('b')).toBe(100);
  for (let times = 0; times < 64; times += 1) hedging.answered('a', 2);
  expect(hedging.begin('a')).toBe(25);
});

test('of many reads a tenth is sent twice, and a few more when there were none before', () => {
  const hedging = new Hedging();
  let second = 0;
  for (let reads = 0; reads < 1000; reads += 1) {
    hedging.begin('a');
    if (hedging.take()) second += 1;
  }
  expect(second).toBeGreaterThanOrEqual(115);
  expect(second).toBeLessThanOrEqual(120);
});
