/** An embedder starts. Neither a late node nor an old copy of a row may leave a wrong vector in its column. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { findDifference, writeDifferences, type Overwriting } from '#features/backup/restore/overwrite.pg.ts';
import { decideOn, newestTopology } from '#core/topology/control/store.pg.ts';
import { collectionNamed } from '#core/topology/topology.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { offersTakenMax } from '#core/tables/embedder-sql.ts';
import { Embedders } from '#features/embedding/embedders/embedders.ts';
import { Holder, type HolderOptions } from '#features/embedding/embedders/holder.pg.ts';
import { runEmbedder } from '#features/embedding/embedders/loop.pg.ts';
import { dueSql, scanBatch } from '#features/embedding/embedders/queue.pg.ts';
import { finishRenumbering, startRenumbering } from '#core/membership/identity/renumber.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import type { Schedule } from '#core/platform/loops.ts';
import { Registry } from '#core/platform/observability/metrics.ts';
import { whyAllNodes } from '#core/ddl/create/all-nodes.ts';
import { changeCollection, confirmEmbedders, createCollection } from '#core/ddl/create/change.pg.ts';
import { recoverEmbedders } from '#core/ddl/create/restored-embedders.pg.ts';
import { reconcileNode } from '#core/ddl/reconcile-node.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { EmbeddingEndpoint, endpointKey } from '#testing/embedding-endpoint.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { check } from '#features/embedding/health.ts';
import type { EmbeddingState } from '#core/tables/index-state.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { concurrently } from '../../merging/tables.ts';

let cluster: Cluster;
let nodes: NodeAddress[];
const embedder = { endpoint: 'test', model: 'first-3', field: 'text' };

beforeAll(async () => {
  cluster = await startCluster({ count: 3, started: 'nodes' });
  nodes = cluster.numbered.map(({ address }) => address);
});
afterAll(() => cluster[Symbol.asyncDispose]());

const define = (name: string, fields: Partial<CollectionDefinition>): Promise<void> =>
  changeCollection({ nodes, name, change: () => ({ ...testDefinition, ...fields }) });

/** Lets the cluster decide a definition, but applies it on no node. */
async function decideOnly(name: string, fields: Partial<CollectionDefinition>): Promise<void> {
  const { revision } = collectionNamed(await newestTopology(nodes), name);
  await decideOn(nodes, {
    kind: 'change-collection',
    name,
    revision,
    definition: { ...testDefinition, ...fields },
  });
}

/** Runs a loop of the first node's replicator until the result is disposed of. */
async function running(loop: (options: HolderOptions, schedule: Schedule) => Promise<unknown>) {
  const stack = new AsyncDisposableStack();
  const { url } = stack.use(await EmbeddingEndpoint.start());
  const settings = { name: 'test', url, key: endpointKey, model: 'first-3', batchSize: 32, concurrency: 1 };
  const embedders = new Embedders([settings], new Registry());
  const ended = new AbortController();
  const done = loop(
    { node: cluster.numbered[0]!, nodes: cluster.numbered, embedders, logger: listeningLogger().logger },
    { everyMs: 1000, signal: ended.signal },
  );
  stack.defer(async () => {
    ended.abort();
    await done;
  });
  return stack;
}

test('a replica whose own writes of a row are always the newest gets the embedding too', async () => {
  await cluster.create('viewed', { embedder });
  await cluster.everywhere(`insert into viewed values ('hot', null, '{"text": "viewed"}')`);
  await using _ = await running(async (options, schedule) => {
    await using holder = new Holder(options);
    await holder.run(schedule);
  });
  const view = 'update viewed set metadata = metadata returning embedding is not null as has';
  await eventually(
    'an update stores it',
    async () => (await cluster.query<{ has: boolean }>(1, view))[0]!.has,
  );
  await cluster.everywhere('delete from viewed');
});

