/**
 * A node goes back to an earlier state: it is restored from a copy of its stopped data folder or from a base backup, or
 * promoted from a physical standby. It would use counters again that other nodes know from other writes. So it
 * continues under another number, and gets the lost writes back from the others. No write made meanwhile may be lost:
 * not on the other nodes, and not on the node itself before the problem was noticed.
 */
import { expect, test } from '@jest/globals';
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { testDefinition } from '#testing/cluster.pg.ts';
import { withServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { AppProcess } from '../harness/processes.ts';
import { confirming } from './confirming.ts';
import { audit, baseBackup, copyFolder, goBack, identityOf, promote, Writer, type Scene } from './scene.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const collection = 'docs';
const cluster = `identity-${Math.random().toString(36).slice(2, 8)}`;

/** Starts a copy of a node under the same name, as after a mistake in an address. */
async function cloneBeside(scene: Scene, servers: Servers): Promise<void> {
  const [first] = scene.servers as [TestServer];
  const before = await identityOf(first);
  await withServers({ count: 1 }, async (others) => {
    const [clone] = others.nodes as [TestServer];
    await clone.stop('immediate');
    await baseBackup(first, join(servers.folder, 'clone'), []);
    rmSync(clone.dataDir, { recursive: true, force: true });
    await copyFolder(join(servers.folder, 'clone'), clone.dataDir);
    await clone.start();
    const node = (server: TestServer, number: number) => ({
      name: server.name,
      number: number as NodeNumber,
      spare: null,
      address: { name: server.name, url: server.url, zone: 'z', weight: 1 },
    });
    await using _ = confirming(
      node(clone, before.number),
      scene.servers.slice(1).map((server, at) => node(server, at + 100)),
    );
    await eventually('the clone is left out', async () =>
      (await identityOf(clone)).problem?.startsWith('another database identified itself'),
    );
    expect(await identityOf(clone)).toMatchObject({ number: before.number, confirmed: false });
    expect(await identityOf(first)).toMatchObject({ number: before.number, confirmed: true, problem: null });
  });
}

test('a node that was put back, restored or promoted takes another number, and nothing is lost or back', async () => {
  await withServers({ count: 3 }, async (servers) => {
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    await foundCluster({ nodes, cluster, log: 'wal' });
    await createCollection({ nodes, name: collection, definition: { ...testDefinition, shards: 4 } });
    const replicators = nodes.map(
      ({ name }) =>
        new AppProcess(
          'replicator',
          {
            PGQUORUM_NODES: JSON.stringify(nodes),
            PGQUORUM_CLUSTER: cluster,
            PGQUORUM_REPLICATOR_NODES: name,
            PGQUORUM_FAILURE_TIMEOUT_MS: '1500',
            PGQUORUM_HEARTBEAT_INTERVAL_MS: '300',
          },
          join(servers.folder, `replicator-${name}.log`),
        ),
    );
    const scene: Scene = {
      servers: servers.nodes,
      writers: servers.nodes.map((server) => new Writer(server)),
    };
    const [first, second, third] = servers.nodes as [TestServer, TestServer, TestServer];
    const backup = (name: string): string => join(servers.folder, `backup-${name}`);
    try {
      for (const app of replicators) app.start();
      await eventually('all write', () => scene.writers.every(({ kept }) => kept.length > 10));

      // A copy of the stopped folder. Nothing in it shows that time has passed.
      await first.stop();
      await copyFolder(first.dataDir, backup('first'));
      await first.start();
      const written = scene.writers[0]!.kept.length;
      await eventually('the first is written on', () => scene.writers[0]!.kept.length > written + 10);
      await goBack(scene, 0, async () => copyFolder(backup('first'), first.dataDir));

      // A base backup of the running node, started normally. It has no slots. Only in the long form, because the other
      // cases use the same steps.
      if (process.env['PGQUORUM_TEST_LONG'] === '1') {
        await baseBackup(second, backup('second'), []);
        const later = scene.writers[1]!.kept.length;
        await eventually('the second is written on', () => scene.writers[1]!.kept.length > later + 10);
        await goBack(scene, 1, async () => copyFolder(backup('second'), second.dataDir));
      }

      // A standby that was behind is promoted.
      await baseBackup(third, backup('third'), []);
      const last = scene.writers[2]!.kept.length;
      await eventually('the third is written on', () => scene.writers[2]!.kept.length > last + 10);
      const promoting = goBack(scene, 2, async () => {
        await copyFolder(backup('third'), third.dataDir);
        writeFileSync(join(third.dataDir, 'standby.signal'), '');
      });
      await eventually('the standby is up', async () => {
        const [row] = await query<{ standby: boolean }>(third, 'select pg_is_in_recovery() as standby');
        return row!.standby;
      });
      await promote(third);
      await promoting;

      await cloneBeside(scene, servers);
    } finally {
      await Promise.all(scene.writers.map((writer) => writer.stop()));
    }
    try {
      await audit(scene);
      for (const replicator of replicators) expect(await replicator.kill('SIGTERM')).toBe(0);
    } finally {
      await Promise.all(replicators.map((app) => app.kill('SIGKILL')));
    }
  });
});
