/** Rows by filter with replicators: jobs, leases, shards that move, nodes that are down, and the commands. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { ShardPlacement } from '#core/topology/shard-placement.ts';
import { CollectionDirectory } from '#core/ddl/directory/directory.pg.ts';
import { ReplicaRouter } from '#core/quorum/routing/replica-router.pg.ts';
import { deleteRowsJob } from '#core/rows/change-job.pg.ts';
import { batchRows } from '#core/rows/changer.pg.ts';
import { listRows } from '#core/rows/list.ts';
import { indexesFor, windowKeys } from '#core/rows/page.pg.ts';
import { RowScanner } from '#core/rows/scanner.pg.ts';
import type { Filter } from '#core/rows/filters/filter.ts';
import { startJob } from '#core/jobs/job-store.pg.ts';
import { preflightJob } from '#core/membership/preflight/preflight.pg.ts';
import { digestOf } from '#core/platform/access/api-key.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { ReplicaStates } from '#core/quorum/replica/postgres/replica-states.pg.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient, type Lease, type StartedJob } from '../../libs/client/index.ts';
import { jsonOfCli, runCli } from '../cli/run.ts';
import { failpointsOf } from '../guarantees/failpoints/places.ts';
import { startCluster } from '../harness/cluster.ts';
import { allOf } from '../features/import-export/line-client.ts';
import { moveOnce } from '../shards/moving.ts';
import { shardedCluster, createSharded, type ShardedCluster } from '../shards/sharded.ts';
import { settingsFor, type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

let cluster: ShardedCluster;
let client: PgquorumClient;
let nodes: Nodes;
let directory: CollectionDirectory;
let scanner: RowScanner;

const urlOf = ({ gateway }: TestGateway): string => `http://127.0.0.1:${gateway.httpPort}`;
const clientOf = (gateway: TestGateway, more: object = {}) =>
  new PgquorumClient({ url: urlOf(gateway), deadlineMs: 300_000, ...more });
const keyOf = (n: number): string => `k${String(n).padStart(4, '0')}`;
const keysTo = (count: number): string[] => Array.from({ length: count }, (_, n) => keyOf(n));
const all = { consistency: 'all', timeoutMs: 300_000 } as const;
const patient = { deadlineMs: 300_000 };

async function fill(name: string, count: number, to = client): Promise<void> {
  const items = keysTo(count).map((id, n) => ({ id, embedding: [1, 2, 3], metadata: { n } }));
  expect((await allOf(to.vectors.import(name, items, all))).at(-1)).toMatchObject({ written: count });
}
const idsOf = async (name: string, from = client) =>
  (await allOf(from.vectors.all(name, { limit: 30 }))).map(({ id }) => id);
/** The number of rows on all nodes together. */
async function copies(name: string, where = 'true'): Promise<number> {
  const found = await Promise.all(
    cluster.clients.map((session) => session.query(`select from ${name} where ${where}`)),
  );
  return found.reduce((sum, { rows }) => sum + rows.length, 0);
}

beforeAll(async () => {
  cluster = await shardedCluster({ count: 3 });
  client = clientOf(cluster.gateway);
  nodes = new Nodes(cluster.numbered, { poolMax: 2 });
  directory = new CollectionDirectory(nodes);
  const placement = new ShardPlacement(nodes.all, settingsFor(cluster.gateway.nodes, cluster.name));
  const states = new ReplicaStates({
    nodes,
    sessionsMax: 1,
    logger: createLogger({ app: 'test', level: 'silent' }),
  });
  scanner = new RowScanner(new ReplicaRouter({ nodes, states, placement, directory }));
  await createSharded(cluster, 'docs');
  await fill('docs', 3 * batchRows);
});
afterAll(async () => {
  await nodes?.close();
  await cluster?.[Symbol.asyncDispose]();
});

test('many rows are patched by a job, which a repeat finds again, and which shows no values', async () => {
  const request = { filter: { n: { $gte: 200 } }, metadata: { mark: 'private' } };
  const send = () => client.vectors.patchWhere('docs', request, { ...all, idempotencyKey: 'many' });
  const started = (await send()) as StartedJob;
  expect(await send()).toMatchObject({ job: { id: started.job.id } });
  const job = await client.jobs.wait(started, patient);
  const count = 3 * batchRows - 200;
  expect(job).toMatchObject({
    kind: 'patch-rows',
    result: { count },
    progress: { done: count, total: count },
  });
  expect(JSON.stringify(job)).not.toMatch(/private|\$gte/);
  expect(await copies('docs', `metadata ? 'mark'`)).toBe(2 * count);
});

