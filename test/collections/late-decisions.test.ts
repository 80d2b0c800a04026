/** The process that proposed a decision dies before any node has committed it. Each node must reconcile by itself. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { newestEntry } from '#core/rebalancing/moves/shards.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import type { CollectionChange } from '#core/topology/collection-commands.ts';
import { decideOn, newestTopology, TopologyStore } from '#core/topology/control/store.pg.ts';
import { collectionNamed } from '#core/topology/topology.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { reconcileNode } from '#core/ddl/reconcile-node.pg.ts';
import { attachRequest, parseAttach } from '#core/ddl/existing/attach-request.ts';
import { ownTable } from '#core/tables/definition.ts';
import { attachCollection, previewAttach } from '#features/attach/table/attach.pg.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';
import { recordMissed } from '#core/replication/apply/parking/parking.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { parseWith } from '#core/platform/requests/fields.ts';

let cluster: Cluster;
let nodes: NodeAddress[];

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  nodes = cluster.numbered.map(({ address }) => address);
});
afterAll(() => cluster[Symbol.asyncDispose]());

/** Lets the cluster decide a change of a collection, but applies it on no node. */
async function decideOnly(name: string, change: (epoch: number) => CollectionChange): Promise<void> {
  await using store = new TopologyStore(nodes);
  const topology = await store.read();
  await store.propose({
    ...change(topology.index + 1),
    name,
    revision: collectionNamed(topology, name).revision,
  });
}

const catchUp = (place: number): Promise<boolean> =>
  withConnection(nodes[place]!, { application: 'a replicator' }, async (client) =>
    reconcileNode(client, await newestTopology(nodes), {
      peers: [nodes[1 - place]!],
      logger: listeningLogger().logger,
    }),
  );
const drop = (epoch: number): CollectionChange => ({ kind: 'drop-collection', epoch });
const request = (body: object) => parseAttach(parseWith(attachRequest, body), { shards: 8, strategy: 'lww' });

function attaching(name: string, epoch?: number): CollectionChange {
  const attached = { embedding: 'embedding', metadata: null, updatedAt: null };
  // The tables of these tests have no indexes.
  const { metadataIndex: _, ...plain } = testDefinition;
  const definition = { ...plain, index: { type: 'none' } as const, attached };
  const table = { ...ownTable(name, definition), attached };
  return {
    kind: 'create-collection',
    table,
    definition,
    replicas: [],
    ...(epoch === undefined ? {} : { epoch }),
  };
}

test('a late drop leaves a table alone that a user has put in the place of ours', async () => {
  await cluster.create('late');
  await decideOnly('late', drop);
  await cluster.query(
    1,
    'alter table late rename to former; create table late (x int); insert into late values (1)',
  );
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, true]);
  await expect(cluster.query(0, 'select from late')).rejects.toMatchObject({ code: '42P01' });
  expect(await cluster.query(1, 'select x from late')).toEqual([{ x: 1 }]);
});

test('a late change of the definition does not alter a table that a user has put in the place of ours', async () => {
  await cluster.create('swapped');
  const definition = { ...testDefinition, spareColumn: { name: 'n', dimension: 2 } };
  await decideOnly('swapped', () => ({ kind: 'change-collection', definition }));
  await cluster.query(1, 'alter table swapped rename to aside; create table swapped (x int)');
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, false]);
  await cluster.query(1, 'drop table swapped; alter table aside rename to swapped');
  expect(await catchUp(1)).toBe(true);
  await cluster.everywhere('select n from swapped');
});

test('a node that has missed whole moves to other models gets the columns of the last definition', async () => {
  await cluster.create('moved', { spareColumn: { name: 'embedding_2', dimension: 2 } });
  const definition = {
    ...testDefinition,
    embeddingColumn: 'embedding_2',
    dimension: 4,
    spareColumn: { name: 'embedding_3', dimension: 1 },
  };
  await decideOnly('moved', () => ({ kind: 'change-collection', definition }));
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, true]);
  const insert = `insert into moved (id, embedding_2, embedding_3) values ('a', '[1,2,3,4]', '[1]') returning *`;
  expect(await cluster.query(1, insert)).toEqual([
    { id: 'a', metadata: {}, embedding_2: '[1,2,3,4]', embedding_3: '[1]' },
  ]);
});

test('a node that attaches a table late does not get the column of an abandoned move', async () => {
  await cluster.everywhere('create table tidied (id text primary key, embedding vector(3))');
  const attached = { embedding: 'embedding', metadata: null, updatedAt: null };
  const definition = { ...testDefinition, attached, spareColumn: { name: 'dropped', dimension: 2 } };
  const table = { ...ownTable('tidied', definition), attached };
  await decideOnly('tidied', () => ({ kind: 'create-collection', table, definition, replicas: [] }));
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, true]);
  await expect(cluster.query(1, 'select dropped from tidied')).rejects.toMatchObject({ code: '42703' });
});

