/**
 * The laws of the merge. They hold for reachable states: those that nodes get into by writing (local-write.ts) and by
 * merging what others wrote. With repeated requests they hold only when all writes of these requests are known (see
 * merge.ts), so the tests merge with the full set of requests. The last tests use arbitrary states that only satisfy
 * the invariants of merge.ts, and check that a merge preserves the invariants.
 */
import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { covers, includes, join, type Clock } from '../clocks/clock.ts';
import type { Operations } from '../crdt/operation.ts';
import { play, requestsOf, type HistoryStep, type Row } from './key-history.testing.ts';
import {
  absentState,
  deltaState,
  isOperation,
  mergeStates,
  noRequests,
  versionsOf,
  type KeyState,
  type KnownRequests,
  type Stamped,
} from './merge.ts';
import { compareVersions, type Epoch, type Version } from './version.ts';
import { dotText, sameDot, type HlcValue, type NodeNumber } from '../clocks/dot.ts';
import { histories } from '#testing/variables.ts';
import { hlcMs } from '../clocks/hlc.ts';

const nodes = 4;
const node = fc.nat({ max: nodes - 1 });
const stepOf = (requests: fc.Arbitrary<number | null>): fc.Arbitrary<HistoryStep> =>
  fc.oneof(
    // Wall clocks are arbitrary: any node may be ahead or behind at any time.
    {
      weight: 3,
      arbitrary: fc.record({
        kind: fc.constant('write' as const),
        node,
        nowMs: fc.nat({ max: 6 }),
        deleted: fc.boolean(),
        request: requests,
      }),
    },
    { weight: 5, arbitrary: fc.record({ kind: fc.constant('deliver' as const), from: node, to: node }) },
    { weight: 1, arbitrary: fc.record({ kind: fc.constant('whole' as const), from: node, to: node }) },
  );
const operation: fc.Arbitrary<Operations> = fc.oneof(
  fc.constantFrom<Operations>({ count: { increment: 1 } }, { count: { decrement: 1 } }),
  fc
    .constantFrom('x', 'y')
    .chain((tag) => fc.constantFrom<Operations>({ tags: { add: tag } }, { tags: { remove: tag } })),
  fc.nat({ max: 9 }).map((value): Operations => ({ title: { set: value } })),
);
const operationStep: fc.Arbitrary<HistoryStep> = fc.record({
  kind: fc.constant('operate' as const),
  node,
  nowMs: fc.nat({ max: 6 }),
  operations: operation,
});
const stepsOf = (requests: fc.Arbitrary<number | null>, ...more: fc.Arbitrary<HistoryStep>[]) =>
  fc.array(
    fc.oneof(
      { weight: 9, arbitrary: stepOf(requests) },
      ...more.map((arbitrary) => ({ weight: 3, arbitrary })),
    ),
    {
      minLength: 4,
      maxLength: 60,
    },
  );
const plainSteps = stepsOf(fc.constant(null));
const requestSteps = stepsOf(fc.option(fc.nat({ max: 2 }), { nil: null }));
const operationSteps = stepsOf(fc.constant(null), operationStep);
const derivedStep: fc.Arbitrary<HistoryStep> = fc.record({ kind: fc.constant('derive' as const), node });
const pick = fc.nat({ max: 1_000_000 });
const runs = { numRuns: histories(400) };

/** A state as one comparable value. */
const shown = (state: KeyState<Row>) => ({
  winner: state.winner === null ? null : [dotText(state.winner.version.dot), state.winner.row],
  crdt: state.winner?.version.crdt ?? null,
  seen: state.seen,
  // The row of an undone operation is not compared. It comes from the node that found the conflict, so it may differ.
  losers: Object.fromEntries(
    state.losers.map((loser) => [
      dotText(loser.version.dot),
      isOperation(loser.version) ? 'an operation' : loser.row,
    ]),
  ),
});
const expectSame = (a: KeyState<Row>, b: KeyState<Row>) => expect(shown(a)).toEqual(shown(b));

function expectInvariants(state: KeyState<Row>): void {
  const versions = versionsOf(state)
    .map((stamped) => stamped.version)
    .filter((version) => !isOperation(version));
  for (const version of versions) {
    expect(includes(state.seen, version.clock)).toBe(true);
    expect(covers(version.clock, version.dot)).toBe(true);
    for (const other of versions) if (other !== version) expect(covers(other.clock, version.dot)).toBe(false);
    if (state.winner!.version !== version)
      expect(compareVersions(state.winner!.version, version)).toBeGreaterThan(0);
  }
  expect(state.winner === null).toBe(versions.length === 0);
}

