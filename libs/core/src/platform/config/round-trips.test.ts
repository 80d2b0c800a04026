import { expect, test } from '@jest/globals';
import { roundTripsOf } from './round-trips.ts';
import { loadSettings } from '#testing/settings.ts';

const shown = (text: string): string[] =>
  roundTripsOf(text).map(({ between, ms }) => `${between.join('-')} ${ms}`);

test('one time holds for all pairs, also as a number in the file', () => {
  const { roundTripMs } = loadSettings({}, 'PGQUORUM_ROUND_TRIP_MS: 150');
  expect(shown(roundTripMs!)).toEqual(['n1-n2 150', 'n1-n3 150', 'n2-n3 150']);
});

test('pairs may be named in any order', () => {
  expect(shown('n3-n2=90, n1-n2 = 0,n1-n3=500')).toEqual(['n1-n2 0', 'n1-n3 500', 'n2-n3 90']);
});

test.each([
  ['150ms', '"150ms" is not a valid time'],
  ['-1', '"-1" is not a valid time'],
  ['501', '"501" is not a valid time'],
  ['70,90,150', '"70,90,150" is not a valid time'],
  ['n1-n2=,n1-n3=1,n2-n3=1', '"" is not a valid time'],
  ['n1-n4=70', '"n1-n4" is not a pair of the nodes n1, n2 and n3'],
  ['n1-n2=70,n2-n1=80', 'n2-n1 is listed twice'],
  ['n1-n2=70,n1-n3=80', 'n2-n3 is missing'],
])('%s is refused with the reason and an example', (text, reason) => {
  expect(() => loadSettings({ PGQUORUM_ROUND_TRIP_MS: text })).toThrow(
    `PGQUORUM_ROUND_TRIP_MS: ${reason}: give milliseconds from 0 to 500, once (150) or for each pair (n1-n2=70,`,
  );
});
