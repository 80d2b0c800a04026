/**
 * Tests `pgquorum keys`, which edits the settings file. test/deployment/package.test.ts uses such a key with a
 * gateway.
 */
import { mkdtempSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterEach, beforeEach, expect, test } from '@jest/globals';
import { digestOf } from '#core/platform/access/api-key.ts';
import { loadSettings } from '#testing/settings.ts';
import { jsonOfCli, runCli } from './run.ts';

let cwd = '';
beforeEach(() => void (cwd = mkdtempSync(join(tmpdir(), 'pgquorum-keys-'))));
afterEach(() => rmSync(cwd, { recursive: true }));

const file = (): string => join(cwd, 'pgquorum.yaml');
const stored = (): string => readFileSync(file(), 'utf8');

test('a key is shown once, stored as a digest beside the other settings, listed and revoked', async () => {
  const before = '# the usual port is taken\nPGQUORUM_HTTP_PORT: 9000\n';
  writeFileSync(file(), before, { mode: 0o644 });
  const grants = ['--grant', 'vectors:read@docs', '--grant', 'cluster:read'];
  const made = await runCli(['keys', 'create', 'search', ...grants], { cwd });
  expect(made).toMatchObject({ code: 0, stderr: expect.stringContaining('accept it within seconds') });
  const key = made.stdout.trim();
  expect(stored()).not.toContain(key);
  expect(statSync(file()).mode & 0o777).toBe(0o600);
  expect(loadSettings({}, stored()).apiKeys).toEqual([
    `search=sha256:${digestOf(key).toString('hex')}:vectors:read@docs;cluster:read`,
  ]);
  expect(await jsonOfCli(['keys'], { cwd })).toEqual({
    items: [{ name: 'search', grants: 'vectors:read@docs;cluster:read' }],
  });
  const refusals = await Promise.all([
    runCli(['keys', 'create', 'search'], { cwd }),
    runCli(['keys', 'create', 'other', '--grant', 'vectors:all'], { cwd }),
    runCli(['keys', 'revoke', 'search'], { cwd }),
  ]);
  expect(refusals).toMatchObject([
    { code: 1, stderr: expect.stringContaining('there is a key search already') },
    { code: 2, stderr: expect.stringContaining('a capability must be') },
    { code: 2, stderr: expect.stringContaining('search is the last key') },
  ]);
  expect(await runCli(['keys', 'revoke', 'search', '--yes'], { cwd })).toMatchObject({ code: 0 });
  expect(stored()).toBe(before);
});

test('a key can be bound to a tenant', async () => {
  const made = await jsonOfCli(['keys', 'create', 'acme', '--tenant', 'acme'], { cwd });
  expect(made).toMatchObject({ grants: '*;tenant=acme' });
  const wrong = await runCli(['keys', 'create', 'other', '--tenant', 'acme;cluster:admin'], { cwd });
  expect(wrong).toMatchObject({ code: 2, stderr: expect.stringContaining('the name of a tenant') });
});

test('keys in the environment are not copied into the file, and cannot be revoked there', async () => {
  const options = { cwd, env: { PGQUORUM_API_KEYS: `admin=sha256:${'0'.repeat(64)}` } };
  const [made, revoked] = await Promise.all([
    jsonOfCli(['keys', 'create', 'second'], options),
    runCli(['keys', 'revoke', 'admin', '--yes'], options),
  ]);
  expect(made).toMatchObject({ isStored: false, entry: expect.stringMatching(/^second=sha256:\w{64}$/) });
  expect(revoked).toMatchObject({
    code: 1,
    stderr: expect.stringContaining('Remove it from PGQUORUM_API_KEYS'),
  });
  expect(stored).toThrow('ENOENT');
});
