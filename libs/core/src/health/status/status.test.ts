import { describe, expect, test } from '@jest/globals';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { edgeSlot } from '../../model/names.ts';
import type { ChangedTable } from '../../tables/changed-table.ts';
import type { ExaminedNode } from '../problems/evidence.ts';
import { findProblems, healthOf } from '../problems/findings.ts';
import { FirstSeen } from '../problems/problem.ts';
import { noTopology } from '../../topology/topology.ts';
import type { NodeFacts } from './report.ts';
import { replicaStatuses } from './replica-status.ts';
import {
  edges,
  nodeStatus,
  notReadyReasons,
  stuckEdges,
  withClockOffsets,
  type Edge,
  type NodeReport,
} from './status.ts';
import { unconfirmed } from '../../membership/identity/identity.ts';

const limits = {
  failureTimeoutMs: 5000,
  lagReadyMaxMs: 1000,
  clockDriftMaxMs: 500,
  walBudgetBytes: 0,
  electionTimeoutMs: 1500,
  transactionInDoubtMaxMs: 30_000,
  lostWritesMax: 10,
  consistencyLevel: 'quorum' as const,
};
const nowMs = 1_000_000;

/** Computes the health, and reduces each problem to its `what`. */
function health(nodes: readonly NodeReport[], found: readonly Edge[], healthLimits: typeof limits) {
  const evidence = { nodes, edges: found, limits: healthLimits };
  const all = healthOf(evidence, new FirstSeen().date(findProblems(evidence), nowMs));
  return { ...all, problems: all.problems.map(({ what }) => what) };
}

const withChanged = (node: NodeReport, changed: ChangedTable): ExaminedNode => ({
  ...node,
  details: {
    isStandby: false,
    watched: [],
    behind: [],
    changedTables: [changed],
    oldestDeadLetter: null,
    withDeadLetters: [],
    differences: [],
    unversionedMs: {},
  },
});

const report = (number: number, facts: Partial<NodeFacts> | null): NodeReport => ({
  name: `n${number}`,
  number,
  zone: 'z',
  problem: null,
  clockOffsetMs: null,
  facts:
    facts === null
      ? null
      : {
          nowMs,
          joining: false,
          leaving: false,
          unwritable: null,
          flushPosition: '1000',
          heartbeatMs: nowMs,
          dot: 100,
          pulses: [],
          sources: [],
          progress: [],
          slots: [1, 2, 3].map((origin) => ({
            name: `slot_${origin}`,
            active: true,
            kept: 0,
          })),
          pauses: [],
          parked: [],
          brokenIndexes: [],
          unversioned: [],
          shards: 1,
          joiningShards: 0,
          leavingShards: 0,
          openConflicts: 0,
          deadLetters: 0,
          limits: null,
          number,
          topology: noTopology,
          identity: null,
          clocks: null,
          ...facts,
        },
});
const wal = (origin: number) => ({
  origin,
  log: 'wal',
  state: 'ready',
  slot: `slot_${origin}`,
  problem: null,
});
const progress = (origin: number, log: string, commitTimeMs: number | null, reached = 1000) => ({
  origin,
  log,
  reached,
  commitTimeMs,
  changes: '1',
});

test.each([
  ['up', {}, 'alive'],
  ['up', null, 'down'],
  ['suspect', {}, 'suspect'],
  ['down', {}, 'suspect'],
  ['down', null, 'down'],
  ['returning', {}, 'returning'],
  ['returning', { heartbeatMs: 0 }, 'suspect'],
  ['returning', { joining: true }, 'joining'],
] as const)('a node that is %s for the leader, and reports %j, is shown as %s', (liveness, facts, status) => {
  expect(nodeStatus({ ...report(1, facts), liveness }, limits)).toBe(status);
});

test('lag is measured by the clock of the origin, which stamped the commits', () => {
  const behind = report(1, {
    nowMs: nowMs + 60_000,
    slots: [{ name: 'slot_1', active: true, kept: 700 }],
  });
  const [toTwo] = edges(
    [behind, report(2, { sources: [wal(1)], progress: [progress(1, 'wal', nowMs + 59_800, 400)] })],
    limits,
    nowMs,
  ).filter((edge) => edge.to === 'n2');
  expect(toTwo).toMatchObject({ ms: 200, bytes: 600, state: 'active' });
});

