/** The schedule of backups in a cluster of three nodes, each with a replicator of its own. */
import { execFile } from 'node:child_process';
import { existsSync, mkdirSync, readdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { backupScheduleSetting } from '#features/backup/format/schedule.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { BackupPage, BackupScheduleStatus, Job } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { cleanEnvironment } from '../../harness/processes.ts';
import { followAdvice, untilProblem } from '../../health/health-fixture.ts';
import { metricIn, metricsAt } from '../../support/metric-lines.ts';
import { pgBin } from './taking.ts';
import { newKey, temporaryFolder } from './target-contract.ts';

const path = '/v1/backups/schedule';
const hourMs = 3_600_000;
const folder = temporaryFolder();
let cluster: Cluster;

beforeAll(async () => {
  const env = {
    PGQUORUM_BACKUP_TARGET: folder.path,
    PGQUORUM_BACKUP_RECIPIENTS: (await newKey(folder.path)).recipient,
    PGQUORUM_METRICS_PORT: '0',
    PGQUORUM_PG_BIN: pgBin,
  };
  cluster = await startCluster({ replicators: 'each', env, children: 'replicators', started: 'gateways' });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await cluster.query(0, `insert into docs (id, embedding) values ('a', '[1,2,3]')`);
});
afterEach(() => cluster.call('DELETE', path));
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  folder[Symbol.dispose]();
});

const status = () => cluster.call<BackupScheduleStatus>('GET', path);
const set = (target: string, more: object = {}) =>
  cluster.call<BackupScheduleStatus>('PUT', path, { everyMs: hourMs, keep: { count: 2 }, target, ...more });
const backupsIn = async (target: string) =>
  (await cluster.call<BackupPage>('GET', `/v1/backups?target=${target}`)).items;

const countedIn = (target: string) =>
  readdirSync(target).filter((id) => existsSync(join(target, id, 'counted')));

/** A backup takes seconds, and each check asks all nodes. */
const forBackup = { ...longWait, everyMs: 300 };

const untilGood = (target: string) =>
  eventually(
    `a good backup in ${target}`,
    async () => {
      const { last, running } = await status();
      return last?.target === target && running === undefined && last;
    },
    forBackup,
  );

async function eventsAbout(target: string, node = 0): Promise<{ happened: string; backup?: string }[]> {
  const sql = `select body from pgquorum.event where type = 'backup' and body ->> 'target' = $1 order by arrival`;
  return (await cluster.query<{ body: { happened: string } }>(node, sql, [target])).map(({ body }) => body);
}

async function pgquorum(line: string): Promise<string> {
  const env = cleanEnvironment({ PGQUORUM_URL: `http://127.0.0.1:${cluster.gateway.gateway.httpPort}` });
  const args = [
    join(projectRoot, 'dist/apps/cli/src/main.js'),
    'backup',
    'schedule',
    ...line.split(' ').filter(Boolean),
  ];
  return (await promisify(execFile)(process.execPath, args, { env, cwd: folder.path })).stdout;
}

test('a backup that nobody begins is overdue; then three replicators make and verify it once', async () => {
  const target = join(folder.path, 'once');
  {
    await using store = new TopologyStore(cluster.nodes.map((node) => ({ ...node, weight: 1 })));
    const since = new Date(Date.now() - hourMs).toISOString();
    const schedule = { everyMs: hourMs, keep: { count: 1 }, target, verify: 'files', since };
    await store.set(backupScheduleSetting, () => schedule, 'test');
  }
  let starting: Promise<unknown> | undefined;
  const start = () => (starting ??= Promise.all(cluster.replicators.map((replicator) => replicator.start())));
  try {
    await followAdvice(cluster.gateway, { code: 'backup_overdue' }, ({ says }) => {
      says(/restart that replicator/);
      return start();
    });
  } finally {
    await start();
  }

  const last = await untilGood(target);
  expect(await backupsIn(target)).toMatchObject([{ id: last.backup, scheduled: true, archive: true }]);
  expect((await status()).nextAt).toBe(new Date(Date.parse(last.startedAt) + hourMs).toISOString());
  const { items } = await cluster.call<{ items: Job[] }>('GET', '/v1/jobs?state=done');
  expect(items.map(({ kind }) => kind).filter((kind) => kind.includes('backup'))).toEqual([
    'verify-backup',
    'backup',
  ]);
  await eventually('the lease, the events and the metrics', async () => {
    expect(await cluster.call('GET', '/v1/leases/pgquorum:backup-schedule')).toMatchObject({
      holder: expect.stringMatching(/^n\d$/),
    });
    for (const node of [0, 2])
      expect(await eventsAbout(target, node)).toContainEqual(
        expect.objectContaining({ happened: 'finished', backup: last.backup, verified: true }),
      );
    const ports = [...cluster.log.matchAll(/"port":(\d+)[^\n]*"metrics are served"/g)].map(([, port]) =>
      Number(port),
    );
    const text = (await Promise.all(ports.map(metricsAt))).join('\n');
    expect(metricIn(text, 'pgquorum_last_backup_timestamp_seconds')).toBe(Date.parse(last.startedAt) / 1000);
    expect(metricIn(text, 'pgquorum_scheduled_backups_total', { happened: 'finished' })).toBe(1);
    return true;
  });
});

