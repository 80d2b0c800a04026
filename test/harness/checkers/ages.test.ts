import { expect, test } from '@jest/globals';
import { tooOldIn, type Answer } from './ages.ts';

/** n1 writes the value s in second s. A majority has it half a second later, up to the value `spreadUpTo`. */
function findings(answer: Omit<Answer, 'kind'>, { spreadUpTo = 60, failed = [0] } = {}): string[] {
  const seconds = Array.from({ length: 60 }, (_, at) => at + 1);
  return tooOldIn({
    ticks: seconds.map((value) => ({
      node: 'n1',
      value,
      began: 1000 * value,
      ended: failed.includes(value) ? Infinity : 1000 * value + 10,
    })),
    sightings: seconds.map((value) => ({
      at: 1000 * value + 500,
      values: { n1: Math.min(value, spreadUpTo) },
    })),
    answers: [{ kind: 'search', ...answer }],
  });
}

test('an answer without a mark may lack recent writes, but no old one', () => {
  expect(findings({ began: 60_000, values: { n1: 50 } })).toEqual([]);
  expect(findings({ began: 60_000, values: { n1: 30 } })).toEqual([
    'a search with staleMs undefined has 30 of n1, but 43 was 16990 ms old',
  ]);
  expect(findings({ began: 60_000, values: { n1: 0 } })).toHaveLength(1);
});

test('a marked answer may be as old as it says, but not older', () => {
  expect(findings({ began: 60_000, values: { n1: 30 }, staleMs: 30_000 })).toEqual([]);
  expect(findings({ began: 60_000, values: { n1: 30 }, staleMs: 15_000 })).toHaveLength(1);
});

test('the last writes that a node has sent before it was lost are not demanded', () => {
  expect(findings({ began: 60_000, values: { n1: 16 } }, { spreadUpTo: 20 })).toEqual([]);
  expect(findings({ began: 60_000, values: { n1: 10 } }, { spreadUpTo: 20 })).toHaveLength(1);
});

test('a write that may have failed is not demanded', () => {
  expect(findings({ began: 60_000, values: { n1: 42 } })).toHaveLength(1);
  expect(findings({ began: 60_000, values: { n1: 42 } }, { failed: [43] })).toEqual([]);
});
