import { expect, test } from '@jest/globals';
import { remainder, stepsFor } from './sequence-steps.ts';

const of = (...nodes: [increment: number, start: number][]) => {
  const found = stepsFor(
    nodes.map(([increment, start]) => ({ increment: BigInt(increment), start: BigInt(start) })),
  );
  return found && [Number(found.step), ...found.remainders.map(Number)];
};

test('copies of a sequence get places of their own, as wide as its increment', () => {
  expect(of([1, 1], [1, 1], [1, 1])).toEqual([20, 1, 2, 3]);
  expect(of([50, 1], [50, 1])).toEqual([1000, 1, 51]);
});

test('an interrupted run and a new node leave the places of the others as they are', () => {
  expect(of([20, 41], [1, 1], [1, 1])).toEqual([20, 1, 2, 3]);
  expect(of([20, 41], [1, 1], [20, 43])).toEqual([20, 1, 2, 3]);
  expect(of([1000, 1001], [1000, 1051], [1000, 1001])).toEqual([1000, 1, 51, 101]);
  expect(of([2, 1], [2, 2], [2, 1])).toBeNull();
});

test.each([1, 2, 12, 19])(
  'with %d nodes that are replaced in turn, only the 21st node takes a used place',
  (count) => {
    const increment = 1000n;
    let starts = stepsFor(Array.from({ length: count }, () => ({ increment: 50n, start: 7n })))!.remainders;
    const used = new Set(starts);
    for (let nodesEver = count; nodesEver < 45; nodesEver += 1) {
      const nodes = [...starts, starts[0]!].map((start) => ({ increment, start }));
      const { step, remainders } = stepsFor(nodes, { isStepped: true, nodesEver })!;
      expect([step, ...remainders.slice(0, -1)]).toEqual([increment, ...starts]);
      const added = remainders.at(-1)!;
      expect([starts.includes(added), used.has(added), remainder(added, 50n)]).toEqual([
        false,
        nodesEver >= 20,
        7n,
      ]);
      used.add(added);
      starts = remainders.slice(1);
    }
  },
);
