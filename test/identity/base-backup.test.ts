/** Follows the procedure of docs/operating/backups.md for physical backups, while users write on all nodes. */
import { rmSync } from 'node:fs';
import { join, dirname } from 'node:path';
import { expect, test } from '@jest/globals';
import { run } from '#local-cluster/process.ts';
import { blockWith, Shell } from '../features/attach/uninstall/pages.ts';
import { audit, goBack, impatient, startWriting, written } from './writers.ts';

test('a node that is restored from a base backup under load catches up by itself', async () => {
  await using writing = await startWriting({ count: 2, env: impatient });
  const { cluster, servers, writers } = writing;
  const allWrite = () => Promise.all(writers.map((writer) => written(writer, 10)));
  const { superUrl, dataDir } = servers[1]!;
  const folder = dirname(dataDir);
  const variables = { SUPERUSER_URL: superUrl, BACKUP: join(folder, 'backup'), PGDATA: dataDir };
  using shell = new Shell();
  await allWrite();
  await shell.run(blockWith('own-backups', 'pg_basebackup'), variables);
  await allWrite();
  // The test may run as root, but Postgres cannot. So the restored files must belong to the server's account.
  const owned = async () => expect((await run('chown', ['-R', '--reference', folder, dataDir])).code).toBe(0);
  await goBack(writing, 1, async () => {
    rmSync(dataDir, { recursive: true });
    await shell.run(blockWith('own-backups', 'recovery.signal'), variables);
    await owned();
  });
  await allWrite();
  await audit(writing);
  expect(await cluster.query(1, 'select timeline from pgquorum.node')).toEqual([{ timeline: '00000002' }]);
});
