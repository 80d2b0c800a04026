/**
 * The contract of a change log (libs/core/src/changelog/port.ts) as a test suite. Each implementation provides a
 * harness and has to pass all tests.
 *
 * The suite writes rows through the harness. Then it checks which writes readers return, and in which order.
 */
import { afterEach, beforeEach, describe, expect, jest, test } from '@jest/globals';
import { setTimeout as delay } from 'node:timers/promises';
import type { LogBatch, Position } from '#core/model/changes/change.ts';
import type { ChangeLogReader } from '#core/changelog/port.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { mixedHistory, type WriteOp } from './write-history.ts';

/** The log of one origin. Each test gets a new one. */
export interface ChangeLogHarness {
  readonly collection: string;
  /** Writes one transaction on the origin. Resolves when the log has it durably. A key may occur only once. */
  write(ops: readonly WriteOp[]): Promise<void>;
  /** Returns a new reader. */
  openReader(): Promise<ChangeLogReader>;
  /** The position from which a new reader starts. */
  beginning(): Promise<Position>;
  /** Removes everything from the log, as expiry or the loss of a slot does. */
  forget(): Promise<void>;
  /** How many bytes the reader has buffered for its consumer. */
  bytesAhead(reader: ChangeLogReader): number;
  /** The limit for `bytesAhead`. */
  readonly bytesAheadMax: number;
  close(): Promise<void>;
}

interface SeenWrite {
  readonly key: string;
  readonly kind: 'put' | 'delete';
  readonly dot: string;
  readonly counter: number;
}

const deadlineMs = 300_000;
jest.setTimeout(120_000);

