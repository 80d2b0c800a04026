import { expect, test } from '@jest/globals';
import { json } from './options.ts';

const filter = json('A filter');

test.each(['{"price":12345678901234567890.12}', '{"n":9007199254740993}', '{"n":1e400}'])(
  '%s is sent with all its digits',
  (text) => {
    expect(JSON.stringify(filter.read(text, undefined))).toBe(text);
  },
);

test('JSON does not replace a condition silently, because a delete would then match more rows', () => {
  expect(() => filter.read('{"b": 2}', { a: 1 })).toThrow('given twice');
  expect(() => filter.read('{"n": {"$gt": 1}, "n": {"$lt": 5}}', undefined)).toThrow('"n" twice');
});