test('a job shows its total, and deletes nothing more after it is cancelled', async () => {
  await createSharded(cluster, 'cancel', { shards: 1 });
  await fill('cancel', 2 * batchRows);
  const [holder] = cluster.clients;
  await holder!.query(`begin; select from cancel where id = '${keyOf(batchRows)}' for update`);
  try {
    using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
    const request = { collection: 'cancel', all: true, options: { consistency: 'all' } };
    const { id } = (await grpc.call('Vectors', 'Delete', request, 300_000))['job'] as { id: string };
    await eventually('the first batch is done', async () => (await client.jobs.get(id)).progress.done > 0);
    expect((await client.jobs.get(id)).progress).toMatchObject({ done: batchRows, total: 2 * batchRows });
    await client.jobs.cancel(id);
    await expect(client.jobs.wait(id, patient)).rejects.toMatchObject({ code: 'job_cancelled' });
  } finally {
    await holder!.query('rollback');
  }
  expect(await copies('cancel')).toBe(2 * batchRows);
});

test('jobs that change rows do not keep the other jobs of their node from running', async () => {
  await createSharded(cluster, 'held', { shards: 1 });
  await fill('held', 1);
  const { epoch } = await directory.get('held', deadlineIn(300_000));
  const request = deleteRowsJob.request(
    { collection: 'held', epoch, consistency: 'all', onTimeout: 'fail' },
    { change: JSON.stringify({ filter: null, metadata: null }), caller: 'me' },
  );
  const [holder, , home] = cluster.clients;
  const ids: string[] = [];
  await holder!.query('begin; select from held for update');
  try {
    while (ids.length < 2) ids.push((await startJob(home!, request)).id);
    await eventually(
      'a job waits for the row',
      async () => (await client.jobs.get(ids[0]!)).progress.total === 1,
    );
    const { id } = await startJob(home!, preflightJob.request({}));
    await client.jobs.wait(id, patient);
    // If the preflight job could run only after one of these jobs had timed out, that job would have an error.
    for (const jobId of ids) expect(await client.jobs.get(jobId)).not.toHaveProperty('error');
  } finally {
    await holder!.query('rollback');
    for (const id of ids) await client.jobs.wait(id, patient);
  }
});

test('a job leaves a later collection with the same name alone', async () => {
  const { epoch } = await directory.get('docs', deadlineIn(300_000));
  const request = deleteRowsJob.request(
    { collection: 'docs', epoch: epoch - 1, consistency: 'one', onTimeout: 'fail' },
    { change: JSON.stringify({ filter: null, metadata: null }), caller: 'me' },
  );
  const { id } = await startJob(cluster.clients[0]!, request);
  await expect(client.jobs.wait(id, patient)).rejects.toMatchObject({ code: 'collection_not_found' });
});

test('a write by filter that names a lease needs it, also as a job', async () => {
  const lease = (await client.leases.acquire('rows', { ttlMs: 300_000 })) as Lease;
  const patch = (below: number, consistency: 'one' | 'quorum') =>
    client.vectors.patchWhere(
      'docs',
      { filter: { n: { $lt: below } }, metadata: { below } },
      { lease, consistency },
    );
  expect(await patch(2, 'quorum')).toMatchObject({ count: 2 });
  await lease.release();
  await eventually('all nodes know that the lease is over', async () => {
    const fenced = (session: (typeof cluster.clients)[number]) =>
      session.query('select pgquorum.fence($1, $2)', ['rows', lease.epoch]).then(
        () => false,
        () => true,
      );
    return (await Promise.all(cluster.clients.map(fenced))).every(Boolean);
  });
  await expect(patch(3, 'quorum')).rejects.toMatchObject({ code: 'fenced' });
  // At ONE the job starts, because only its transactions check the lease.
  const started = (await patch(2 * batchRows, 'one')) as StartedJob;
  await expect(client.jobs.wait(started, patient)).rejects.toMatchObject({ code: 'fenced' });
  expect(await client.vectors.count('docs', { filter: { below: { $gt: 2 } } })).toEqual({ count: 0 });
});

