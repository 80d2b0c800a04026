import { expect, test } from '@jest/globals';
import {
  countsFor,
  endless,
  isHalfOf,
  neededAfter,
  neededFor,
  noWriter,
  withKnownEnd,
  withOpened,
  type PositionReport,
  type WriterTerm,
} from './terms.ts';

const open: WriterTerm = { number: 1, from: 10, to: 10, epoch: 5 };
const ended: WriterTerm = { ...open, to: 50, epoch: null };
const settingWith = (a: WriterTerm) => ({ ...noWriter, move: { node: 'b', epoch: 5 }, terms: { a } });

const reportOf = (position: number | null, confirmedAtMost: number | null = null): PositionReport => ({
  name: 'b',
  leaseIndex: 9,
  isWhole: true,
  wentBack: false,
  schemaNumber: 0,
  fence: null,
  hasFeed: false,
  removes: [],
  origins: { a: { position, confirmedAtMost, hasMissed: false, synced: 0, setAside: null } },
});

test.each([
  ['the furthest report of a failed writer', open, 1, [70, 90], 90],
  ['nothing beyond the end of a term', ended, 1, [70, null], 50],
  ['a merge if a reporter is in a resync', open, 1, [70, null], endless],
  ['a merge if the failed writer has a new number', open, 4, [70, 70], endless],
])('a new writer needs %s', (_, a, number, positions, needed) => {
  const reports = positions.map((position) => reportOf(position));
  expect(neededFor(reports, { terms: { a }, nodes: [{ name: 'a', number }], reports })).toEqual({
    a: needed,
  });
});

test.each([
  ['is needed by no new writer', open, 1, 29],
  ['is needed if its origin has a new number', ended, 4, 40],
])('what a node has read after a change without values %s', (_, a, number, needed) => {
  const reports = [reportOf(40, 29)];
  expect(neededFor(reports, { terms: { a }, nodes: [{ name: 'a', number }], reports })).toEqual({
    a: needed,
  });
});

test.each([
  ['an ended term, although the writer has read less', ended, 50],
  ['what the writer has read of an open term, although it has confirmed less', open, 40],
])('the successor in a move must not refuse %s', (_, a, needed) => {
  const own = reportOf(40, 29);
  expect(neededAfter(own, { terms: { a }, nodes: [{ name: 'a', number: 1 }], reports: [own] })).toEqual({
    a: needed,
  });
});

test('a joining node does not stand in for a node that has confirmed earlier commits', () => {
  const nodes = ['a', 'b', 'c', 'd'].map((name) => ({
    name,
    joining: name === 'd' ? ('preparing' as const) : null,
  }));
  expect([nodes.slice(2), nodes.slice(1, 3)].map((reporters) => isHalfOf(nodes, reporters))).toEqual([
    false,
    true,
  ]);
});

test('a new writer ends the earlier term, and the request to move', () => {
  const last = { node: 'c', epoch: 9 };
  expect(withOpened(settingWith(open), last, { ends: { a: 50 }, applied: {}, ceilingMs: 0 })).toMatchObject({
    move: null,
    last,
    terms: { a: ended },
  });
});

test('a node ends its own term only if the end is not known', () => {
  const endOf = (term: WriterTerm) =>
    withKnownEnd(settingWith(term), { name: 'a', number: 1, position: 80 })?.terms.a?.to;
  expect([open, ended, { ...ended, to: endless }, { ...ended, number: 7 }].map(endOf)).toEqual([
    undefined,
    undefined,
    80,
    80,
  ]);
});

test('a report counts only if its node knows the new lease', () => {
  expect([9, 10].map((epoch) => countsFor(reportOf(70), epoch))).toEqual([true, false]);
});
