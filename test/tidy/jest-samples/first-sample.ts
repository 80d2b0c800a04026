/** Tests that fail on purpose, for jest-runtime.test.ts. */
import { expect, test } from '@jest/globals';
import { histories } from '#testing/variables.ts';
import { next } from './counter.ts';

interface RemovedByTheCompiler {
  readonly count: number;
}

test('chosen: has its own state', () => {
  expect(next()).toBe(1);
});

test('chosen: is wrong', () => {
  const found: RemovedByTheCompiler = { count: histories(5) };
  expect(found.count).toBe(0);
});

test('chosen: never ends', () => new Promise<void>(() => undefined), 50);

test('chosen: throws outside of its promise', () =>
  new Promise<void>((resolve) => {
    setImmediate(() => {
      setImmediate(resolve);
      throw new Error('nobody catches this');
    });
  }));

test('left out', () => {
  expect(next()).toBe(0);
});
