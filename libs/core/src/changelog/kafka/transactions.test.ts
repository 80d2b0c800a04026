import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import type { GapChange, LogBatch, RowByRow } from '../../model/changes/change.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { TopicTransactions, type Message } from './transactions.ts';

type Sent = Omit<Message, 'position'>;

interface About {
  readonly origin?: number;
  readonly timeMs?: number;
  readonly rowByRow?: RowByRow;
}

/** The messages of a transaction. Each change is named after its transaction and its index. */
const transaction = (lsn: number, size: number, { origin = 1, timeMs = lsn, rowByRow }: About = {}): Sent[] =>
  Array.from({ length: size }, (_, index) => ({
    change: { kind: 'gap', collection: `${lsn}.${index}`, reason: '' },
    place: { index, last: index === size - 1, ...(rowByRow === undefined ? {} : { rowByRow }) },
    origin: origin as NodeNumber,
    originName: 'eu',
    commitLsn: BigInt(lsn),
    commitTimeMs: timeMs,
    bytes: 600,
  }));

/** Reads a topic after a position, in fetches of `fetched` messages. */
function read(topic: readonly Sent[], { after = -1, fetched = 3, bytesMax = 2 ** 30 } = {}) {
  const dropped: bigint[] = [];
  const onDropped = ({ commitLsn }: { commitLsn: bigint }): void => void dropped.push(commitLsn);
  const transactions = new TopicTransactions({ bytesMax, onDropped });
  const messages = topic.map((sent, offset) => ({ ...sent, position: BigInt(offset) }));
  const batches: LogBatch[] = [];
  for (let at = after + 1; at < messages.length; at += fetched)
    batches.push(...transactions.take(messages.slice(at, at + fetched)));
  return { batches, dropped };
}

const namesOf = ({ changes }: LogBatch): string[] =>
  changes.map((change) => (change as GapChange).collection);
const shapes = (batches: readonly LogBatch[]) =>
  batches.map(({ changes, position, rowByRow }) => [changes.length, position, rowByRow]);

test('whatever feeds repeat and wherever readers stop, each transaction first comes whole and in order', async () => {
  const sizes = fc.array(fc.integer({ min: 1, max: 5 }), { minLength: 1, maxLength: 8 });
  // A feed goes back some transactions, sends requests, some of them twice, and crashes.
  const request = fc.record({ size: fc.integer({ min: 1, max: 6 }), twice: fc.boolean() });
  const feeds = fc.array(
    fc.record({ back: fc.nat({ max: 3 }), requests: fc.array(request, { maxLength: 4 }) }),
  );
  await fc.assert(
    fc.property(sizes, feeds, fc.integer({ min: 1, max: 7 }), fc.nat(), (all, crashing, fetched, stop) => {
      const whole = all.map((size, lsn) => transaction(lsn, size));
      const topic: Sent[] = [];
      const durable = () =>
        new Set(topic.filter(({ place }) => place!.last).map(({ commitLsn }) => commitLsn)).size;
      for (const { back, requests } of crashing) {
        const left = whole.slice(Math.max(0, durable() - back)).flat();
        for (const { size, twice } of requests) {
          const messages = left.splice(0, size);
          topic.push(...messages, ...(twice ? messages : []));
        }
      }
      topic.push(...whole.slice(durable()).flat());
      const first = read(topic, { fetched }).batches;
      const kept = first.slice(0, stop % (first.length + 1));
      const batches = [
        ...kept,
        ...read(topic, { fetched, after: Number(kept.at(-1)?.position ?? -1) }).batches,
      ];
      const firsts = batches.filter(
        ({ commitLsn }, at) => batches.findIndex((other) => other.commitLsn === commitLsn) === at,
      );
      expect(firsts.map((batch) => [namesOf(batch), batch.rowByRow, batch.position !== null])).toEqual(
        all.map((size, lsn) => [Array.from({ length: size }, (_, at) => `${lsn}.${at}`), undefined, true]),
      );
    }),
    { numRuns: 500 },
  );
});

test('a late request of a feed that was replaced takes nothing from the transaction that it interrupts', () => {
  const open = transaction(5, 6);
  const late = [...transaction(4, 2), ...open.slice(0, 1)];
  const { batches } = read([...open.slice(0, 3), ...late, ...open.slice(3)]);
  expect(batches.map(namesOf)).toEqual([['5.0', '5.1', '5.2', '5.3', '5.4', '5.5']]);
});

test.each<[string, Sent[]]>([
  ['a later transaction', transaction(6, 1)],
  ['a transaction of another number of the node', transaction(2, 1, { origin: 2 })],
  ['a new transaction of a database whose WAL has gone back', transaction(2, 1, { timeMs: 60_000 })],
])('a transaction that breaks off before %s is dropped and reported', (_, next) => {
  const { batches, dropped } = read([...transaction(5, 3).slice(0, 2), ...next]);
  expect(shapes(batches)).toEqual([[1, 2n, undefined]]);
  expect(dropped).toEqual([5n]);
});

test('a reader that begins inside a transaction gets its rest, which says that it is incomplete', () => {
  expect(shapes(read([...transaction(1, 4), ...transaction(2, 2)], { after: 1 }).batches)).toEqual([
    [2, 3n, 'incomplete'],
    [2, 5n, undefined],
  ]);
});

test('a transaction of many changes waits for its end, and only its last batch has a position', () => {
  const messages = transaction(1, 2500);
  expect(read(messages.slice(0, -1)).batches).toEqual([]);
  expect(shapes(read(messages).batches)).toEqual([
    [1000, null, undefined],
    [1000, null, undefined],
    [500, 2499n, undefined],
  ]);
});

test('a transaction above the limit is not held, and is ended if it breaks off', () => {
  const begun = transaction(1, 5000).slice(0, 3500);
  const parts = Array.from({ length: 3 }, () => [1000, null, 'size']);
  expect(shapes(read(begun, { bytesMax: 900_000 }).batches)).toEqual(parts);
  expect(shapes(read([...begun, ...transaction(2, 1)], { bytesMax: 900_000 }).batches)).toEqual([
    ...parts,
    [500, 3499n, 'size'],
    [1, 3500n, undefined],
  ]);
});

test('messages without a place wait for nothing', () => {
  const topic = [...transaction(2, 2), ...transaction(1, 1)].map(({ place: _, ...sent }) => sent);
  expect(shapes(read(topic).batches)).toEqual([
    [1, 0n, 'incomplete'],
    [1, 1n, 'incomplete'],
    [1, 2n, 'incomplete'],
  ]);
});
