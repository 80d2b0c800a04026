/** Processes of this release in a cluster that the next one (next-release.ts) has upgraded. */
import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { expect, test } from '@jest/globals';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { Deployment, type Started } from './deployment.ts';
import { nextVersion } from './next-release.ts';

const message = `this program is too old: the cluster has version ${nextVersion}`;

async function expectRefusal({ process, log }: Started): Promise<void> {
  await process.endedBy();
  expect(await process.kill('SIGKILL')).toBe(1);
  await eventually('the log says why', () => log().includes(message));
}

const runCli = (deployment: Deployment, ...args: string[]) =>
  promisify(execFile)(process.execPath, [join(projectRoot, 'dist/apps/cli/src/main.js'), ...args], {
    env: cleanEnvironment(deployment.env),
  });

test('a process that was overlooked stops at the new version, and then none starts or writes', async () => {
  await withServers({ count: 2, settings: { autovacuum: 'off' } }, async (servers) => {
    await using deployment = new Deployment(servers);
    await foundCluster({ nodes: deployment.nodes, cluster: deployment.cluster, log: 'wal' });
    const old = await deployment.gateway('this');
    const gateway = await deployment.gateway('next');
    const { cluster } = gateway.client;
    await eventually('both have reported', async () => (await cluster.versions()).processes.length === 2);
    expect((await runCli(deployment, 'versions', '--url', old.url)).stdout).toMatch(
      /^upgrade from version \d+ to \d+: 1 of the processes is not upgraded yet\n.*RELEASE[^]*99\.0\.0/,
    );

    // A frozen process no longer reports.
    old.process.signal('SIGSTOP');
    await eventually('the version is raised', async () => {
      await deployment.onAll(
        `update pgquorum.process set seen_at = '-infinity' where pid = ${old.process.pid}`,
      );
      return runCli(deployment, 'versions', 'raise', '--yes', '--url', gateway.url);
    });
    old.process.signal('SIGCONT');
    await expectRefusal(old);
    await gateway.process.kill('SIGTERM');

    // Every write, also of a table or a function, takes a transaction id.
    const nextIds = () => deployment.onAll('select pg_snapshot_xmax(pg_current_snapshot())::text');
    const before = await nextIds();
    await expectRefusal(deployment.start('gateway', 'this'));
    await expectRefusal(deployment.start('replicator', 'this'));
    for (const args of [
      ['migrate'],
      ['uninstall', '--yes'],
      ['lease', 'run', 'nightly', '--', 'true'],
      ['status'],
    ])
      await expect(runCli(deployment, ...args)).rejects.toMatchObject({
        stderr: expect.stringContaining(message),
      });
    expect(await nextIds()).toEqual(before);
  });
});

test('a node that was down gets the migration later, and its old replicator stops at the new version', async () => {
  await withServers({ count: 3 }, async (servers) => {
    await using deployment = new Deployment(servers);
    await foundCluster({ nodes: deployment.nodes, cluster: deployment.cluster, log: 'wal' });
    await servers.nodes[2]!.stop();
    const upgraded = deployment.start('replicator', 'next');
    const gateway = await deployment.gateway('next');
    await eventually('it has started', () => upgraded.log().includes('replicator started'));
    await expect(gateway.client.cluster.raiseVersion()).rejects.toMatchObject({
      code: 'replicas_unavailable',
      detail: expect.stringContaining('n3 cannot be reached'),
    });
    await servers.nodes[2]!.start();
    await eventually('n3 has the migration', () => deployment.query(2, 'select from pgquorum.later'));

    const old = deployment.start('replicator', 'this');
    await eventually('it has started', () => old.log().includes('replicator started'));
    await eventually('the version is raised', async () => {
      await deployment.onAll(`delete from pgquorum.process where pid = ${old.process.pid}`);
      return gateway.client.cluster.raiseVersion();
    });
    await expectRefusal(old);
    upgraded.process.checkRunning();
  });
});
