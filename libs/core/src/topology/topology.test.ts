import { describe, expect, test } from '@jest/globals';
import { newNode, refuseLostName } from './node-commands.ts';
import {
  isKnownWidely,
  isLost,
  isRemoved,
  isRemovedNumber,
  nodeAddresses,
  nodeNumbered,
  noTopology,
  type Topology,
  type TopologyNode,
} from './topology.ts';

const upTo = (count: number): number[] => Array.from({ length: count }, (_, at) => at + 1);
const subsets = (all: readonly number[]): number[][] =>
  all.reduce<number[][]>((sets, member) => sets.flatMap((set) => [set, [...set, member]]), [[]]);

function topologyOfSize(count: number, changes: Record<number, Partial<TopologyNode>> = {}): Topology {
  const nodes = upTo(count).map((number): [string, TopologyNode] => [
    String(number),
    {
      ...newNode(
        { name: `n${number}`, zone: 'z', weight: 1, url: '', role: 'voter' },
        { number, spare: null },
      ),
      votes: true,
      ...changes[number],
    },
  ]);
  return { ...noTopology, nodes: new Map(nodes) };
}

test.each(upTo(6))(
  '%i voters may change again only when each majority from before their last change knows of it',
  (count) => {
    const majorities = [count - 1, count + 1].flatMap((before) =>
      subsets(upTo(before)).filter((subset) => subset.length * 2 > before),
    );
    for (const having of subsets(upTo(count)))
      expect([having, isKnownWidely(topologyOfSize(count), having)]).toEqual([
        having,
        majorities.every((majority) => majority.some((member) => having.includes(member))),
      ]);
  },
);

test.each<[string, Partial<TopologyNode>, boolean]>([
  ['a lost node does not count', { change: 'lost' }, true],
  ['a removed node does not count', { removed: true }, true],
  ['a node without a vote does not count', { votes: false }, true],
  ['a node that is leaving counts while it votes', { change: 'leaving' }, false],
  ['a witness counts', { role: 'witness' }, false],
])('among the nodes that must know of the last change, %s', (_, first, isKnown) => {
  expect(isKnownWidely(topologyOfSize(4, { 1: first }), [2, 3])).toBe(isKnown);
});

test('a node that continues under its spare number is not removed, and keeps its former numbers', () => {
  const topology = topologyOfSize(1, { 1: { number: 11, spare: 12, highest: 12, former: [1] } });
  expect([isRemoved(topology, 'n1'), isRemovedNumber(topology, 1)]).toEqual([false, false]);
  expect([1, 11, 12, 2].map((number) => nodeNumbered(topology, number)?.name)).toEqual([
    'n1',
    'n1',
    'n1',
    undefined,
  ]);
});

test('the name of a lost node is not given again, that of one that left is', () => {
  const topology = topologyOfSize(3, {
    1: { name: 'left', removed: true, change: 'leaving' },
    2: { name: 'lost', removed: true, change: 'lost' },
    3: { name: 'going', change: 'lost' },
  });
  expect(['left', 'lost', 'going', 'new'].filter((name) => isLost(topology, name))).toEqual(['lost']);
  expect(() => refuseLostName(topology, 'lost')).toThrow('node_exists');
});

test('a name is not removed if nobody knows it, or if a new node has it', () => {
  const topology = topologyOfSize(2, { 1: { removed: true }, 2: { name: 'n1' } });
  expect([isRemoved(topology, 'new'), isRemoved(topology, 'n1')]).toEqual([false, false]);
  expect([isRemovedNumber(topology, 1), isRemovedNumber(topology, 2)]).toEqual([true, false]);
});

describe('the nodes of a process', () => {
  const address = (name: string) => ({ name, url: `postgres://settings/${name}`, zone: 'z', weight: 1 });
  const topology = topologyOfSize(4, {
    2: { name: 'gone', removed: true },
    3: { name: 'added', url: 'postgres://topology/added', weight: 2 },
    4: { name: 'witness', role: 'witness' },
  });

  test('are those of its list that were not removed, and those that were added', () => {
    expect(nodeAddresses(topology, ['n1', 'gone', 'fresh', 'witness'].map(address))).toEqual([
      address('n1'),
      address('fresh'),
      { name: 'added', url: 'postgres://topology/added', zone: 'z', weight: 2 },
    ]);
  });

  test('its own address of a node that was added goes before the one in the topology', () => {
    const listed = ['n1', 'added'].map(address);
    expect(nodeAddresses(topology, listed)).toEqual(listed);
  });

  test('a name that was removed may be added again', () => {
    expect(nodeAddresses(topology, ['n1', 'gone'].map(address), 'gone')).toContainEqual(address('gone'));
  });
});
