/** The general checkers accept what is promised, and fail for each kind of violation. */
import { expect, test } from '@jest/globals';
import { healthyCanWrite } from './health.ts';
import {
  missingWrites,
  unequalRecords,
  writesAfter,
  wrongEmbeddings,
  wrongSums,
  wrongTally,
  type Write,
} from './history.ts';

const write: Write = { key: 'k', column: 'a', mark: '#1#', amount: 5, beganMs: 10, acknowledgedMs: 20 };
const row = (values: Record<string, unknown>, key = 'k') => ({ key, values });
const written = row({ a: '#2##1#' });

test('an acknowledged value must be in its row, be replaced, or be listed in a conflict record', () => {
  const rows = [row({ a: '#11#', b: '#1#' }), row({ a: '#1#' }, 'other')];
  expect(missingWrites([write], { rows })).toHaveLength(1);
  expect(missingWrites([write], { rows, losers: [{ ...written, lost: ['b'] }] })).toHaveLength(1);
  expect(missingWrites([write], { rows, losers: [{ ...written, lost: ['a'] }] })).toEqual([]);
  expect(missingWrites([write], { rows, losers: [{ ...written, lost: null }] })).toEqual([]);
  expect(missingWrites([write], { rows, replaced: new Set(['#1#']) })).toEqual([]);
  expect(missingWrites([write], { rows: [written] })).toEqual([]);
  expect(missingWrites([{ ...write, acknowledgedMs: null }], { rows })).toEqual([]);
});

test('an acknowledged amount counts once, and one with an unknown outcome at most once', () => {
  const writes = [write, { ...write, amount: 3, acknowledgedMs: null }];
  const accepted = [undefined, 0, 3, 5, 6, 8, 10, 11].filter(
    (n) => wrongSums(writes, [row({ n })]).length === 0,
  );
  expect(accepted).toEqual([5, 8]);
});

test('a trigger counts each committed write once, and misses no acknowledged one', () => {
  const writes = [{ ...write, column: 'metadata' }];
  const receipts = ['#1#', '#1#', null, '#2#'];
  const accepted = [null, 1, 2, 3, 4].filter((total) => wrongTally(writes, { total, receipts }).length === 0);
  expect(accepted).toEqual([2]);
  expect(wrongTally(writes, { total: 1, receipts: ['#2#'] })).toHaveLength(1);
});

test('an embedding must exist, and belong to the text', () => {
  const rows = ['[3]', '[4]', null].map((embedding) => row({ body: 'abc', embedding }));
  expect(wrongEmbeddings(rows, (text) => [text.length])).toEqual([
    '"k" has a wrong embedding',
    '"k" has no embedding',
  ]);
});

test('the nodes that hold a key must have the same open records, with the same lost columns', () => {
  const replica = (...lost: string[]) => ({ keys: ['k'], open: [{ ...written, id: 'record', lost }] });
  expect(unequalRecords([replica('a', 'b'), replica('b', 'a'), { keys: [], open: [] }])).toEqual([]);
  expect(unequalRecords([replica('a'), replica('b')])).toHaveLength(1);
  expect(unequalRecords([replica('a'), { keys: ['k'], open: [] }])).toHaveLength(1);
});

test('a restore must not have a write that began after its moment', () => {
  expect(writesAfter(9, [write], [written])).toHaveLength(1);
  expect(writesAfter(15, [write], [written])).toEqual([]);
});

test('writes may keep failing only if health reports a problem', async () => {
  const probe = (isHealthy: boolean, attempt: () => Promise<void>) =>
    healthyCanWrite({ isHealthy: () => Promise.resolve(isHealthy), write: attempt }, { withinMs: 0 });
  const refuse = () => Promise.reject(new Error('refused'));
  await expect(probe(true, refuse)).rejects.toThrow('refused');
  expect(await probe(false, refuse)).toBe('not healthy');
  expect(await probe(true, () => Promise.resolve())).toBe('written');
});
