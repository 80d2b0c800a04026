#!/usr/bin/env node
/**
 * Makes `pgquorum` a command, in the checkout and in the packed package.
 *
 * The package.json of the checkout has no `bin`. With one, each `npx pgquorum` would read all of node_modules twice, to
 * install the checkout into the cache of npx. That takes three times as long. So the checkout
 * has a link in node_modules/.bin, and package.json has its `bin` only while `npm pack` runs.
 *
 * Publish the tarball, not the folder: `npm publish` reads the folder's package.json again after packing.
 */
import { readFileSync, renameSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { linkCommand, projectRoot } from './prepare.mjs';

/** Replaces the file in one step, because running programs read their version from it. */
function setBin(bin) {
  const file = join(projectRoot, 'package.json');
  const manifest = JSON.parse(readFileSync(file, 'utf8'));
  writeFileSync(`${file}.new`, `${JSON.stringify({ ...manifest, bin }, null, 2)}\n`);
  renameSync(`${file}.new`, file);
}

const actions = {
  link: linkCommand,
  add: () => setBin({ pgquorum: 'scripts/run.mjs' }),
  remove: () => setBin(undefined),
};
actions[process.argv[2]]();