test('each operation on a CRDT field is in a living row, was seen by a write, or is in a record', async () => {
  let lost = 0;
  await fc.assert(
    fc.property(operationSteps, (list) => {
      const history = play(nodes, list);
      const end = history.published.reduce((state, next) => mergeStates(state, next), absentState);
      for (const { dot } of history.operations) {
        const seenBy = versionsOf(end).some(
          ({ version }) => !isOperation(version) && covers(version.clock, dot),
        );
        const reaches = (ops: Clock | undefined): boolean =>
          (ops?.[dot.origin as number] ?? 0) >= dot.counter;
        const counted =
          !end.winner!.version.deleted &&
          Object.values(end.winner!.version.crdt!).some(({ ops }) => reaches(ops));
        const recorded = end.losers.some(
          ({ version }) =>
            isOperation(version) && version.dot.origin === dot.origin && version.dot.counter >= dot.counter,
        );
        expect(seenBy || counted || recorded).toBe(true);
        if (!seenBy && !counted) lost += 1;
      }
    }),
    runs,
  );
  expect(lost).toBeGreaterThan(0);
});

describe.each([
  ['without requests', plainSteps],
  ['with repeated requests', requestSteps],
  ['with operations on CRDT fields', operationSteps],
])('on reachable states %s', (_name, steps) => {
  /** Three states or deltas of one history, each as it is once all requests are known. */
  const triple = fc.tuple(steps, pick, pick, pick).map(([list, ...picks]) => {
    const history = play(nodes, list);
    const all = [...history.states, ...history.published];
    const chosen = picks.map((at) => mergeStates(all[at % all.length]!, absentState, history.requests));
    return { a: chosen[0]!, b: chosen[1]!, c: chosen[2]!, requests: history.requests, all };
  });

  test('merging is commutative', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b, requests }) =>
        expectSame(mergeStates(a, b, requests), mergeStates(b, a, requests)),
      ),
      runs,
    );
  });

  test('merging is associative', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b, c, requests }) =>
        expectSame(
          mergeStates(mergeStates(a, b, requests), c, requests),
          mergeStates(a, mergeStates(b, c, requests), requests),
        ),
      ),
      runs,
    );
  });

  test('merging is idempotent, and merging in again what is already in changes nothing', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b, requests }) => {
        expectSame(mergeStates(a, a, requests), a);
        const both = mergeStates(a, b, requests);
        expectSame(mergeStates(both, a, requests), both);
        expectSame(mergeStates(both, b, requests), both);
      }),
      runs,
    );
  });

  test('merging only goes forward: what was seen or gone stays so, and the winner only grows', async () => {
    await fc.assert(
      fc.property(triple, ({ a, b, requests }) => {
        const both = mergeStates(a, b, requests);
        expect(includes(both.seen, a.seen)).toBe(true);
        for (const stamped of versionsOf(both).filter(({ version }) => !isOperation(version)))
          if (covers(a.seen, stamped.version.dot))
            expect(versionsOf(a).some((other) => sameDot(other.version.dot, stamped.version.dot))).toBe(true);
        if (a.winner !== null)
          expect(compareVersions(both.winner!.version, a.winner.version)).toBeGreaterThanOrEqual(0);
      }),
      runs,
    );
  });

  test('every state keeps the invariants, and its winner is the greatest write ever merged into it', async () => {
    await fc.assert(
      fc.property(steps, (list) => {
        const history = play(nodes, list);
        for (const state of history.states) {
          expectInvariants(state);
          // If `seen` covers a write, the winner is that write or a greater one.
          for (const write of history.writes)
            if (covers(state.seen, write.version.dot))
              expect(compareVersions(state.winner!.version, write.version)).toBeGreaterThanOrEqual(0);
        }
      }),
      runs,
    );
  });

  test('a local write dominates all that its node had seen, whatever the wall clocks say', async () => {
    await fc.assert(
      fc.property(steps, (list) => {
        const history = play(nodes, list);
        for (const { old, write } of history.replaced) {
          expect(includes(write.clock, old.seen)).toBe(true);
          for (const stamped of versionsOf(old))
            expect(compareVersions(write, stamped.version)).toBeGreaterThan(0);
          for (const state of history.states) {
            if (!covers(state.seen, write.dot)) continue;
            for (const stamped of versionsOf(state))
              expect(covers(old.seen, stamped.version.dot)).toBe(false);
          }
        }
      }),
      runs,
    );
  });

  test('all orders of all writes end in one state', async () => {
    await fc.assert(
      fc.property(steps, fc.iterator(pick), (list, order) => {
        const history = play(nodes, list);
        const shuffled = [...history.writes, ...history.writes]
          .map((write) => ({ write, at: order.next().value! }))
          .sort((x, y) => x.at - y.at);
        const fold = (writes: readonly Stamped<Row>[], requests: KnownRequests) =>
          writes.reduce<KeyState<Row>>(
            (state, write) => mergeStates(state, deltaState(write), requests),
            absentState,
          );
        expectSame(
          fold(
            shuffled.map(({ write }) => write),
            history.requests,
          ),
          fold(history.writes, history.requests),
        );
        // Without remembered requests, the winner and `seen` are the same.
        const forgetful = fold(
          shuffled.map(({ write }) => write),
          noRequests,
        );
        expect(shown(forgetful).winner).toEqual(shown(fold(history.writes, history.requests)).winner);
        expect(shown(forgetful).seen).toEqual(shown(fold(history.writes, history.requests)).seen);
      }),
      runs,
    );
  });
});

