import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { testDefinition } from '#testing/definition.ts';
import { ownTable } from '../tables/definition.ts';
import type { ShardNumber } from '../model/versioning/version.ts';
import { fromSnapshot, snapshotOf } from './snapshot.ts';
import {
  type Topology,
  noTopology,
  collectionNamed,
  presentNodes,
  nodeNamed,
  allParts,
  changedParts,
  numbersOf,
  topologyOf,
} from './topology.ts';
import { newNode } from './node-commands.ts';
import { type Command, decide, historyMax } from './decide.ts';

const names = ['a', 'b', 'c'];
const described = (name: string, zone = 'z') => ({
  name,
  zone,
  weight: 1,
  url: `postgres://${name}`,
  role: 'voter' as const,
});
const initialized: Topology = {
  ...noTopology,
  index: 1,
  nodes: new Map(
    names.map((name, at) => [String(at + 1), newNode(described(name), { number: at + 1, spare: at + 4 })]),
  ),
};

const proposalOf = (command: Command, index: number) => ({
  id: `p${index}`,
  by: 'ada',
  at: '2030-01-01T00:00:00Z',
  command,
});
const after = (from: Topology, ...commands: Command[]): Topology =>
  commands.reduce(
    (topology, command) => decide(topology, proposalOf(command, topology.index + 1), topology.index + 1),
    from,
  );
const refusalOf = (from: Topology, command: Command) =>
  after(from, command).history.get(`p${from.index + 1}`)!.refusal?.code ?? null;

const create = (revision: number, replicas: string[][] = [], name = 'docs'): Command => ({
  kind: 'create-collection',
  name,
  revision,
  table: ownTable(name, testDefinition),
  definition: testDefinition,
  replicas,
});
const add = (name: string): Command => ({ kind: 'add-node', ...described(name) });
const removal = (name: string, { lost = false, job = 'j' } = {}): Command => ({
  kind: 'begin-removal',
  name,
  lost,
  job,
});
const remove = (name: string, job = 'j'): Command => ({ kind: 'remove-node', name, job });
const move = (epoch: number, next: string[]): Command => ({
  kind: 'change-shard',
  collection: 'docs',
  shard: 0 as ShardNumber,
  epoch,
  replicas: ['a'],
  next,
});

describe('the history', () => {
  test('says who decided what and when, and why a command was refused', () => {
    expect([...after(initialized, create(0), create(1)).history.values()]).toEqual([
      { index: 2, by: 'ada', at: '2030-01-01T00:00:00Z', what: 'create collection docs', refusal: null },
      expect.objectContaining({
        index: 3,
        refusal: { code: 'collection_exists', detail: 'collection docs' },
      }),
    ]);
  });

  test('makes a proposal count once', () => {
    const once = after(initialized, add('d'));
    expect(decide(once, proposalOf(add('d'), 2), 3)).toBe(once);
  });

  test('keeps the last decisions only', () => {
    const sets = Array.from({ length: historyMax + 5 }, (_, revision): Command => ({
      kind: 'set',
      name: 's',
      revision,
      value: 1,
    }));
    const indexes = [...after(initialized, ...sets).history.values()].map(({ index }) => index);
    expect([indexes.length, Math.min(...indexes)]).toEqual([historyMax, 7]);
  });
});

describe('collections', () => {
  test('one that is created again has a higher epoch, and none of the horizons of the dropped one', () => {
    const raise: Command = {
      kind: 'raise-horizons',
      name: 'docs',
      epoch: 0,
      horizons: { 0: { clock: { 1: 5 }, hlc: '9' } },
    };
    const first = after(initialized, create(0), raise);
    expect(first.horizons.has('docs')).toBe(true);
    const second = after(first, { kind: 'drop-collection', name: 'docs', revision: 1, epoch: 4 }, create(2));
    expect(collectionNamed(second, 'docs')).toMatchObject({ epoch: 4, revision: 3 });
    expect(second.horizons.has('docs')).toBe(false);
    expect(refusalOf(second, raise)).toBe('collection_not_found');
  });

  test('a command that is based on an old revision or epoch is refused', () => {
    const created = after(initialized, create(0, [['a']]));
    expect(refusalOf(created, { kind: 'drop-collection', name: 'docs', revision: 0, epoch: 3 })).toBe(
      'not_ready',
    );
    expect(refusalOf(created, move(1, ['b']))).toBeNull();
    expect(refusalOf(after(created, move(1, ['b'])), move(1, ['c']))).toBe('stale_shard_map');
  });

  test('a name that objects have too is a name like any other', () => {
    expect(refusalOf(initialized, create(0, [], 'constructor'))).toBeNull();
  });

  test('none is created while a new node may lack its slots', () => {
    const preparing = after(initialized, add('d'));
    expect(refusalOf(preparing, create(0))).toBe('not_ready');
    expect(refusalOf(after(preparing, { kind: 'activate-node', name: 'd' }), create(0))).toBeNull();
  });
});

