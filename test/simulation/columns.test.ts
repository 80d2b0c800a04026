/** Histories of one row of an attached table. Each has the features, writers and faults that its seed draws. */
import { expect, test } from '@jest/globals';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import { askedDraw, askedRuns, isLong, seedOr } from '#testing/variables.ts';
import { draw, notSimulated, parseConfiguration } from '../harness/draw.ts';
import { historyOf } from './columns/history.ts';
import { MergingNode } from './columns/node.ts';
import { explain, MergingWorld } from './columns/world.ts';

const firstSeed = seedOr(1);
const usualRuns = 2000;
const runs = askedRuns ?? (isLong ? 50_000 : usualRuns);

test('all nodes stop merging and are equal, each increment counts once, and nothing is lost in silence', async () => {
  const happened = new Map<string, number>();
  for (let seed = firstSeed; seed < firstSeed + runs; seed++) {
    const drawn = askedDraw ? parseConfiguration(askedDraw) : draw(seed, notSimulated);
    const history = historyOf({ ...drawn, tables: drawn.tables.slice(0, 1) }, seed);
    const world = new MergingWorld(history);
    const [violation] = world.run();
    const report = violation ? [`PGQUORUM_TEST_SEED=${seed}`, ...(await explain(history, violation))] : [];
    expect(report.join('\n')).toBe('');
    for (const [what, count] of Object.entries(world.counts))
      happened.set(what, (happened.get(what) ?? 0) + Math.sign(count));
  }
  if (runs >= usualRuns && !askedDraw)
    expect([...happened].filter(([, histories]) => histories < runs / 20)).toEqual([]);
}, 36_000_000);

const values = { count: '0', left: '', right: '', plain: '', text: '' };

test('increments count on both tries of a repeated insert', () => {
  const first = new MergingNode(1, ['counters']);
  const second = new MergingNode(2, ['counters']);
  for (const node of [first, second]) node.write({ values, request: 'repeated' }, hlcFromMs(1));
  second.apply(first.log[0]!);
  expect(second.open).toEqual([]);
  for (const node of [first, second]) node.write({ values: {}, amount: 1n }, hlcFromMs(2));
  second.apply(first.log[1]!);
  expect(second.row!.count).toBe('2');
});

/** Two nodes run the same patch, and the second wins. The first has an earlier write, which a third embeds. */
function repeatedPatch() {
  const nodes = [1, 2, 3].map((number) => new MergingNode(number, ['embedder']));
  const [first, second, third] = nodes as [MergingNode, MergingNode, MergingNode];
  first.write({ values }, hlcFromMs(1));
  second.apply([first.whole()]);
  first.write({ values: { left: 'earlier' } }, hlcFromMs(2));
  third.apply([first.whole()]);
  third.embed();
  for (const node of [first, second])
    node.write({ values: { right: 'patched' }, request: 'repeated' }, hlcFromMs(3));
  second.apply([first.whole()]);
  return { second, third };
}

test('a node that drops a try of a patch keeps the earlier values in its row', () => {
  expect([...repeatedPatch().second.records.values()]).toMatchObject([
    { kind: 'replaced', row: expect.stringContaining('earlier') },
  ]);
});

test('an embedding is no open conflict if only a dropped try has seen its source', () => {
  const { second, third } = repeatedPatch();
  second.apply(third.log.flat());
  third.apply(second.log.flat());
  expect([second.open, third.open]).toEqual([[], []]);
});

/** Three nodes have a row whose hlc is ahead of their clocks. The first node deletes it, and inserts it again. */
function reinserted() {
  const nodes = [1, 2, 3].map((number) => new MergingNode(number, ['merged']));
  const [first, second, third] = nodes as [MergingNode, MergingNode, MergingNode];
  first.write({ values }, hlcFromMs(10));
  for (const node of [second, third]) node.apply(first.log[0]!);
  first.write({ values: null }, hlcFromMs(1));
  first.write({ values: { ...values, text: 'again' } }, hlcFromMs(1));
  return { log: first.log, second, third };
}

test('an insert wins against a merge of the delete that it has seen', () => {
  const { log, second } = reinserted();
  second.write({ values: {} }, hlcFromMs(20));
  for (const changes of log) second.apply(changes);
  expect(second.row?.text).toBe('again');
});

test('an insert wins against a merge of earlier updates', () => {
  const { log, second, third } = reinserted();
  second.write({ values: { left: 'second' } }, hlcFromMs(1));
  third.write({ values: { right: 'third' } }, hlcFromMs(1));
  third.apply(second.log[0]!);
  third.apply(log.flat());
  expect(third.row?.text).toBe('again');
});
