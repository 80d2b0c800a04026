import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { isRawNumber, parseLossless, repetitionIn } from './lossless-json.ts';

test.each([
  '12345678901234567891',
  '-9007199254740993',
  '[9007199254740993,1]',
  `[${'0.5,'.repeat(70)}1e400]`,
  `[${'0.5,'.repeat(70)}{"a":1e400}]`,
  '{"a":{"b":1e400}}',
  '1E+999',
  '{"a":"12345678901234567891","b":12345678901234567891}',
  '{"price":12345678901234.123456789}',
  '{"a": 0.1000000000000000000001}'.replace(' ', ''),
  '{"a":{"b":-1234567890123456.789}}',
  '{"a":1e-400}',
  '{"a":{"$in":[1,0.12345678901234567891]}}',
  '[[0.12345678901234567891]]',
  '{"embedding":[0.5,1],"metadata":{"a":[0.12345678901234567891]}}',
  '{"exact as a double, and written with other digits":1152921504606846976}',
])('%s is written as it was read', (text) => {
  expect(JSON.stringify(parseLossless(text))).toBe(text);
});

test.each(['9007199254740992', '1e21', '0.12345678901234567', '-0.5', '100000000000000000000'])(
  '%s is a plain number',
  (text) => {
    expect(parseLossless(text)).toBe(Number(text));
  },
);

test('a number that can not be held is told from an object', () => {
  expect(isRawNumber(parseLossless('12345678901234567891'))).toBe(true);
  expect(isRawNumber(parseLossless('{"rawJSON":"1"}'))).toBe(false);
});

test.each([
  '{"a":1.50}',
  '{"a":0.10000000000000000}',
  '{"a":1e-05}',
  '{"a":1234567890123456.50}',
  '{"a":0.10000000000000001}',
])('%s keeps its value as a plain number', (text) => {
  expect(parseLossless(text)).toEqual(JSON.parse(text));
});

test('a number of a million digits takes no time to speak of', () => {
  const began = performance.now();
  for (const number of [`1${'0'.repeat(1e6)}1`, `0.1${'0'.repeat(1e6)}1`, `1e-${'9'.repeat(1e6)}`])
    expect(JSON.stringify(parseLossless(`{"a":${number}}`))).toHaveLength(number.length + 6);
  expect(performance.now() - began).toBeLessThan(5000);
});

test('everything else is parsed as JSON.parse does', async () => {
  await fc.assert(
    fc.property(fc.jsonValue(), (value) => {
      const text = JSON.stringify(value);
      expect(JSON.stringify(parseLossless(text))).toBe(text);
    }),
  );
});

test('integers of any length survive', async () => {
  await fc.assert(
    fc.property(fc.bigInt(), (value) => {
      expect(JSON.stringify(parseLossless(`{"n":${value}}`))).toMatch(
        BigInt(Number(value)) === value ? /^\{"n":/ : new RegExp(`^\\{"n":${value}\\}$`),
      );
    }),
  );
});

test('a name is found if one object has it twice, however it is escaped, and only then', async () => {
  for (const text of ['{"a":1,"a":2}', '[{"b":{"a":{"c":"}"},"\\u0061" :2}}]'])
    expect(repetitionIn(text)).toContain('"a" twice');
  expect(repetitionIn('{"a":{"a":"a"},"b":[{"a":"\\"a\\":"},{"a":"\\\\"}]}')).toBeNull();
  await fc.assert(fc.property(fc.json(), (text) => repetitionIn(text) === null));
});
