import { expect, test } from '@jest/globals';
import { fuseMatches } from './fusion.ts';

const list = (...ids: string[]) => ids.map((id, at) => ({ id, distance: at, score: 0 }));

test('what stands in both lists comes first, then by rank, and of equal ones the nearer', () => {
  const fused = fuseMatches([list('a', 'b', 'c'), list('d', 'c')]);
  expect(fused.map(({ id }) => id)).toEqual(['c', 'a', 'd', 'b']);
  expect(fused[0]!.score).toBeCloseTo(1 / 63 + 1 / 62);
});

test('the ranks of one list stay as they are', () => {
  expect(fuseMatches([list('b', 'a'), []]).map(({ id }) => id)).toEqual(['b', 'a']);
});