/** `readers`: whether several readers can read the log at once. A slot allows only one. */
export function changeLogContract(
  name: string,
  { readers: allowed, open }: { readers: 'one' | 'many'; open: () => Promise<ChangeLogHarness> },
): void {
  describe(`the change log in ${name}`, () => {
    let log: ChangeLogHarness;
    const readers: ChangeLogReader[] = [];

    beforeEach(async () => {
      log = await open();
    });
    afterEach(async () => {
      for (const reader of readers.splice(0)) await reader.close();
      await log.close();
    });

    const openReader = async (): Promise<ChangeLogReader> => {
      const reader = await log.openReader();
      readers.push(reader);
      return reader;
    };
    const writesOf = (batches: readonly LogBatch[]): SeenWrite[] =>
      batches.flatMap((batch) => writesOfBatch(batch, log.collection));

    /** Reads with a new reader until this many different writes were returned. */
    async function readWrites(count: number, from: Position): Promise<LogBatch[]> {
      const reader = await openReader();
      const batches = await readUntil(reader, from, (found) => distinct(writesOf(found)).length >= count);
      await reader.close();
      return batches;
    }

    test('delivers the writes of a key in commit order', async () => {
      const history = mixedHistory();
      for (const ops of history) await log.write(ops);
      const seen = distinct(writesOf(await readWrites(history.flat().length, await log.beginning())));
      for (const key of new Set(history.flat().map((op) => op.key))) {
        const ofKey = seen.filter((write) => write.key === key);
        expect(ofKey.map(({ kind }) => kind)).toEqual(
          history
            .flat()
            .filter((op) => op.key === key)
            .map(({ kind }) => kind),
        );
        expect(ofKey.map(({ counter }) => counter)).toEqual(
          ofKey.map(({ counter }) => counter).toSorted((a, b) => a - b),
        );
      }
    });

    test('has positions that only grow', async () => {
      for (const ops of mixedHistory()) await log.write(ops);
      const reading = readUntil(await openReader(), await log.beginning(), (found) =>
        writesOf(found).some(({ key }) => key === 'last'),
      );
      await delay(500); // idle, as a log usually is
      await log.write([{ key: 'last', kind: 'put' }]);
      const batches = await reading;
      const positions = batches.map(({ position }) => position).filter((position) => position !== null);
      positions.slice(1).forEach((position, at) => expect(position > positions[at]!).toBe(true));
    });

    test('can be resumed after any batch, without a gap', async () => {
      const history = mixedHistory();
      for (const ops of history) await log.write(ops);
      const beginning = await log.beginning();
      const all = await readWrites(history.flat().length, beginning);
      const wanted = new Set(writesOf(all).map(({ dot }) => dot));
      for (const cut of [0, 1, Math.floor(all.length / 3), Math.floor(all.length / 2), all.length - 1]) {
        const before = all.slice(0, cut);
        const held = heldAfter(before, beginning);
        const heldDots = new Set(writesOf(heldBatches(before)).map(({ dot }) => dot));
        const rest = await readWrites(wanted.size - heldDots.size, held);
        expect(new Set([...heldDots, ...writesOf(rest).map(({ dot }) => dot)])).toEqual(wanted);
      }
    });

    test('delivers what is written while it is being read', async () => {
      const reader = await openReader();
      const reading = readUntil(
        reader,
        await log.beginning(),
        (found) => distinct(writesOf(found)).length >= 2,
      );
      await log.write([{ key: 'first', kind: 'put' }]);
      await delay(50);
      await log.write([{ key: 'last', kind: 'put' }]);
      expect(distinct(writesOf(await reading)).map(({ key }) => key)).toEqual(['first', 'last']);
    });

    test('goes at the pace of its consumer and holds a bounded number of bytes ahead of it', async () => {
      const size = 20_000;
      const count = Math.ceil((log.bytesAheadMax * 4 + 1_000_000) / size);
      for (let at = 0; at < count; at += 50) {
        await log.write(
          Array.from({ length: Math.min(50, count - at) }, (_, index): WriteOp => ({
            key: `k${at + index}`,
            kind: 'put',
            size,
          })),
        );
      }
      const reader = await openReader();
      const seen = new Set<string>();
      let worst = 0;
      let pauses = 0;
      await readUntil(
        reader,
        await log.beginning(),
        (found) => {
          for (const { dot } of writesOf(found.slice(-1))) seen.add(dot);
          return seen.size >= count;
        },
        async () => {
          if (pauses < 3) await delay(300);
          pauses += 1;
          worst = Math.max(worst, log.bytesAhead(reader));
        },
      );
      expect(worst).toBeLessThanOrEqual(log.bytesAheadMax);
    }, 120_000);

    test('ends within a second when it is told to, idle or busy', async () => {
      await log.write([{ key: 'a', kind: 'put' }]);
      const reader = await openReader();
      const stop = new AbortController();
      let abortedAt = Number.POSITIVE_INFINITY;
      const timer = setTimeout(() => {
        abortedAt = performance.now();
        stop.abort();
      }, 700);
      for await (const _ of reader.read({ from: await log.beginning(), signal: stop.signal }))
        expect(stop.signal.aborted).toBe(false);
      expect(performance.now() - abortedAt).toBeLessThan(1_000);
      clearTimeout(timer);
      await reader.close();

      for (let at = 0; at < 20; at += 1) await log.write([{ key: `b${at}`, kind: 'put', size: 5_000 }]);
      const busy = await openReader();
      const stopBusy = new AbortController();
      for await (const _ of busy.read({ from: await log.beginning(), signal: stopBusy.signal })) {
        abortedAt = performance.now();
        stopBusy.abort();
      }
      expect(performance.now() - abortedAt).toBeLessThan(1_000);
    });

    test('delivers nothing to a reader that is told to end before it begins', async () => {
      await log.write([{ key: 'a', kind: 'put' }]);
      const reader = await openReader();
      const found: LogBatch[] = [];
      for await (const batch of reader.read({ from: await log.beginning(), signal: AbortSignal.abort() }))
        found.push(batch);
      expect(found).toEqual([]);
    });

    test('delivers a large transaction whole, in parts that can be resumed', async () => {
      const ops = Array.from({ length: 3_000 }, (_, at): WriteOp => ({
        key: `large-${at}`,
        kind: 'put',
        size: 1_000,
      }));
      await log.write(ops);
      await log.write([{ key: 'after', kind: 'put' }]);
      const beginning = await log.beginning();
      const all = await readWrites(3_001, beginning);
      const seen = distinct(writesOf(all));
      expect(new Set(seen.map(({ key }) => key)).size).toBe(3_001);
      const half = all.slice(0, Math.ceil(all.length / 2));
      const held = heldAfter(half, beginning);
      const heldDots = new Set(writesOf(heldBatches(half)).map(({ dot }) => dot));
      const rest = await readWrites(3_001 - heldDots.size, held);
      expect(new Set([...heldDots, ...writesOf(rest).map(({ dot }) => dot)]).size).toBe(3_001);
    }, 120_000);

    test('ends each transaction with its only position', async () => {
      // The transaction with 1,200 keys needs several requests, fetches and batches.
      const written = [3, 1, 1_200, 2].map((count, number) =>
        Array.from({ length: count }, (_, at) => `t${number}-${at}`),
      );
      for (const keys of written) await log.write(keys.map((key) => ({ key, kind: 'put', size: 500 })));
      const batches = await readWrites(written.flat().length, await log.beginning());
      const filled = batches.filter((batch) => writesOf([batch]).length > 0);
      const transactions: string[][] = [[]];
      for (const batch of batches) {
        transactions.at(-1)!.push(...writesOf([batch]).map(({ key }) => key));
        if (batch.position !== null && transactions.at(-1)!.length > 0) transactions.push([]);
      }
      expect(transactions.map((keys) => keys.toSorted())).toEqual([
        ...written.map((keys) => keys.toSorted()),
        [],
      ]);
      expect(filled.filter(({ rowByRow }) => rowByRow !== undefined)).toEqual([]);
      expect(new Set(filled.map(({ commitLsn }) => commitLsn)).size).toBe(written.length);
    });

    test('goes on from what was confirmed', async () => {
      await log.write([{ key: 'a', kind: 'put' }]);
      await log.write([{ key: 'a', kind: 'delete' }]);
      const beginning = await log.beginning();
      const reader = await openReader();
      const first = await readUntil(
        reader,
        beginning,
        (found) => distinct(writesOf(found)).length >= 2,
        undefined,
        (held) => reader.confirm(held),
      );
      await reader.close();
      await log.write([{ key: 'c', kind: 'put' }]);
      const next = await openReader();
      const rest = await readUntil(next, heldAfter(first, beginning), (found) =>
        writesOf(found).some(({ key }) => key === 'c'),
      );
      expect(writesOf(rest).map(({ key }) => key)).toEqual(['c']);
    });

    test('says where it ends: reading from there delivers only what comes later', async () => {
      await log.write([{ key: 'a', kind: 'put' }]);
      await readWrites(1, await log.beginning());
      const reader = await openReader();
      const { end } = await reader.positions();
      await log.write([{ key: 'b', kind: 'put' }]);
      const found = await readUntil(reader, end, (batches) =>
        writesOf(batches).some(({ key }) => key === 'b'),
      );
      expect(writesOf(found).map(({ key }) => key)).toEqual(['b']);
    });

    test('throws position_lost and yields nothing when it no longer holds what follows', async () => {
      for (let at = 0; at < 30; at += 1) await log.write([{ key: `k${at}`, kind: 'put' }]);
      const beginning = await log.beginning();
      const all = await readWrites(30, beginning);
      const early = heldAfter(all.slice(0, 3), beginning);
      await log.forget();
      for (const from of [early, beginning]) {
        const reader = await openReader();
        const found: LogBatch[] = [];
        const error = await collect(reader, from, found).then(
          () => null,
          (reason: unknown) => reason,
        );
        expect(isPgquorumError(error) && error.code).toBe('position_lost');
        expect(found).toEqual([]);
      }
    });

    if (allowed === 'many') {
      test('can be read by several readers, each at its own place', async () => {
        for (const ops of mixedHistory()) await log.write(ops);
        const beginning = await log.beginning();
        const count = mixedHistory().flat().length;
        const [first, other] = await Promise.all([
          readWrites(count, beginning),
          readWrites(count, beginning),
        ]);
        expect(new Set(writesOf(first).map(({ dot }) => dot))).toEqual(
          new Set(writesOf(other).map(({ dot }) => dot)),
        );
      });
    } else {
      test('refuses a second reader while the first one reads', async () => {
        await log.write([{ key: 'a', kind: 'put' }]);
        const beginning = await log.beginning();
        let refusal: unknown = null;
        const found = await readUntil(
          await openReader(),
          beginning,
          (batches) => writesOf(batches).some(({ key }) => key === 'b'),
          async () => {
            if (refusal !== null) return;
            refusal = await collect(await openReader(), beginning, []).catch((cause: unknown) => cause);
            await log.write([{ key: 'b', kind: 'put' }]);
          },
        );
        expect(isPgquorumError(refusal) && refusal.code).toBe('slot_in_use');
        expect(distinct(writesOf(found)).map(({ key }) => key)).toEqual(['a', 'b']);
      });
    }
  });
}

