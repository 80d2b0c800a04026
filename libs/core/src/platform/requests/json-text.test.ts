import { expect, it } from '@jest/globals';
import * as fc from 'fast-check';
import { JsonText, writeJson } from './json-text.ts';

it('writes texts as they are', () => {
  const value = {
    id: 'a',
    list: [new JsonText('[1e-05, 1.50]'), 2],
    none: null,
    last: new JsonText('{"a": 1}'),
  };
  expect(writeJson(value)).toBe('{"id":"a","list":[[1e-05, 1.50],2],"none":null,"last":{"a": 1}}');
  expect(writeJson(new JsonText('true'))).toBe('true');
});

it('writes what JSON.stringify writes, whatever strings and texts contain', async () => {
  const tricky = fc.constantFrom('A', '"', '\\', '\\u0041', '"\\u0041"', '\\"\\u0041\\"', '$&', '\u0000');
  const string = fc.array(fc.oneof(tricky, fc.string()), { maxLength: 4 }).map((parts) => parts.join(''));
  const json = fc.letrec((tie) => ({
    value: fc.oneof(
      { maxDepth: 4 },
      string,
      fc.integer(),
      tie('text'),
      fc.array(tie('value')),
      fc.dictionary(string, tie('value')),
    ),
    text: string.map((text) => new JsonText(JSON.stringify({ one: text }))),
  })).value;
  await fc.assert(fc.property(json, (value) => expect(writeJson(value)).toBe(JSON.stringify(value))));
});

it('parses a text only when it is asked to, without changing its numbers', () => {
  const text = new JsonText<{ long: unknown }>('{"long": 12345678901234567890}');
  expect(JSON.stringify(text)).toBe('{"long":12345678901234567890}');
  expect(JSON.stringify(text.parse().long)).toBe('12345678901234567890');
});
