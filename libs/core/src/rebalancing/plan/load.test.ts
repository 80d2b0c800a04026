import { expect, test } from '@jest/globals';
import { ReadRates, readsIn } from './load.ts';

test('a steady rate is reported for each shard, and forgotten when it ends', () => {
  const rates = new ReadRates();
  for (let ms = 0; ms < 600_000; ms += 100) rates.note('docs', 1, ms);
  expect(rates.perSecond('docs', 1, 600_000)).toBeCloseTo(10, 0);
  expect(rates.perSecond('docs', 2, 600_000)).toBe(0);
  expect(rates.perSecond('other', 1, 600_000)).toBe(0);
  expect(rates.perSecond('docs', 1, 1_200_000)).toBeLessThan(0.01);
});

test('what concerns all shards counts for each of them', () => {
  const rates = new ReadRates();
  for (let ms = 0; ms < 600_000; ms += 1000) rates.note('docs', null, ms);
  rates.note('docs', 3, 600_000);
  expect(rates.perSecond('docs', 0, 600_000)).toBeCloseTo(1, 1);
  expect(rates.perSecond('docs', 3, 600_000)).toBeGreaterThan(rates.perSecond('docs', 0, 600_000));
});

test('the reports of gateways add up, and that of an idle gateway is empty', () => {
  const first = new ReadRates();
  const second = new ReadRates();
  for (let read = 0; read < 600; read += 1) {
    first.note('docs', 1, 0);
    second.note('docs', 1, 0);
    second.note('docs', null, 0);
  }
  const reports = [first.report(0), second.report(0)];
  expect([readsIn(reports, 'docs', 1), readsIn(reports, 'docs', 2), readsIn(reports, 'other', 1)]).toEqual([
    30, 10, 0,
  ]);
  expect(second.report(600_000)).toEqual({});
});