test('a row that has lost on the node of the holder is embedded as soon as its other replica is free', async () => {
  await cluster.create('spread', { embedder, shards: 3, replicationFactor: 2 });
  // The third shard is on the first and the third node. The holder tries the second node before the third.
  const insert = `insert into spread select n, null, '{"text": "contested"}' from generate_series(1, 20) n
    where pgquorum.shard_of(n::text, 3, '{}') = 2 limit 1`;
  await concurrently(cluster, insert.replace('contested', 'loses'), null, insert);
  cluster.edges.start(2, 0);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await using user = await cluster.session(2);
  await user.query('begin; lock table spread in share mode');
  await using _holder = await running(async (options, schedule) => {
    await using holder = new Holder(options);
    await holder.run(schedule);
  });
  const failedSql = `select error, due_at < clock_timestamp() + interval '10 seconds' as "isDueSoon"
    from pgquorum.embedding_queue where collection = 'spread' and failures > 0`;
  const entry = await eventually('a write fails', async () => (await cluster.query(0, failedSql))[0]);
  expect(entry).toEqual({ error: null, isDueSoon: true });
  await user.query('commit');
  const embeddedSql = 'select from spread where embedding is not null';
  await eventually('the row has its embedding', async () => (await user.query(embeddedSql)).rowCount === 1);
  await define('spread', { shards: 3, replicationFactor: 2 });
});

test('a replicator finishes a pending start, and reports while a node holds it up', async () => {
  await cluster.create('stuck');
  await decideOnly('stuck', { embedder: { ...embedder, isPending: true } });
  await using client = await cluster.session(0);
  await reconcileNode(client, await newestTopology(nodes), { peers: [], logger: listeningLogger().logger });
  await scanBatch(client, (await readCollection(client, 'stuck'))!.table);
  const replicator = () =>
    running((options, schedule) => runEmbedder({ ...options, cluster: cluster.name, ttlMs: 5000 }, schedule));
  const report = async () =>
    (await client.query<{ embedding: EmbeddingState[] }>(`select ${check.detailsSql}`)).rows[0]!.embedding[0];
  {
    await using user = await cluster.session(1);
    await user.query(`begin; insert into stuck (id) values ('k')`);
    await using _first = await replicator();
    expect((await eventually('the node reports', report)).problem).toMatch(/keeps stuck locked/);
  }
  await using _second = await replicator();
  await eventually('the problem ends', async () => (await report()) === undefined);
  expect((await readCollection(client, 'stuck'))!.definition.embedder).toEqual(embedder);
});

test('an embedder starts while short transactions overlap on every node', async () => {
  await cluster.create('steady');
  const started = new AbortController();
  const writers = [...cluster.places, ...cluster.places].map(async (place) => {
    await using user = await cluster.session(place);
    while (!started.signal.aborted)
      await user.query('insert into steady (id) values (gen_random_uuid()); select pg_sleep(0.05)');
  });
  await Promise.all([define('steady', { embedder }).finally(() => started.abort()), ...writers]);
});

test('a collection is created with its embedder while a node is missing', async () => {
  await createCollection({
    nodes: nodes.slice(0, 2),
    name: 'fresh',
    definition: { ...testDefinition, embedder },
  });
  await using client = await cluster.session(0);
  expect((await readCollection(client, 'fresh'))!.definition.embedder).toEqual(embedder);
});

test('a transaction takes a limited number of offers, and the next one takes the rest', async () => {
  await cluster.create('bulk', { embedder });
  await cluster.query(
    0,
    `insert into bulk select n, null, '{"text": "same"}' from generate_series(0, ${offersTakenMax}) n;
     insert into pgquorum.embedding_offer select 'bulk', id, 'embedding', encode(sha256('same'), 'base64'), '[1,2,3]'
     from bulk`,
  );
  const touch = `with u as (update bulk set id = id returning embedding) select from u where embedding is null`;
  expect(await cluster.query(0, touch)).toHaveLength(1);
  expect(await cluster.query(0, touch)).toHaveLength(0);
});

test('an embedder does not start without a node that has an open transaction', async () => {
  await cluster.create('busy');
  await using user = await cluster.session(1);
  await user.query(`begin; insert into busy values ('k', '[1,2,3]', '{"text": "old"}')`);
  await expect(define('busy', { embedder })).rejects.toMatchObject({ code: 'table_busy' });
  await user.query('commit');
  await define('busy', { embedder });
  const { rows } = await user.query(`update busy set metadata = '{"text": "new"}' returning embedding`);
  expect(rows).toEqual([{ embedding: null }]);
});

