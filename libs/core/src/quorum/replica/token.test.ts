import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { decodeToken, encodeToken, fitsInToken, joinTokens, tokenText, type Token } from './token.ts';

test('a token says again what it was made of, whatever the keys are', async () => {
  await fc.assert(
    fc.property(
      fc.array(
        fc.tuple(
          fc.string({ minLength: 1, unit: 'grapheme' }),
          fc.integer({ min: 1, max: 32_767 }),
          fc.integer({ min: 1, max: 2 ** 50 }),
        ),
        { maxLength: 50 },
      ),
      fc.array(fc.tuple(fc.integer({ min: 1, max: 32_767 }), fc.bigInt({ min: 0n, max: 2n ** 63n - 1n })), {
        maxLength: 9,
      }),
      (writes, positions) => {
        const token = {
          collection: 'docs',
          writes: writes.map(([id, origin, counter]) => ({
            id,
            dot: { origin: origin as NodeNumber, counter },
          })),
          positions: positions.map(([origin, position]) => ({
            origin: origin as NodeNumber,
            position: String(position),
            index: origin + 7,
          })),
        };
        const text = encodeToken(token);
        expect(text).toMatch(/^[\w-]+$/);
        expect(decodeToken(text)).toEqual(token);
      },
    ),
  );
});

test.each([
  ['nothing', ''],
  ['no text', 7],
  ['other characters', 'a b'],
  ['no JSON', Buffer.from('{').toString('base64url')],
  ['another shape', Buffer.from('{"c":"docs","w":[["a",1]]}').toString('base64url')],
  ['a field too many', Buffer.from('{"c":"docs","x":1}').toString('base64url')],
  ['a text that never ends', 'a'.repeat(70_000)],
])('%s is no token', (_, text) => {
  expect(() => decodeToken(text)).toThrow(expect.objectContaining({ code: 'invalid_token' }));
});

test('what could not be named is not forgotten beside what could be', () => {
  const write = (id: string) => ({ id, dot: { origin: 1 as NodeNumber, counter: 7 } });
  const of = (...ids: string[]): Token => ({ collection: 'docs', writes: ids.map(write), positions: [] });
  expect(joinTokens(of('a'), of('b'))).toEqual(of('a', 'b'));
  expect(tokenText(joinTokens(of('a'), of()))).toBe(encodeToken(of('a')));
  expect(tokenText(joinTokens(null, of('b')))).toBeNull();
  expect(tokenText(joinTokens(of('a'), null))).toBeNull();
  expect(tokenText(of())).toBeNull();
});

test('two tokens of as many writes as can be named fit into the head of a request', () => {
  const idOf = (length: number) => (_: unknown, at: number) => `${at}`.padEnd(length, 'é');
  const longest = Array.from({ length: 50 }, (_, at) => at + 1)
    .map((length) => Array.from({ length: 50 }, idOf(length)))
    .findLast(fitsInToken)!;
  const token: Token = {
    collection: 'c'.repeat(48),
    writes: longest.map((id) => ({ id, dot: { origin: 32_767 as NodeNumber, counter: 2 ** 40 } })),
    positions: [],
  };
  expect(tokenText(joinTokens(token, token))!.length).toBeLessThan(15 * 1024);
  expect(fitsInToken(Array.from({ length: 50 }, idOf(512)))).toBe(false);
  expect(fitsInToken(Array.from({ length: 51 }, idOf(2)))).toBe(false);
});
