/** Clients that were made from the .proto files of the last release must continue to work. */
import { cpSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#embedded/process.ts';

const protoFolder = join(projectRoot, 'libs/core/proto');
const buf = join(projectRoot, 'node_modules/@bufbuild/buf/bin/buf');
const breaking = (folder: string) =>
  run(process.execPath, [buf, 'breaking', folder, '--against', join(import.meta.dirname, 'released.binpb')]);

test('buf finds no breaking change', async () => {
  expect(await breaking(protoFolder)).toMatchObject({ code: 0, stdout: '' });
});

test('it would find a field with another number', async () => {
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-proto-'));
  try {
    cpSync(protoFolder, folder, { recursive: true });
    const file = join(folder, 'pgquorum/v1/leases.proto');
    writeFileSync(file, readFileSync(file, 'utf8').replace('string holder = 2;', 'string holder = 20;'));
    const { code, stdout } = await breaking(folder);
    expect([code, stdout]).toEqual([100, expect.stringContaining('holder')]);
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
});