function writesOfBatch({ changes }: LogBatch, collection: string): SeenWrite[] {
  return changes.flatMap((change) =>
    change.kind === 'write' && change.collection === collection
      ? [
          {
            key: change.key[0]!,
            kind: change.version.deleted ? 'delete' : 'put',
            dot: `${change.key[0]!} ${dotText(change.version.dot)}`,
            counter: change.version.dot.counter,
          },
        ]
      : [],
  );
}

/** Removes repeated deliveries and keeps the first of each write. */
function distinct(writes: readonly SeenWrite[]): SeenWrite[] {
  const seen = new Set<string>();
  return writes.filter(({ dot }) => !seen.has(dot) && seen.add(dot) !== undefined);
}

/**
 * Reads until `enough` returns true, or fails after the deadline. `each` runs after every batch, while the reader
 * waits.
 */
async function readUntil(
  reader: ChangeLogReader,
  from: Position,
  enough: (batches: readonly LogBatch[]) => boolean,
  each?: () => Promise<void>,
  atEnd?: (held: Position) => void,
): Promise<LogBatch[]> {
  const batches: LogBatch[] = [];
  if (enough(batches)) return batches;
  const stop = new AbortController();
  const timer = setTimeout(() => stop.abort(), deadlineMs);
  try {
    for await (const batch of reader.read({ from, signal: stop.signal })) {
      batches.push(batch);
      await each?.();
      if (!enough(batches)) continue;
      atEnd?.(heldAfter(batches, from));
      return batches;
    }
  } finally {
    clearTimeout(timer);
  }
  throw new Error(
    `the log delivered ${batches.length} batches with ${batches.flatMap(({ changes }) => changes).length} ` +
      `changes, and then nothing for ${deadlineMs} ms`,
  );
}

async function collect(reader: ChangeLogReader, from: Position, into: LogBatch[]): Promise<void> {
  const signal = AbortSignal.timeout(deadlineMs);
  for await (const batch of reader.read({ from, signal })) into.push(batch);
}

/** The position of a consumer that has these batches. */
function heldAfter(batches: readonly LogBatch[], from: Position): Position {
  return batches.findLast(({ position }) => position !== null)?.position ?? from;
}

/**
 * The batches that a consumer will not get again after a restart. Only the last batch of a transaction has a position,
 * so the earlier batches count only once that one has arrived.
 */
const heldBatches = (batches: readonly LogBatch[]): LogBatch[] =>
  batches.slice(0, batches.findLastIndex(({ position }) => position !== null) + 1);
