/**
 * Shows that the core needs no feature, by deleting all features in a copy of the sources. test/tidy sees only imports.
 * The compiler also sees what needs no import, such as a field that a feature adds to `Settings`.
 */
import { spawn } from 'node:child_process';
import { cpSync, mkdtempDisposableSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, relative } from 'node:path';
import { text } from 'node:stream/consumers';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';

/** The folders of the features, and the code that may import their files. */
const leftOut = /^(libs\/features\/[^/.]+|libs\/testing|apps\/console|apps\/library)$|\.test(ing)?\.ts$/;

const emptyList = `import type { Feature } from '#host/feature.ts';
export const features: readonly Feature[] = [];`;

/** The compiler must refuse this file. That shows that it has run, and that it knows nothing of the features. */
const mistake = `import type { Settings } from './platform/config/settings.ts';
export const targetOf = (settings: Settings) => settings.backupTarget;`;

test('without the features, the core, the host, the gateway, the replicator and the CLI type-check', async () => {
  using copy = mkdtempDisposableSync(join(tmpdir(), 'pgquorum-deleted-'));
  const filter = (path: string): boolean => !leftOut.test(relative(projectRoot, path));
  for (const name of ['apps', 'libs', 'package.json', 'tsconfig.json'])
    cpSync(join(projectRoot, name), join(copy.path, name), { recursive: true, filter });
  symlinkSync(join(projectRoot, 'node_modules'), join(copy.path, 'node_modules'));
  writeFileSync(join(copy.path, 'libs/features/index.ts'), emptyList);
  writeFileSync(join(copy.path, 'libs/core/src/mistake.ts'), mistake);

  const compiler = spawn(process.execPath, ['node_modules/typescript/bin/tsc', '--pretty', 'false'], {
    cwd: copy.path,
    stdio: ['ignore', 'pipe', 'inherit'],
  });

  expect((await text(compiler.stdout)).trim().split('\n')).toEqual([
    expect.stringMatching(/^libs\/core\/src\/mistake\.ts.*'backupTarget' does not exist on type 'Settings'/),
  ]);
});
