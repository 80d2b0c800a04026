import { expect, test } from '@jest/globals';
import { noLeases, type Lease } from './lease-state.ts';
import { noTopology, type TopologyNode } from './topology.ts';
import {
  TransactionDecisions,
  writeSetBytesMax,
  type CommitCommand,
  type TransactionCommand,
} from './transaction-state.ts';

const cluster = (node: Partial<TopologyNode> = {}, lease?: object) => ({
  topology: {
    ...noTopology,
    nodes: new Map([['1', { name: 'n1', number: 1, removed: false, change: null, ...node } as TopologyNode]]),
  },
  leases: { ...noLeases, leases: new Map(lease === undefined ? [] : [['r', lease as Lease]]) },
});
const commit = (id: string, more: Partial<CommitCommand> = {}, states = ['x']): CommitCommand => ({
  kind: 'commit-transaction',
  id,
  basedOn: 0,
  key: null,
  parts: [{ node: 'n1', origin: 1, collection: 'docs', shards: [0], states }],
  leases: [],
  ...more,
});
const abort = (id: string): TransactionCommand => ({ kind: 'abort-transaction', id, reason: 'asked' });
const settle = (finished: string[], forgotten: string[]): TransactionCommand => ({
  kind: 'settle-transactions',
  finished,
  forgotten,
});

function applied(
  commands: readonly TransactionCommand[],
  to = new TransactionDecisions(),
  state = cluster(),
) {
  for (const command of commands) to.apply(command, to.index + 1, state);
  return to;
}
const outcomes = ({ stored }: TransactionDecisions) =>
  Object.fromEntries(stored.decisions.map(({ id, reason }) => [id, reason ?? 'committed']));

test('the first decision stands', () => {
  const decisions = applied([commit('a'), abort('a'), abort('b'), commit('b')]);
  expect(outcomes(decisions)).toEqual({ a: 'committed', b: 'asked' });
  expect(decisions.stored.decisions.map(({ parts }) => parts.length)).toEqual([1, 0]);
});

test.each([
  [{ number: 2 }, 'failed over'],
  [{ removed: true }, 'was removed'],
  [{ change: 'lost' as const }, 'was removed'],
  [{ change: 'leaving' as const }, 'committed'],
])('a commit for a node with %j: %s', (node, text) => {
  expect(outcomes(applied([commit('a')], undefined, cluster(node)))['a']).toContain(text);
});

test('a commit needs its leases', () => {
  const state = cluster({}, { resource: 'r', epoch: 5, holder: 'n1', generation: { epoch: 3 } });
  const needed = [
    { epoch: 5 },
    { epoch: 4 },
    { holder: 'n1', generation: 3 },
    { holder: 'n1', generation: 2 },
  ];
  const commands = needed.map((lease, at) => commit(String(at), { leases: [{ resource: 'r', ...lease }] }));
  const { decisions } = applied(commands, undefined, state).stored;
  expect(decisions.map(({ isCommitted }) => isCommitted)).toEqual([true, false, true, false]);
});

test('a forgotten abort still stops a late commit, also after a snapshot', () => {
  const { stored } = applied([abort('a'), settle(['a'], []), settle([], ['a', 'unknown'])]);
  expect(stored.decisions).toEqual([]);
  const restored = new TransactionDecisions(structuredClone(stored));
  expect(outcomes(applied([commit('a'), commit('b', { basedOn: 1 })], restored))).toEqual({
    a: expect.stringContaining('too late'),
    b: 'committed',
  });
});

test('the write sets have a limit, and forgetting makes room', () => {
  const half = Array<string>(writeSetBytesMax / 2 ** 21).fill('x'.repeat(2 ** 20));
  const { stored } = applied([commit('a', {}, half), commit('b', {}, half)]);
  const later = [commit('c'), settle([], ['a']), commit('d', { basedOn: 4 })];
  expect(outcomes(applied(later, new TransactionDecisions(stored)))).toEqual({
    b: 'committed',
    c: expect.stringContaining('write sets'),
    d: 'committed',
  });
});
