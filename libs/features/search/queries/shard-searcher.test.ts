import { expect, test } from '@jest/globals';
import { Freshness } from '#core/nodes/freshness.ts';
import type { Node } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { ReplicaRouter } from '#core/quorum/routing/replica-router.pg.ts';
import { Router, type RouterParts } from '#core/quorum/routing/router.ts';
import { SearchMemory } from '../codes/memory.pg.ts';
import { ShardSearcher } from './shard-searcher.pg.ts';
import type { Search } from './statement.ts';

/** Takes the replicas of each shard. */
function sharded(...shards: string[][]): CollectionRow {
  const map = shards.map((replicas, shard) => ({ shard, replicas }));
  return { name: 'docs', epoch: 1, table: { shards: map.length }, map } as unknown as CollectionRow;
}

/** Searches on n1, n2 and n3, of which n1 fails with `error`. `newer` is the collection after it was read again. */
async function search(collection: CollectionRow, error: Error, newer = collection) {
  const asked: string[] = [];
  const all = ['n1', 'n2', 'n3'].map((name) => ({
    name,
    isUp: true,
    locks: { stopsWrites: () => false },
    read: () => {
      asked.push(name);
      return name === 'n1' ? Promise.reject(error) : Promise.resolve({ nodes: [name] });
    },
  }));
  const freshness = new Freshness({ isUp: () => true, senderNumber: () => undefined });
  const router = new Router({
    replicas: { nodes: { anyOrder: () => all, isBehind: () => false, freshness } },
    directory: { newerThan: () => Promise.resolve(newer) },
  } as unknown as RouterParts<Node>);
  const part = [{ request: { allowPartial: false } } as Search];
  using memory = new SearchMemory(0, createLogger({ app: 'test', level: 'silent' }));
  const outcome = await new ShardSearcher(router as ReplicaRouter, memory)
    .searchSharded(collection, part, deadlineIn(60_000))
    .catch((cause: unknown) => cause);
  return { asked, outcome };
}

const lost = new PgquorumError('node_unreachable', 'lost');
const moved = new PgquorumError('stale_shard_map', 'moved');

test('keeps the answers of the other nodes if a node fails or its shard has moved', async () => {
  const expected = {
    asked: ['n1', 'n2', 'n3'],
    outcome: { shardsSearched: 2, answers: [{ nodes: ['n3'] }, { nodes: ['n2'] }] },
  };
  expect(await search(sharded(['n1', 'n3'], ['n2']), lost)).toMatchObject(expected);
  expect(await search(sharded(['n1'], ['n2']), moved, sharded(['n3'], ['n2']))).toMatchObject(expected);
});

test('asks another replica if a node refuses a shard that the newest map still gives it', async () => {
  expect(await search(sharded(['n1', 'n2']), moved)).toMatchObject({
    asked: ['n1', 'n2'],
    outcome: { shardsSearched: 1 },
  });
});

test('fails if a shard has no replica left, and asks no node if that is known from the start', async () => {
  const outcome = { code: 'replicas_unavailable', detail: expect.stringContaining('1 of 2 shards') };
  expect(await search(sharded(['n1'], ['n2']), lost)).toMatchObject({ asked: ['n1', 'n2'], outcome });
  expect(await search(sharded(['n4'], ['n2']), lost)).toMatchObject({ asked: [], outcome });
});

test('does not mix the rows of a collection with those of a new one of the same name', async () => {
  const recreated = { ...sharded(['n3'], ['n3'], ['n3']), epoch: 2 };
  const { outcome } = await search(sharded(['n1'], ['n2']), moved, recreated);
  expect(outcome).toMatchObject({ code: 'stale_shard_map' });
});
