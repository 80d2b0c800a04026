/** Scheduled backups in a cluster with real replicators. */
import { expect } from '@jest/globals';
import { archiveReach, readArchive } from '#features/backup/archive/read.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { healthOf } from '../../health/health-fixture.ts';
import { nowMsSql } from './archiving.ts';
import { pgBin } from './taking.ts';

/** Settings for an archive in this folder. The long failure timeout keeps a slow node from being declared down. */
export const archiveEnv = (folder: string): Record<string, string> => ({
  PGQUORUM_BACKUP_TARGET: folder,
  PGQUORUM_PG_BIN: pgBin,
  PGQUORUM_ARCHIVE_INTERVAL_MS: '500',
  PGQUORUM_FAILURE_TIMEOUT_MS: '60000',
});

/** Sets a schedule. Returns the id of its first backup, when health shows the archive of that backup. */
export async function scheduleOn(cluster: Cluster): Promise<string> {
  const schedule = { everyMs: 3_600_000, keep: { count: 10 }, verify: 'off' };
  expect(await cluster.call('PUT', '/v1/backups/schedule', schedule)).not.toHaveProperty('code');
  return eventually('an archive runs', async () => (await healthOf(cluster.gateway)).archive?.backup, {
    ...longWait,
    everyMs: 250,
  });
}

/** Waits until the archive has everything that is committed now. Returns the archived keys of `docs`, in order. */
export async function archivedKeys(cluster: Cluster, folder: string, backup: string): Promise<string[]> {
  const target = await openTarget({ backupTarget: folder });
  const node = (await readManifest(target, backup)).nodes[0]!;
  const source = { target, backup, node };
  const place = cluster.nodes.findIndex(({ name }) => name === node.name);
  const { ms } = (await cluster.query<{ ms: number }>(place, nowMsSql))[0]!;
  const mark = await eventually('the archive has the present', async () => {
    const { last } = await archiveReach(source);
    return last.timeMs > ms && last;
  });
  const keys: string[] = [];
  for await (const entries of readArchive(source, mark))
    for (const entry of entries)
      if (entry.kind === 'row' && entry.row.table.collection === 'docs') keys.push(entry.formerKey[0]!);
  return keys;
}

/** Moves a shard of `docs` from one of its replicas to the node that does not hold it. */
export async function moveShard(cluster: Cluster, shard: number): Promise<void> {
  const sql = 'select replicas from pgquorum.shard_map where shard = $1 and next is null';
  const { replicas } = await eventually(
    'the shard is at rest',
    async () => (await cluster.query<{ replicas: string[] }>(0, sql, [shard]))[0],
  );
  const to = cluster.nodes.find(({ name }) => !replicas.includes(name))!.name;
  const path = `/v1/cluster/shards/docs/${shard}/move`;
  const job = await eventually(
    'the move begins',
    async () => (await cluster.call<{ job?: { id: string } }>('POST', path, { from: replicas[0], to })).job,
  );
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
}
