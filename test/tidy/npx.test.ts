/** `npx pgquorum` in the checkout, started by the Node of the system, which may be older than ours. */
import { existsSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { delimiter, join } from 'node:path';
import { afterAll, expect, test } from '@jest/globals';
import { packageVersion, projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

const cache = mkdtempSync(join(tmpdir(), 'pgquorum-npm-'));
afterAll(() => rmSync(cache, { recursive: true }));

test('npx runs the command without a warning, and without installing the checkout into its cache', async () => {
  const folders = process.env['PATH']!.split(delimiter);
  const ofSystem = folders.filter((folder) => !folder.includes('node_modules'));
  // The empty home folder keeps out the user's own configuration of npm, and its warnings.
  const env = { HOME: cache, PATH: [...ofSystem, ...folders].join(delimiter) };
  const args = ['--offline', '--cache', cache, 'pgquorum', '--version'];
  expect(await run('npx', args, { cwd: projectRoot, env })).toMatchObject({
    code: 0,
    stdout: `pgquorum ${packageVersion()}\n`,
    stderr: '',
  });
  expect(existsSync(join(cache, '_npx'))).toBe(false);
});
