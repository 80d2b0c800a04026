import { expect, test } from '@jest/globals';
import { openEnd, rangesFor, takesRanges, type BoundedSequence } from './sequence-ranges.ts';

const plain = (increment: bigint, start = 1n): BoundedSequence => ({
  increment,
  start,
  min: 1n,
  max: 2n ** 63n - 1n,
});

function separated(
  nodes: readonly BoundedSequence[],
  highest: bigint,
  nodesEver?: number,
): BoundedSequence[] {
  return rangesFor(nodes, { highest, nodesEver }).map((range, at) => ({ ...nodes[at]!, ...range }));
}

test('only an increment above one that is no step takes ranges', () => {
  expect(takesRanges([plain(50n), plain(50n)], false)).toBe(true);
  expect(takesRanges([plain(20n), plain(20n)], false)).toBe(true);
  expect(takesRanges([plain(20n), plain(20n)], true)).toBe(false);
  expect(takesRanges([plain(1n), plain(1n)], false)).toBe(false);
  expect(takesRanges([plain(3n, 1n), plain(3n, 2n)], false)).toBe(false);
  expect(takesRanges([{ ...plain(50n), max: 999_999_999n }], false)).toBe(false);
  expect(takesRanges([{ ...plain(20n), max: openEnd('integer') }], true)).toBe(true);
});

test('the first node goes on where it is, unless its range is nearly used', () => {
  const starts = (highest: bigint) => separated([plain(50n), plain(50n)], highest).map(({ start }) => start);
  expect(starts(7001n)).toEqual([7051n, 100_000_001n]);
  expect(starts(390_000_000n)).toEqual([400_000_001n, 500_000_001n]);
});

test('a run that is repeated changes nothing, and one that was interrupted does the rest', () => {
  const done = separated([plain(50n), plain(50n), plain(50n)], 1n);
  expect(rangesFor(done, { highest: 200_000_001n })).toEqual([null, null, null]);
  expect(separated([done[0]!, plain(50n), done[0]!], 51n)).toEqual(done);
});

test('a new sequence without an end keeps its range when a node joins, and a restored one does not', () => {
  const open = { ...plain(50n), max: openEnd('bigint') };
  expect(rangesFor([open, open], { highest: 1n, nodesEver: 3 })).toMatchObject([
    null,
    { start: 300_000_001n },
  ]);
  expect(separated([open, open], 200_000_001n)).toMatchObject([
    { start: 200_000_051n },
    { start: 300_000_001n },
  ]);
});

test.each([1n, 350_000_000n])(
  'after number %d, none of the first twenty nodes takes a used place',
  (highest) => {
    let nodes = separated([plain(50n), plain(50n), plain(50n)], highest);
    const placeOf = ({ start }: BoundedSequence): bigint => (start / 100_000_000n) % 20n;
    const used = nodes.map(placeOf);
    for (let nodesEver = 3; nodesEver < 45; nodesEver += 1) {
      const joined = separated([...nodes, nodes[0]!], highest, nodesEver);
      const added = joined.at(-1)!;
      expect(joined.slice(0, -1)).toEqual(nodes);
      expect(nodes.map(placeOf)).not.toContain(placeOf(added));
      expect([used.includes(placeOf(added)), added.start > highest]).toEqual([nodesEver >= 20, true]);
      used.push(placeOf(added));
      nodes = joined.toSpliced(nodesEver % 4, 1);
    }
  },
);
