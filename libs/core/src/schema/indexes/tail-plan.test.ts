import { expect, test } from '@jest/globals';
import { planTail, type Tail } from './tail-plan.ts';

const idle: Tail = {
  waiting: 0,
  rows: 1_000_000,
  entries: 1_000_000,
  codeBytes: 100,
  buildEntriesMax: 2_000_000,
  rowsPerS: 0,
  isSearched: true,
  next: 'none',
};
const planOf = (tail: Partial<Tail>) => planTail({ ...idle, ...tail });
const nothing = { links: false, rebuilds: false };

test('a small tail is linked, and a large one gets a new graph', () => {
  expect(planOf({})).toMatchObject({ ...nothing, waitingMax: 20_000 });
  expect(planOf({ waiting: 1 })).toMatchObject({ links: true, rebuilds: false });
  expect(planOf({ waiting: 300_000 })).toMatchObject({ links: false, rebuilds: true });
});

test('a build that does not fit into its memory saves nothing', () => {
  expect(planOf({ waiting: 300_000, buildEntriesMax: 100_000 })).toMatchObject({
    links: true,
    rebuilds: false,
  });
});

test('entries are linked while the next graph cannot come', () => {
  expect(planOf({ waiting: 300_000, next: 'working' })).toMatchObject(nothing);
  expect(planOf({ waiting: 300_000, next: 'stalled' })).toMatchObject({ links: true, waitingMax: 20_000 });
});

test('a burst passes first, but searches keep the tail short', () => {
  expect(planOf({ rowsPerS: 100, waiting: 4000 })).toMatchObject(nothing);
  expect(planOf({ rowsPerS: 100, waiting: 6000 })).toMatchObject({ links: true, waitingMax: 20_000 });
});

test('slow writers go first too, but are no load', () => {
  expect(planOf({ rowsPerS: 30, waiting: 4000 })).toMatchObject(nothing);
  expect(planOf({ rowsPerS: 30, waiting: 6000, isSearched: false })).toMatchObject({ links: true });
  expect(planOf({ rowsPerS: 5, waiting: 10 })).toMatchObject({ links: true });
});

test('a load that nobody searches is left alone, up to a bound', () => {
  const load = { rowsPerS: 100, isSearched: false };
  expect(planOf({ ...load, waiting: 700_000 })).toMatchObject({ ...nothing, waitingMax: 1_000_000 });
  expect(planOf({ ...load, waiting: 800_000 })).toMatchObject({ rebuilds: true });
});

test('many outdated entries are a reason for a new graph', () => {
  expect(planOf({ entries: 1_300_000 })).toMatchObject(nothing);
  expect(planOf({ entries: 1_400_000 })).toMatchObject({ rebuilds: true });
});
