import { expect, test } from '@jest/globals';
import type { ShardNumber } from '../versioning/version.ts';
import { newest, replaced, shardRoleAfter, shardRoles, type ShardEntry } from './entry.ts';

const entry = (more: Partial<ShardEntry> = {}): ShardEntry => ({
  collection: 'docs',
  shard: 0 as ShardNumber,
  epoch: 65_536,
  replicas: ['a', 'b'],
  next: null,
  ...more,
});

test('of entries of one shard the greatest epoch counts, in whatever order they come', () => {
  const old = entry();
  const now = entry({ epoch: 131_072, replicas: ['c'] });
  expect(newest([[old], [now]])).toEqual([now]);
  expect(newest([[now], [old]])).toEqual([now]);
});

test('only a replica stays one without being filled', () => {
  for (const before of shardRoles)
    expect(shardRoleAfter('a', { role: before, epoch: 1 }, entry())).toBe(
      before === 'replica' ? 'replica' : 'joining',
    );
});

test('a node that has copied the shard becomes a replica, unless it has missed an entry since', () => {
  const switched = entry({ epoch: 9, copied: { node: 'a', epoch: 7 } });
  expect(shardRoleAfter('a', { role: 'joining', epoch: 7 }, switched)).toBe('replica');
  expect(shardRoleAfter('a', { role: 'joining', epoch: 5 }, switched)).toBe('joining');
  expect(shardRoleAfter('b', { role: 'joining', epoch: 7 }, switched)).toBe('joining');
});

test('who is to be a replica joins, and who was one leaves', () => {
  const moving = entry({ next: replaced(['a', 'b'], 'a', 'c') });
  expect(moving.next).toEqual(['c', 'b']);
  expect(shardRoleAfter('c', { role: 'none', epoch: 1 }, moving)).toBe('joining');
  expect(shardRoleAfter('a', { role: 'replica', epoch: 1 }, moving)).toBe('replica');
  const moved = entry({ replicas: ['c', 'b'] });
  expect(shardRoleAfter('a', { role: 'replica', epoch: 1 }, moved)).toBe('leaving');
  expect(shardRoleAfter('c', { role: 'joining', epoch: 1 }, entry())).toBe('leaving');
  expect(shardRoleAfter('d', { role: 'none', epoch: 1 }, moved)).toBe('none');
});
