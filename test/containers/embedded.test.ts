/** The embedded cluster with nodes in Docker, whose programs are in no folder of this machine. */
import { chmodSync, mkdtempSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { run } from '#embedded/process.ts';
import { containerName } from '#embedded/server.ts';
import { testImage } from '#testing/docker-images.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { jsonOfCli, runCli, startCli } from '../cli/run.ts';
import { containersSkipped } from './compose-cluster.ts';

const skipped = await containersSkipped();
if (skipped !== undefined) process.stderr.write(`skipped: embedded nodes in Docker (${skipped})\n`);

(skipped === undefined ? test : test.skip)('it makes a backup, restores it on trial, and stops', async () => {
  const cwd = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-docker-')));
  chmodSync(cwd, 0o711);
  const image = await testImage('postgres');
  const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' };
  const up = startCli(['up'], {
    cwd,
    env: { ...ports, PGQUORUM_PG_SOURCE: 'docker', PGQUORUM_PG_IMAGE: image },
  });
  try {
    await eventually(
      'it is ready',
      () => up.child.exitCode !== null || up.printed.stdout.includes('ready'),
      longWait,
    );
    expect(up.printed).toMatchObject({
      stdout: expect.stringContaining('pgquorum ready'),
      stderr: expect.stringContaining(`from the Docker image ${image}`),
    });
    await jsonOfCli(['collections', 'create', 'docs', '--dimension', '3'], { cwd });
    await jsonOfCli(['put', 'docs', 'a', '--embedding', '[1,2,3]'], { cwd });
    expect(await jsonOfCli(['backup'], { cwd })).toMatchObject({ collections: [{ name: 'docs', rows: 1 }] });
    expect(await runCli(['backup', 'verify', '--restore'], { cwd })).toMatchObject({
      code: 0,
      stdout: expect.stringContaining('restored'),
    });
    await jsonOfCli(['down'], { cwd });
    expect(await up.ended).toMatchObject({ code: 0 });
    const name = containerName(join(cwd, '.pgquorum/nodes/n1/data'));
    expect(await run('docker', ['ps', '--quiet', '--filter', `name=${name}`])).toMatchObject({ stdout: '' });
  } finally {
    await runCli(['down'], { cwd });
    rmSync(cwd, { recursive: true, force: true });
  }
});
