import { expect, test } from '@jest/globals';
import { newNode } from './node-commands.ts';
import { isKnownWidely, noTopology, type Topology, type TopologyNode } from './topology.ts';

const upTo = (count: number): number[] => Array.from({ length: count }, (_, at) => at + 1);
const subsets = (all: readonly number[]): number[][] =>
  all.reduce<number[][]>((some, one) => some.flatMap((set) => [set, [...set, one]]), [[]]);

function topologyOfSize(count: number, changes: Record<number, Partial<TopologyNode>> = {}): Topology {
  const nodes = upTo(count).map((number): [string, TopologyNode] => [
    String(number),
    {
      ...newNode(
        { name: `n${number}`, zone: 'z', weight: 1, url: '', role: 'voter' },
        { number, spare: null },
      ),
      ...changes[number],
    },
  ]);
  return { ...noTopology, nodes: new Map(nodes) };
}

test.each(upTo(6))(
  'a node may be added to %i others exactly when each majority from before the last one knows of that one',
  (count) => {
    const majorities = subsets(upTo(count - 1)).filter((some) => some.length * 2 > count - 1);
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
  ['a node that is leaving counts', { change: 'leaving' }, false],
  ['a witness counts', { role: 'witness' }, false],
  ['a learner counts', { role: 'learner' }, false],
])('among the nodes that must know of the last one, %s', (_, first, isKnown) => {
  expect(isKnownWidely(topologyOfSize(4, { 1: first }), [2])).toBe(isKnown);
});