test('with Kafka a feed that does not run holds up every edge of its origin', () => {
  const kafka = (origin: number) => ({ origin, log: 'kafka', state: 'ready', slot: null, problem: null });
  const feed = {
    origin: 1,
    log: 'capture',
    state: 'ready',
    slot: 'feed',
    problem: 'slot_in_use: by another',
  };
  const reports = [
    report(1, {
      sources: [feed, kafka(2)],
      slots: [{ name: 'feed', active: false, kept: 10 }],
      progress: [progress(2, 'kafka', nowMs)],
    }),
    report(2, { sources: [kafka(1)], progress: [progress(1, 'kafka', nowMs, 990)] }),
  ];
  const found = edges(reports, limits, nowMs);
  expect(found).toMatchObject([
    { from: 'n2', to: 'n1', state: 'active' },
    { from: 'n1', to: 'n2', state: 'down', problem: 'slot_in_use: by another', bytes: 10 },
  ]);
  expect(stuckEdges(reports, found)).toEqual(['n1 to n2: slot_in_use: by another']);
});

test('a node that is down makes its edges down, but not the others unready', () => {
  const both = (number: number, other: number) =>
    report(number, {
      sources: [wal(other), wal(3)],
      progress: [progress(other, 'wal', nowMs), progress(3, 'wal', 0)],
    });
  const reports = [both(1, 2), both(2, 1), report(3, null)];
  const found = edges(reports, limits, nowMs);
  expect(found.filter((edge) => edge.state === 'down')).toHaveLength(4);
  expect(notReadyReasons(reports)).toEqual([]);
  expect(health(reports, found, limits)).toEqual({
    status: 'degraded',
    healthyNodes: 2,
    totalNodes: 3,
    problems: ['node n3 cannot be reached'],
  });
  expect(replicaStatuses(reports, found, nowMs)).toMatchObject([
    { status: 'active', lagMs: 0 },
    { status: 'active' },
    { status: 'down', lagMs: null, lastSync: null },
  ]);
});

test('without a node that can be written nothing is ready', () => {
  const reports = [report(1, { unwritable: 'read_only' }), report(2, null)];
  expect(notReadyReasons(reports)).toEqual(['no node accepts writes']);
  expect(health(reports, [], limits).status).toBe('unavailable');
});

const inResync = { sources: [{ ...wal(2), state: 'resync' }] };
const prepared = { slots: [], unwritable: 'read_only', identity: unconfirmed.prepared } as const;
const gap = ['node n1 has missed changes of node n2'];

test.each([
  ['it lags', { sources: [wal(2)], progress: [progress(2, 'wal', 0)] }, null, []],
  ['its restart is not confirmed', { identity: unconfirmed.alone }, null, []],
  ['it has a gap, but the other has none', inResync, {}, []],
  ['it has a gap, and the other is down', inResync, null, gap],
  ['it has a gap, and the other is read-only', inResync, { unwritable: 'read_only' }, gap],
  ['it has a gap, and the other is joining', inResync, { joining: true }, gap],
  ['its slot is gone, and the other is leaving', { sources: [wal(2)] }, { slots: [], leaving: true }, gap],
  ['the other is prepared for pg_upgrade', { sources: [wal(2)] }, prepared, []],
  ['it was restored, and the other is down', { identity: 'it went back' }, null, ['node n1: it went back']],
] as const)('readiness with a node of which is known: %s', (_, facts, other, reasons) => {
  expect(notReadyReasons([report(1, facts), report(2, other)])).toEqual(reasons);
});

test.each([
  [null, 'down'],
  [{ heartbeatMs: nowMs - 4999 }, 'alive'],
  [{ joining: true }, 'joining'],
  [{ joining: true, heartbeatMs: nowMs - 60_000 }, 'suspect'],
  [{ heartbeatMs: nowMs - 5001 }, 'suspect'],
  [{ heartbeatMs: nowMs + 3_600_000 }, 'suspect'],
  [{ heartbeatMs: null }, 'alive'],
] as const)('a node with %j is %s', (facts, status) => {
  expect(nodeStatus(report(1, facts), limits)).toBe(status);
});

