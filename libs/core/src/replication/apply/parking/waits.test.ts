import { expect, test } from '@jest/globals';
import type { DataChange } from '../../../model/changes/change.ts';
import { Waits, type Ordered } from './waits.ts';

let order = 0;
/** A transaction that writes these rows, each given as its collection and its key. */
const writing = (...rows: readonly string[]): Ordered => ({
  order: (order += 1),
  changes: rows.map((row) => {
    const [collection, key] = row.split(' ');
    return { collection, key: [key] } as unknown as DataChange;
  }),
});

test('a paused collection holds its later transactions, and those of other collections pass', () => {
  const waits = new Waits();
  waits.tie(new Map([['paused', ['paused']]]));
  waits.hold(writing('paused a'));
  const same = writing('paused b');
  const other = writing('steady a');
  const both = writing('paused c', 'steady b');
  const behindBoth = writing('steady b');
  expect(waits.passing([same, other, both, behindBoth])).toEqual([other]);
});
