import { expect, test } from '@jest/globals';
import { noTopology, type Liveness, type Topology, type TopologyNode } from '../../topology/topology.ts';
import { occasionOf, situationOf, type Situation } from './state.ts';

const usual: Situation = { mode: 'on', nodes: ['a', 'b'], failed: [], away: [] };

test.each<[Partial<Situation>, Partial<Situation>, string, boolean]>([
  [{}, { nodes: ['a', 'b', 'c'] }, 'c has joined', true],
  [{}, { nodes: ['a'] }, 'b has left', true],
  [{ failed: ['b'] }, { nodes: ['a'] }, 'b has left', true],
  [{ mode: 'suggest' }, { mode: 'suggest', nodes: ['a'] }, 'b has left', false],
  [{}, { failed: ['b'] }, 'b has been down for long', true],
  [{ failed: ['b'] }, {}, 'b is back', false],
  [{ failed: ['b'], away: ['a'] }, { failed: ['b'] }, 'a is back', true],
  [{ mode: 'off' }, {}, 'the mode is now on', false],
  [{ mode: 'off' }, { mode: 'load' }, 'the mode is now load', false],
  [{ mode: 'load' }, { mode: 'load', failed: ['b'] }, 'b has been down for long', true],
])('from %j to %j the leader plans because %s', (before, now, cause, repairsOnly) => {
  expect(occasionOf({ ...usual, ...before }, { ...usual, ...now })).toEqual({ causes: [cause], repairsOnly });
  expect(occasionOf({ ...usual, ...now }, { ...usual, ...now })).toBeNull();
});

test('a change between the modes on and load is no reason to plan', () => {
  expect(occasionOf(usual, { ...usual, mode: 'load' })).toBeNull();
  expect(occasionOf({ ...usual, mode: 'load' }, usual)).toBeNull();
});

test('a node has failed when it has been down for long, and until it has caught up', () => {
  const failed = (state: Liveness['state'], nowMs: number, before: readonly string[] = []) => {
    const topology: Topology = {
      ...noTopology,
      nodes: new Map([['1', { member: 1, name: 'a', role: 'voter', joining: null } as TopologyNode]]),
      liveness: new Map([['1', { state, since: new Date(0).toISOString(), failures: 1 }]]),
      settings: new Map([
        ['rebalance-situation', { value: { ...usual, failed: before }, revision: 1, by: '' }],
      ]),
    };
    return situationOf(topology, { rebalance: 'on', rebalanceAfterMs: 1000 }, nowMs).failed;
  };
  expect([failed('down', 999), failed('down', 1000), failed('suspect', 1000)]).toEqual([[], ['a'], []]);
  expect([failed('returning', 0, ['a']), failed('up', 0, ['a'])]).toEqual([['a'], []]);
});

test('a node that has joined is a reason to plan only when it is up', () => {
  const nodes = (state: Liveness['state']) => {
    const topology: Topology = {
      ...noTopology,
      nodes: new Map([['3', { member: 3, name: 'c', role: 'voter', joining: null } as TopologyNode]]),
      liveness: new Map([['3', { state, since: new Date(0).toISOString(), failures: 1 }]]),
      settings: new Map([['rebalance-situation', { value: usual, revision: 1, by: '' }]]),
    };
    return situationOf(topology, { rebalance: 'on', rebalanceAfterMs: 1000 }, 0).nodes;
  };
  expect([nodes('returning'), nodes('up')]).toEqual([[], ['c']]);
});
