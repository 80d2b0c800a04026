#!/usr/bin/env node
/**
 * Adds the checksums of new migrations and new golden files to test/upgrade/SHA256SUMS. It changes nothing and fails if
 * a file that is listed there has changed or is gone. With `--check`, a new file is an error too.
 *
 * The list is made for the first release. As long as there is none, nothing is frozen, and `--check` passes.
 */
import { createHash } from 'node:crypto';
import { existsSync, readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join, relative } from 'node:path';
import { parseArgs } from 'node:util';
import { projectRoot } from './prepare.mjs';

const { check, root } = parseArgs({
  options: {
    check: { type: 'boolean' },
    root: { type: 'string', default: projectRoot },
  },
}).values;
const list = join(root, 'test/upgrade/SHA256SUMS');
const isFrozen = (path) => /^(migrations\/.*\.sql|test\/upgrade\/v\d+\/.*)$/.test(path);

const found = new Map(
  ['migrations', 'test/upgrade']
    .flatMap((folder) => readdirSync(join(root, folder), { recursive: true, withFileTypes: true }))
    .filter((entry) => entry.isFile())
    .map((entry) => relative(root, join(entry.parentPath, entry.name)))
    .filter(isFrozen)
    .sort((a, b) => (a < b ? -1 : 1))
    .map((path) => [
      path,
      createHash('sha256')
        .update(readFileSync(join(root, path)))
        .digest('hex'),
    ]),
);
const lines = existsSync(list) ? readFileSync(list, 'utf8').trimEnd().split('\n') : [];
const listed = new Map(lines.map((line) => line.split('  ').reverse()));
const added = [...found.keys()].filter((path) => !listed.has(path));

const problems = [...listed]
  .filter(([path, sum]) => found.get(path) !== sum)
  .map(
    ([path]) =>
      `${path} is frozen, but ${found.has(path) ? 'has changed' : 'is gone'}: restore it, and add a new file`,
  );
if (check && existsSync(list))
  problems.push(...added.map((path) => `${path} has no checksum: run npm run db:freeze`));
if (problems.length > 0) {
  process.stderr.write(`${problems.join('\n')}\nSee docs/internals/compatibility.md.\n`);
  process.exitCode = 1;
} else if (!check && added.length > 0) {
  writeFileSync(list, [...found].map(([path, sum]) => `${sum}  ${path}\n`).join(''));
  for (const path of added) process.stdout.write(`frozen: ${path}\n`);
}
