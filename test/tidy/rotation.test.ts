/** Asks Jest which slow test files belong to one part of the rotation, such as `1/2`. */
import { globSync } from 'node:fs';
import { relative } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#embedded/process.ts';

async function filesOf(part: string): Promise<string[]> {
  const { stdout } = await run(process.execPath, [
    `${projectRoot}/node_modules/jest/bin/jest.js`,
    `--config=${projectRoot}/jest.config.mjs`,
    `--testSequencer=${projectRoot}/scripts/jest/sequencer.mjs`,
    `--shard=${part}`,
    '--listTests',
    '--json',
    'slow.test.ts',
  ]);
  return (JSON.parse(stdout) as string[]).map((path) => relative(projectRoot, path));
}

test('each slow file is in one part of the rotation, and those that catch planted mistakes are in all', async () => {
  const parts = await Promise.all(['1/2', '2/2'].map(filesOf));
  const all = globSync('{apps,libs,test}/**/*.slow.test.ts', { cwd: projectRoot });
  expect(new Set(parts.flat())).toEqual(new Set(all));
  const inBoth = parts[0]!.filter((file) => parts[1]!.includes(file));
  expect(inBoth).toContain('test/writes/read-your-writes.slow.test.ts');
  expect(inBoth.length).toBeLessThan(all.length / 10);
});