test('in a leased collection the writers of the shards do the work', async () => {
  await client.collections.put('leased', {
    dimension: 3,
    shards: 2,
    writes: 'leased',
  });
  await fill('leased', batchRows + 20);
  expect(await client.vectors.deleteWhere('leased', { filter: { n: { $lt: 10 } } }, all)).toMatchObject({
    count: 10,
  });
  const started = (await client.vectors.deleteWhere('leased', { all: true }, all)) as StartedJob;
  expect(await client.jobs.wait(started, patient)).toMatchObject({ result: { count: batchRows + 10 } });
  expect(await copies('leased')).toBe(0);
});

test('each row counts once while its shard moves, and with a map from before the move', async () => {
  const [first] = await createSharded(cluster, 'moving', { shards: 2 });
  await fill('moving', 40);
  const collection = await directory.get('moving', deadlineIn(300_000));
  const to = cluster.nodes.find(({ name }) => !first!.replicas.includes(name))!.name;
  let isMoved = false;
  const moving = moveOnce(cluster, {
    collection: 'moving',
    shard: first!.shard,
    from: first!.replicas[0]!,
    to,
  });
  const ended = moving.finally(() => (isMoved = true));
  ended.catch(() => undefined); // awaited below
  const seen: unknown[] = [];
  const read = async () => [(await client.vectors.count('moving')).count, await idsOf('moving')];
  await eventually('the shard has moved', async () => {
    seen.push(await read().catch((error: unknown) => error));
    return isMoved;
  });
  await ended;
  for (const found of seen) expect(found).toEqual([40, keysTo(40)]);
  expect(await scanner.count({ collection, deadline: deadlineIn(300_000), filter: null })).toBe(40);
});

test('without one node the answers are whole, and without both replicas of a shard they are errors', async () => {
  await createSharded(cluster, 'outage');
  await fill('outage', 40);
  const [first, second, third] = cluster.gateway.nodes;
  await using firstProxy = await FaultProxy.beforeUrl(first!.url);
  await using other = await FaultProxy.beforeUrl(second!.url);
  await using gateway = await cluster.startGateway({
    PGQUORUM_NODES: JSON.stringify([
      { ...first!, url: firstProxy.through(first!.url) },
      { ...second!, url: other.through(second!.url) },
      third!,
    ]),
  });
  const codeOf = async (path: string, body: object = {}) =>
    (
      (await gateway.send('POST', `/v1/collections/outage/vectors/${path}`, { body })).body as {
        code?: string;
      }
    ).code;
  firstProxy.refuse = true;
  firstProxy.reset();
  expect(await idsOf('outage', clientOf(gateway))).toEqual(keysTo(40));
  expect(await clientOf(gateway).vectors.count('outage')).toEqual({ count: 40 });
  expect(await codeOf('delete?consistency=quorum', { all: true })).toBe('replicas_unavailable');
  other.refuse = true;
  other.reset();
  for (const path of ['list', 'count']) expect(await codeOf(path)).toBe('replicas_unavailable');
  expect(await codeOf('delete?consistency=one', { all: true })).toBe('replicas_unavailable');
  expect(await copies('outage')).toBe(80);
});

test('a large table: a list ends in time, a count stops at its deadline, and an index saves the job', async () => {
  await createSharded(cluster, 'large', {
    shards: 1,
    replicationFactor: 1,
    index: { type: 'none' },
    metadataIndex: undefined,
  });
  const sql = (text: string) => query({ url: cluster.nodes[0]!.superUrl }, text);
  // Skips the guard trigger. The triggers that write versions always run.
  await sql(`set local session_replication_role = replica;
    insert into large select 'k' || n, null, jsonb_build_object('n', n, 'all', true)
    from generate_series(1, ${5 * windowKeys + 1}) n; analyze large`);
  const none = { filter: { n: -1 } };
  const late = { ...deadlineIn(300_000), timeoutMs: 1_000_000 };
  const collection = await directory.get('large', late);
  const request = {
    ...none,
    collection,
    deadline: late,
    limit: 1,
    cursor: undefined,
    include: [],
    fields: null,
    nameOf: String,
    tenant: null,
  };
  // On a busy machine a probe may be late, and the only replica then counts as down for a moment.
  const page = await eventually('the node answers', () => listRows(scanner, request));
  expect(page).toEqual({ items: [], nextCursor: expect.any(String) });

  const slow = { $or: Array.from({ length: 256 }, (_, at) => ({ 'a.0': { $contains: at } })) };
  const counted = await eventually('the node answers the gateway', async () => {
    const answer = await cluster.gateway.send('POST', '/v1/collections/large/vectors/count?timeoutMs=200', {
      body: { filter: slow },
    });
    return answer.status !== 503 && answer;
  });
  expect(counted).toMatchObject({ status: 504, body: { code: 'timeout' } });

  await client.jobs.wait((await client.vectors.deleteWhere('large', none, all)) as StartedJob, patient);
  await sql('create index on large using gin (metadata jsonb_path_ops)');
  expect(await client.vectors.deleteWhere('large', none, all)).toMatchObject({ count: 0 });
  const filtered = await client.vectors.list('large', { filter: { n: { $in: [99_999, 7] } } });
  expect(filtered.items.map(({ id }) => id)).toEqual(['k7', 'k99999']);

  // A filter that many rows match must not use the index, because each page would then read all matching rows.
  const isIndexed = async (filter: Filter) =>
    (await indexesFor(cluster.clients[0]!, collection, filter, 'page')) !== null;
  expect([await isIndexed({ n: 7 }), await isIndexed({ all: true })]).toEqual([true, false]);
  // Otherwise anti-entropy reads these rows during the later tests.
  await client.collections.drop('large');
});

