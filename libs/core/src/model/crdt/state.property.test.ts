/**
 * Checks the laws of merging CRDT states with their causal context, on states that nodes can reach. Also compares the
 * values of these states with a naive model.
 */
import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { covers, includes, type Clock } from '../clocks/clock.ts';
import type { NodeNumber } from '../clocks/dot.ts';
import { modelValues } from './history-model.testing.ts';
import { CrdtHistory, historyFields, mergeNodes, type CrdtStep, type NodeState } from './history.testing.ts';
import type { Operation } from './operation.ts';
import { fold, foldable } from './fold.ts';
import { dotOf, incarnationsOf, sameCrdt, uncovered } from './state.ts';
import { valuesOf } from './values.ts';
import { histories } from '#testing/variables.ts';

const nodes = 3;
const node = fc.nat({ max: nodes - 1 });
const element = fc.constantFrom('a', 'b', 1);
const amount = fc.integer({ min: 1, max: 9 });
const operations: fc.Arbitrary<Record<string, Operation>> = fc.oneof(
  amount.map((increment) => ({ likes: { increment } })),
  amount.map((increment) => ({ stock: { increment } })),
  amount.map((decrement) => ({ stock: { decrement } })),
  element.map((add) => ({ tags: { add } })),
  element.map((remove) => ({ tags: { remove } })),
  fc.nat({ max: 1000 }).map((set) => ({ title: { set } })),
  fc.tuple(amount, element).map(([increment, add]) => ({ likes: { increment }, tags: { add } })),
);
// Wall clocks are arbitrary: any node may be ahead or behind at any time.
const hlc = fc.bigInt({ min: 1n, max: 6n });
const step: fc.Arbitrary<CrdtStep> = fc.oneof(
  {
    weight: 8,
    arbitrary: fc.record({
      kind: fc.constant('operate' as const),
      node,
      operations,
      hlc,
      request: fc.constant(null),
    }),
  },
  {
    weight: 4,
    arbitrary: fc.record({
      kind: fc.constant('operate' as const),
      node,
      operations: fc.constant(null),
      hlc,
      request: fc.nat({ max: 3 }),
    }),
  },
  { weight: 2, arbitrary: fc.record({ kind: fc.constant('insert' as const), node }) },
  { weight: 12, arbitrary: fc.record({ kind: fc.constant('merge' as const), from: node, to: node }) },
  { weight: 4, arbitrary: fc.record({ kind: fc.constant('fold' as const), node }) },
);
/** Each node sends its state to the next one, twice around the ring. Afterwards all nodes have seen everything. */
const spread: readonly CrdtStep[] = Array.from({ length: 2 * nodes }, (_, at) => ({
  kind: 'merge',
  from: at % nodes,
  to: (at + 1) % nodes,
}));
const steps = fc.oneof(
  { weight: 20, arbitrary: step.map((single): readonly CrdtStep[] => [single]) },
  { weight: 1, arbitrary: fc.constant(spread) },
);
const history = fc.array(steps, { minLength: 4, maxLength: 60, size: 'max' }).map((list) => {
  const played = new CrdtHistory(nodes);
  for (const nextStep of list.flat()) played.play(nextStep);
  return played;
});
const pick = fc.nat({ max: 1_000_000 });
const triple = fc.tuple(history, pick, pick, pick).map(([played, ...picks]) => {
  const [a, b, c] = picks.map((at) => played.states[at % played.states.length]!);
  return { played, a: a!, b: b!, c: c! };
});
const runs = { numRuns: histories(300) };

const expectSame = (a: NodeState, b: NodeState) => {
  expect(a.crdt).toEqual(b.crdt);
  expect(sameCrdt(a.crdt, b.crdt)).toBe(true);
};
const merge = mergeNodes;