describe('derived writes', () => {
  const steps = stepsOf(fc.constant(null), derivedStep);
  const endOf = (states: readonly KeyState<Row>[]): KeyState<Row> =>
    states.reduce((state, next) => mergeStates(state, next), absentState);
  const rowsOf = (state: KeyState<Row>): Row[] => [...new Set(versionsOf(state).map(({ row }) => row))];

  /** Random histories rarely get here: node 0 has lost, but its loser is the embedding that node 1 has added. */
  const embeddedLoser: HistoryStep[] = [
    { kind: 'write', node: 0, nowMs: 1, deleted: false, request: null },
    { kind: 'write', node: 2, nowMs: 2, deleted: false, request: null },
    { kind: 'deliver', from: 0, to: 1 },
    { kind: 'derive', node: 1 },
    { kind: 'deliver', from: 1, to: 0 },
    { kind: 'deliver', from: 2, to: 0 },
    { kind: 'derive', node: 0 },
  ];

  test('leave the winner and the open conflicts that the writes of users have among themselves', async () => {
    await fc.assert(
      fc.property(steps, (list) => {
        const { published, writes } = play(nodes, list);
        const isOpen = (write: Stamped<Row>): boolean =>
          writes.every((other) => other === write || !covers(other.version.clock, write.version.dot));
        const open = writes.filter(isOpen).toSorted((a, b) => compareVersions(b.version, a.version));
        const end = endOf(published);
        expect(rowsOf(end).toSorted()).toEqual(open.map(({ row }) => row).toSorted());
        // Any write of the latest millisecond may win, so only the milliseconds are compared.
        const winner = open.find(({ row }) => row === end.winner?.row);
        expect(winner && hlcMs(winner.version.hlc)).toBe(open[0] && hlcMs(open[0].version.hlc));
      }),
      { ...runs, examples: [[embeddedLoser]] },
    );
  });

  test('end in one state in every order', async () => {
    await fc.assert(
      fc.property(steps, fc.iterator(pick), (list, order) => {
        const { published } = play(nodes, list);
        const shuffled = [...published, ...published]
          .map((state) => ({ state, at: order.next().value! }))
          .sort((x, y) => x.at - y.at);
        expectSame(endOf(shuffled.map(({ state }) => state)), endOf(published));
      }),
      runs,
    );
  });
});

test('one writer never has a conflict, even when others merge its writes in any order', async () => {
  await fc.assert(
    fc.property(plainSteps, fc.iterator(pick), (list, order) => {
      const single = list.map((step) => (step.kind === 'write' ? { ...step, node: 0 } : step));
      const history = play(nodes, single);
      for (const state of history.states) expect(state.losers).toEqual([]);
      const shuffled = history.writes
        .map((write) => ({ write, at: order.next().value! }))
        .sort((x, y) => x.at - y.at);
      let state: KeyState<Row> = absentState;
      for (const { write } of shuffled) {
        state = mergeStates(state, deltaState(write));
        expect(state.losers).toEqual([]);
      }
    }),
    runs,
  );
});

