/** Clients that were made from the .proto files of the last release must continue to work. */
import { cpSync, existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

const protoFolder = join(projectRoot, 'libs/core/proto');
const buf = join(projectRoot, 'node_modules/@bufbuild/buf/bin/buf');
const released = join(import.meta.dirname, 'released.binpb');
const breaking = (folder: string, image: string) =>
  run(process.execPath, [buf, 'breaking', folder, '--against', image]);

// The file is made for the first release: docs/internals/compatibility.md.
if (existsSync(released))
  test('buf finds no change that breaks the last release', async () => {
    expect(await breaking(protoFolder, released)).toMatchObject({ code: 0, stdout: '' });
  });

test('once the messages are frozen, buf finds a field with another number', async () => {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-proto-'));
  try {
    cpSync(protoFolder, folder, { recursive: true });
    const image = join(folder, 'released.binpb');
    await run(process.execPath, [buf, 'build', folder, '--exclude-source-info', '-o', image]);
    expect(await breaking(folder, image)).toMatchObject({ code: 0, stdout: '' });
    const file = join(folder, 'pgquorum/v1/leases.proto');
    writeFileSync(file, readFileSync(file, 'utf8').replace('string holder = 2;', 'string holder = 20;'));
    const { code, stdout } = await breaking(folder, image);
    expect([code, stdout]).toEqual([100, expect.stringContaining('holder')]);
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
});