test.each([
  ['idle: the last heartbeat is applied', 950, nowMs - 900, { changes: 0, bytes: 50, ms: 0 }],
  ['a heartbeat behind', 850, nowMs - 1500, { changes: 40, bytes: 150, ms: 1000 }],
  [
    'stuck for longer than the past is kept: at least so many',
    100,
    nowMs - 9_000_000,
    { changes: 90, bytes: 900, ms: 9_000_000 },
  ],
  ['stuck since before the clock was set back', 750, nowMs + 3_600_000, { changes: 90, ms: 5000 }],
] as const)('behind, %s', (_, reached, appliedMs, expected) => {
  const origin = report(1, {
    pulses: [
      [nowMs - 5000, 10, 800],
      [nowMs - 2000, 60, 840],
      [nowMs - 1000, 100, 900],
    ],
  });
  const [toTwo] = edges(
    [origin, report(2, { sources: [wal(1)], progress: [progress(1, 'wal', appliedMs, reached)] })],
    limits,
    nowMs,
  ).filter((edge) => edge.from === 'n1');
  expect(toTwo).toMatchObject(expected);
});

test.each([
  ['a heartbeat is on its way', 300, 850, {}, 0],
  ['a write after the last heartbeat may be applied already', 1500, 950, { dot: 101 }, 0],
  ['a write and the heartbeat after it have not arrived', 300, 850, { dot: 101 }, 300],
  ['a heartbeat is overdue', 2500, 850, {}, 9000],
  ['the heartbeats have ended, and nothing was written', 8000, 950, {}, 0],
  ['the heartbeats have ended, so nobody knows whether a write has arrived', 8000, 950, { dot: 101 }, 9000],
] as const)('the lag of an edge that was idle: %s', (_, beatAgeMs, reached, facts, ms) => {
  const heartbeatMs = nowMs - beatAgeMs;
  const pulses = [
    [nowMs - 9000, 100, 800],
    [heartbeatMs, 'dot' in facts && reached < 900 ? facts.dot : 100, 900],
  ] as const;
  const target = report(2, { sources: [wal(1)], progress: [progress(1, 'wal', nowMs - 9000, reached)] });
  const found = edges([report(1, { heartbeatMs, pulses, ...facts }), target], limits, nowMs);
  expect(found.find(({ from }) => from === 'n1')!.ms).toBe(ms);
});

test('what waits aside is counted beside what has not come yet, and a health problem when it waits for long', () => {
  const waiting = (ageMs: number, pauses: NodeFacts['pauses'] = []) => [
    report(1, { pulses: [[nowMs - 2000, 90, 900]] }),
    report(2, {
      sources: [wal(1)],
      progress: [progress(1, 'wal', nowMs - 500)],
      parked: [{ origin: 1, count: 3, oldestMs: nowMs - ageMs }],
      pauses,
    }),
  ];
  const toTwo = (reports: NodeReport[]) => edges(reports, limits, nowMs).filter((edge) => edge.from === 'n1');
  const long = waiting(2000);
  expect(toTwo(long)).toMatchObject([{ state: 'active', changes: 13, parked: 3, parkedMs: 2000 }]);
  const problems = (reports: NodeReport[]) => health(reports, toTwo(reports), limits).problems;
  expect(problems(long)).toEqual(['n1 to n2: 3 changes are parked, the oldest for 2000 ms']);
  expect(problems(waiting(900))).toEqual([]);
  const paused = waiting(2000, [
    { origin: 1, collection: 'docs', code: 'schema_drift', reason: 'no column x' },
  ]);
  expect(problems(paused)).toEqual(['n1 to n2: collection docs is paused: schema_drift: no column x']);
});

test('a paused collection does not hide that the edge does not move', () => {
  const reports = [
    report(1, {}),
    report(2, {
      sources: [wal(1)],
      progress: [progress(1, 'wal', nowMs - 5000)],
      pauses: [{ origin: 1, collection: 'docs', code: 'schema_drift', reason: 'no column x' }],
    }),
  ];
  const [toTwo] = edges(reports, limits, nowMs).filter((edge) => edge.from === 'n1');
  expect(toTwo).toMatchObject({ state: 'lagging' });
  expect(stuckEdges(reports, [toTwo!])).toEqual([
    'n1 to n2: collection docs is paused: schema_drift: no column x',
  ]);
});

