import { expect, test } from '@jest/globals';
import { fuseMatches } from './fusion.ts';

const list = (...ids: string[]) => ({
  weight: 0.5,
  matches: ids.map((id, at) => ({ id, distance: at, score: 0 })),
});

test('what stands in both lists comes first, then by rank, and of equal ones the nearer', () => {
  const fused = fuseMatches([list('a', 'b', 'c'), list('d', 'c')]);
  expect(fused.map(({ id }) => id)).toEqual(['c', 'a', 'd', 'b']);
  expect(fused[0]!.score).toBeCloseTo(1.5 / 5 + 1.5 / 4);
});

test('the first of one list beats rows that stand far down in both', () => {
  const middling = Array.from({ length: 20 }, (_, at) => `row${at}`);
  const fused = fuseMatches([list('nearest', ...middling), list(...middling.toReversed())]);
  expect(fused.findIndex(({ id }) => id === 'nearest')).toBeLessThan(2);
});

test('the ranks of one list stay as they are', () => {
  expect(fuseMatches([list('b', 'a'), list()]).map(({ id }) => id)).toEqual(['b', 'a']);
});
