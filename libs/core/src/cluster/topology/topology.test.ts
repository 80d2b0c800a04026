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
      subsets(upTo(before)).filter((some) => some.length * 2 > before),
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
