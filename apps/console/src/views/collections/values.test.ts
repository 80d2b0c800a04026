import { expect, test } from '@jest/globals';
import { readFilter } from './values.ts';

test('a filter that names a field twice is refused, because it would lose its first condition', () => {
  expect(() => readFilter('{"n": {"$gt": 1}, "n": {"$lt": 5}}')).toThrow('"n" twice');
  expect(readFilter('{"$or": [{"n": 1}, {"n": 5}]}')).toEqual({ $or: [{ n: 1 }, { n: 5 }] });
});
