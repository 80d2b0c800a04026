import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import type { HlcValue } from './dot.ts';
import { Hlc, hlcFromMs, hlcMs, nextHlc } from './hlc.ts';

const hlc = fc.bigInt({ min: 0n, max: (1n << 63n) - 2n }).map((value) => value as HlcValue);

test('milliseconds come back out of a value, whatever its logical part', () => {
  expect(hlcFromMs(1_700_000_000_123)).toBe(1_700_000_000_123n << 16n);
  expect(hlcMs((hlcFromMs(1_700_000_000_123) as bigint) | (0xffffn as HlcValue))).toBe(1_700_000_000_123);
  expect(hlcFromMs(12.9)).toBe(hlcFromMs(12));
});

test('the largest time that 48 bits hold fits a bigint column', () => {
  expect(hlcFromMs(2 ** 47 - 1) as bigint).toBeLessThan(1n << 63n);
});

test('the next value is at least the wall clock and above what it replaces', async () => {
  await fc.assert(
    fc.property(hlc, fc.option(hlc), (now, previous) => {
      const next = nextHlc(now, previous);
      expect(next >= now).toBe(true);
      if (previous !== null) expect(next > previous).toBe(true);
      // The step is minimal: a clock that is ahead must not run further ahead than it has to.
      expect(next === now || next === (previous as bigint) + 1n).toBe(true);
    }),
  );
});

test('65,536 writes within a millisecond flow over into the next one', () => {
  const now = hlcFromMs(1000);
  let value = nextHlc(now, null);
  for (let write = 0; write < 65_536; write += 1) value = nextHlc(now, value);
  expect(hlcMs(value)).toBe(1001);
});

test('a chain of writes only grows, however the clocks of their nodes jump', async () => {
  const clockMs = fc.integer({ min: 0, max: 2 ** 47 - 2 });
  await fc.assert(
    fc.property(fc.array(clockMs, { minLength: 2, maxLength: 50 }), (clocks) => {
      const chain = clocks.reduce<HlcValue[]>(
        (values, ms) => [...values, nextHlc(hlcFromMs(ms), values.at(-1) ?? null)],
        [],
      );
      for (const [at, value] of chain.entries()) {
        if (at > 0) expect(value > chain[at - 1]!).toBe(true);
        // The HLC is ahead of the greatest wall clock so far by at most one tick per write.
        const greatest = hlcFromMs(Math.max(...clocks.slice(0, at + 1))) as bigint;
        expect(value - greatest).toBeLessThanOrEqual(BigInt(at));
      }
    }),
  );
});

const wall = fc.oneof(fc.nat({ max: 5 }), fc.nat({ max: 2_000_000_000_000 }));

test('every event is after the last one, whatever the wall clock does, and never before the wall clock', async () => {
  await fc.assert(
    fc.property(fc.array(wall, { minLength: 2, maxLength: 30 }), (walls) => {
      let clock = new Hlc();
      for (const ms of walls) {
        const next = clock.next(ms);
        expect(next.compare(clock)).toBeGreaterThan(0);
        expect(next.ms).toBeGreaterThanOrEqual(ms);
        clock = next;
      }
    }),
  );
});

test('what is received is before what follows it, on both sides', async () => {
  await fc.assert(
    fc.property(wall, wall, wall, (a, b, now) => {
      const here = Hlc.fromMs(a);
      const there = Hlc.fromMs(b);
      const next = here.receive(there, now);
      for (const earlier of [here, there]) expect(next.compare(earlier)).toBeGreaterThan(0);
      expect(next.compare(there.receive(here, now))).toBe(0);
    }),
  );
});

test('as long as the wall clock goes on, it is shown as it is', () => {
  expect(Hlc.fromMs(1000).next(1001)).toEqual(Hlc.fromMs(1001));
  expect(Hlc.fromMs(1000).next(1001).logical).toBe(0);
});

test('a clock that was set back stands still, and counts on', () => {
  const back = Hlc.fromMs(5000).next(1000).next(2000);
  expect([back.ms, back.logical, back.driftMs(2000)]).toEqual([5000, 2, 3000]);
});

test('more than 65,536 events in a millisecond flow over into the next one', () => {
  let clock = Hlc.fromMs(1000);
  for (let event = 0; event < 65_536; event += 1) clock = clock.next(1000);
  expect([clock.ms, clock.logical]).toEqual([1001, 0]);
  expect(clock.next(1001).logical).toBe(1);
});

test('comes back out of its text, and what is no time is refused', async () => {
  await fc.assert(
    fc.property(wall, (ms) =>
      expect(Hlc.parse(JSON.parse(JSON.stringify(Hlc.fromMs(ms).next(0))) as string).ms).toBe(ms),
    ),
  );
  for (const wrong of ['', '-1', '1.5', 'x', '9223372036854775808'])
    expect(() => Hlc.parse(wrong)).toThrow(expect.objectContaining({ code: 'invalid_request' }));
  for (const wrong of [-1, Number.NaN, Infinity, 2 ** 47])
    expect(() => Hlc.fromMs(wrong)).toThrow(expect.objectContaining({ code: 'invalid_request' }));
});
