import { expect, test } from '@jest/globals';
import { progressText } from './text.ts';

test('progress is shown with its rate and the time that is left, as far as they are known', () => {
  expect(progressText({ done: 5, total: null, unit: 'rows' })).toBe('5 rows');
  expect(
    progressText({ done: 250_000, total: 1e6, unit: 'rows', perSecond: 12_500.4, secondsLeft: 60 }),
  ).toBe('25 % of 1,000,000 rows, 12,500 rows/s, 60 s left');
  expect(progressText({ done: 0, total: 3.21e9, unit: 'bytes', perSecond: 999, secondsLeft: 600 })).toBe(
    '0 % of 3.2 GB, 999 B/s, 10 min left',
  );
});