test('the commands list, count, export, patch and delete, with a key for one collection', async () => {
  await createSharded(cluster, 'shell');
  await fill('shell', batchRows + 10);
  const keys = Object.entries({ writer: 'vectors:read+vectors:write@shell', reader: 'vectors:read' });
  const env = {
    PGQUORUM_API_KEYS: keys
      .map(([name, rights]) => `${name}=sha256:${digestOf(name).toString('hex')}:${rights}`)
      .join(),
  };
  await using gateway = await cluster.startGateway(env);
  const options = { env: { PGQUORUM_URL: urlOf(gateway), PGQUORUM_API_KEY: 'writer' } };
  const few = ['shell', '--filter', '{"n": {"$lt": 2}}'];
  const metadata = '{"node": "n1", "big": 9007199254740993}';
  expect(
    await jsonOfCli(
      ['rows', 'patch', ...few, '--metadata', metadata, '--consistency', 'all', '--yes'],
      options,
    ),
  ).toMatchObject({
    count: 2,
  });
  const [listed, count, exported, unasked, empty] = await Promise.all([
    runCli(['rows', 'list', ...few], options),
    runCli(['rows', 'count', ...few], options),
    runCli(['export', ...few], options),
    runCli(['rows', 'delete', ...few], options),
    runCli(['rows', 'delete', 'shell', '--filter', '{}', '--yes'], options),
  ]);
  expect(listed.stdout).toMatch(/^ID +METADATA\nk0000 .*"node":"n1".*\nk0001 .*\n$/);
  expect(count.stdout).toBe('2\n');
  expect(exported.stdout).toMatch(/^(\{"id":"k000[01]","embedding":\[1,2,3\],.*9007199254740993.*\}\n){2}$/);
  expect(unasked).toMatchObject({
    code: 2,
    stderr: expect.stringContaining('2 rows of shell would be deleted'),
  });
  expect(empty).toMatchObject({ code: 2, stderr: expect.stringContaining('--all') });
  const reader = clientOf(gateway, { apiKey: 'reader' });
  for (const refused of [
    () => reader.vectors.deleteWhere('shell', { all: true }),
    () => reader.vectors.patchWhere('shell', { all: true, metadata: {} }),
  ])
    await expect(refused()).rejects.toMatchObject({ code: 'permission_denied' });
  expect(await jsonOfCli(['rows', 'delete', 'shell', '--all', '--yes'], options)).toEqual({
    count: batchRows + 10,
  });
});

test('a job that is killed after a batch goes on, and neither repeats that batch nor miscounts it', async () => {
  await using cluster = await startCluster({ count: 1, children: 'replicators', started: 'gateways' });
  const own = clientOf(cluster.gateway);
  await own.collections.put('docs', { dimension: 3 });
  await fill('docs', batchRows + 10, own);
  const started = (await own.vectors.deleteWhere('docs', { all: true }, all)) as StartedJob;
  const replicator = cluster.replicators[0]!;
  for (const point of failpointsOf('rows')) await replicator.dies(point);
  expect(await own.vectors.count('docs')).toEqual({ count: 10 });
  await fill('docs', 1, own);
  await replicator.start();
  expect(await own.jobs.wait(started, patient)).toMatchObject({ result: { count: batchRows + 10 } });
  expect(await idsOf('docs', own)).toEqual([keyOf(0)]);
});
