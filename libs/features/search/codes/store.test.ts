/** The store against a naive model. The codes are vectors of integers with the metric l1, so estimates are exact. */
import { expect, test } from '@jest/globals';
import type { Codebook } from '#core/tables/vector-index.ts';
import { Arena, ArenaFull } from './arena.ts';
import { queryVectorOf } from './query-vector.ts';
import type { ScanGoal } from './scanner.ts';
import { CodeStore, hashesOf, type Source } from './store.ts';

/** The number of an entry determines its key and its vector. Two entries have each key. */
const keyOf = (entry: number): string => `clé ${entry >> 1}`;
const pointOf = (entry: number): [number, number] => [(entry * 7919) % 10_007, (entry * entry) % 9973];
const range = (from: number, to: number): number[] => Array.from({ length: to - from }, (_, at) => from + at);

const codebookOf = (id: string, dimension: number): Codebook => ({
  id,
  number: 1,
  centre: null,
  noise: 0,
  vectors: { column: 'embedding', vectorType: 'vector', metric: 'l1', dimension },
});

function pack({ segment }: Source, entries: readonly number[], nameOf = keyOf): Buffer {
  return Buffer.concat(
    entries.flatMap((entry) => {
      const head = Buffer.alloc(28);
      const key = Buffer.from(nameOf(entry));
      const code = Buffer.alloc(4 * segment.codebook.vectors.dimension);
      head.writeUInt32BE(entry, 4);
      head.writeUInt32BE(key.length, 24);
      for (const [at, value] of pointOf(entry).entries()) code.writeFloatBE(value, 4 * at);
      return [head, key, code];
    }),
  );
}

interface Asked extends Partial<ScanGoal> {
  readonly near: number;
  readonly among?: readonly string[];
}

async function nearest(store: CodeStore, source: Source, { near, among, count = 20, enough = null }: Asked) {
  const vector = new Float32Array(source.segment.codebook.vectors.dimension);
  vector.set(pointOf(near));
  const keys = among ? await hashesOf(Buffer.from(among.map((key) => `${key}\0`).join(''))) : null;
  return store.nearest(source, (codebook) => queryVectorOf(vector, codebook), { count, enough }, keys);
}

async function expectNearest(
  store: CodeStore,
  source: Source,
  entries: Iterable<number>,
  asked: Asked,
): Promise<void> {
  const { keys, estimates, bound } = (await nearest(store, source, asked))!;
  const { near, among, count = 20 } = asked;
  const [x, y] = pointOf(near);
  const model = [...entries]
    .map((entry) => ({
      key: keyOf(entry),
      cost: Math.abs(pointOf(entry)[0] - x) + Math.abs(pointOf(entry)[1] - y),
    }))
    .filter(({ key }) => among?.includes(key) ?? true)
    .sort((a, b) => a.cost - b.cost);
  expect(Array.from(estimates).join()).toBe(
    model
      .slice(0, count)
      .map(({ cost }) => cost)
      .join(),
  );
  expect(bound).toBe(model[count - 1]?.cost ?? Infinity);
  const pairs = new Set(model.map(({ key, cost }) => `${key} ${cost}`));
  expect(keys.filter((key, at) => !pairs.has(`${key} ${estimates[at]}`))).toEqual([]);
}

test('each source finds exactly its own entries, while sources share records, come and go', async () => {
  using arena = new Arena(2 ** 22, () => false);
  const store = new CodeStore(arena);
  const model = new Map<Source, Set<number>>();
  // There are more sources than bits, so bits are used again.
  for (let step = 0; step < 40; step += 1) {
    model.set(store.open(codebookOf(`node ${step % 3}`, 5))!, new Set());
    if (model.size > 3) {
      const closed = [...model.keys()][(step * step) % 3]!;
      store.close(closed);
      model.delete(closed);
      expect(await nearest(store, closed, { near: 0 })).toBeNull();
    }
    const rewritten = step % 2 === 0 ? store.rewrite() : null;
    for (const [at, [source, entries]] of [...model].entries()) {
      const first = (step * 137 + at * 60) % 900;
      const added = range(first, first + 100);
      await store.add(source, pack(source, added));
      for (const entry of added) entries.add(entry);
      await expectNearest(store, source, entries, { near: step });
      await expectNearest(store, source, entries, {
        near: step,
        among: range(0, 30).map((n) => keyOf(33 * n)),
      });
    }
    if (rewritten === null) continue;
    await rewritten;
    expect(store.records).toBe(new Set(model.values().flatMap((entries) => entries)).size);
    expect(store.bytes).toBe(arena.usedBytes);
  }
  store[Symbol.dispose]();
  expect(arena.usedBytes).toBe(0);
});

test('scans in threads miss nothing while the records move into cells, and while others are dropped', async () => {
  using arena = new Arena(2 ** 25, () => false);
  using store = new CodeStore(arena);
  const old = store.open(codebookOf('a', 1000))!;
  const source = store.open(codebookOf('a', 1000))!;
  const entries = range(0, 1200);
  await store.add(old, pack(old, range(0, 2200)));
  await store.add(source, pack(source, entries));
  const scanDuringRewrite = async (): Promise<void> => {
    expect(store.needsRewrite).toBe(true);
    const scan = () => expectNearest(store, source, entries, { near: 1, count: 3000 });
    let isDone = false;
    const work = Promise.all([scan(), store.rewrite()]).finally(() => (isDone = true));
    while (!isDone) await scan();
    await work;
    expect(store.needsRewrite).toBe(false);
    for (const near of range(0, 5))
      await expectNearest(store, source, entries, { near, enough: { best: 20, gainMax: 0, isTrial: false } });
  };
  await scanDuringRewrite();
  const { bytes } = store;
  store.close(old);
  await scanDuringRewrite();
  expect(store.bytes).toBeLessThan(0.7 * bytes);
});

test('a key that fits on no page is kept aside, and a store that outgrows the budget gives all back', async () => {
  using arena = new Arena(2 ** 16, () => false);
  const store = new CodeStore(arena);
  const source = store.open(codebookOf('a', 100))!;
  const long = 'k'.repeat(20_000);
  await store.add(
    source,
    pack(source, [0], () => long),
  );
  expect([...source.longKeys]).toEqual([long]);
  await expect(store.add(source, pack(source, range(0, 200)))).rejects.toThrow(ArenaFull);
  expect(await nearest(store, source, { near: 0 })).toBeNull();
  expect(arena.usedBytes).toBe(0);
});

test('the records of a key are not those of another key with the same hash', async () => {
  using arena = new Arena(2 ** 16, () => false);
  using store = new CodeStore(arena);
  const source = store.open(codebookOf('a', 2))!;
  const keys = ['costarring', 'liquid', 'liquid'];
  expect(new Set(await hashesOf(Buffer.from(`${keys.join('\0')}\0`))).size).toBe(1);
  await store.add(
    source,
    pack(source, [0, 1, 2], (entry) => keys[entry]!),
  );
  const recordsOf = (key: string): number => {
    let count = 0;
    store.forRecordsOf(Buffer.from(key), { start: 0, end: key.length }, () => (count += 1));
    return count;
  };
  expect(['costarring', 'liquid', 'solid'].map(recordsOf)).toEqual([1, 2, 0]);
});
