/** `pgquorum backup` and its subcommands, with the cluster of `npm start` and no setting for backups. */
import { execFile } from 'node:child_process';
import { chmodSync, mkdtempSync, readdirSync, readFileSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import type { BackupResult } from '#features/backup/take/backup-job.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { startGuarded } from '#testing/guarded-server.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { readClusterFile } from '#host/cli/cluster-file.ts';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { cleanEnvironment } from '../../harness/processes.ts';

const main = join(projectRoot, 'dist/apps/cli/src/main.js');

test('a backup is made, listed, verified and restored on trial', async () => {
  const folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-command-')));
  chmodSync(folder, 0o711);
  const data = join(folder, 'data');
  const env = cleanEnvironment({
    PGQUORUM_DATA_DIR: data,
    PGQUORUM_HTTP_PORT: '0',
    PGQUORUM_GRPC_PORT: '0',
    TMPDIR: folder,
  });
  const backup = (...args: string[]) =>
    new Promise<{ code: unknown; stdout: string; stderr: string }>((resolve) =>
      execFile(process.execPath, [main, 'backup', ...args], { env }, (error, stdout, stderr) =>
        resolve({ code: error?.code ?? 0, stdout, stderr }),
      ),
    );
  const up = await startGuarded({
    folder: join(folder, 'up'),
    command: process.execPath,
    args: [main, 'up'],
    env,
  });
  try {
    const { http } = await eventually(
      'the cluster is ready',
      () => {
        if (!up.running()) throw new Error(up.log());
        return readClusterFile(join(data, 'cluster.json'));
      },
      longWait,
    );
    const client = new PgquorumClient({ url: http });
    for (const name of ['docs', 'other']) await client.collections.put(name, { dimension: 3 });
    await client.vectors.upsert('docs', [{ id: 'a', embedding: [1, 2, 3] }]);

    const made = await backup('--collection', 'docs', '--json');
    expect(made).toMatchObject({ code: 0 });
    const { id, target, collections } = JSON.parse(made.stdout) as BackupResult;
    expect([target, collections]).toEqual([join(data, 'backups'), [{ name: 'docs', rows: 1 }]]);
    expect(JSON.parse(readFileSync(join(target, id, 'manifest.json'), 'utf8'))).toMatchObject({
      isOfAll: false,
    });
    expect((await backup('list')).stdout).toMatch(new RegExp(`^ID .*\\n${id} .* 1 +no +- +docs`));
    expect(await backup('verify', '--restore')).toMatchObject({
      code: 0,
      stdout: expect.stringContaining('docs: 1 rows were restored, and are equal'),
    });
    expect(readdirSync(folder).filter((name) => name.includes('trial'))).toEqual([]);

    rmSync(join(target, id, 'dumps'), { recursive: true });
    expect(await backup('verify', id)).toMatchObject({
      code: 1,
      stderr: expect.stringContaining('does not exist'),
    });
    expect(await backup('--target', folder)).toMatchObject({
      code: 1,
      stderr: expect.stringContaining('PGQUORUM_BACKUP_ALLOWED_TARGETS'),
    });
  } finally {
    if (!(await up.end('SIGTERM', 120_000))) await up.end('SIGKILL', 5000);
    rmSync(folder, { recursive: true, force: true });
  }
});
