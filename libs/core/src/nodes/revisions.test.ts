import { expect, test } from '@jest/globals';
import { Revisions } from './revisions.ts';

function probed(...answers: [node: string, revision: number, atMs: number, wasAway?: boolean][]): Revisions {
  const revisions = new Revisions();
  for (const [node, docs, atMs, wasAway = false] of answers)
    revisions.answered(node, { docs, other: 1 }, { askedAtMs: atMs, atMs, wasAway });
  return revisions;
}

test('a node that was not asked since a change is not taken to lack it', () => {
  expect(probed(['a', 1, 0], ['b', 1, 0], ['a', 2, 5000], ['b', 1, 5001]).lacks('b', 'docs')).toBe(false);
});

test('a node that still reports the old revision later lacks this collection, and no other', () => {
  const revisions = probed(['a', 1, 0], ['b', 1, 0], ['a', 2, 5000], ['b', 1, 6000]);
  expect([revisions.lacks('b', 'docs'), revisions.lacks('b', 'other'), revisions.lacks('a', 'docs')]).toEqual(
    [true, false, false],
  );
});

test('a probe from before the commit of this process says nothing, and a later one counts', () => {
  const revisions = probed(['a', 1, 0], ['b', 1, 0], ['c', 1, 0]);
  const answer = (askedAtMs: number) =>
    revisions.answered('b', { docs: 1 }, { askedAtMs, atMs: 7000, wasAway: false });
  revisions.committed('docs', { revision: 2, nodes: ['a', 'b'] }, 5000);
  revisions.changeEnded('docs');
  answer(4900);
  expect(['a', 'b', 'c'].filter((node) => revisions.lacks(node, 'docs'))).toEqual(['c']);
  answer(6000);
  expect(revisions.lacks('b', 'docs')).toBe(true);
});

test('a node that was away lacks a change at once', () => {
  expect(probed(['a', 1, 0], ['b', 1, 0], ['a', 2, 5000], ['b', 1, 5001, true]).lacks('b', 'docs')).toBe(
    true,
  );
});

test('a process that starts finds the node that lacks a change, whichever answers first', () => {
  expect(probed(['b', 1, 0], ['a', 2, 1]).lacks('b', 'docs')).toBe(true);
});

test('a further change does not excuse a node from the one before', () => {
  const missed: Parameters<typeof probed> = [
    ['a', 1, 0],
    ['b', 1, 0],
    ['a', 2, 5000],
    ['b', 1, 6000],
  ];
  expect(probed(...missed, ['a', 3, 6500]).lacks('b', 'docs')).toBe(true);
});