test('new counters and merged columns need all nodes, but their removal and another endpoint do not', () => {
  const plain = { ...testDefinition, embedder };
  for (const rules of [{ counters: ['views'] }, { merge: 'columns' as const }]) {
    const merging = { ...plain, conflicts: { ...plain.conflicts, ...rules } };
    expect([whyAllNodes(plain, merging), whyAllNodes(merging, plain)]).toEqual([expect.any(String), null]);
  }
  expect(whyAllNodes(plain, { ...plain, embedder: { ...embedder, endpoint: 'other' } })).toBeNull();
});

test('nothing is embedded until a node that has lost its commit has the trigger', async () => {
  await cluster.create('lost');
  const pending = { embedder: { ...embedder, isPending: true as const } };
  await decideOnly('lost', pending);
  const due = () => cluster.query(0, `select where 'lost' = any (${dueSql})`);
  await using client = await cluster.session(0);
  await reconcileNode(client, await newestTopology(nodes), { peers: [], logger: listeningLogger().logger });
  await cluster.query(0, `insert into lost values ('k', null, '{"text": "waits"}')`);
  expect(await due()).toEqual([]);
  await confirmEmbedders({ nodes, name: 'lost' });
  expect(await due()).toEqual([{}]);
  expect(await cluster.everywhere(`select 'pgquorum.watch_text_lost'::regproc`)).toHaveLength(3);
});

test('neither a backup nor a conflict brings back the vectors of a cancelled move', async () => {
  const moveTo = (model: string) => ({
    nextEmbedder: { ...embedder, model, into: 'embedding_2', dimension: 1 },
    spareColumn: { name: 'embedding_2', dimension: 1 },
  });
  await cluster.create('moved');
  await define('moved', moveTo('cancelled'));
  await using client = await cluster.session(0);
  await cluster.everywhere(`insert into moved
    select id, null, '{"text": "old"}', '[1]' from unnest('{changed,deleted,same}'::text[]) id`);
  cluster.edges.start(1, 0);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await client.query('create temporary table staged as table moved');
  const dumps = [{ rows: { columns: ['id', 'embedding', 'metadata', 'embedding_2'] } }];
  const source = { ...(await readCollection(client, 'moved')), dumps };
  await define('moved', {});
  await define('moved', moveTo('second'));
  await client.query(`update moved set metadata = '{"text": "new"}' where id = 'changed';
    update moved set embedding_2 = '[2]'; delete from moved where id = 'deleted'`);

  const overwriting = {
    source,
    live: await readCollection(client, 'moved'),
    stage: { rows: 'pg_temp.staged' },
  };
  await client.query('begin');
  const difference = await findDifference(client, overwriting as unknown as Overwriting);
  await client.query('commit');
  await writeDifferences(client, [difference]);
  await client.query('commit');
  expect(await cluster.query(0, 'select id, embedding_2 as vector from moved order by id')).toEqual([
    { id: 'changed', vector: null },
    { id: 'deleted', vector: null },
    { id: 'same', vector: '[2]' },
  ]);
  const losers = `select distinct loser_row ->> 'embedding_2' as vector from pgquorum.conflict`;
  expect(await cluster.query(0, losers)).toEqual([{ vector: null }]);
});

test('a node that was restored to a state before the embedder drops the vectors of its new writes', async () => {
  await cluster.create('restored');
  await using client = await cluster.session(1);
  await client.query(
    `insert into restored select n, '[1,2,3]', '{"text": "old"}' from generate_series(1, 3) n`,
  );
  await decideOnly('restored', { embedder });
  const topology = await newestTopology(nodes);
  const { name, number, spare, address } = cluster.numbered[1]!;
  await startRenumbering(
    client,
    { name, number, spare, zone: address.zone },
    { number: spare!, former: [], reason: 'a test' },
  );
  const rewrite = (id: string) =>
    client.query(`update restored set metadata = '{"text": "new"}' where id = $1`, [id]);
  await finishRenumbering(client, AbortSignal.timeout(60_000), async () => {
    await rewrite('1');
    await recoverEmbedders(client, topology, { node: name, logger: listeningLogger().logger });
  });
  await rewrite('2');
  expect(await cluster.query(1, 'select id from restored where embedding is not null')).toEqual([
    { id: '3' },
  ]);
  expect(
    await cluster.query(1, `select * from pgquorum.conflict where collection = 'restored'`),
  ).toMatchObject([{ key: '1', key_texts: ['1'], kind: 'replaced', loser_row: { embedding: '[1,2,3]' } }]);
});
