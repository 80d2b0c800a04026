import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { compareVersions, versionOrder, type Epoch, type Version } from './version.ts';
import { dotText, sameDot, type HlcValue, type NodeNumber } from '../clocks/dot.ts';

const version: fc.Arbitrary<Version> = fc
  .record({
    epoch: fc.nat({ max: 2 }),
    hlc: fc.nat({ max: 2 }),
    origin: fc.integer({ min: 1, max: 3 }),
    counter: fc.integer({ min: 1, max: 3 }),
  })
  .map(({ epoch, hlc, origin, counter }) => ({
    epoch: BigInt(epoch) as Epoch,
    hlc: BigInt(hlc) as HlcValue,
    dot: { origin: origin as NodeNumber, counter },
    clock: { [origin]: counter },
    deleted: false,
    request: null,
    crdt: null,
  }));
const inOrder = (compared: Version) => [
  Number(compared.epoch),
  Number(compared.hlc),
  compared.dot.origin,
  compared.dot.counter,
];

test('versions are ordered by epoch, hlc, node and counter, in that order', async () => {
  await fc.assert(
    fc.property(version, version, (a, b) => {
      const left = inOrder(a);
      const right = inOrder(b);
      const at = left.findIndex((value, index) => value !== right[index]);
      expect(Math.sign(compareVersions(a, b))).toBe(at < 0 ? 0 : Math.sign(left[at]! - right[at]!));
    }),
    { numRuns: 2000 },
  );
});

test('the order is total: two versions tie only when their dots are the same', async () => {
  await fc.assert(
    fc.property(version, version, version, (a, b, c) => {
      expect(Math.sign(compareVersions(a, b))).toBe(-Math.sign(compareVersions(b, a)) + 0);
      if (compareVersions(a, b) === 0) expect(sameDot(a.dot, b.dot)).toBe(true);
      if (compareVersions(a, b) > 0 && compareVersions(b, c) > 0)
        expect(compareVersions(a, c)).toBeGreaterThan(0);
    }),
    { numRuns: 2000 },
  );
});

test('the order as a text is the order of the versions, whatever the number of their digits', async () => {
  const among = <T>(...values: T[]) => fc.constantFrom(...values);
  const long = among(0n, 9n, 10n, 2n ** 63n - 1n);
  const wide = fc
    .tuple(version, long, long)
    .chain(([base, epoch, hlc]) =>
      fc
        .record({ origin: among(9, 10, 2 ** 32 - 1), counter: among(9, 10, Number.MAX_SAFE_INTEGER) })
        .map((dot) => ({ ...base, epoch, hlc, dot }) as Version),
    );
  const text = ({ epoch, hlc, dot }: Version): string =>
    versionOrder([String(epoch), String(hlc), dot.origin, String(dot.counter)]);
  await fc.assert(
    fc.property(wide, wide, (a, b) => {
      expect(Number(text(a) > text(b)) - Number(text(a) < text(b))).toBe(Math.sign(compareVersions(a, b)));
      expect(text(a)).toMatch(/^\d{64}$/);
    }),
    { numRuns: 2000 },
  );
});

test('a dot is written as origin and counter', () => {
  expect(dotText({ origin: 12 as NodeNumber, counter: 9_007_199_254_740_991 })).toBe('12.9007199254740991');
});
