/** The procedure of docs/operating/own-backups.md for physical backups, while all nodes are written. */
import { rmSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { run } from '#embedded/process.ts';
import { foundOn, listeningLogger } from '#testing/cluster.pg.ts';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { settingsFor } from '../support/gateway-fixture.ts';
import { blockWith, Shell } from '../uninstall/pages.ts';
import { audit, goBack, Writer, type Scene } from './scene.ts';

test('a node that is restored from a base backup under load catches up by itself', async () => {
  await withServers({ count: 2 }, async ({ nodes, folder }) => {
    await using cluster = await foundOn(nodes, { cluster: 'physical', collections: ['docs'] });
    const settings = settingsFor(nodes, cluster.cluster, {
      PGQUORUM_FAILURE_TIMEOUT_MS: '1500',
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '300',
    });
    const replicator = await startReplicator(settings, listeningLogger().logger);
    await using _ = { [Symbol.asyncDispose]: () => replicator.close() };
    const scene: Scene = { servers: nodes, writers: nodes.map((server) => new Writer(server)) };
    const allWrite = async (): Promise<void> => {
      const before = scene.writers.map(({ kept }) => kept.length);
      await eventually('all write', () =>
        scene.writers.every(({ kept }, at) => kept.length > before[at]! + 10),
      );
    };
    const { superUrl, dataDir } = nodes[1]!;
    const variables = { SUPERUSER_URL: superUrl, BACKUP: join(folder, 'backup'), PGDATA: dataDir };
    using shell = new Shell();
    try {
      await allWrite();
      await shell.run(blockWith('own-backups', 'pg_basebackup'), variables);
      await allWrite();
      // The test may run as root, and the server cannot.
      const owned = async () =>
        expect((await run('chown', ['-R', '--reference', folder, dataDir])).code).toBe(0);
      await goBack(scene, 1, async () => {
        rmSync(dataDir, { recursive: true });
        await shell.run(blockWith('own-backups', 'recovery.signal'), variables);
        await owned();
      });
      await allWrite();
    } finally {
      await Promise.all(scene.writers.map((writer) => writer.stop()));
    }
    await audit(scene);
    expect(await cluster.query(1, 'select timeline from pgquorum.node')).toEqual([{ timeline: '00000002' }]);
  });
});
