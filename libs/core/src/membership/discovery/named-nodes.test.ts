import { expect, test } from '@jest/globals';
import { newNode } from '../../topology/node-commands.ts';
import { noTopology, type Topology, type TopologyNode } from '../../topology/topology.ts';
import { type Database, namedNodes } from './named-nodes.ts';

function blank(place: string): Database {
  const [host = '', port = '5432'] = place.split(' ');
  return { host, port: Number(port), url: place, key: place, identity: null, topology: noTopology };
}

function topologyOf(index: number, changes: Readonly<Record<string, Partial<TopologyNode>>>): Topology {
  const nodes = Object.entries(changes).map(([name, change], at): [string, TopologyNode] => {
    const described = { name, zone: `zone of ${name}`, weight: 2, url: name, role: 'voter' } as const;
    return [String(at + 1), { ...newNode(described, { number: at + 1, spare: null }), ...change }];
  });
  return { ...noTopology, index, nodes: new Map(nodes) };
}

const both = topologyOf(5, { a: {}, b: {} });
const node = (place: string, name: string, topology = both): Database => ({
  ...blank(place),
  identity: { cluster: 'ours', name, number: name.charCodeAt(0) - 96 },
  topology,
});
const silent = { host: 'far', port: 1, url: '', problem: 'ETIMEDOUT' };
const names = (answers: Parameters<typeof namedNodes>[0], initialNodes?: number): string[] =>
  namedNodes(answers, { cluster: 'ours', initialNodes }).nodes.map(({ name }) => name);

test.each([
  ['db-0.pg.example,db-1.pg.example', 'db-0,db-1'],
  ['db.eu.example,db.us.example', 'db-eu,db-us'],
  ['db.example 5432,db.example 5433', 'db-5432,db-5433'],
  ['10.0.0.1,fd00::a:1,0a000003.addr.consul', 'n-10-0-0-1,n-fd00-a-1,n-0a000003'],
])('the initial nodes at %s are called %s', (places, wanted) => {
  const databases = places.split(',').map(blank);
  expect(names(databases, databases.length).join()).toBe(wanted);
});

test('a cluster is initialized only with the announced number of databases, if all answer and can be named', () => {
  const two = [blank('x'), blank('y')];
  expect(() => names(two)).toThrow('set PGQUORUM_DISCOVERY_INITIAL_NODES');
  expect(() => names(two, 1)).toThrow('DNS names 2 databases, but PGQUORUM_DISCOVERY_INITIAL_NODES is 1');
  expect(() => names(two, 3)).toThrow('DNS names 2 databases');
  expect(() => names([...two, { ...blank('z'), key: 'x' }], 3)).toThrow('DNS names 2 databases');
  expect(() => names([...two, silent], 2)).toThrow('far port 1: ETIMEDOUT');
  expect(() => names([blank('x'.repeat(33))], 1)).toThrow('initialize the cluster with PGQUORUM_NODES');
});

test('an initialization that was interrupted goes on with the names that it gave', () => {
  expect(names([node('db.x', 'a', noTopology), blank('db.y')], 2)).toEqual(['a', 'db-y']);
});

test('of a cluster that exists, only the nodes are listed, as the topology describes them', () => {
  const later = topologyOf(9, { a: {}, b: { removed: true, change: 'lost', url: null } });
  const answers = [node('x', 'a', later), node('y', 'b'), blank('z'), silent];
  const { nodes, ignored } = namedNodes(answers, { cluster: 'ours', initialNodes: 3 });
  expect(nodes).toEqual([{ name: 'a', url: 'x', zone: 'zone of a', weight: 2 }]);
  expect(ignored.map(({ problem }) => problem)).toEqual([
    'ETIMEDOUT',
    'its node was removed',
    'it holds no data of the cluster',
  ]);
  expect(() => names([node('y', 'b', later), blank('z')], 2)).toThrow('is a node that can be used');
});

test('a copy of a node is refused, and so is a cluster with the same id and the same names', () => {
  expect(() => names([node('x', 'a'), node('y', 'a')])).toThrow('both say they are node a');
  const other = topologyOf(3, { a: { url: 'elsewhere' }, b: {} });
  expect(() => names([node('x', 'a'), node('y', 'b', other)])).toThrow('two clusters with the id ours');
});
