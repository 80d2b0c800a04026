import { expect, test } from '@jest/globals';
import type { DataChange, LogBatch, RowByRow } from '../../../model/changes/change.ts';
import type { NodeNumber } from '../../../model/clocks/dot.ts';
import { TransactionQueue } from './transaction-queue.ts';

const origin = 1 as NodeNumber;
/** The queue needs only the key of a change. Each change counts as 200 bytes. */
const changeOf = (key: string): DataChange => ({ kind: 'write', collection: 'docs', key: [key] }) as never;

const batch = (keys: string, position: number | null, rowByRow?: RowByRow): LogBatch => ({
  origin,
  changes: keys.split('').map(changeOf),
  position: position === null ? null : BigInt(position),
  commitTimeMs: 1,
  commitLsn: 1n,
  bytes: 0,
  ...(rowByRow === undefined ? {} : { rowByRow }),
});

function queueOf(...batches: LogBatch[]) {
  const counted: Record<string, number> = {};
  const onRowByRow = (reason: string, changes: number): void =>
    void (counted[reason] = (counted[reason] ?? 0) + changes);
  const queue = new TransactionQueue({ origin, wholeBytesMax: 1000, onRowByRow });
  for (const logBatch of batches) queue.add(logBatch);
  const take = (changes: number): [string[], bigint | undefined] => {
    const { transactions, reached } = queue.take({ changes, bytes: Infinity });
    return [
      transactions.map((transaction) => transaction.changes.map(({ key }) => key[0]).join('')),
      reached?.position,
    ];
  };
  return { queue, counted, take };
}

test('a transaction of several batches can be taken only when its last batch has arrived', () => {
  const { queue, take } = queueOf(batch('a', 1), batch('bc', null));
  expect(take(10)).toEqual([['a'], 1n]);
  queue.add(batch('d', 2));
  expect(take(1)).toEqual([['bcd'], 2n]);
  expect([queue.isEmpty, queue.changes, queue.bytes]).toEqual([true, 0, 0]);
});

test('a transaction above the limit is not held back, and has its position only after its last row', () => {
  const { queue, counted, take } = queueOf(batch('abc', null), batch('def', null));
  expect(take(10)).toEqual([['a', 'b', 'c', 'd', 'e', 'f'], undefined]);
  queue.add(batch('gh', 1));
  expect([take(1), take(1), counted]).toEqual([[['g'], undefined], [['h'], 1n], { size: 8 }]);
});

test('rows of an incomplete transaction go one by one, fetched states stay together, and both count', () => {
  const { counted, take } = queueOf(
    batch('ab', 1, 'incomplete'),
    batch('c', null, 'fetched'),
    batch('de', 2),
  );
  expect([take(10), counted]).toEqual([[['a', 'b', 'cde'], 2n], { incomplete: 2, fetched: 3 }]);
});

test('changes that come as their transaction wrote them do not count as fetched', () => {
  const written = (key: string) => ({ ...changeOf(key), base: null });
  const changes = [written('a'), { ...changeOf('b'), original: written('b') }, changeOf('c')] as DataChange[];
  const { counted, take } = queueOf({ ...batch('', 1, 'fetched'), changes });
  expect([take(10), counted]).toEqual([[['abc'], 1n], { fetched: 1 }]);
});