describe('on states that merely keep the invariants', () => {
  /**
   * Random versions with unrelated clocks, which a real cluster may never produce. As in a real cluster, the dot of a
   * version determines its row and its clock.
   */
  const universeOf = (request: fc.Arbitrary<number | null>) =>
    fc
      .array(
        fc.record({
          hlc: fc.nat({ max: 5 }),
          epoch: fc.nat({ max: 1 }),
          clock: fc.array(fc.nat({ max: 3 }), { minLength: 3, maxLength: 3 }),
          request,
        }),
        { minLength: 1, maxLength: 9 },
      )
      .map((list) =>
        list.map((drawn, at): Stamped<Row> => {
          const dot = { origin: ((at % 3) + 1) as NodeNumber, counter: Math.floor(at / 3) + 1 };
          const clock: Clock = {
            ...Object.fromEntries(
              drawn.clock.map((counter, index) => [index + 1, counter]).filter(([, counter]) => counter! > 0),
            ),
            [dot.origin]: dot.counter,
          };
          const version: Version = {
            epoch: BigInt(drawn.epoch) as Epoch,
            hlc: BigInt(drawn.hlc) as HlcValue,
            dot,
            clock,
            deleted: false,
            request: drawn.request === null ? null : `request ${drawn.request}`,
            crdt: null,
          };
          return { version, row: dotText(dot) };
        }),
      );

  /** Builds a state from versions that do not cover one another. Its `seen` covers their clocks and `extra`. */
  const stateOf = (
    versions: readonly Stamped<Row>[],
    choice: readonly number[],
    extra: Clock,
  ): KeyState<Row> => {
    const chosen: Stamped<Row>[] = [];
    for (const at of choice) {
      const candidate = versions[at % versions.length]!;
      if (
        chosen.every(
          (other) =>
            other !== candidate &&
            !covers(other.version.clock, candidate.version.dot) &&
            !covers(candidate.version.clock, other.version.dot),
        )
      )
        chosen.push(candidate);
    }
    chosen.sort((x, y) => compareVersions(y.version, x.version));
    return {
      winner: chosen[0] ?? null,
      losers: chosen.slice(1),
      seen: chosen.reduce((seen, stamped) => join(seen, stamped.version.clock), extra),
    };
  };
  const extra = fc.dictionary(fc.constantFrom('1', '2', '3'), fc.integer({ min: 1, max: 3 }), {
    noNullPrototype: true,
  });
  const choice = fc.array(fc.nat({ max: 20 }), { minLength: 1, maxLength: 6 });
  const tripleOf = (request: fc.Arbitrary<number | null>) =>
    fc
      .tuple(universeOf(request), choice, choice, choice, extra, extra, extra)
      .map(([versions, x, y, z, ...extras]) => ({
        a: stateOf(versions, x, extras[0]),
        b: stateOf(versions, y, extras[1]),
        c: stateOf(versions, z, extras[2]),
        requests: requestsOf(versions.map((stamped) => stamped.version)),
      }));

  /** Two arbitrary states may each claim that the versions of the other are gone. The merge then throws an error. */
  const attempt = (merge: () => KeyState<Row>): KeyState<Row> | 'contradiction' => {
    try {
      return merge();
    } catch (error) {
      expect(error).toMatchObject({ code: 'invariant_broken' });
      return 'contradiction';
    }
  };

  test('merging keeps the invariants, or refuses to go on', async () => {
    await fc.assert(
      fc.property(tripleOf(fc.option(fc.nat({ max: 1 }), { nil: null })), ({ a, b, requests }) => {
        const both = attempt(() => mergeStates(a, b, requests));
        if (both !== 'contradiction') expectInvariants(both);
      }),
      { numRuns: histories(2000) },
    );
  });

  test('without requests, merging is commutative, associative and idempotent wherever it goes on', async () => {
    let compared = 0;
    await fc.assert(
      fc.property(tripleOf(fc.constant(null)), ({ a, b, c }) => {
        expectSame(mergeStates(a, a), mergeStates(mergeStates(a, a), a));
        const ab = attempt(() => mergeStates(a, b));
        const ba = attempt(() => mergeStates(b, a));
        const bc = attempt(() => mergeStates(b, c));
        if (ab === 'contradiction' || ba === 'contradiction') return expect(ab).toBe(ba);
        expect(shown(ab).winner).toEqual(shown(ba).winner);
        if (bc === 'contradiction') return;
        const left = attempt(() => mergeStates(ab, c));
        const right = attempt(() => mergeStates(a, bc));
        if (left === 'contradiction' || right === 'contradiction') return expect(left).toBe(right);
        compared += 1;
        expect(shown(left).winner).toEqual(shown(right).winner);
        expect(shown(left).seen).toEqual(shown(right).seen);
      }),
      { numRuns: histories(2000) },
    );
    expect(compared).toBeGreaterThan(histories(500));
  });
});
