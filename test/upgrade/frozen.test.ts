/** Migrations and golden files never change after a release. scripts/freeze.mjs keeps their checksums. */
import { spawnSync } from 'node:child_process';
import { appendFileSync, cpSync, existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { packageVersion, projectRoot } from '#core/platform/config/project-root.ts';
import { loadMigrations } from '#core/postgres/migrate.pg.ts';
import { temporaryFolder } from '../features/backup/target-contract.ts';

const textOf = (path: string, root = projectRoot): string => readFileSync(join(root, path), 'utf8');
const list = 'test/upgrade/SHA256SUMS';

function freeze(...args: string[]) {
  const script = join(projectRoot, 'scripts/freeze.mjs');
  const { status, stderr } = spawnSync(process.execPath, [script, ...args], { encoding: 'utf8' });
  return { status, stderr };
}

test('no frozen file has changed', () => {
  expect(freeze('--check')).toEqual({ status: 0, stderr: '' });
});

/** Copies the files that can be frozen, without their checksums. */
function copyUnfrozen(root: string): void {
  for (const path of ['migrations', 'test/upgrade'])
    cpSync(join(projectRoot, path), join(root, path), { recursive: true });
  rmSync(join(root, list), { force: true });
}

test('a check freezes nothing, and a freeze lists the checksums that databases store', async () => {
  using folder = temporaryFolder();
  const root = folder.path;
  copyUnfrozen(root);
  expect(freeze('--root', root, '--check').status).toBe(0);
  expect(existsSync(join(root, list))).toBe(false);
  expect(freeze('--root', root).status).toBe(0);
  const listed = [...textOf(list, root).matchAll(/^(\w+) {2}migrations\//gm)].map(([, sum]) => sum);
  expect((await loadMigrations()).map(({ checksum }) => checksum)).toEqual(listed);
});

test('a new migration can be frozen, but not while an older file has changed or is gone', () => {
  using folder = temporaryFolder();
  const root = folder.path;
  copyUnfrozen(root);
  expect(freeze('--root', root).status).toBe(0);
  const refused = (text: string) => ({ status: 1, stderr: expect.stringContaining(text) });
  writeFileSync(join(root, 'migrations/999999_later.sql'), 'select;');
  expect(freeze('--root', root, '--check')).toEqual(refused('999999_later.sql has no checksum'));
  expect(freeze('--root', root).status).toBe(0);
  expect(freeze('--root', root, '--check').status).toBe(0);

  const before = textOf(list, root);
  writeFileSync(join(root, 'migrations/999998_other.sql'), 'select;');
  appendFileSync(join(root, 'migrations/999999_later.sql'), '\n');
  expect(freeze('--root', root)).toEqual(refused('999999_later.sql is frozen, but has changed'));
  rmSync(join(root, 'test/upgrade/v1/wal.jsonl'));
  expect(freeze('--root', root)).toEqual(refused('wal.jsonl is frozen, but is gone'));
  expect(textOf(list, root)).toBe(before);
});

test('the packages and the changelog name the same version', () => {
  expect([
    /^version = "(.*)"$/m.exec(textOf('clients/python/pyproject.toml'))?.[1],
    (JSON.parse(textOf('package-lock.json')) as { version: string }).version,
    /^## (\d\S*)/m.exec(textOf('CHANGELOG.md'))?.[1],
  ]).toEqual([packageVersion(), packageVersion(), packageVersion()]);
});

test('the formats and the API are frozen as soon as the changelog has a release, and not before', () => {
  const hasRelease = /^## \d\S*(?: (?!\(not released yet\)).*)?$/m.test(textOf('CHANGELOG.md'));
  for (const path of [list, 'test/api/released.binpb'])
    expect([path, existsSync(join(projectRoot, path))]).toEqual([path, hasRelease]);
});
