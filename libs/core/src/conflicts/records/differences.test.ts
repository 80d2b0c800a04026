import { expect, test } from '@jest/globals';
import { changedPart, distanceOf, pairsOf } from './differences.ts';

const differing = (...rows: Parameters<typeof pairsOf>) =>
  pairsOf(...rows).flatMap(({ name, loser, winner }) => (loser === winner ? [] : [[name, loser, winner]]));

test('JSON columns are compared field by field, and other columns as a whole', () => {
  expect(
    differing(
      { id: 'a', doc: '{"by": {"name": "Ada", "age": 36}, "tags": [1]}', tags: '{a,b}' },
      { id: 'a', doc: '{"by": {"age": 36, "name": "Bob"}, "new": null, "tags": [1]}', tags: '{a}' },
    ),
  ).toEqual([
    ['doc.by.name', '"Ada"', '"Bob"'],
    ['doc.new', undefined, 'null'],
    ['tags', '{a,b}', '{a}'],
  ]);
});

test.each([
  ['{"n": 12345678901234567890}', '{"n": 12345678901234567891}'],
  ['{"n": 1}', '{"n": "1"}'],
  ['{"a.b": 1}', '{"a": {"b": 1}}'],
  ['{"a": {}}', '{}'],
  ['NULL', null],
  ['', '""'],
])('%s differs from %s', (loser, winner) => {
  expect(differing({ column: loser }, { column: winner })).not.toEqual([]);
});

test('the changed part of a text consists of whole words', () => {
  expect(changedPart('"a red car"', '"a rusty old car"')).toEqual(['"a ', 'red', ' car"']);
  expect(changedPart('a a', 'a a a')).toEqual(['a a', '', '']);
});

test.each([
  ['cosine', '[1,0]', '[1,1]', 1 - Math.SQRT1_2],
  ['cosine', '[0,0]', '[1,1]', NaN],
  ['l2', '{1:3}/5', '{5:4}/5', 5],
  ['l2', '[1]', '[1,2]', NaN],
  ['l1', '[1,2]', '[3,1]', 3],
  ['inner-product', '[1,2]', '[3,4]', -11],
  ['hamming', '1100', '1010', 2],
  ['jaccard', '1100', '1010', 2 / 3],
])('the %s distance of %s and %s', (metric, first, second, distance) => {
  expect(distanceOf(metric, first, second).toFixed(9)).toBe(distance.toFixed(9));
});
