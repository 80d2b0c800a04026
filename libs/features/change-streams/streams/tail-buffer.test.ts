import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { beforeAll, type LogBatch, type Position } from '#core/model/changes/change.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { TailBuffer, type TailCursor } from './tail-buffer.ts';

const never = new AbortController().signal;
const batch = (position: Position | null, bytes = 0): LogBatch => ({
  origin: 1 as NodeNumber,
  changes: [],
  position,
  commitTimeMs: 0,
  commitLsn: 0n,
  bytes,
});

/** Returns the batches that the cursor can take without waiting. */
async function taken(cursor: TailCursor): Promise<LogBatch[]> {
  const found: LogBatch[] = [];
  for (;;) {
    const next = await Promise.race([
      cursor.next(never),
      new Promise<null>((resolve) => setImmediate(resolve, null)),
    ]);
    if (next === null) return found;
    found.push(next);
  }
}

test('whoever joins gets every batch after what he holds, whatever was evicted before, or may not join', async () => {
  const step = fc.record({
    isPart: fc.boolean(),
    bytes: fc.integer({ min: 0, max: 2000 }),
  });
  const held = fc.integer({ min: -1, max: 40 });
  await fc.assert(
    fc.property(fc.array(step, { maxLength: 40 }), held, async (steps, holds) => {
      const buffer = new TailBuffer({ from: beforeAll, bytesMax: 4000 });
      const all = steps.map(({ isPart, bytes }, at) => batch(isPart ? null : BigInt(at), bytes));
      for (const buffered of all) buffer.put(buffered, 0);
      const cursor = buffer.join(BigInt(holds));
      if (cursor === null) return;
      const found = new Set(await taken(cursor));
      // Find the last position that was already received. The cursor must return everything after it.
      for (const [at, buffered] of all.entries()) {
        const lastHeld = all.findLastIndex((other, index) => other.position !== null && index <= holds);
        if (at > lastHeld && at > holds) expect(found.has(buffered)).toBe(true);
      }
    }),
  );
});

test('nothing is evicted before every cursor has taken it, and a cursor that is given up says so', async () => {
  const buffer = new TailBuffer({ from: 0n, bytesMax: 1000 });
  const quick = buffer.join(0n)!;
  const slow = buffer.join(0n)!;
  for (let at = 1n; at <= 5n; at += 1n) buffer.put(batch(at, 400), 0);
  expect((await taken(quick)).length).toBe(5);
  expect(buffer.full).toBe(true);
  expect((await slow.next(never))?.position).toBe(1n);
  buffer.drop(new Error('too slow'));
  await expect(slow.next(never)).rejects.toThrow('too slow');
  expect(buffer.full).toBe(false);
  expect(buffer.join(1n)).toBe(null);
  expect(buffer.join(5n)).not.toBe(null);
});

test('a cursor returns what has arrived before it reports a failed read, and waits for more', async () => {
  const buffer = new TailBuffer({ from: beforeAll, bytesMax: 1000 });
  const cursor = buffer.join(beforeAll)!;
  const waiting = cursor.next(never);
  buffer.put(batch(1n), 0);
  expect((await waiting)?.position).toBe(1n);
  buffer.put(batch(2n), 0);
  buffer.fail(new Error('broken'));
  expect((await cursor.next(never))?.position).toBe(2n);
  await expect(cursor.next(never)).rejects.toThrow('broken');
  const gone = new AbortController();
  const ended = new TailBuffer({ from: beforeAll, bytesMax: 1 }).join(beforeAll)!.next(gone.signal);
  gone.abort();
  expect(await ended).toBe(null);
});

test('a cursor gets all batches of a transaction or none, and no position before its own', async () => {
  const buffer = new TailBuffer({ from: beforeAll, bytesMax: 10_000 });
  const cursor = buffer.join(5n)!;
  for (const position of [null, 1n, null]) buffer.put(batch(position), 0);
  // The second transaction has no end yet, so it may lie after the cursor's position and must be returned.
  expect((await cursor.next(never))?.position).toBe(null);
  for (const position of [null, 2n, 3n, null, 6n]) buffer.put(batch(position), 0);
  expect((await taken(cursor)).map(({ position }) => position)).toEqual([null, 5n, null, 6n]);
});

test('a batch is released after a minute, unless a cursor still needs it', async () => {
  const buffer = new TailBuffer({ from: 0n, bytesMax: 1_000_000 });
  const cursor = buffer.join(0n)!;
  buffer.put(batch(1n), 0);
  const bytesOfOne = buffer.bytes;
  buffer.put(batch(2n), 30_000);
  buffer.put(batch(3n), 70_000);
  expect(await taken(cursor)).toHaveLength(3);
  buffer.put(batch(4n), 80_000);
  expect(buffer.bytes).toBe(3 * bytesOfOne);
  expect(buffer.join(0n)).toBe(null);
  expect(await taken(buffer.join(1n)!)).toHaveLength(3);
});