test.each([
  [{ sources: [{ ...wal(1), state: 'creating' }] }, 'joining'],
  [{ sources: [wal(1)] }, 'syncing'],
  [{ sources: [wal(1)], progress: [progress(1, 'wal', nowMs)] }, 'active'],
  [{ sources: [wal(1)], progress: [progress(1, 'wal', nowMs)], joiningShards: 1 }, 'joining'],
  [{ sources: [wal(1)], progress: [progress(1, 'wal', nowMs)], leavingShards: 1 }, 'leaving'],
  [{ sources: [{ ...wal(1), problem: 'position_lost: x' }] }, 'resync'],
  [{ sources: [{ ...wal(1), problem: 'slot_in_use: x' }] }, 'down'],
  [{}, 'down'],
] as const)('a replica with %j is %s', (facts, status) => {
  const reports = [report(1, {}), report(2, facts)];
  expect(replicaStatuses(reports, edges(reports, limits, nowMs), nowMs)[1]!.status).toBe(status);
});

test('an edge without its slot must be resynced, and WAL beyond the budget is a problem for any reader', () => {
  const following = report(2, { sources: [wal(1)], progress: [progress(1, 'wal', nowMs)] });
  const gone = [report(1, { slots: [] }), following];
  expect(edges(gone, limits, nowMs).find((edge) => edge.from === 'n1')).toMatchObject({
    state: 'resync',
    problem: 'position_lost: slot slot_1 is missing on n1',
    kept: null,
  });
  const slots = [{ name: 'slot_1', active: false, kept: 5000 }];
  const kept = [report(1, { slots }), report(2, null)];
  const problems = (walBudgetBytes: number) => health(kept, [], { ...limits, walBudgetBytes }).problems;
  expect(problems(0)).toEqual(problems(5000));
  expect(problems(4999)).toContain(
    'node n1 keeps 5000 bytes of WAL for slot slot_1, more than the budget of 4999',
  );
});

test('an edge tells how much WAL is kept for a target that is down', () => {
  const slotFor = (target: number, kept: number) => ({
    name: edgeSlot('shop', 1 as NodeNumber, target as NodeNumber),
    active: false,
    kept,
  });
  const reports = [report(1, { slots: [slotFor(12, 7), slotFor(2, 5000)] }), report(2, null)];
  expect(edges(reports, limits, nowMs).find((edge) => edge.from === 'n1')).toMatchObject({ kept: 5000 });
});

test('dead letters degrade the cluster: a node differs from the others in their keys', () => {
  const reports = [report(1, {}), report(2, { deadLetters: 2 })];
  expect(health(reports, [], limits)).toMatchObject({
    status: 'degraded',
    problems: ['node n2 has 2 dead letters: changes that it cannot apply'],
  });
  expect(notReadyReasons(reports)).toEqual([]);
});

test('a collection whose table was changed on a node degrades the cluster, with what happened', () => {
  const changed = {
    collection: 'papers',
    table: 'public.papers',
    change: 'renamed',
    now_named: 'public.old',
    key_column: null,
  } as const;
  const reports = [report(1, { sources: [wal(2)] }), withChanged(report(2, {}), changed)];
  expect(health(reports, [], limits)).toMatchObject({
    status: 'degraded',
    problems: ['collection papers: on node n2 its table public.papers was renamed to public.old'],
  });
});

describe('clocks', () => {
  const found = { 1: [0, 1], 2: [0.4, 1], 3: [-86_400_000, 1] } as const;
  const three = (atMs: number) =>
    withClockOffsets(
      [1, 2, 3].map((number) => report(number, { clocks: { atMs, found } })),
      limits,
    );

  test('a node whose clock is too far off is degraded and named, and replication is as ready as before', () => {
    const reports = three(nowMs);
    expect(reports.map((node) => node.clockOffsetMs)).toEqual([0, 0.4, -86_400_000]);
    expect(reports.map((node) => nodeStatus(node, limits))).toEqual(['alive', 'alive', 'degraded']);
    expect(health(reports, [], limits)).toEqual({
      status: 'degraded',
      healthyNodes: 2,
      totalNodes: 3,
      problems: [
        'clock_drift: the clock of node n3 is 86400000 ms behind the median of the nodes, more than 500 ms',
      ],
    });
    expect(notReadyReasons(reports)).toEqual([]);
  });

  test('findings that are old, or of a time before the clock was set, say nothing', () => {
    for (const atMs of [nowMs - 60_000, nowMs + 3_600_000])
      expect(three(atMs).map((node) => node.clockOffsetMs)).toEqual([null, null, null]);
  });

  test('a node that can not be reached has no offset, though others have seen its clock', () => {
    const reports = withClockOffsets(
      [report(1, { clocks: { atMs: nowMs, found } }), report(2, {}), report(3, null)],
      limits,
    );
    expect(reports.map((node) => node.clockOffsetMs)).toEqual([0, 0.4, null]);
  });
});

