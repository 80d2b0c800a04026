import { expect, test } from '@jest/globals';
import { project } from './projection.ts';

const distancesOf = (points: readonly (readonly number[])[]): string[] =>
  points.flatMap((a) => points.map((b) => Math.hypot(...a.map((value, at) => value - b[at]!)).toFixed(4)));

test('points of a tilted plane far from the origin keep their distances, the widest direction first', () => {
  const plane = [
    [0, 0],
    [9, 1],
    [4, -2],
    [-6, 1],
    [1, 3],
  ] as const;
  const vectors = plane.map(([x, y]) => [50 + x, 7 + x + y, -20 - y, 3]);
  const { points, shown } = project(vectors, { byAngle: false });
  expect(distancesOf(points)).toEqual(distancesOf(vectors));
  expect(shown).toBeCloseTo(1);
  const spread = (axis: 0 | 1): number => points.reduce((sum, point) => sum + point[axis] ** 2, 0);
  expect(spread(0)).toBeGreaterThan(5 * spread(1));
});

test('the share of the variance leaves out the directions that the plane does not show', () => {
  const vectors = [3, -3].flatMap((n) => [
    [n, 0, 0],
    [0, (2 * n) / 3, 0],
    [0, 0, n / 3],
  ]);
  expect(project(vectors, { byAngle: false }).shown).toBeCloseTo((9 + 4) / (9 + 4 + 1));
});

test('sparse vectors and bits give the picture of the same dense vectors', () => {
  const dense = project(
    [
      [1, 0, 1],
      [0, 1, 0],
      [1, 1, 0],
    ],
    { byAngle: false },
  );
  expect(project(['101', '010', '110'], { byAngle: false })).toEqual(dense);
  const sparse = [[2, 0], [1], [0, 1]].map((indices) => ({ indices, values: indices.map(() => 1) }));
  expect(project(sparse, { byAngle: false })).toEqual(dense);
});

test('by angle, the length of a vector does not count', () => {
  const { points } = project(
    [
      [1, 1],
      [5, 5],
      [1, 0],
    ],
    { byAngle: true },
  );
  expect(distancesOf(points.slice(0, 2))).toEqual(['0.0000', '0.0000', '0.0000', '0.0000']);
});

test('equal vectors, and a single one, lie in the middle', () => {
  expect(
    project(
      [
        [0, 0],
        [0, 0],
      ],
      { byAngle: true },
    ),
  ).toEqual({
    points: [
      [0, 0],
      [0, 0],
    ],
    shown: 1,
  });
  expect(project([[1, 2]], { byAngle: false }).points).toEqual([[0, 0]]);
});
