/**
 * Measures how many operations on CRDT fields one process can execute per second, each with a merge into the state of
 * another node, without Postgres. Apply does one merge for each change of such a key. The whole state is sent each
 * time, so the cost depends on its size.
 *
 * After a build, run: node dist/bench/crdt-merge.bench.js
 */
import { applyOperations } from '#core/model/crdt/apply-operations.ts';
import type { CrdtFields } from '#core/model/crdt/field.ts';
import type { Operations } from '#core/model/crdt/operation.ts';
import { mergeCrdt, type CrdtState, type SeenCrdt } from '#core/model/crdt/state.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';
import { finish, median, show, title, whole } from './setup/figures.ts';

const fields: CrdtFields = { likes: 'g-counter', stock: 'pn-counter', title: 'lww-register', tags: 'or-set' };
const rounds = 15;
const operationsPerRound = 2_000;

const requestId = (at: number): string => `0190b2a4-0000-7000-8000-${String(at).padStart(12, '0')}`;

interface Shape {
  readonly operations: (at: number) => Operations;
  readonly request?: (at: number) => string;
  /** The state that both nodes have at the start. */
  readonly state: CrdtState;
}

const three = (counter: number) => ({ 1: counter, 2: counter, 3: counter });
const incarnation = {
  '1.1': { ops: three(100), f: { likes: { g: three(50) }, stock: { p: { 1: [5, 2], 2: [1, 1] } } } },
} as const;
const withElements = (count: number): CrdtState => ({
  '1.1': {
    ...incarnation['1.1'],
    f: {
      ...incarnation['1.1'].f,
      tags: {
        s: Object.fromEntries(
          Array.from({ length: count }, (_, at) => [`"tag ${at}"`, { [1 + (at % 3)]: at + 2 }]),
        ),
      },
    },
  },
});
const withRequests = (count: number): CrdtState => ({
  '1.1': {
    ...incarnation['1.1'],
    k: Object.fromEntries(
      Array.from({ length: count }, (_, at) => [requestId(at), { at: { 2: at + 2 }, d: { likes: 1 } }]),
    ),
  },
});

const increment = { likes: { increment: 1 } };
const shapes: Readonly<Record<string, Shape>> = {
  increment: { state: incarnation, operations: () => increment },
  'four fields at once': {
    state: withElements(10),
    operations: (at) => ({
      ...increment,
      stock: { decrement: 1 },
      title: { set: `title ${at}` },
      tags: { add: `tag ${at % 10}` },
    }),
  },
  'add, 100 elements': {
    state: withElements(100),
    operations: (at) => ({ tags: { add: `tag ${at % 100}` } }),
  },
  'increment, 100 requests to fold': {
    state: withRequests(100),
    operations: () => increment,
    request: (at) => requestId(1_000 + at),
  },
  'increment, 1,000 requests to fold': {
    state: withRequests(1_000),
    operations: () => increment,
    request: (at) => requestId(10_000 + at),
  },
};

/** Uses the results, so that the optimizer cannot remove the work. */
let merged = 0;

/**
 * One node executes operations, and the other merges the state after each. After twenty operations both start again
 * from the initial state, so that the size of the state stays the same.
 */
function round({ state, operations, request }: Shape, count: number): number {
  const seen = three(20_000);
  let nanoseconds = 0n;
  for (let first = 0; first < count; first += 20) {
    let here: SeenCrdt = { crdt: state, seen };
    let there: SeenCrdt = { crdt: structuredClone(state), seen };
    const start = process.hrtime.bigint();
    for (let at = first; at < first + 20; at += 1) {
      const counter = 20_001 + at;
      const applied = applyOperations({
        state: here.crdt,
        fields,
        operations: operations(at),
        dot: { origin: 1 as NodeNumber, counter },
        hlc: BigInt(counter) as HlcValue,
        request: request?.(at) ?? null,
      });
      if (!applied.ok) throw new Error(applied.problem.detail);
      here = { crdt: applied.state, seen: { ...seen, 1: counter } };
      there = { crdt: mergeCrdt(there, here), seen: here.seen };
    }
    nanoseconds += process.hrtime.bigint() - start;
    merged += there.crdt === null ? 0 : 1;
  }
  return Number(nanoseconds) / 1e9;
}

title('operations on CRDT fields, each with a merge');
for (const [name, shape] of Object.entries(shapes)) {
  const count = shape.request === undefined ? operationsPerRound : operationsPerRound / 10;
  const rate = count / median(Array.from({ length: rounds }, () => round(shape, count)));
  show({ name, value: `${whole(rate)} a second` });
}
if (merged === 0) throw new Error('nothing was merged');
finish();
