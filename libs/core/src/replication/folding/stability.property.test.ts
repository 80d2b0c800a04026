/**
 * Tests the rule for folding requests into the total of a counter (stability.ts), on histories of one key on several
 * nodes. Nodes publish their states, which arrive late, twice and in any order. Requests are repeated on any node at
 * any time, before and after they were folded. A node must count each request that it has seen exactly once. The tests
 * also show that this fails without either half of the rule, or if folded requests are not remembered.
 */
import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { join, type Clock } from '../../model/clocks/clock.ts';
import { applyOperations } from '../../model/crdt/apply-operations.ts';
import { fold, foldable, lowestOrigin } from '../../model/crdt/fold.ts';
import { incarnationsOf, mergeCrdt, type SeenCrdt } from '../../model/crdt/state.ts';
import { valueOf } from '../../model/crdt/values.ts';
import type { HlcValue, NodeNumber } from '../../model/clocks/dot.ts';
import { hasUnfolded, isCaughtUpWith, isSeenByAll, type Snapshots } from './stability.ts';
import { histories } from '#testing/variables.ts';

const nodes = 3;
const fields = { n: 'pn-counter' } as const;
const requestOf = (n: number): string => `0190b2a4-0000-7000-8000-00000000000${n}`;
/** Each request has its own decimal digit, so a sum shows how often each request was counted. */
const amountOf = (n: number): number => 10 ** n;

type Step =
  | { readonly kind: 'request'; readonly node: number; readonly n: number }
  | { readonly kind: 'publish'; readonly node: number }
  | { readonly kind: 'arrive'; readonly node: number; readonly which: number }
  | { readonly kind: 'snapshot'; readonly node: number; readonly at: number }
  | { readonly kind: 'fold'; readonly node: number };

interface Rule {
  readonly isHeard: typeof isCaughtUpWith;
  readonly isSeenByAll: typeof isSeenByAll;
  readonly remembers: boolean;
}
const rule: Rule = { isHeard: isCaughtUpWith, isSeenByAll, remembers: true };

interface Node extends SeenCrdt {
  readonly remembered: Set<string>;
  readonly snapshots: Map<NodeNumber, Clock>;
}

class Play {
  readonly nodes: Node[] = Array.from({ length: nodes }, () => ({
    crdt: { '0.0': {} },
    seen: {},
    remembered: new Set(),
    snapshots: new Map(),
  }));
  readonly published: SeenCrdt[] = [];
  readonly made = new Set<number>();
  folds = 0;
  readonly #rule: Rule;
  readonly #counters = new Array<number>(nodes).fill(0);

  constructor(used: Rule) {
    this.#rule = used;
  }

