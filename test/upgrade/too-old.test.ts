/** Processes of this release in a cluster that the next one (next-release.ts) has upgraded. */
import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import type { Program } from '../harness/program.ts';
import { nextVersion } from './next-release.ts';
import { readyGateway, startReleases } from './releases.ts';

const message = `this program is too old: the cluster has version ${nextVersion}`;

async function expectRefusal(program: Program): Promise<void> {
  await program.process.endedBy();
  expect(await program.process.kill('SIGKILL')).toBe(1);
  await eventually('the log says why', () => program.log.includes(message));
}

async function expectStop(program: Program): Promise<void> {
  await expectRefusal(program);
  await eventually('it has ended by itself', () => program.crashes.pop());
}

const runCli = (cluster: Cluster, ...args: string[]) =>
  promisify(execFile)(process.execPath, [join(projectRoot, 'dist/apps/cli/src/main.js'), ...args], {
    env: cleanEnvironment(cluster.env()),
  });

test('a process that was overlooked stops at the new version, and then none starts or writes', async () => {
  await using cluster = await startReleases({ count: 2, servers: { settings: { autovacuum: 'off' } } });
  const { roots } = cluster;
  const old = await readyGateway(cluster, roots.this);
  const gateway = await readyGateway(cluster, roots.next);
  await eventually(
    'both have reported',
    async () => (await gateway.client.cluster.versions()).processes.length === 2,
  );
  expect((await runCli(cluster, 'versions', '--url', old.url)).stdout).toMatch(
    /^upgrade from version \d+ to \d+: 1 of the processes is not upgraded yet\n.*RELEASE[^]*99\.0\.0/,
  );

  // A frozen process no longer reports its version, so the cluster version can be raised without it.
  old.process.signal('SIGSTOP');
  await eventually('the version is raised', async () => {
    await cluster.everywhere(
      `update pgquorum.process set seen_at = '-infinity' where pid = ${old.process.pid}`,
    );
    return runCli(cluster, 'versions', 'raise', '--yes', '--url', gateway.url);
  });
  old.process.signal('SIGCONT');
  await expectStop(old);
  await gateway.stop();

  // The refused programs must write nothing. Any write, DDL included, would use up a transaction id.
  const nextIds = () => cluster.everywhere('select pg_snapshot_xmax(pg_current_snapshot())::text');
  const before = await nextIds();
  for (const program of [cluster.program('gateway'), cluster.program('replicator')]) {
    await expect(program.start()).rejects.toThrow('ended while it started');
    await expectRefusal(program);
  }
  for (const args of [
    ['migrate'],
    ['uninstall', '--yes'],
    ['lease', 'run', 'nightly', '--', 'true'],
    ['status'],
  ])
    await expect(runCli(cluster, ...args)).rejects.toMatchObject({
      stderr: expect.stringContaining(message),
    });
  expect(await nextIds()).toEqual(before);
});

test('a node that was down gets the migration later, and its old replicator stops at the new version', async () => {
  await using cluster = await startReleases({ servers: true });
  const { roots } = cluster;
  await cluster.servers[2]!.stop();
  await cluster.program('replicator', { root: roots.next }).start();
  const gateway = await readyGateway(cluster, roots.next);
  await expect(gateway.client.cluster.raiseVersion()).rejects.toMatchObject({
    code: 'replicas_unavailable',
    detail: expect.stringContaining('n3 cannot be reached'),
  });
  await cluster.servers[2]!.start();
  await eventually('n3 has the migration', () => cluster.query(2, 'select from pgquorum.later'));

  const old = cluster.program('replicator');
  await old.start();
  await eventually('the version is raised', async () => {
    await cluster.everywhere(`delete from pgquorum.process where pid = ${old.process.pid}`);
    return gateway.client.cluster.raiseVersion();
  });
  await expectStop(old);
});
