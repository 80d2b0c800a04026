import { expect, test } from '@jest/globals';
import { BatchSize } from './batch-size.ts';
import { sleep } from './runtime.ts';

test('fast batches grow, a slow one falls back to the first size, and failures go down to one key', async () => {
  const fast = new BatchSize({ first: 100, max: 2000, aimMs: 3_600_000 });
  const sizes: number[] = [];
  for (let times = 0; times < 5; times++) sizes.push(await fast.run((keys) => Promise.resolve(keys)));
  expect(sizes).toEqual([100, 300, 900, 2000, 2000]);
  while (fast.shrink()) sizes.push(fast.keys);
  expect(sizes.slice(5)).toEqual([250, 31, 3, 1]);
  const slow = new BatchSize({ first: 100, max: 2000, aimMs: 1 });
  await slow.run(() => sleep(30), 2000);
  expect(slow.keys).toBe(100);
});
