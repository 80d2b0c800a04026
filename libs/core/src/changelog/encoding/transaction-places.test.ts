import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import type { GapChange, LogBatch } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { TransactionPlaces } from './transaction-places.ts';

const change = (reason: string): GapChange => ({ kind: 'gap', collection: 'docs', reason });
const batch = (lsn: number, ends: boolean, more: Partial<LogBatch> = {}): Omit<LogBatch, 'changes'> => ({
  origin: 1 as NodeNumber,
  position: ends ? BigInt(lsn) : null,
  commitLsn: BigInt(lsn),
  commitTimeMs: 0,
  bytes: 0,
  ...more,
});

test('changes are numbered in their transaction and the final one is last, however empty its batches are', async () => {
  const transactions = fc.array(fc.array(fc.nat({ max: 3 }), { minLength: 1, maxLength: 4 }));
  await fc.assert(
    fc.property(transactions, (all) => {
      const places = new TransactionPlaces<GapChange>();
      for (const [lsn, sizes] of all.entries()) {
        let count = 0;
        const placed = sizes.flatMap((size, at) =>
          places.place(
            batch(lsn, at === sizes.length - 1),
            Array.from({ length: size }, () => change(String(count++))),
          ),
        );
        expect(
          placed.map((placedChange) => [
            placedChange.change.reason,
            placedChange.commit.commitLsn,
            placedChange.place,
          ]),
        ).toEqual(
          Array.from({ length: count }, (_, index) => [
            String(index),
            BigInt(lsn),
            { index, last: index === count - 1 },
          ]),
        );
      }
    }),
  );
});

test('a reason to go row by row holds to the end of its transaction, and no further', () => {
  const places = new TransactionPlaces();
  const placed = [
    ...places.place(batch(1, false, { rowByRow: 'fetched' }), [change('a')]),
    ...places.place(batch(1, true), [change('b')]),
    ...places.place(batch(2, true), [change('c')]),
  ];
  expect(placed.map(({ place }) => place.rowByRow)).toEqual(['fetched', 'fetched', undefined]);
});
