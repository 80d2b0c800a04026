import { expect, test } from '@jest/globals';
import { inKeyOrder, Refusals } from './fast-path-plan.ts';

test('keys are sorted as the server sorts them: numbers by value, texts by their bytes', () => {
  const keys = [
    ['-3', 'z'],
    ['9', 'B'],
    ['9', 'a'],
    ['9', '\uFFFD'],
    ['9', '😀'],
    ['10', ''],
  ].map((key) => ({ key }));
  expect(inKeyOrder(['number', 'bytes'], keys.toReversed())).toEqual(keys);
});

test.each([10, 100, 1000])('a conflict every %i ms causes few errors in an hour', (everyMs) => {
  const refusals = new Refusals();
  let errors = 0;
  for (let nowMs = 0; nowMs < 3_600_000; nowMs += everyMs)
    if (refusals.allows(nowMs)) {
      refusals.add(nowMs);
      errors += 1;
    }
  expect(errors).toBeLessThan(140);
});

test('after a quiet time, one refusal causes only a short pause again', () => {
  const refusals = new Refusals();
  for (let count = 0; count < 100; count += 1) refusals.add(0);
  expect(refusals.allows(29_000)).toBe(false);
  refusals.add(200_000);
  expect([refusals.allows(200_099), refusals.allows(200_100)]).toEqual([false, true]);
});
