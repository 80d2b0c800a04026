import { expect, test } from '@jest/globals';
import { topologyOf } from '../topology/topology.ts';
import { endingOf, sharesOf, progressOf, type DecidedPart, type Trace } from './part-progress.ts';

const part: DecidedPart = {
  id: 't',
  node: 'n1',
  origin: 1,
  isFinished: false,
  collections: [{ collection: 'docs', shards: [0] }],
};

function topology({ first = {}, state = 'up', map = [['n1', 'n2'], null] as unknown[] | null } = {}) {
  const entries = map?.length === 0 ? [] : [{ shard: 0, epoch: 7, replicas: map?.[0], next: map?.[1] }];
  return topologyOf(0, [
    ...[first, {}, {}, { role: 'witness' }].map((more, at) => ({
      kind: 'nodes' as const,
      name: String(at + 1),
      value: { member: at + 1, name: `n${at + 1}`, role: 'voter', ...more },
    })),
    { kind: 'liveness', name: '1', value: { state } },
    { kind: 'collections', name: 'docs', value: { live: map && { map: entries } } },
  ]);
}
const traces = (known: Record<string, Trace>) => (name: string) => known[name];

test('a marker counts more than any decision, and a newer decision more than an older one', () => {
  const nothing = { id: 't', hasMarker: false, decision: null };
  const decided = (isCommitted: boolean, index: number) => ({
    ...nothing,
    decision: { isCommitted, index, ageMs: 0 },
  });
  expect(endingOf([nothing])).toBeNull();
  expect(endingOf([nothing, decided(true, 1)])).toBe('commit');
  expect(endingOf([decided(true, 1), decided(false, 2)])).toBe('rollback');
  expect(endingOf([decided(false, 2), { ...nothing, hasMarker: true }])).toBe('commit');
});

test('the nodes of a part are its replicas now, those after a move, or all nodes with data', () => {
  const nodes = (map: unknown[] | null) => [...sharesOf(topology({ map }), part).keys()];
  expect(nodes([['n2'], ['n3']])).toEqual(['n2', 'n3']);
  expect(nodes([])).toEqual(['n1', 'n2', 'n3']);
  expect(nodes(null)).toEqual([]);
});

test('the change log brings a part that its node has committed, or will commit', () => {
  for (const own of ['committed', 'prepared'] as const)
    expect(progressOf(topology({ state: 'down' }), part, traces({ n1: own })).needsRedo).toBe(false);
  expect(progressOf(topology({ state: 'suspect' }), part, traces({})).needsRedo).toBe(false);
});

test('a lost part is lacking until each replica has a redo, also one that is down', () => {
  expect(progressOf(topology(), part, traces({ n1: 'none', n2: 'none' }))).toEqual({
    kind: 'lost',
    lacking: ['n1', 'n2'],
    needsRedo: true,
  });
  expect(progressOf(topology(), part, traces({ n1: 'redone' })).lacking).toEqual(['n2']);
});

test('a finished part waits for a node that is down, and is redone if that node is gone', () => {
  const finished = { ...part, isFinished: true };
  const redone = { kind: 'lost', lacking: ['n2'], needsRedo: true };
  const down = topology({ state: 'down' });
  expect(progressOf(down, finished, traces({}))).toMatchObject({ kind: 'pending', needsRedo: false });
  expect(progressOf(down, finished, traces({}), 'n1')).toEqual(redone);
  for (const first of [{ removed: true }, { change: 'lost' }])
    expect(progressOf(topology({ first }), finished, traces({ n1: 'committed' }))).toEqual(redone);
});