describe('nodes', () => {
  const used = after(initialized, create(0, [['a']]));

  test('join and leave one at a time, but a lost one goes at once and first', () => {
    expect(refusalOf(after(used, add('d')), add('e'))).toBe('membership_busy');
    expect(refusalOf(after(used, add('d')), removal('b'))).toBe('membership_busy');
    expect(refusalOf(after(used, removal('b')), add('d'))).toBe('membership_busy');
    const both = after(used, removal('b'), removal('c', { lost: true }));
    expect(refusalOf(both, remove('b'))).toBe('not_ready');
    expect(presentNodes(after(both, remove('c'), remove('b'))).map(({ name }) => name)).toEqual(['a']);
  });

  test('one that leaves stays if all others are lost meanwhile', () => {
    const lost = ['a', 'c'].flatMap((name) => [removal(name, { lost: true }), remove(name)]);
    const alone = after(initialized, removal('b'), ...lost);
    expect(refusalOf(alone, remove('b'))).toBe('last_node');
  });

  test('one that holds a shard does not leave, and one that leaves gets none', () => {
    expect(refusalOf(used, removal('a'))).toBe('stale_shard_map');
    expect(refusalOf(after(used, removal('b')), move(1, ['b']))).toBe('membership_busy');
  });

  test('a job that was cancelled or replaced removes nobody', () => {
    const cancel: Command = { kind: 'cancel-removal', name: 'b', job: 'j' };
    expect(refusalOf(after(used, cancel), removal('b'))).toBe('job_cancelled');
    const replaced = after(used, removal('b'), removal('b', { job: 'k' }), cancel);
    expect(nodeNamed(replaced, 'b')!.change).toBe('leaving');
    expect(refusalOf(replaced, remove('b'))).toBe('membership_busy');
  });

  test('the name of a node that has left may be used again, that of a lost one not', () => {
    expect(nodeNamed(after(used, removal('b'), remove('b'), add('b')), 'b')).toMatchObject({
      number: 7,
      spare: 8,
    });
    expect(refusalOf(after(used, removal('b', { lost: true }), remove('b')), add('b'))).toBe('node_exists');
  });

  test('one that has taken its spare number gets a new one', () => {
    const renumber: Command = { kind: 'renumber-node', name: 'a', number: 4, former: [1] };
    expect(nodeNamed(after(used, renumber, renumber), 'a')).toMatchObject({
      member: 1,
      number: 4,
      spare: 7,
      former: [1],
    });
  });
});

const anyName = fc.constantFrom(...names, 'd', 'e');
const anyCommand: fc.Arbitrary<(topology: Topology) => Command> = fc.oneof(
  anyName.map((name) => () => add(name)),
  anyName.map((name) => (): Command => ({ kind: 'activate-node', name })),
  fc.tuple(anyName, fc.boolean()).map(
    ([name, lost]) =>
      () =>
        removal(name, { lost }),
  ),
  anyName.map((name) => () => remove(name)),
  anyName.map((name) => (topology: Topology): Command => ({
    kind: 'renumber-node',
    name,
    number: nodeNamed(topology, name)?.spare ?? 1,
    former: [],
  })),
  anyName.map((name) => (topology: Topology) => create(collectionNamed(topology, 'docs').revision, [[name]])),
  fc.constant((topology: Topology): Command => ({
    kind: 'drop-collection',
    name: 'docs',
    revision: collectionNamed(topology, 'docs').revision,
    epoch: topology.index + 1,
  })),
);

test('no number is used twice, a node stays, and snapshots and tables give the same topology', async () => {
  await fc.assert(
    fc.property(fc.array(anyCommand, { maxLength: 40, size: 'max' }), (commands) => {
      let topology = initialized;
      const rows = new Map(allParts(initialized).map((part) => [`${part.kind} ${part.name}`, part]));
      for (const commandFor of commands) {
        const next = after(topology, commandFor(topology));
        // A node that starts from a snapshot decides the same.
        expect(after(fromSnapshot(snapshotOf(topology)).topology, commandFor(topology))).toEqual(next);
        for (const part of changedParts(topology, next)) rows.set(`${part.kind} ${part.name}`, part);
        topology = next;
      }
      const numbers = [...topology.nodes.values()].flatMap(numbersOf);
      expect(new Set(numbers).size).toBe(numbers.length);
      expect(presentNodes(topology).length).toBeGreaterThan(0);
      expect(
        topologyOf(
          topology.index,
          [...rows.values()].filter(({ value }) => value !== null),
        ),
      ).toEqual(topology);
    }),
  );
});
