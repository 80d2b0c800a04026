/** Embedders with moves to another model, shards, leases, tenants, joins, migrations and backups. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { indexedRowsMin } from '#core/tables/vector-index.ts';
import { EmbeddingEndpoint, vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { PgquorumClient } from '../../../libs/client/index.ts';
import { pgBin } from '../backup/taking.ts';
import { jsonOfCli, runCli } from '../../cli/run.ts';
import { withUserSession } from '../../harness/checkers/states.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attachTable, openConflicts } from '../../merging/tables.ts';
import { asApp, quietly, startApplication } from '../../schemas/application.ts';
import { GrpcClient } from '../../support/grpc-client.ts';
import { embedded, queuesAreEmpty } from './rows.ts';

let endpoint: EmbeddingEndpoint;
beforeAll(async () => void (endpoint = await EmbeddingEndpoint.start()));
afterEach(() => void (endpoint.before = () => undefined));
afterAll(() => endpoint[Symbol.asyncDispose]());

const later = (count: number, prefix = 'k') =>
  Array.from({ length: count }, (_, at) => ({
    id: `${prefix}${at}`,
    embedding: null,
    metadata: { text: `${prefix} number ${at}` },
  }));

describe('on three nodes with two gateways', () => {
  const target = mkdtempSync(join(tmpdir(), 'pgquorum-backups-'));
  let cluster: Cluster;
  let client: PgquorumClient;
  const options = () => ({ env: { PGQUORUM_URL: cluster.gateways[0]!.url } });
  const done = async ({ job }: { job: { id: string } }) =>
    expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  beforeAll(async () => {
    const env = {
      PGQUORUM_BACKUP_TARGET: target,
      PGQUORUM_PG_BIN: pgBin,
    };
    cluster = await startCluster({ spare: 1, gateways: 2, env: { ...env, ...endpoint.env() } });
    client = cluster.client(0, { deadlineMs: 120_000 });
    await cluster.ready();
  });
  afterAll(async () => {
    await cluster?.[Symbol.asyncDispose]();
    rmSync(target, { recursive: true });
  });

  test('during a move to another model no write is lost, and every search finds its row by the index', async () => {
    const model = ['--definition', '{"embedder": {"model": "first-16"}}'];
    await jsonOfCli(['collections', 'create', 'docs', '--embed', 'text', ...model], options());
    await cluster.query(
      0,
      `insert into docs (id, metadata) select 'k' || n, jsonb_build_object('text', 'stable ' || n)
       from generate_series(0, ${indexedRowsMin + 100}) n`,
    );
    await embedded(cluster, 'docs', { model: 'first-16' });
    let isOver = false;
    const last = new Map<string, string>();
    const users = [0, 1].map(async (at) => {
      const own = cluster.client(at, { deadlineMs: 120_000, retries: 20 });
      for (let turn = 0; !isOver; turn++, await sleep(150)) {
        const id = `user-${at}-${turn % 7}`;
        const text = `turn ${turn} of ${at}`;
        const { results } = await own.vectors.upsert('docs', [{ id, metadata: { text } }]);
        expect(results).toMatchObject([{ version: {} }]);
        last.set(id, text);
        const { matches } = await own.vectors.search('docs', { text: `stable ${turn}`, k: 1 });
        expect(matches).toMatchObject([{ id: `k${turn}`, distance: expect.closeTo(0, 5) }]);
        await cluster.query(2 - at, `update docs set metadata = $1 where id = 'k${indexedRowsMin + at}'`, [
          { text },
        ]);
      }
    });
    const moved = runCli(['collections', 'reembed', 'docs', '--model', 'second-24'], options());
    await Promise.race([moved, ...users]).finally(() => (isOver = true));
    await Promise.all(users);
    expect(await moved).toMatchObject({
      code: 0,
      stdout: expect.stringContaining('docs uses second-24 now'),
    });
    const { explain } = await client.vectors.search('docs', { text: 'stable 1', explain: true });
    expect(explain).toMatchObject([{ codes: expect.any(String) }]);
    await embedded(cluster, 'docs', { column: 'embedding_2', model: 'second-24' });
    const rows = await client.vectors.getAll('docs', [...last.keys()]);
    expect(rows).toMatchObject([...last.values()].map((text) => ({ metadata: { text } })));
    expect(await openConflicts(cluster, 'docs')).toEqual([]);
    await client.collections.drop('docs');
  });

  test('a move waits for rows that would lose their vector, and can be cancelled or forced', async () => {
    await attachTable(cluster, 'paper', {
      columns: 'id int primary key, body text, vec vector(2)',
      rows: `values (1, 'one', '[1,1]'), (2, null, '[2,2]')`,
      conflicts: {},
    });
    const { job } = await client.collections.reembed('paper', { column: 'body' });
    await eventually('the job says why it waits', async () =>
      JSON.stringify(await cluster.job(job.id)).includes('would lose their embedding'),
    );
    await client.jobs.cancel(job.id);
    expect(await cluster.finished(job.id)).toMatchObject({ state: 'cancelled' });
    await eventually('the new column is gone', async () =>
      (await cluster.everywhere('select * from paper')).flat().every((row) => !('vec_2' in row)),
    );
    await done(
      await client.collections.reembed('paper', { column: 'body', into: 'better', allowMissing: true }),
    );
    await embedded(cluster, 'paper', { text: 'body', column: 'better' });
    expect(await cluster.query(1, 'select vec::text from paper order by id')).toEqual([
      { vec: '[1,1]' },
      { vec: '[2,2]' },
    ]);
    await cluster.everywhere('alter table paper drop column vec');
    await cluster.query(2, `update paper set body = 'two' where id = 2`);
    await embedded(cluster, 'paper', { text: 'body', column: 'better' });
    await client.collections.detach('paper');
    await cluster.query(0, `update paper set body = 'detached'`);
    expect(await cluster.query(0, 'select from paper where better is null')).toEqual([]);
  });

  test('of two moves at once one fails, and late answers of a cancelled one are not stored', async () => {
    await client.collections.put('twice', { embedder: { field: 'text' } });
    await client.vectors.upsert('twice', later(5, 'twice'));
    await embedded(cluster, 'twice');
    const gate = Promise.withResolvers<void>();
    endpoint.before = ({ input }) => (input.includes('pgquorum') ? undefined : gate.promise);
    const jobs = await Promise.all(
      ['one-4', 'two-4'].map((model) => client.collections.reembed('twice', { model })),
    );
    const loser = await eventually('one job fails', async () =>
      (await Promise.all(jobs.map(({ job }) => cluster.job(job.id)))).find(({ state }) => state === 'failed'),
    );
    expect(loser.error!.detail).toMatch(/another job has begun/);
    await eventually('the other one embeds', () =>
      endpoint.calls.some(({ model, input }) => /^(one|two)/.test(model) && input.length > 1),
    );
    // No row has its new embedding. The job must not switch, although the rows have only just been queued.
    await sleep(2500);
    const filled = `select from pgquorum.collection
      where name = 'twice' and (not definition ? 'nextEmbedder' or definition -> 'nextEmbedder' ? 'isFilled')`;
    expect((await cluster.everywhere(filled)).flat()).toEqual([]);
    const { job } = jobs.find((started) => started.job.id !== loser.id)!;
    await client.jobs.cancel(job.id);
    await cluster.finished(job.id);
    const third = await eventually('it is undone', () =>
      client.collections.reembed('twice', { model: 'three-4' }),
    );
    await eventually(
      'the column is there again',
      async () =>
        (
          await cluster.everywhere(
            `select from pgquorum.collection where definition #>> '{nextEmbedder,model}' = 'three-4'`,
          )
        ).flat().length === 3,
    );
    gate.resolve();
    await done(third);
    await embedded(cluster, 'twice', { column: 'embedding_2', model: 'three-4' });
    await client.collections.drop('twice');
  });

  test('shards, leased shards and tenants get their embeddings, each text once', async () => {
    const embedder = { field: 'text' };
    await client.collections.put('parts', { embedder, replicationFactor: 2, shards: 6 });
    await client.collections.put('leased', {
      embedder,
      writes: 'leased',
      shards: 4,
      index: { type: 'hnsw' },
    });
    await client.collections.put('shared', { embedder, tenant: { field: 'owner' } });
    const acme = cluster.client(0, { tenant: 'acme' });
    const before = endpoint.texts.length;
    await client.vectors.upsert('parts', later(40, 'part'));
    await client.vectors.upsert('leased', later(20, 'leased'), { timeoutMs: 60_000 });
    await acme.vectors.upsert('shared', later(5, 'acme'));
    for (const name of ['parts', 'leased', 'shared']) await embedded(cluster, name);
    expect(endpoint.texts.length - before).toBe(65);
    expect((await acme.vectors.search('shared', { text: 'acme number 3', k: 1 })).matches).toMatchObject([
      { id: 'acme3' },
    ]);
    expect(await acme.collections.get('shared')).not.toHaveProperty('embedding');
    await done(await client.collections.reembed('leased', { model: 'second-6' }));
    await embedded(cluster, 'leased', { column: 'embedding_2', model: 'second-6' });
    const hnsw = `select from pg_indexes where tablename = 'leased' and indexdef ~ 'hnsw .embedding_2'`;
    expect(await cluster.everywhere(hnsw)).toEqual([[{}], [{}], [{}]]);
  });

  test('gRPC and transactions take texts too', async () => {
    using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
    const vectors = [{ id: 'g', metadataJson: '{"text": "by gRPC"}' }];
    await grpc.call('Vectors', 'Upsert', { collection: 'parts', vectors, options: { consistency: 'all' } });
    expect(await client.vectors.get('parts', 'g')).toMatchObject({
      embedding: vectorOf('by gRPC', 'first-4'),
    });
    expect(
      await grpc.call('Vectors', 'Search', { collection: 'parts', text: 'by gRPC', k: 1 }),
    ).toMatchObject({
      matches: [{ id: 'g' }],
    });
    await client.transaction(async (transaction) => {
      await transaction.upsert('parts', [{ id: 't', metadata: { text: 'in a transaction' } }]);
      await transaction.patch('parts', 'g', { metadata: { text: 'patched in a transaction' } });
    });
    await embedded(cluster, 'parts');
  });

  test('a backup waits while the nodes that it reads have different columns', async () => {
    await cluster.query(1, 'alter table parts add note text');
    const started = await client.backups.create({ collections: ['parts'] });
    const error = await eventually('the job waits', async () => (await cluster.job(started.job.id)).error);
    expect(error.detail).toContain('the table of parts is being altered');
    await cluster.everywhere('alter table parts add if not exists note text');
    await done(started);
  });

  test('rows that wait get their embedding after a restore, and after a node has joined', async () => {
    endpoint.before = () => ({ status: 503 });
    await client.vectors.upsert('parts', later(10, 'waiting'));
    await client.vectors.upsert('leased', later(10, 'waiting'), { timeoutMs: 60_000 });
    await cluster.caughtUp();
    await done(await client.backups.create({}));
    for (const name of ['parts', 'leased']) await client.collections.drop(name);
    await done(await client.backups.restore({ collections: ['parts', 'leased'] }));
    await done(await client.replication.resize({ add: [cluster.address(3)] }));
    cluster.places = [0, 1, 2, 3];
    await cluster.ready();
    endpoint.before = () => undefined;
    await cluster.query(3, `update shared set metadata = metadata || '{"text": "on the new node"}'`);
    for (const name of ['parts', 'shared']) await embedded(cluster, name);
    await embedded(cluster, 'leased', { column: 'embedding_2', model: 'second-6' });
    await queuesAreEmpty(cluster);
  });
});

test('the table of an application keeps its embedder through migrations, and on a node that joins', async () => {
  await using cluster = await startApplication({ spare: 1, env: endpoint.env() });
  const migrate = (sql: string) => quietly(cluster, () => asApp(cluster, 0, sql));
  const note = { text: 'body' };
  await asApp(cluster, 0, 'create table note (id int primary key, body text, embedding vector(4))');
  await eventually('the table is a collection', () =>
    cluster.client().collections.change('note', { embedder: { column: 'body' } }),
  );
  await asApp(cluster, 1, `insert into note select n, 'note ' || n from generate_series(1, 20) n`);
  await embedded(cluster, 'note', note);
  await migrate(`alter table note add column title text; update note set body = body || '!' where id < 5`);
  await embedded(cluster, 'note', note);
  const { job } = await cluster.client().replication.resize({ add: [cluster.address(3)] });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 1, 2, 3];
  await cluster.ready();
  await asApp(cluster, 3, `update note set body = 'from the new node' where id = 7`);
  await embedded(cluster, 'note', note);
  endpoint.before = ({ input }) => (input.includes('pgquorum') ? undefined : { status: 503 });
  const cancelled = await cluster.client().collections.reembed('note', { model: 'other-2' });
  await eventually('all nodes have the new column', () => cluster.everywhere('select embedding_2 from note'));
  await withUserSession(cluster.nodes[2]!, async (reader) => {
    // This keeps n3 from dropping the column, and the job must wait for that.
    await reader.query('begin; table note');
    await cluster.client().jobs.cancel(cancelled.job.id);
    await eventually('n1 has dropped the column', async () => {
      const [row] = await cluster.query(0, 'table note');
      return !('embedding_2' in row!);
    });
    await sleep(1000);
    expect(await cluster.job(cancelled.job.id)).toMatchObject({ state: 'running' });
    await reader.query('commit');
  });
  expect(await cluster.finished(cancelled.job.id)).toMatchObject({ state: 'cancelled' });
  for (const [row] of await cluster.everywhere('table note')) expect(row).not.toHaveProperty('embedding_2');
  endpoint.before = () => undefined;
  const moved = await cluster.client().collections.reembed('note', { model: 'second-6' });
  expect(await cluster.finished(moved.job.id, longWait)).toMatchObject({ state: 'done' });
  await migrate('alter table note drop column embedding');
  await expect(migrate('alter table note rename embedding_2 to embedding')).rejects.toThrow(
    'the embedder of',
  );
  await migrate('alter table note rename to memo');
  await asApp(cluster, 2, `insert into memo (id, body) values (21, 'after the move')`);
  await asApp(cluster, 1, `update memo set body = 'renamed' where id = 1`);
  await embedded(cluster, 'note', { ...note, table: 'memo', column: 'embedding_2', model: 'second-6' });
  await cluster.healthy();
});

test('a holder that cannot use the endpoint leaves the lease to one that can', async () => {
  await using cluster = await startCluster({
    replicators: 'each',
    env: endpoint.env(),
    replicatorEnv: endpoint.env({ key: 'wrong' }),
  });
  await cluster.insist('PUT', '/v1/collections/docs', { embedder: { field: 'text' } });
  await cluster.client().vectors.upsert('docs', later(3), { consistency: 'all' });
  const holder = await eventually('a holder has failed', async () => {
    const found = await cluster.everywhere(
      `select from pgquorum.embedding_scan where problem ~ 'refuses the key'`,
    );
    return cluster.places.find((place) => found[place]!.length > 0);
  });
  for (const other of cluster.replicators.filter((_, place) => place !== holder)) {
    await other.stop();
    await other.start(endpoint.env());
  }
  await embedded(cluster, 'docs', longWait);
});
