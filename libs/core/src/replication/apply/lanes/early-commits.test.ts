import { expect, test } from '@jest/globals';
import type { DataChange } from '../../../model/changes/change.ts';
import { hlcFromMs } from '../../../model/clocks/hlc.ts';
import { flushedUpTo, mayBeFlushedLater } from './early-commits.ts';

const now = 1_800_000_000_000;
const written = (ms: number) => ({ kind: 'write', version: { hlc: hlcFromMs(ms) } }) as DataChange;

test('a batch with one old change is on the disk at once', () => {
  expect(mayBeFlushedLater([written(now - 100), written(now + 5000)], now)).toBe(true);
  expect(mayBeFlushedLater([written(now - 100), written(now - 30_000)], now)).toBe(false);
});

test('a commit that may not be on disk counts as unflushed, even if a clock is half a minute ahead', () => {
  for (let ago = 0; ago < 120_000; ago += 500)
    if (mayBeFlushedLater([written(now - ago)], now))
      expect(hlcFromMs(now - ago)).toBeGreaterThan(flushedUpTo(now + 30_000));
  expect(hlcFromMs(now - 120_000)).toBeLessThan(flushedUpTo(now));
});
