/** The archive in a cluster with real replicators: they are killed, the target fails, and a node is lost. */
import { rmSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { archiveFolder } from '#features/backup/archive/files.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { backupRunsSql } from '#features/backup/format/schedule.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { failpointsOf } from '../../guarantees/failpoints/places.ts';
import { startCluster } from '../../harness/cluster.ts';
import { followAdvice, healthOf } from '../../health/health-fixture.ts';
import { metricIn } from '../../support/metric-lines.ts';
import { archivedKeys, archiveEnv, scheduleOn } from './scheduling.ts';
import { temporaryFolder } from './target-contract.ts';

const insertSql = `insert into docs (id, embedding) values ($1, '[1,2,3]')`;

test('a replicator killed at each step loses and repeats nothing; health shows a target that fails', async () => {
  using folder = temporaryFolder();
  const env = archiveEnv(folder.path);
  await using cluster = await startCluster({ count: 1, collections: ['docs'], env, children: 'replicators' });

  const backup = await scheduleOn(cluster);
  const points = ['archive-part-written', 'archive-file-written', 'archive-position-stored'] as const;
  expect(failpointsOf('archive')).toEqual([...points, 'archive-slot-dropped']);
  await cluster.replicator.kill();
  // This transaction is larger than one archive file.
  await cluster.query(
    0,
    `insert into docs select 'large' || n, '[1,2,3]', jsonb_build_object('a', repeat('x', 1000000))
      from generate_series(0, 9) n`,
  );
  for (const point of points) {
    await cluster.query(0, insertSql, [point]);
    await cluster.replicator.dies(point);
  }
  await cluster.replicator.start();
  const keys = [...Array.from({ length: 10 }, (_, at) => `large${at}`), ...points];
  expect(await archivedKeys(cluster, folder.path, backup)).toEqual(keys);

  await cluster.replicator.kill();
  await cluster.replicator.start({ PGQUORUM_BACKUP_TARGET: '/elsewhere' });
  await cluster.query(0, insertSql, ['target down']);
  await followAdvice(cluster.gateway, { code: 'archive_behind', node: 'n1' }, async ({ says }) => {
    await eventually('health has the cause', async () =>
      (await healthOf(cluster.gateway)).problems.some(
        ({ code, why }) => code === 'archive_behind' && why.includes(folder.path),
      ),
    );
    says(/remove that cause|check that replicator/);
    await cluster.replicator.kill();
    await cluster.replicator.start();
  });
  expect(await archivedKeys(cluster, folder.path, backup)).toEqual([...keys, 'target down']);
  const metrics = (await cluster.gateway.send('GET', '/metrics')).body as string;
  expect(metricIn(metrics, 'pgquorum_archive_lag_seconds', { backup })).toBeGreaterThan(0);

  await cluster.replicator.kill();
  rmSync(join(folder.path, archiveFolder(backup, 'n1')), { recursive: true });
  await cluster.replicator.dies('archive-slot-dropped');
  await cluster.replicator.start();
  await eventually(
    'the next backup has taken over',
    async () => {
      const rows = await cluster.query<{ backup: string }>(
        0,
        'select backup from pgquorum.archive where ended is null',
      );
      return rows.length === 1 && rows[0]!.backup > backup;
    },
    longWait,
  );
});

test('a new backup continues when the archived node is lost; the old slot goes when it returns', async () => {
  using folder = temporaryFolder();
  await using cluster = await startCluster({
    servers: true,
    collections: ['docs'],
    env: archiveEnv(folder.path),
    children: 'replicators',
  });

  await scheduleOn(cluster);
  const target = await openTarget({ backupTarget: folder.path });
  const archived = async () => {
    const backup = await eventually(
      'an archive runs',
      async () => (await healthOf(cluster.gateway)).archive?.backup,
    );
    const { name } = (await readManifest(target, backup)).nodes[0]!;
    return { backup, place: cluster.servers.findIndex((node) => node.name === name) };
  };
  for (const place of cluster.servers.keys())
    await eventually('the node knows of the backup', async () => {
      const [runs] = await cluster.query<{ last: unknown }>(
        place,
        `select ${backupRunsSql} -> 'last' as last`,
      );
      return runs!.last !== null;
    });
  // Kill the replicator, so that nothing repairs the archive before the test has seen the health problem.
  await cluster.replicator.kill();
  const lost = await archived();
  await cluster.servers[lost.place]!.kill9();
  await followAdvice(cluster.gateway, { code: 'archive_broken' }, async ({ says }) => {
    says(/wait for the new backup/);
    await cluster.replicator.start();
  });
  const next = await archived();
  expect(next.place).not.toBe(lost.place);
  await cluster.query(3 - lost.place - next.place, insertSql, ['after']);
  await eventually(
    'the write is replicated',
    async () => (await cluster.query(next.place, 'select from docs')).length === 1,
  );
  expect(await archivedKeys(cluster, folder.path, next.backup)).toEqual(['after']);

  await cluster.servers[lost.place]!.start();
  await eventually('the old archive is gone', async () => {
    const sql = `select from pgquorum.archive where backup = $1 union all select from pg_replication_slots s
      where slot_name like '%\\_a\\_%' and slot_name not in (select slot from pgquorum.archive)`;
    return (await cluster.query(lost.place, sql, [lost.backup])).length === 0;
  });
});
