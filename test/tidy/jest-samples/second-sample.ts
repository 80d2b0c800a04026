/** Runs in the same process as first-sample.ts. */
import { expect, test } from '@jest/globals';
import { next } from './counter.ts';

test('chosen: has its own state too', () => {
  expect(next()).toBe(1);
});