test('a late detach keeps the losing rows where the request wanted them', async () => {
  await cluster.everywhere('create table items (id text primary key, embedding vector(3))');
  await attachCollection({ nodes, name: 'items', request: request({ table: 'public.items' }) });
  for (const place of [0, 1]) await cluster.query(place, `insert into items values ('k', '[1,1,${place}]')`);
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await decideOnly('items', (epoch) => ({
    kind: 'drop-collection',
    epoch,
    losers: { schema: 'public', name: 'kept' },
  }));
  for (const place of [0, 1]) {
    expect(await catchUp(place)).toBe(true);
    expect(await cluster.query(place, 'select from kept')).toHaveLength(1);
  }
});

test('a node that creates a collection late joins a shard that is moving to it', async () => {
  const definition = { ...testDefinition, shards: 1, replicationFactor: 1 };
  const table = ownTable('mapped', definition);
  await decideOnly('mapped', () => ({ kind: 'create-collection', table, definition, replicas: [['n1']] }));
  const entry = await newestEntry(cluster.numbered, { collection: 'mapped', shard: 0 as ShardNumber });
  await decideOn(nodes, { ...entry, kind: 'change-shard', next: ['n2'] });
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, true]);
  expect(await cluster.query(1, `select role from pgquorum.shard_role where collection = 'mapped'`)).toEqual([
    { role: 'joining' },
  ]);
});

test('nothing is left to copy of a dropped collection', async () => {
  await cluster.create('gone');
  await dropCollection({ nodes, name: 'gone' });
  await recordMissed(await cluster.session(0), {
    collection: 'gone',
    origin: cluster.numbered[1]!.number,
    reason: 'a gap',
  });
  cluster.edges.startCopier(1, 0);
  await eventually(
    'the pause ends',
    async () => (await cluster.query(0, `select from pgquorum.pause where collection = 'gone'`)).length === 0,
  );
  await cluster.edges.stop();
});

test('a write into a dropped collection is not acknowledged by a node that has the next one', async () => {
  await cluster.create('reborn');
  await using gateway = await cluster.startGateway();
  // Simulates that only n2 has dropped the collection and created it again. The gateway does not know this.
  await cluster.query(1, `update pgquorum.reconciled set epoch = 1000 where collection = 'reborn'`);
  const vectors = Array.from({ length: 20 }, (_, at) => ({ id: `k${at}`, embedding: [1, 2, 3] }));
  const answer = await gateway.send('POST', '/v1/collections/reborn/vectors?consistency=all&timeoutMs=2000', {
    body: { vectors },
  });
  const { results } = answer.body as { results: { id: string; coordinator?: string; error?: object }[] };
  const failed = results.filter(({ error }) => error !== undefined).map(({ id }) => id);
  expect(results.filter(({ coordinator, error }) => coordinator === 'n1' && error === undefined)).toEqual([]);
  // The failed rows were written on n1, and n2 has refused them.
  expect(failed).not.toEqual([]);
  expect(await cluster.query(0, 'select from reborn where id = any($1)', [failed])).toHaveLength(
    failed.length,
  );
});

test('an interrupted attach can be repeated only with the definition that was decided', async () => {
  await cluster.everywhere(
    `create table two (id text primary key, embedding vector(3)); insert into two values ('a')`,
  );
  await decideOnly('two', () => attaching('two'));
  expect(await catchUp(0)).toBe(false);
  await expect(
    attachCollection({ nodes, name: 'two', request: request({ table: 'public.two', shards: 32 }) }),
  ).rejects.toMatchObject({ code: 'collection_exists' });
  await attachCollection({ nodes, name: 'two', request: request({ table: 'public.two' }) });
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, true]);
});

test('an attach that only a node without rows has committed is finished by the same request', async () => {
  await cluster.everywhere('create table half (id text primary key, embedding vector(3))');
  await cluster.query(1, `insert into half values ('a')`);
  await decideOnly('half', () => attaching('half'));
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, false]);
  await attachCollection({ nodes, name: 'half', request: request({ table: 'public.half' }) });
  expect([await catchUp(0), await catchUp(1)]).toEqual([true, true]);
});

test('an interrupted attach of a table that has replaced ours does not drop it', async () => {
  await cluster.create('mine');
  await cluster.everywhere(`drop table mine; create table mine (id text primary key, embedding vector(3));
    insert into mine values ('a')`);
  await decideOnly('mine', (epoch) => attaching('mine', epoch));
  expect(await catchUp(0)).toBe(false);
  await previewAttach({ nodes, name: 'mine', request: request({ table: 'public.mine', dryRun: true }) });
  await attachCollection({ nodes, name: 'mine', request: request({ table: 'public.mine' }) });
  for (const place of [0, 1])
    expect(await cluster.query(place, 'select id from mine')).toEqual([{ id: 'a' }]);
});
