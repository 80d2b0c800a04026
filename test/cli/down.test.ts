/** `pgquorum down` after a crash. test/deployment/package.test.ts stops a running cluster with it. */
import { spawn } from 'node:child_process';
import { chmodSync, existsSync, mkdtempSync, realpathSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { serverAccount } from '#local-cluster/account.ts';
import { openDataFolder } from '#local-cluster/data-folder.ts';
import { EmbeddedNode } from '#local-cluster/node.pg.ts';
import { identify } from '#local-cluster/process.ts';
import { testServerSettings } from '#local-cluster/server-settings.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { jsonOfCli } from './run.ts';

test('it ends what a killed up has left, and no stranger that has one of its pids', async () => {
  const cwd = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-down-')));
  chmodSync(cwd, 0o711);
  const down = () => jsonOfCli(['down'], { cwd });
  expect(await down()).toMatchObject({ wasRunning: false });
  expect(existsSync(join(cwd, '.pgquorum'))).toBe(false);

  const folder = openDataFolder(join(cwd, '.pgquorum'), serverAccount(), () => undefined);
  const node = new EmbeddedNode({
    name: 'n1',
    zone: 'z1',
    nodesFolder: join(folder.serverFolder, 'nodes'),
    logFile: join(folder.logs, 'n1.log'),
    installation: await testInstallation(18),
    account: serverAccount(),
    settings: testServerSettings,
  });
  const child = spawn('sleep', ['600']);
  const stranger = spawn('sleep', ['600']);
  try {
    await node.start();
    const pids = [node.server.pid!, child.pid!, stranger.pid!];
    const reused = { pid: stranger.pid, startedAt: 'earlier' };
    writeFileSync(folder.lockFile, JSON.stringify(reused));
    writeFileSync(folder.childrenFile, JSON.stringify([identify(child.pid!), reused]));
    writeFileSync(folder.clusterFile, '{}');
    expect(await down()).toMatchObject({ wasRunning: true });
    expect(pids.map((pid) => identify(pid) !== undefined)).toEqual([false, false, true]);
    expect([folder.lockFile, folder.clusterFile].filter((file) => existsSync(file))).toEqual([]);
    expect(await down()).toMatchObject({ wasRunning: false });
  } finally {
    for (const spawned of [child, stranger]) spawned.kill();
    await node.stop('immediate');
    rmSync(cwd, { recursive: true });
  }
});
