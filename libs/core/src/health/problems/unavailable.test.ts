import { expect, test } from '@jest/globals';
import type { PlacedFacts } from '../status/report.ts';
import type { Evidence } from './evidence.ts';
import type { Finding } from './problem.ts';
import { findUnavailable } from './unavailable.ts';

const docs = { collection: 'docs', revision: 2, shards: 1, consistency: null, isReadOnly: false, map: [] };

const up = (name: string, placed: Partial<PlacedFacts> = {}, { facts = {}, details = {} } = {}) => ({
  name,
  facts: { unwritable: null, joining: false, leaving: false, pauses: [], heartbeatMs: null, ...facts },
  details: { behind: [], ...details },
  placed: [{ ...docs, ...placed }],
});
const down = (name: string) => ({ name, facts: null });
const on = (replicas: string[], { epoch = 1, next = null as string[] | null } = {}) =>
  ({ map: [{ shard: 0, epoch, replicas, next }] }) as Partial<PlacedFacts>;

function said(nodes: object[], findings: Partial<Finding>[] = []): string[] {
  const evidence = { nodes, edges: [], limits: { consistencyLevel: 'quorum' } } as unknown as Evidence;
  return findUnavailable(evidence, findings as Finding[]).map(({ what }) => what);
}

const noQuorum = ['writes at quorum to docs fail in all shards: too few replicas accept writes'];
const noReplica = ['searches of docs fail, and so do reads and writes in all shards: no replica is up'];
const behind = { details: { behind: [{ collection: 'docs' }] } };

test.each([
  [
    'a joining node makes no majority',
    [up('a'), down('b'), up('c', {}, { facts: { joining: true } })],
    noQuorum,
  ],
  [
    'a move needs a majority of the new replicas',
    [up('a', on(['a'], { next: ['a', 'b'] })), down('b')],
    noQuorum,
  ],
  ['the newest entry counts', [up('a', on(['c'], { epoch: 2 })), up('b', on(['b'])), down('c')], noReplica],
  [
    'a node that lacks a change gets no requests',
    [up('a', { ...on(['a']), revision: 1 }, behind), up('b')],
    noReplica,
  ],
  ['a change that all nodes lack stops none', [up('a', {}, behind), up('b', {}, behind)], []],
  ['a read-only collection needs no writes', [up('a', { isReadOnly: true }), down('b')], []],
])('%s', (_, nodes, expected) => {
  expect(said(nodes)).toEqual(expected);
});

test('collections with the same trouble share an entry', () => {
  const placed = ['a', 'b', 'c', 'd', 'e'].map((collection) => ({ ...docs, collection }));
  expect(said([{ ...up('n1'), placed }, down('n2')])).toEqual([
    'writes at quorum to a, b, c and 2 more fail in all shards: too few replicas accept writes',
  ]);
});

test('decisions need voters that hear each other, but no replicators, and schema changes need their node', () => {
  expect(said([up('a')], [{ code: 'no_leader', cause: 'no_replicator' }])).toEqual([]);
  const details = { schemas: { setting: { node: null, from: 'c' } } };
  expect(
    said([up('a', {}, { details }), up('b'), down('c')], [{ code: 'no_leader', cause: 'other' }]),
  ).toEqual([
    expect.stringContaining('the voters cannot decide'),
    'schema changes fail: the schema node c is down',
  ]);
});

test('a paused collection has old rows on its node', () => {
  expect(said([up('a'), up('b', {}, { facts: { pauses: [{ collection: 'docs' }] } })])).toEqual([
    'searches, SQL and reads at one of docs on b may miss the writes of other nodes',
  ]);
});

test('writes fail while the replicas that are up are too few for the zones of the collection', () => {
  const near = ['n1', 'n2'].map((name) => ({ ...up(name, { demand: { zones: 2 } }), zone: 'eu' }));
  expect(said([...near, { ...down('n3'), zone: 'us' }])).toEqual([
    'writes to docs fail in all shards: too few replicas accept writes for the copies and zones of the collection',
  ]);
  expect(said([near[0]!, { ...down('n2'), zone: 'eu' }, { ...up('n3'), zone: 'us' }])).toEqual([]);
});
