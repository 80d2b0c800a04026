import { expect, test } from '@jest/globals';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { ImportTally, type BlockOutcome } from './progress.ts';

const failure = (line: number) => ({ line, id: null, error: new PgquorumError('invalid_request', 'no') });
const block = (before: number, failures: readonly number[] = []): BlockOutcome => ({
  before,
  lines: 10,
  written: 10 - failures.length,
  failures: failures.map(failure),
  names: { collection: 'docs', writes: [], positions: [] },
});

test('lines count once all before them are done', () => {
  const tally = new ImportTally();
  tally.add(block(10, [13]));
  tally.add(block(20));
  expect(tally.report(1000, { done: false })).toEqual({
    line: 0,
    written: 0,
    failed: 0,
    rate: 0,
    done: false,
  });
  tally.add(block(0, [2]));
  expect(tally.report(2000, { done: false })).toMatchObject({
    line: 30,
    written: 28,
    failed: 2,
    rate: 14,
    errors: [{ line: 2 }, { line: 13 }],
  });
  expect(tally.report(2000, { done: true })).not.toHaveProperty('errors');
});
