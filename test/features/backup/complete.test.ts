/** An archived node lacks writes of its peers. Health shows that, and a restore asks before it overwrites rows. */
import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { readManifest } from '#features/backup/format/backups.ts';
import type { RestoreResult } from '#features/backup/restore/restore-job.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { cleanEnvironment } from '../../harness/processes.ts';
import { healthOf, untilProblem } from '../../health/health-fixture.ts';
import { archiveEnv, scheduleOn } from './scheduling.ts';
import { temporaryFolder } from './target-contract.ts';
import { replicasSql } from '../../support/sharded-sql.ts';

const definition = { dimension: 3, shards: 6 };

describe.each(['wal', 'kafka'] as const)('with the log %s', (log) => {
  const held = new AsyncDisposableStack();
  const places = log === 'wal' ? [0, 1, 2] : [0, 1];
  let cluster: Cluster;
  let folder: string;
  /** The indexes of the archived node and of its peer in `cluster.nodes`. */
  let archived = 0;
  let peer = 1;

  beforeAll(async () => {
    folder = held.use(temporaryFolder()).path;
    const env = { ...archiveEnv(folder), PGQUORUM_HEARTBEAT_INTERVAL_MS: '500' };
    cluster = held.use(await startCluster({ log, count: places.length, env }));
    for (const name of ['docs', 'other']) await cluster.call('PUT', `/v1/collections/${name}`, definition);
    const [node] = await nodesOf(await scheduleOn(cluster));
    archived = places.find((place) => nameOf(place) === node)!;
    peer = (archived + 1) % places.length;
  });
  afterAll(() => held.disposeAsync());

  const nameOf = (place: number): string => cluster.nodes[place]!.name;
  const nodesOf = async (backup: string): Promise<string[]> =>
    (await readManifest(await openTarget({ backupTarget: folder }), backup)).nodes.map(({ name }) => name);
  const until = (what: 'reachedAt' | 'completeAt', ms: number) =>
    eventually(
      `${what} has passed`,
      async () => {
        const { archive } = await healthOf(cluster.gateway);
        return Date.parse(archive?.[what] ?? '') > ms && archive!;
      },
      { everyMs: 250 },
    );
  const restore = async (collection: string, time: string, more: object = {}) => {
    const body = { collections: [collection], to: { time }, ...more };
    const job = await cluster.finished(
      (await cluster.call<{ job: { id: string } }>('POST', '/v1/restores', body)).job.id,
    );
    return { error: job.error, result: job.result as RestoreResult | undefined };
  };
  const has = async (collection: string, id: string): Promise<boolean> =>
    (await cluster.query(peer, `select from ${collection} where id = $1`, [id])).length === 1;

  /** The peer writes rows while a lock keeps the archived node from applying them. Returns a time in that period. */
  const whileLocked = (collection: string, ids: string[]) =>
    withClient(cluster.nodes[archived]!.url, async (locker) => {
      await until('completeAt', Date.now());
      await locker.query(`begin; lock table ${collection} in share mode`);
      await cluster.query(peer, `insert into ${collection} select unnest($1::text[]), '[1,2,3]'`, [ids]);
      const writtenMs = Date.now();
      await eventually(
        'it is parked',
        async () => (await cluster.query(archived, 'table pgquorum.parked')).length > 0,
      );
      const archive = await until('reachedAt', Math.max(Date.now(), writtenMs + 1100));
      await locker.query('commit');
      await until('completeAt', Date.now());
      return { writtenMs, archive, time: archive.reachedAt };
    });

  test('a restore to a moment at which changes were parked overwrites only with consent', async () => {
    const { writtenMs, archive, time } = await whileLocked('docs', ['late']);
    expect(Date.parse(archive.completeAt!)).toBeLessThan(writtenMs);

    const { error } = await restore('docs', time);
    expect(error).toMatchObject({ code: 'restore_incomplete' });
    expect(error!.detail).toContain(`writes that ${nameOf(peer)} committed after`);
    expect(await has('docs', 'late')).toBe(true);
    expect((await restore('other', time)).result).toMatchObject({ complete: true, warnings: [] });
    const { result } = await restore('docs', time, { dryRun: true });
    expect(result).toMatchObject({ complete: false, collections: [{ deleted: 1 }] });

    const later = /A restore to (\S+) has them/.exec(result!.warnings[0]!)![1]!;
    expect((await restore('docs', later)).result).toMatchObject({
      complete: true,
      collections: [{ rows: 1 }],
    });

    const env = cleanEnvironment({ PGQUORUM_URL: `http://127.0.0.1:${cluster.gateway.gateway.httpPort}` });
    const main = [
      join(projectRoot, 'dist/apps/cli/src/main.js'),
      'restore',
      '--collection',
      'docs',
      '--to',
      time,
    ];
    const command = (...args: string[]) =>
      new Promise<string>((resolve) =>
        execFile(process.execPath, [...main, ...args], { env }, (failure, stdout, stderr) =>
          resolve(`${failure?.code ?? 0} ${stdout} ${stderr}`),
        ),
      );
    if (log === 'kafka') return;
    expect(await command()).toMatch(/^2 .*may be missing.*may also undo EARLIER writes/s);
    expect(await command('--yes')).toMatch(/^1 .*--allow-incomplete/s);
    expect(await has('docs', 'late')).toBe(true);
    expect(await command('--yes', '--allow-incomplete')).toMatch(/^0 .*earlier writes may be missing/s);
    expect(await has('docs', 'late')).toBe(false);
  });

  if (log === 'kafka') return;

  test('a dead letter keeps the complete moment back, and health reports that after a minute', async () => {
    await cluster.query(archived, `alter table other add constraint refuses check (id <> 'refused')`);
    await cluster.query(peer, `insert into other values ('refused', '[1,2,3]')`);
    const age = `update pgquorum.dead_letter set commit_time = commit_time - interval '2 minutes' returning id::text`;
    await eventually('it is a dead letter', async () => (await cluster.query(archived, age))[0]);
    const problem = await untilProblem(cluster.gateway, { code: 'archive_behind', node: nameOf(archived) });
    expect(problem.why).toBe(`changes of ${nameOf(peer)} are dead letters on ${nameOf(archived)}`);
    await eventually('the metric shows it', async () => {
      const metrics = (await cluster.gateway.send('GET', '/metrics')).body as string;
      return Number(/^pgquorum_archive_complete_lag_seconds\S* (\S+)/m.exec(metrics)?.[1]) > 120;
    });
    // A restore without a target time uses the newest state. That state is incomplete too.
    expect((await restore('other', '', { to: undefined })).error).toMatchObject({
      code: 'restore_incomplete',
    });

    await cluster.query(
      archived,
      'alter table other drop constraint refuses; delete from pgquorum.dead_letter',
    );
    await until('completeAt', Date.now());
  });

  test('if all nodes are archived, a parked change is restored from the archive of its origin', async () => {
    await cluster.call('PUT', '/v1/collections/parts', {
      ...definition,
      replicationFactor: 2,
    });
    await eventually(
      'all nodes are archived',
      async () => {
        const { archive } = await healthOf(cluster.gateway);
        const sql = 'select from pgquorum.archive';
        const counts = await Promise.all(
          places.map(async (place) => (await cluster.query(place, sql)).length),
        );
        return archive && (await nodesOf(archive.backup)).length === 3 && counts.join() === '1,1,1';
      },
      { ...longWait, everyMs: 500 },
    );
    // Keys that the peer may write, and that the archived node must apply.
    const shared = await cluster.query<{ id: string }>(
      peer,
      `select id from generate_series(1, 1000) i, concat('late ', i) id where ${replicasSql('parts')} @> $1 limit 30`,
      [[nameOf(peer), nameOf(archived)]],
    );
    const ids = shared.map(({ id }) => id);
    expect(ids).toHaveLength(30);
    const { writtenMs, archive, time } = await whileLocked('parts', ids);
    expect(Date.parse(archive.completeAt!)).toBeGreaterThan(writtenMs);
    expect((await restore('parts', time)).result).toMatchObject({
      complete: true,
      collections: [{ rows: 30 }],
    });
  });
});
