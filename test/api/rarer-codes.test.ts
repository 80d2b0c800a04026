/** Errors that no other test causes. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { openDataFolder } from '#local-cluster/data-folder.ts';
import { findPostgres } from '#local-cluster/find-postgres.ts';
import { isHeld, tryLock } from '#local-cluster/lock.ts';
import { runJob } from '#core/jobs/run-job.pg.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { removeReplicaWork } from '#core/membership/leaving/remove-work.pg.ts';
import { removeReplicaJob } from '#core/topology/replica-request.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { up } from '../../apps/cli/src/supervisor/up.ts';
import { attach, runAttachJob, startAttachJob } from '../features/attach/attaching.ts';
import { freshGateway, startCluster, type Cluster } from '../harness/cluster.ts';
import { settingsFor, type TestGateway } from '../support/gateway-fixture.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';

let gateway: TestGateway;
/** A cluster without replication between its two nodes. */
let cluster: Cluster;
let folder: string;
const print = () => undefined;

beforeAll(async () => {
  folder = mkdtempSync(join(tmpdir(), 'pgquorum-codes-'));
  gateway = await freshGateway({ count: 1 });
  cluster = await startCluster({ count: 2, started: 'nodes' });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  await gateway[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

test('a page of another origin is refused', async () => {
  const headers = { origin: 'http://elsewhere.example' };
  expect(await gateway.send('GET', '/v1/collections', { headers })).toMatchObject({
    status: 403,
    body: { code: 'host_not_allowed' },
  });
});

test('a collection does not take a table that is there', async () => {
  await gateway.sql(0, 'create table public.taken (a int)');
  expect(await gateway.send('PUT', '/v1/collections/taken', { body: { dimension: 1 } })).toMatchObject({
    status: 409,
    body: { code: 'name_taken' },
  });
});

test('an answer that would take the memory of everybody', async () => {
  await gateway.send('PUT', '/v1/collections/heavy', { body: { dimension: 1 } });
  await gateway.sql(
    0,
    `insert into heavy select i, '[1]', jsonb_build_object('a', repeat('x', 1000000)) from generate_series(1, 150) i`,
  );
  const search = { embedding: [1], k: 150 };
  expect(await gateway.send('POST', '/v1/collections/heavy/search', { body: search })).toMatchObject({
    status: 400,
    body: { code: 'answer_too_large' },
  });
  const light = { ...search, include: [] };
  expect(await gateway.send('POST', '/v1/collections/heavy/search', { body: light })).toMatchObject({
    status: 200,
  });
});

test('a folder that is said to have Postgres and has none', async () => {
  const options = { pgBin: folder, cacheDirs: [], account: undefined, print };
  await expect(findPostgres(options)).rejects.toMatchObject({ code: 'postgres_missing' });
});

test('a data folder that can not be one', () => {
  writeFileSync(join(folder, 'file'), '');
  expect(() => openDataFolder(join(folder, 'file', 'data'), undefined, print)).toThrow(/^embedded_failed: /);
});

test('a second cluster in one data folder', async () => {
  const path = join(folder, 'data');
  const lock = tryLock(openDataFolder(path, undefined, print).lockFile);
  process.env['PGQUORUM_DATA_DIR'] = path;
  try {
    await expect(up({ nodes: undefined, isJson: false })).rejects.toMatchObject({ code: 'already_running' });
  } finally {
    delete process.env['PGQUORUM_DATA_DIR'];
    if (isHeld(lock)) lock.release();
  }
});

test('an attached table whose rows reach nobody', async () => {
  await cluster.query(0, 'create table items (id text primary key, v vector(3))');
  await cluster.query(0, `insert into items values ('a', '[1,2,3]')`);
  await attach(cluster, 'items', { table: 'public.items' });
  const job = await runAttachJob(cluster, await startAttachJob(cluster, 'items'), { stallMs: 200 });
  expect(job).toMatchObject({ state: 'failed', error: { code: 'attach_incomplete' } });
});

test('a node that another process has removed already is not removed again', async () => {
  const [home, other] = cluster.numbered;
  const client = await cluster.session(0);
  {
    await using store = new TopologyStore(cluster.numbered);
    const removal = { name: other!.name, job: 'another job' };
    await store.decide({ kind: 'begin-removal', ...removal, lost: false });
    await store.untilNoVoter(other!.number);
    await store.decide({ kind: 'remove-node', ...removal });
  }
  const { id } = await startJob(client, {
    kind: removeReplicaJob.kind,
    arguments: { node: other!.name, lost: false, topics: 'keep' },
  });
  const logger = createLogger({ app: 'test', level: 'silent' });
  const work = removeReplicaWork({
    cluster: cluster.name,
    logger,
    limiters: new Limiters({ bytesPerSecond: null, totalBytesPerSecond: null }, () => performance.now()),
    placement: settingsFor(cluster.nodes, cluster.name),
    keysPerSecond: 1000,
  });
  const works = removeReplicaJob.runBy(work);
  await runJob({ id, home: home!, nodes: cluster.numbered, works, logger }, new AbortController().signal);
  expect(await readJob(client, id)).toMatchObject({ state: 'failed', error: { code: 'node_removed' } });
});
