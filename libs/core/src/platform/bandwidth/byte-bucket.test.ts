import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { EdgeLimiter, Limiters } from './limiter.ts';
import { ByteBucket } from './byte-bucket.ts';

/** Reads messages as fast as the bucket allows. Returns the bytes that were read, and the time that this took. */
function read(bucket: ByteBucket, messages: readonly number[]): { bytes: number; ms: number } {
  let now = 0;
  let bytes = 0;
  for (const message of messages) {
    now += bucket.waitMs(now);
    bucket.spend(message, now);
    bytes += message;
  }
  return { bytes, ms: now + bucket.waitMs(now) };
}

test('over time no more than the rate is read, and no less by whoever wants more, whatever the sizes are', async () => {
  await fc.assert(
    fc.property(
      fc.integer({ min: 1024, max: 100_000_000 }),
      fc.array(fc.integer({ min: 1, max: 5_000_000 }), { minLength: 20, maxLength: 200 }),
      (rate, messages) => {
        const { bytes, ms } = read(new ByteBucket(rate, 0), messages);
        expect(ms).toBeCloseTo((bytes / rate) * 1000, 3);
      },
    ),
  );
});

test('quiet time is made up for by no more than a burst', () => {
  const bucket = new ByteBucket(1000, 0);
  bucket.spend(250, 1_000_000);
  expect(bucket.waitMs(1_000_000)).toBe(0);
  bucket.spend(1, 1_000_000);
  expect(bucket.waitMs(1_000_000)).toBe(1);
});

test('a limit that is changed holds for what is owed, and none lets go at once', () => {
  const bucket = new ByteBucket(1000, 0);
  bucket.spend(10_000, 0);
  expect(bucket.waitMs(0)).toBe(10_000);
  bucket.limit(10_000, 0);
  expect(bucket.waitMs(0)).toBe(1000);
  bucket.limit(null, 0);
  expect(bucket.waitMs(0)).toBe(0);
  bucket.spend(1e9, 0);
  expect(bucket.waitMs(0)).toBe(0);
  bucket.limit(1000, 50);
  expect(bucket.waitMs(50)).toBe(0);
});

test('an edge waits for its own limit and for that of its node, and says how long it was held', () => {
  let now = 0;
  const limiters = new Limiters({ bytesPerSecond: 1000, totalBytesPerSecond: 1500 }, () => now);
  const first = limiters.of(1, 9);
  const second = limiters.of(2, 9);
  const elsewhere = limiters.of(1, 8);
  expect(limiters.of(1, 9)).toBe(first);
  first.spend(1000);
  expect(first.waitMs()).toBe(1000);
  second.spend(1100);
  expect(second.waitMs()).toBeCloseTo(1400);
  expect(elsewhere.waitMs()).toBe(0);
  now = 500;
  expect(first.heldMs).toBe(500);
  expect(first.spent).toBe(1000);
  limiters.limit({ bytesPerSecond: null, totalBytesPerSecond: null });
  expect([first.waitMs(), second.waitMs()]).toEqual([0, 0]);
  now = 5000;
  expect([first.heldMs, second.heldMs, elsewhere.heldMs]).toEqual([500, 500, 0]);
  expect(first).toBeInstanceOf(EdgeLimiter);
});
