import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import {
  checkHeld,
  parsePosition,
  positionText,
  type HeldLog,
  type OriginPosition,
  type StreamPosition,
} from './position.ts';

const origin: fc.Arbitrary<OriginPosition> = fc.record({
  logId: fc.stringMatching(/^[A-Za-z0-9_-]{0,40}$/),
  position: fc.bigInt({ min: -1n, max: 2n ** 63n - 1n }),
});
const place: fc.Arbitrary<StreamPosition> = fc
  .uniqueArray(fc.tuple(fc.stringMatching(/^[a-z][a-z0-9_-]{0,31}$/), origin), {
    minLength: 1,
    maxLength: 5,
    selector: ([name]) => name,
  })
  .map((entries) => new Map(entries));

test('a place survives the way through its text, which is safe in URLs and headers', async () => {
  await fc.assert(
    fc.property(place, (position) => {
      const text = positionText(position);
      expect(encodeURIComponent(text)).toBe(text);
      expect(parsePosition(text)).toEqual(position);
    }),
  );
});

const codeOf = (work: () => unknown): string | null => {
  try {
    work();
  } catch (error) {
    return isPgquorumError(error) ? error.code : String(error);
  }
  return null;
};

test('other texts are no places', () => {
  for (const text of [
    '',
    '1',
    '2~a~b~c',
    '1~A~b~1',
    '1~a~b',
    '1~a~b~1~',
    '1~a~b~1.2',
    '1~a~b~zzzzzzzzzzzzz',
    '1~a~b~11111111111111',
  ])
    expect([text, codeOf(() => parsePosition(text))]).toEqual([text, 'invalid_request']);
});

test('a place is held from the first position that the log has up to its end, in the same log', () => {
  const held: HeldLog = { logId: 'g', first: 4n, end: 9n };
  const check = (logId: string, position: bigint) => codeOf(() => checkHeld('eu', { logId, position }, held));
  expect(check('g', 4n)).toBe(null);
  expect(check('g', 9n)).toBe(null);
  expect(check('g', 3n)).toBe('position_expired');
  expect(check('g', -1n)).toBe('position_expired');
  expect(check('g', 10n)).toBe('position_expired');
  expect(check('h', 4n)).toBe('position_expired');
});