describe('on states that nodes reach', () => {
  test('merging is commutative', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b }) => expectSame(merge(a, b), merge(b, a))),
      runs,
    );
  });

  test('merging is associative', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b, c }) => expectSame(merge(merge(a, b), c), merge(a, merge(b, c)))),
      runs,
    );
  });

  test('merging is idempotent, and what is merged in stays in: states only grow', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b, c }) => {
        expectSame(merge(a, { ...a, crdt: structuredClone(a.crdt) }), a);
        const both = merge(a, b);
        expectSame(merge(both, a), both);
        expectSame(merge(both, b), both);
        // A merge that adds nothing must return the same object, because callers detect that case by identity.
        for (const state of [a, b])
          expect(merge(both, { ...state, crdt: structuredClone(state.crdt) }).crdt).toBe(both.crdt);
        const all = merge(both, c);
        expectSame(merge(all, merge(b, c)), all);
      }),
      runs,
    );
  });

  test('a state shows what the model makes of all the events it has seen', async () => {
    let folds = 0;
    let shared = 0;
    await fc.assert(
      fc.property(triple, ({ played, a, b, c }) => {
        for (const state of [a, merge(a, b), merge(merge(a, b), c), played.current.reduce(merge)])
          expect(valuesOf(state.crdt, historyFields)).toEqual(modelValues(played, state.events));
        folds += played.folded.size;
        shared += Object.keys(incarnationsOf(played.current.reduce(merge).crdt)).length > 1 ? 1 : 0;
      }),
      { numRuns: histories(1000) },
    );
    // The test proves little unless enough histories have folded requests, and several incarnations of the row.
    expect(folds).toBeGreaterThan(histories(120));
    expect(shared).toBeGreaterThan(histories(120));
  });

  test('once all is merged everywhere, every node can fold the rest of its requests, and nothing changes', async () => {
    await fc.assert(
      fc.property(history, (played) => {
        const all = played.current.reduce(merge);
        const before = valuesOf(all.crdt, historyFields);
        for (const nextStep of spread) played.play(nextStep);
        for (let at = 0; at < nodes; at += 1) played.play({ kind: 'fold', node: at });
        const after = played.current.reduce(merge);
        expect(foldable(incarnationsOf(after.crdt))).toEqual([]);
        expect(valuesOf(after.crdt, historyFields)).toEqual(before);
      }),
      runs,
    );
  });

  test('a state holds nothing empty, and no dot that its context does not cover', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b }) => {
        const { crdt, seen } = merge(a, b);
        const incarnations = incarnationsOf(crdt);
        expect(
          JSON.stringify(Object.values(incarnations).map((incarnation) => Object.values(incarnation))),
        ).not.toMatch(/\{\}/);
        for (const [dot, { ops = {}, f = {}, k = {} }] of Object.entries(incarnations)) {
          expect(dot === '0.0' || covers(seen, dotOf(dot))).toBe(true);
          expect(includes(seen, ops)).toBe(true);
          for (const dots of [
            ...Object.values(f['tags']?.s ?? {}),
            ...Object.values(k).map((request) => request.at),
          ])
            expect(includes(seen, dots)).toBe(true);
        }
        expect(crdt === null || JSON.stringify(crdt) !== '{"0.0":{}}').toBe(true);
      }),
      runs,
    );
  });

  test('the operations that a clock does not cover are found, the last of each origin', async () => {
    await fc.assert(
      fc.property(triple, ({ played, a, b }) => {
        const incarnations = incarnationsOf(a.crdt);
        const expected: Record<string, number> = {};
        for (const { id, dot, what } of played.events) {
          if (
            what.kind === 'operate' &&
            a.events.has(id) &&
            !b.events.has(id) &&
            incarnations[what.incarnation] !== undefined
          )
            expected[dot.origin] = Math.max(expected[dot.origin] ?? 0, dot.counter);
        }
        const found: Clock = Object.fromEntries(
          uncovered(a.crdt, b.seen).map(({ origin, counter }) => [origin, counter]),
        );
        expect(found).toEqual(expected);
      }),
      runs,
    );
  });
});

test('folding leaves alone what is not stable, not its own, or in two incarnations', () => {
  const request = '0190b2a4-0000-7000-8000-000000000001';
  const k = { [request]: { at: { 1: 4, 2: 9 }, d: { likes: 2 } } };
  const all = { fields: historyFields, me: 1 as NodeNumber, stable: () => true };
  const state = { '1.1': { k } };
  expect(fold({ ...all, state })).toEqual({ '1.1': { f: { likes: { g: { 1: 2 } } } } });
  expect(fold({ ...all, state, stable: () => false })).toBe(state);
  expect(fold({ ...all, state, me: 2 as NodeNumber })).toBe(state);
  expect(fold({ ...all, state, fields: {} })).toBe(state);
  const two = { '1.1': { k }, '2.2': { k: { [request]: { at: { 3: 1 }, d: { likes: 2 } } } } };
  expect(fold({ ...all, state: two })).toBe(two);
  const full = { '1.1': { k, f: { likes: { g: { 1: Number.MAX_SAFE_INTEGER } } } } };
  expect(fold({ ...all, state: full })).toBe(full);
  expect(fold({ ...all, state: null })).toBe(null);
});
