/**
 * Measures how many keys per second the planning of apply can handle in one process, for the typical kinds of changes,
 * without Postgres. The goal is 300,000 per second for last-writer-wins without conflicts. Then planning takes less
 * than a tenth of what apply needs for a row.
 *
 * After a build, run: node dist/bench/merge-plan.bench.js
 */
import { planKey, type RowSource } from '#core/replication/apply/transaction/plan.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import { writeLocally } from '#core/model/versioning/local-write.ts';
import { absentState, deltaState, noRequests, type KeyState } from '#core/model/versioning/merge.ts';
import { noHorizon } from '#core/model/versioning/purge.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { finish, median, show, title, whole } from './setup/figures.ts';

const keys = 20_000;
const rounds = 15;
const goalRate = 300_000;

interface Case {
  readonly local: KeyState<RowSource>;
  readonly incoming: readonly KeyState<RowSource>[];
}

const write = (
  state: KeyState<RowSource>,
  options: { readonly node: number; readonly ms: number; readonly drawn: number; readonly request?: string },
): KeyState<RowSource> =>
  writeLocally<RowSource>(state, {
    node: options.node as NodeNumber,
    now: hlcFromMs(options.ms),
    drawn: options.drawn,
    deleted: false,
    row: { kind: 'incoming', at: 0 },
    request: options.request ?? null,
    purgeHorizon: noHorizon,
  }).state;
const delta = (state: KeyState<RowSource>): KeyState<RowSource> => deltaState(state.winner!);

const first = (at: number) => write(absentState, { node: 1, ms: 1000 + at, drawn: at + 1 });
/** A key that three nodes have written one after the other, as in a busy collection. */
const busy = (at: number) =>
  write(write(first(at), { node: 2, ms: 2000 + at, drawn: at + 1 }), {
    node: 3,
    ms: 3000 + at,
    drawn: at + 1,
  });

/** A key that each of 64 nodes has written. */
const crowded = (at: number): KeyState<RowSource> => {
  let state = first(at);
  for (let node = 2; node <= 64; node += 1) state = write(state, { node, ms: 2000 + at, drawn: at + 1 });
  return state;
};

const shapes: Readonly<Record<string, (at: number) => Case>> = {
  'first write of a key': (at) => ({ local: absentState, incoming: [delta(first(at))] }),
  'clean overwrite': (at) => ({
    local: busy(at),
    incoming: [delta(write(busy(at), { node: 1, ms: 4000 + at, drawn: keys + at }))],
  }),
  'clean overwrite, with requests': (at) => {
    const local = write(busy(at), { node: 2, ms: 3500, drawn: keys + at, request: `a${at}` });
    return {
      local,
      incoming: [delta(write(local, { node: 1, ms: 4000 + at, drawn: keys + at, request: `b${at}` }))],
    };
  },
  'clean overwrite, clocks of 64 nodes': (at) => {
    const local = crowded(at);
    return { local, incoming: [delta(write(local, { node: 1, ms: 4000 + at, drawn: keys + at }))] };
  },
  repetition: (at) => ({ local: busy(at), incoming: [delta(first(at))] }),
  'four writes of a key in a batch': (at) => {
    const writes = [busy(at)];
    for (let more = 0; more < 4; more += 1)
      writes.push(write(writes.at(-1)!, { node: 1, ms: 4000 + more, drawn: keys + 4 * at + more }));
    return { local: writes[0]!, incoming: writes.slice(1).map(delta) };
  },
  'new conflict': (at) => ({
    local: write(busy(at), { node: 2, ms: 3500, drawn: keys + at }),
    incoming: [delta(write(busy(at), { node: 1, ms: 4000 + at, drawn: keys + at }))],
  }),
};

/** Uses the results, so that the optimizer cannot remove the work. */
let written = 0;
function keysPerSecond(cases: readonly Case[]): number {
  const seconds = Array.from({ length: rounds }, () => {
    const start = process.hrtime.bigint();
    for (const { local, incoming } of cases)
      if (planKey(local, incoming, noRequests).winner !== null) written += 1;
    return Number(process.hrtime.bigint() - start) / 1e9;
  });
  return cases.length / median(seconds);
}

title('planning what a change does to a key');
for (const [name, shape] of Object.entries(shapes)) {
  const rate = keysPerSecond(Array.from({ length: keys }, (_, at) => shape(at)));
  const goal = { text: `at least ${whole(goalRate)} keys/s`, met: rate >= goalRate };
  show({ name, value: `${whole(rate)} keys/s`, ...(name === 'clean overwrite' && { goal }) });
}
if (written === 0) throw new Error('nothing was planned');
finish();
