import { expect, test } from '@jest/globals';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { staleMapTries } from '../replica/expected-topology.ts';
import type { Router } from '../routing/router.ts';
import { writeOrder, type WriteOrderOptions } from './write-order.ts';

const nodes = ['near', 'down', 'far'].map((name) => ({
  name,
  isUp: name !== 'down',
  takesWrites: true,
  commits: { isStalled: false },
}));
const router = { nodes: { inOrder: () => nodes }, placement: { replicasOf: () => [] } } as unknown as Router;

/** The node that each try of a write asks, if all nodes refuse the shard map. */
const asked = (coordinator: WriteOrderOptions['coordinator']): string[] =>
  Array.from({ length: staleMapTries }, (_, refusals) => {
    const item = { id: 'a', shard: 0 as ShardNumber };
    return writeOrder(router, {} as CollectionRow, item, { coordinator, refusals })[0]!.name;
  });

test('a write stays with the nearest replica while a new map may help, and then tries the others that are up', () => {
  const names = asked('nearest');
  expect(new Set(names.slice(0, staleMapTries / 2))).toEqual(new Set(['near']));
  expect(new Set(names.slice(staleMapTries / 2))).toEqual(new Set(['near', 'far']));
});

test('a write that asks for the primary stays with it', () => {
  expect(new Set(asked('primary'))).toEqual(new Set(['near']));
});
