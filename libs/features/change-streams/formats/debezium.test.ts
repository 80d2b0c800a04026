import { expect, test } from '@jest/globals';
import { DebeziumEncoder, keyJson } from './debezium.ts';

// The numbers are those of `select date - '1970-01-01'`.
test.each([
  ['2026-01-31', 20_484],
  ['0001-01-01', -719_162],
  ['0001-12-31 BC', -719_163],
  ['10000-01-01', 2_932_897],
  ['infinity', 2_147_483_647],
  ['-infinity', -2_147_483_648],
])('the key %s of the type date is a number of days, as in the row', (date, days) => {
  expect(JSON.parse(keyJson('date', date))).toBe(days);
});

test('a row that is too large for the topic is refused with the remedy', () => {
  const encoder = new DebeziumEncoder({
    name: 'a',
    cluster: 'a',
    withSchema: false,
    tableOf: () => undefined,
  });
  const gap = { kind: 'gap', collection: 'docs', reason: 'a row is too large' } as const;
  expect(() => encoder.record(gap, {} as never, 'n1')).toThrow(/docs: a row is too large.*raise that limit/);
});