test('edges of a node that may not be the one that others remember are down, and say so', () => {
  const reports = [
    report(1, { sources: [wal(2)] }),
    report(2, { sources: [wal(1)], identity: 'it was cloned' }),
  ];
  expect(edges(reports, limits, nowMs).map(({ state, problem }) => [state, problem])).toEqual([
    ['down', 'n2: it was cloned'],
    ['down', 'n2: it was cloned'],
  ]);
});

describe('one cause is one problem', () => {
  const following = (number: number, facts: Partial<NodeFacts> = {}, atMs = nowMs) => {
    const others = [1, 2, 3].filter((other) => other !== number);
    return report(number, {
      sources: others.map(wal),
      progress: others.map((other) => progress(other, 'wal', atMs)),
      ...facts,
    });
  };
  const withThird = (third: NodeReport) => {
    const nodes = [following(1), following(2), third];
    return findProblems({ nodes, edges: edges(nodes, limits, nowMs), limits });
  };
  test('a node that has failed often says how long it must answer', () => {
    const topology = {
      ...noTopology,
      index: 1,
      nodes: new Map([['3', { name: 'n3', member: 3, role: 'voter', removed: false } as never]]),
      liveness: new Map([
        ['3', { state: 'suspect', since: new Date(nowMs).toISOString(), failures: 4 }],
      ] as const),
    };
    expect(withThird({ ...following(3, { topology }), liveness: 'suspect' })).toMatchObject([
      { code: 'node_suspected', why: expect.stringMatching(/failed 4 times .* for 20 s/) },
    ]);
  });

  const pauses = [1, 2].map((origin) => ({ origin, collection: 'docs', code: 'schema_drift', reason: 'x' }));
  const dropped = {
    collection: 'docs',
    table: 'docs',
    change: 'dropped',
    now_named: null,
    key_column: null,
  } as const;

  test.each([
    ['node_unreachable', { ...report(3, null), liveness: 'down' }],
    ['node_silent', { ...following(3, { heartbeatMs: 0 }, 0), liveness: 'suspect' }],
    ['node_read_only', { ...following(3, { heartbeatMs: 0, unwritable: 'read_only' }, 0), liveness: 'down' }],
    ['node_returning', { ...following(3, {}, 0), liveness: 'returning' }],
    ['node_declared_down', { ...following(3, {}, 0), liveness: 'down' }],
    ['edge_lagging', following(3, {}, 0)],
    ['edge_down', following(3, { identity: 'it was cloned' })],
    [
      'edge_resync',
      {
        ...following(3, { sources: [1, 2].map((origin) => ({ ...wal(origin), state: 'resync' })) }),
        liveness: 'returning',
      },
    ],
    ['collection_paused', following(3, { pauses })],
    ['table_changed', withChanged(following(3, { pauses }), dropped)],
  ] as const)('%s', (code, third) => {
    expect(withThird(third).map((found) => found.code)).toEqual([code]);
  });

  test('the one problem says what follows from it', () => {
    expect(withThird({ ...report(3, null), liveness: 'down' })[0]!.what).toBe(
      'node n3 cannot be reached; node n3 was declared down by the leader',
    );
  });

  test('two collections, or two nodes, are two problems', () => {
    const two = [pauses[0]!, { ...pauses[0]!, collection: 'other' }];
    expect(withThird(following(3, { pauses: two }))).toHaveLength(2);
    const nodes = [following(1), following(2, {}, 0), following(3, {}, 0)];
    const found = findProblems({ nodes, edges: edges(nodes, limits, nowMs), limits });
    expect(found.map(({ node }) => node)).toEqual(['n2', 'n3']);
  });
});
