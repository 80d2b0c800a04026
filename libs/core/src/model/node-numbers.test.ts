import { expect, test } from '@jest/globals';
import { assignNumbers } from './node-numbers.ts';
import type { NodeNumber } from './clocks/dot.ts';

const known = (number: number, spare: number) => ({
  number: number as NodeNumber,
  spare: spare as NodeNumber,
});

test('initial nodes get their numbers in the order of the list, and the spare numbers after them', () => {
  expect(assignNumbers([null, null])).toEqual([known(1, 3), known(2, 4)]);
});

test('an initial node keeps the numbers of an interrupted attempt, and the others get higher ones', () => {
  expect(assignNumbers([null, known(2, 4)])).toEqual([known(5, 6), known(2, 4)]);
});

test('a copy of an initial node is refused', () => {
  expect(() => assignNumbers([known(1, 3), known(1, 3)])).toThrow(/one is a copy of the other/);
});