  step(step: Step): void {
    const at = step.node;
    const node = this.nodes[at]!;
    if (step.kind === 'request') this.#request(at, step.n);
    else if (step.kind === 'publish') this.published.push({ crdt: node.crdt, seen: node.seen });
    else if (step.kind === 'arrive') {
      if (this.published.length > 0) this.#merge(at, this.published[step.which % this.published.length]!);
    } else if (step.kind === 'snapshot') {
      if (step.at !== at) node.snapshots.set(this.#number(step.at), this.nodes[step.at]!.seen);
    } else this.#fold(at);
  }

  /** Everything arrives everywhere, and all snapshots are taken at once. */
  settle(): void {
    for (let round = 0; round < 2; round += 1)
      for (const at of this.nodes.keys()) for (const from of this.nodes) this.#merge(at, from);
    for (const node of this.nodes.keys())
      for (const at of this.nodes.keys()) this.step({ kind: 'snapshot', node, at });
  }

  value(at: number): number {
    return valueOf(this.nodes[at]!.crdt, 'n', fields.n) as number;
  }

  #number = (at: number): NodeNumber => (at + 1) as NodeNumber;

  #request(at: number, n: number): void {
    const { crdt, remembered } = this.nodes[at]!;
    const request = requestOf(n);
    if (remembered.has(request)) return;
    const applied = applyOperations({
      state: crdt,
      fields,
      operations: { n: { increment: amountOf(n) } },
      dot: { origin: this.#number(at), counter: this.#counters[at]! + 1 },
      hlc: 1n as HlcValue,
      request,
    });
    if (!applied.ok || !applied.changed) return;
    this.made.add(n);
    remembered.add(request);
    this.#write(at, applied.state);
  }

  /** Stores the state as a new write of the node, with a new dot. */
  #write(at: number, crdt: SeenCrdt['crdt']): void {
    this.#counters[at]! += 1;
    const node = this.nodes[at]!;
    this.nodes[at] = { ...node, crdt, seen: { ...node.seen, [this.#number(at)]: this.#counters[at]! } };
  }

  #merge(at: number, from: SeenCrdt): void {
    const node = this.nodes[at]!;
    this.nodes[at] = { ...node, crdt: mergeCrdt(node, from), seen: join(node.seen, from.seen) };
  }

  #fold(at: number): void {
    const { crdt, seen, snapshots } = this.nodes[at]!;
    const me = this.#number(at);
    const used: Snapshots = new Map(snapshots);
    if (used.size < nodes - 1 || !this.#rule.isHeard(seen, used)) return;
    for (const { request, at: dots } of foldable(incarnationsOf(crdt)))
      if (this.#rule.remembers && lowestOrigin(dots) === me && this.#rule.isSeenByAll(dots, used))
        for (const node of this.nodes) node.remembered.add(request);
    const folded = fold({ state: crdt, fields, me, stable: (_, dots) => this.#rule.isSeenByAll(dots, used) });
    snapshots.clear();
    if (folded === crdt) return;
    this.folds += 1;
    this.#write(at, folded);
  }
}

const node = fc.nat({ max: nodes - 1 });
const steps = fc.array(
  fc.oneof(
    {
      weight: 3,
      arbitrary: fc.record({ kind: fc.constant('request' as const), node, n: fc.nat({ max: 4 }) }),
    },
    { weight: 3, arbitrary: fc.record({ kind: fc.constant('publish' as const), node }) },
    {
      weight: 5,
      arbitrary: fc.record({ kind: fc.constant('arrive' as const), node, which: fc.nat({ max: 1000 }) }),
    },
    { weight: 6, arbitrary: fc.record({ kind: fc.constant('snapshot' as const), node, at: node }) },
    { weight: 4, arbitrary: fc.record({ kind: fc.constant('fold' as const), node }) },
  ),
  { maxLength: 80, size: 'max' },
);

function play(list: readonly Step[], used: Rule): Play {
  const played = new Play(used);
  for (const step of list) played.step(step);
  return played;
}

/** Whether each request counts exactly once after all nodes have received everything. */
function isRight(played: Play): boolean {
  played.settle();
  const expected = [...played.made].reduce((sum, n) => sum + amountOf(n), 0);
  return played.nodes.every((_, at) => played.value(at) === expected);
}

test('each request counts once, whatever is repeated where and when, and in the end all are folded', async () => {
  let folds = 0;
  await fc.assert(
    fc.property(steps, (list) => {
      const played = play(list, rule);
      expect(isRight(played)).toBe(true);
      for (let round = 0; round < 2; round += 1) {
        for (let at = 0; at < nodes; at += 1) played.step({ kind: 'fold', node: at });
        played.settle();
      }
      for (const [at, { crdt }] of played.nodes.entries())
        expect(hasUnfolded(crdt, (at + 1) as NodeNumber)).toBe(false);
      for (const n of played.made)
        for (let at = 0; at < nodes; at += 1) played.step({ kind: 'request', node: at, n });
      expect(isRight(played)).toBe(true);
      folds += played.folds;
    }),
    { numRuns: histories(2000) },
  );
  expect(folds).toBeGreaterThan(histories(1000));
});

test('on the way no node shows a request twice', async () => {
  await fc.assert(
    fc.property(steps, (list) => {
      const played = new Play(rule);
      const twice = list.some((step) => {
        played.step(step);
        return played.nodes.some((_, at) => !/^[01]+$/.test(String(played.value(at))));
      });
      expect(twice).toBe(false);
    }),
    { numRuns: histories(1000) },
  );
});

describe('a rule that lacks', () => {
  const all = () => true;
  test.each<[string, Rule]>([
    ['that others have seen the request', { ...rule, isSeenByAll: all }],
    ['that they were heard', { ...rule, isHeard: all }],
    ['that they remember it', { ...rule, remembers: false }],
  ])('%s counts a request twice', async (_name, used) => {
    const checked = fc.assert(
      fc.property(steps, (list) => isRight(play(list, used))),
      // The seed is fixed because few histories make the last case fail. Another seed may need more runs.
      { numRuns: 20_000, seed: 8 },
    );
    await expect(checked).rejects.toThrow('Property failed');
  });
});

describe('snapshots', () => {
  const snapshots = (entries: readonly [number, Clock][]): Snapshots =>
    new Map(entries as [NodeNumber, Clock][]);

  test('are heard when all that the members had seen of their own dots is here', () => {
    const taken = snapshots([
      [2, { 1: 5, 2: 7 }],
      [3, { 1: 5, 3: 9 }],
    ]);
    expect(isCaughtUpWith({ 1: 5, 2: 7, 3: 9 }, taken)).toBe(true);
    expect(isCaughtUpWith({ 1: 5, 2: 6, 3: 9 }, taken)).toBe(false);
    expect(isCaughtUpWith({ 1: 5, 2: 7 }, taken)).toBe(false);
  });

  test('ask of third members nothing that a snapshot of them does not ask, and all of numbers that nobody has', () => {
    expect(
      isCaughtUpWith(
        { 2: 7, 3: 9 },
        snapshots([
          [2, { 2: 7, 3: 12 }],
          [3, { 3: 9 }],
        ]),
      ),
    ).toBe(true);
    expect(isCaughtUpWith({ 2: 7 }, snapshots([[2, { 2: 7, 8: 1 }]]))).toBe(false);
  });

  test('show what all have seen only when each has seen each dot', () => {
    const taken = snapshots([
      [2, { 1: 5, 3: 2 }],
      [3, { 1: 6, 3: 2 }],
    ]);
    expect(isSeenByAll({ 1: 5 }, taken)).toBe(true);
    expect(isSeenByAll({ 1: 6 }, taken)).toBe(false);
    expect(isSeenByAll({ 1: 5, 3: 3 }, taken)).toBe(false);
    expect(isSeenByAll({ 1: 1 }, snapshots([[2, {}]]))).toBe(false);
    expect(isSeenByAll({ 1: 1 }, snapshots([]))).toBe(true);
  });

  test('what a node has to fold is what it is the lowest to have executed, in any incarnation', () => {
    const crdt = {
      '1.1': { k: { [requestOf(1)]: { at: { 2: 4, 3: 1 }, d: { n: 1 } } } },
      '2.2': { k: { [requestOf(1)]: { at: { 3: 4 }, d: { n: 1 } } } },
    };
    expect([1, 2, 3].map((number) => hasUnfolded(crdt, number as NodeNumber))).toEqual([false, true, true]);
    expect(hasUnfolded(null, 1 as NodeNumber)).toBe(false);
  });
});
