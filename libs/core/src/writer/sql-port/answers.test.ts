import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { Answers, type Hold } from './answers.ts';
import { frame } from './frames.ts';

const notice = (code: string, message: string): Buffer =>
  frame('N', 'SINFO', `C${code}`, `M${message}`, `W${'context '.repeat(30)}`, '');
const report = notice('PQ080', 'quorum');

/** A transaction of one query. Its rows contain what looks like a report. */
const transaction = fc
  .record({ writes: fc.boolean(), rows: fc.nat(3), isExplicit: fc.boolean() })
  .map(({ writes, rows, isExplicit }) => ({
    writes,
    before: notice('00000', 'begun'),
    results: Buffer.concat([
      ...Array.from({ length: rows }, () => frame('D', report)),
      frame('C', isExplicit ? 'COMMIT' : 'SELECT 1'),
      frame('Z', Buffer.from('I')),
    ]),
  }));

test('in packets of any size, the client gets exactly the answers before the first unconfirmed write', async () => {
  const sizes = fc.array(fc.oneof(fc.integer({ min: 1, max: 9 }), fc.integer({ min: 1, max: 900 })), {
    minLength: 1,
  });
  await fc.assert(
    fc.property(fc.array(transaction), sizes, (transactions, packetSizes) => {
      const received: Buffer[] = [];
      const holds: Hold[] = [];
      const ignore = (): void => undefined;
      const answers = new Answers({
        need: { level: 'quorum' },
        toServer: ignore,
        onRefused: ignore,
        toClient: (bytes) => received.push(bytes),
        onHold: (hold) => holds.push(hold),
      });
      const inPackets = (frames: readonly Buffer[], take: (packet: Buffer) => void): void => {
        const all = Buffer.concat(frames);
        for (let at = 0, count = 0; at < all.length; count++)
          take(all.subarray(at, (at += packetSizes[count % packetSizes.length]!)));
      };
      const expected = [frame('Z', Buffer.from('I'))];
      const sent = transactions.flatMap(({ writes, before, results }) => [
        ...(writes ? [report] : []),
        before,
        results,
      ]);
      inPackets(
        transactions.map(() => frame('Q', 'select')),
        (packet) => answers.fromClient(packet),
      );
      inPackets([...expected, ...sent], (packet) => answers.fromServer(packet));
      const check = (): void => {
        expect(Buffer.concat(received).toString('hex')).toBe(Buffer.concat(expected).toString('hex'));
        expect(answers.isBetweenFrames).toBe(true);
      };
      for (const { writes, before, results } of transactions) {
        expected.push(before);
        if (writes) {
          check();
          answers.release(holds.shift()!);
        }
        expected.push(results);
      }
      check();
      expect({ holds, isIdle: answers.isIdle }).toEqual({ holds: [], isIdle: true });
    }),
    { numRuns: 300 },
  );
});

test('the rows of a write are held, also if they arrive before the end of its transaction', () => {
  const received: Buffer[] = [];
  const ignore = (): void => undefined;
  const answers = new Answers({
    need: { level: 'quorum' },
    toServer: ignore,
    onRefused: ignore,
    toClient: (bytes) => received.push(bytes),
    onHold: ignore,
  });
  const ready = frame('Z', Buffer.from('I'));
  answers.fromServer(ready);
  answers.fromClient(frame('Q', 'insert'));
  answers.fromServer(Buffer.concat([report, frame('D', 'row')]));
  expect(received).toEqual([ready]);
});
