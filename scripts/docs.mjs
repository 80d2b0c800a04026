#!/usr/bin/env node
/** `npm run docs` builds the manual as a site (scripts/site), and serves it. With `-- --build`, it only builds. */
import { existsSync, statSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot, requireNode, runHere } from './prepare.mjs';

const cwd = join(projectRoot, 'scripts/site');
const changedMs = (path) => (existsSync(join(cwd, path)) ? statSync(join(cwd, path)).mtimeMs : 0);
const vitepress = (...args) =>
  runHere(process.execPath, ['node_modules/vitepress/bin/vitepress.js', ...args], { cwd });

async function main(isOnlyBuilt) {
  const isInstalled = changedMs('node_modules/.package-lock.json') >= changedMs('package-lock.json');
  const install = ['ci', '--ignore-scripts', '--prefer-offline', '--loglevel=error'];
  const code = (isInstalled ? 0 : await runHere('npm', install, { cwd })) || (await vitepress('build'));
  return code !== 0 || isOnlyBuilt ? code : vitepress('preview');
}

requireNode();
process.exitCode = await main(process.argv.includes('--build'));