test('the command sets, shows and ends a schedule, which removes its old backups and no others', async () => {
  const target = join(folder.path, 'often');
  const killed = join(target, '20200101T000000000Z-aaaaaa');
  mkdirSync(killed, { recursive: true });
  const { job } = await cluster.call<{ job: Job }>('POST', '/v1/backups', { target });
  const byHand = (await cluster.finished(job.id)).result!['id'];
  expect(readdirSync(target)).toEqual([byHand]);
  mkdirSync(killed);
  expect(await pgquorum(`--every 1s --keep 2 --keep 1s --target ${target}`)).toMatch(
    /^every +1s\nkeep +2 backups, and every moment of the last 1s\n/,
  );
  const removed = await eventually(
    'a backup is removed',
    async () => (await eventsAbout(target)).find(({ happened }) => happened === 'removed'),
    forBackup,
  );
  await expect(pgquorum('--off')).rejects.toMatchObject({
    code: 2,
    stderr: expect.stringContaining('add --yes'),
  });
  expect(await pgquorum('--off --yes --json')).toBe('{}\n');

  expect([existsSync(join(target, removed.backup!)), existsSync(killed)]).toEqual([false, false]);
  const left = await backupsIn(target);
  expect(left.filter(({ scheduled }) => scheduled).length).toBeGreaterThanOrEqual(2);
  expect(left.at(-1)!.id).toBe(byHand);
});

test('a schedule needs a limit, and a target that the settings allow', async () => {
  expect(await set(`${folder.path}-evil`)).toMatchObject({ code: 'backup_target_not_allowed' });
  expect(await set(folder.path, { keep: {} })).toMatchObject({ code: 'invalid_request' });
  expect(await status()).toEqual({});
});

test('a backup that fails is a problem with its cause, until one succeeds', async () => {
  const target = join(folder.path, 'file');
  writeFileSync(target, '');
  await set(target);
  const problem = await followAdvice(
    cluster.gateway,
    { code: 'backup_failed', cause: 'permission' },
    async ({ says }) => {
      says(/remove that cause.*set it again/);
      expect((await status()).failure).toMatchObject({ step: 'backup', code: 'backup_target_refused' });
      rmSync(target);
      await set(target);
    },
  );
  expect(problem.why).toContain(`Make ${target} a folder`);
  await untilGood(target);
  expect(await eventsAbout(target)).toContainEqual(expect.objectContaining({ happened: 'failed' }));
});

test('a new collection causes an incremental backup, which does not push out the regular one', async () => {
  const target = join(folder.path, 'extra');
  await set(target, { keep: { count: 1 } });
  const regular = await untilGood(target);
  await cluster.call('PUT', '/v1/collections/more', { dimension: 3, shards: 4 });
  await eventually(
    'a backup has the new collection',
    async () => (await backupsIn(target))[0]!.collections.length === 2,
    forBackup,
  );
  expect(await untilGood(target)).toEqual(regular);
  expect(countedIn(target)).toEqual([regular.backup]);
  expect(await backupsIn(target)).toMatchObject([{ base: regular.backup }, { id: regular.backup }]);
});

test('a backup that fails its verification is a problem, and does not push out the good one', async () => {
  const target = join(folder.path, 'unverified');
  await set(target, { keep: { count: 1 } });
  const good = await untilGood(target);
  // The replicators have only the public key, so they cannot decrypt a backup for a trial restore.
  await set(target, { keep: { count: 1 }, everyMs: 1000, verify: 'restore' });
  await eventually(
    'a verification has failed',
    async () => {
      expect(await status()).toMatchObject({ failure: { step: 'verify', code: 'backup_key_missing' } });
      return true;
    },
    forBackup,
  );
  await untilProblem(cluster.gateway, { code: 'backup_failed' });
  expect((await status()).last).toEqual(good);
  expect(countedIn(target)).toEqual([good.backup]);
});

test('a new leader follows the running job, and begins again if the node of that job is down', async () => {
  const target = join(folder.path, 'killed');
  const delayJobs = async (dueAt: string): Promise<void> => {
    for (const node of [0, 1, 2])
      await cluster.query(node, `alter table pgquorum.job alter due_at set default ${dueAt}`);
  };
  await delayJobs(`'infinity'`);
  await set(target);
  const first = await eventually('the job waits', async () => {
    const job = await cluster.job((await status()).running!.jobId);
    expect(job).toMatchObject({ state: 'waiting', arguments: { target } });
    return job;
  });
  await delayJobs('clock_timestamp()');

  // Make every update of the job fail on the node that stores it, so that the job cannot even be cancelled.
  const home = cluster.nodes.findIndex(({ name }) => name === first.home);
  await cluster.query(
    home,
    `create function full_disk() returns trigger language plpgsql as $$ begin raise disk_full; end $$;
     create trigger full_disk before update on pgquorum.job for each row execute function full_disk()`,
  );
  await cluster.replicators[home]!.kill();
  const last = await untilGood(target);
  expect((await backupsIn(target)).at(-1)).toMatchObject({ id: last.backup });
  expect(await eventsAbout(target)).toContainEqual(
    expect.objectContaining({ happened: 'failed', job: first.id, code: 'node_unreachable' }),
  );
});
