/**
 * Compares documents with the code. Some files are generated from tables and schemas in the code (`npm run generate`
 * writes them again). Some reference pages are written by hand and must be complete.
 */
import { execFileSync } from 'node:child_process';
import { readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { format, resolveConfig } from 'prettier';
import descriptor from 'protobufjs/ext/descriptor.js';
import { settingsDocument } from '#core/platform/config/document.ts';
import { causes, problemCodes } from '#core/health/problems/problem.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { errorsDocument } from '#core/platform/errors/document.ts';
import { writesFiles } from '#testing/variables.ts';
import { catalog } from '../../apps/cli/src/catalog.ts';
import { commandsDocument } from '../../apps/cli/src/reference.ts';
import { projectFiles } from '../tidy/tree.ts';
import { allOperations } from '#testing/operations.ts';
import { clientCalls, clientTypes } from '#api/generate/client.ts';
import { operationsDocument } from '#api/generate/reference.ts';
import { protoFiles } from '#api/generate/proto.ts';
import { pythonFiles } from '#api/generate/python.ts';
import { features } from '#features/index.ts';
import { counterTriggers, plainTriggers } from './trigger-examples.ts';
import { isProduct } from '../tidy/rooms.ts';
import { manual } from './manual.ts';

const protoFolder = 'libs/core/proto/';
const protos = protoFiles(
  new Map(
    readdirSync(join(projectRoot, protoFolder), { recursive: true, encoding: 'utf8' })
      .filter((file) => file.endsWith('.proto'))
      .map((file) => [file, readFileSync(join(projectRoot, protoFolder, file), 'utf8')]),
  ),
  allOperations,
);

const page = (path: string): string => readFileSync(join(projectRoot, path), 'utf8');

const pythonFolder = 'clients/python/src/pgquorum/';
const pythons = pythonFiles(
  new Map(
    readdirSync(join(projectRoot, pythonFolder, '_async'))
      .filter((file) => file.endsWith('.py'))
      .map((file) => [`_async/${file}`, page(`${pythonFolder}_async/${file}`)]),
  ),
  allOperations,
);

const outputOf = (script: string): string =>
  execFileSync(process.execPath, [join(projectRoot, 'scripts', script)], { encoding: 'utf8' });

test.each<[string, () => string]>([
  ['docs/reference/errors.md', errorsDocument],
  ['docs/reference/settings.md', () => settingsDocument(features)],
  ['docs/reference/commands.md', () => commandsDocument(catalog)],
  ['docs/reference/operations.md', () => operationsDocument(allOperations)],
  ['docs/internals/triggers/plain.sql', plainTriggers],
  ['docs/internals/triggers/counters.sql', counterTriggers],
  ['libs/client/types.ts', () => clientTypes(allOperations)],
  ['libs/client/calls.ts', () => clientCalls(allOperations)],
  ...[...protos].map(([file, text]): [string, () => string] => [protoFolder + file, () => text]),
  ...[...pythons].map(([file, text]): [string, () => string] => [pythonFolder + file, () => text]),
  ['docs/images/benchmarks.svg', () => outputOf('bench-chart.mjs')],
  [
    'bench/README.md',
    () => page('bench/README.md').replace(/(^\|.*\n)+\n(\[.*\n)+/m, () => outputOf('bench-table.mjs')),
  ],
  ['clients/python/LICENSE', () => page('LICENSE')],
])('%s says what the code says', async (file, make) => {
  const path = join(projectRoot, file);
  const options = { ...(await resolveConfig(path)), filepath: path };
  const text = file.endsWith('.ts') ? await format(make(), options) : make();
  if (writesFiles) writeFileSync(path, text);
  expect(readFileSync(path, 'utf8')).toBe(text);
});

test.each([`name: 'a bakcup'`, `name: 'a backup', title: 'bakcup'`])(
  'a figure with %s is refused',
  (figure) => {
    const script = `import { figureOf } from './scripts/bench-results.mjs'; figureOf({ bench: 'million', ${figure} })`;
    expect(() =>
      execFileSync(process.execPath, ['--input-type=module', '-e', script], {
        cwd: projectRoot,
        stdio: 'pipe',
      }),
    ).toThrow('has no figure');
  },
);

interface Descriptors {
  readonly file: readonly { readonly sourceCodeInfo: { location: { leadingComments: string }[] } | null }[];
}

// This test must come after the first one, which may just have regenerated the .proto files.
test('the descriptors for reflection are those of the .proto files, of health and of errors', () => {
  const buf = join(projectRoot, 'node_modules/@bufbuild/buf/bin/buf');
  const compiled = (folder: string): Buffer =>
    execFileSync(process.execPath, [
      buf,
      'build',
      join(projectRoot, folder),
      '--as-file-descriptor-set',
      '-o',
      '-',
    ]);
  const folders = [protoFolder, 'node_modules/grpc-health-check/proto', 'libs/api/generate'];
  const { FileDescriptorSet } = descriptor;
  const decoded = FileDescriptorSet.decode(Buffer.concat(folders.map(compiled)));
  // Keep only the source locations that have comments. Reading all the others would slow the start of the gateway.
  for (const { sourceCodeInfo: info } of (decoded as unknown as Descriptors).file)
    if (info !== null) info.location = info.location.filter(({ leadingComments }) => leadingComments !== '');
  const set = FileDescriptorSet.encode(decoded).finish();
  const path = join(projectRoot, protoFolder, 'reflection.binpb');
  if (writesFiles) writeFileSync(path, set);
  expect(readFileSync(path).equals(set)).toBe(true);
});

test('the Python client has every route that is meant for clients', () => {
  const text = [...pythons.values()].join('\n');
  const missing = allOperations.filter(
    ({ client, method, path }) =>
      client !== null && !new RegExp(`"${method}",\\s+"${path.replaceAll('{', '\\{')}"`, 'i').test(text),
  );
  expect(missing.map(({ http }) => http)).toEqual([]);
});

test('the page of the interface names every route and every method', () => {
  const text = page('docs/reference/operations.md');
  const names = allOperations.flatMap(({ http, rpc }) => (rpc === undefined ? [http] : [http, rpc]));
  expect(names.filter((name) => !text.includes(`\`${name}\``))).toEqual([]);
});

test('the page of the metrics names every metric', () => {
  const text = page('docs/reference/metrics.md');
  const names = projectFiles(projectRoot)
    .filter(({ path }) => isProduct(path))
    .flatMap((file) =>
      [...file.text.matchAll(/'pgquorum_(\w+)',\s+(?:help:|'[A-Z1])/g)].map(([, name]) => name!),
    );
  expect(names.length).toBeGreaterThan(30);
  expect(names.filter((name) => !new RegExp(`^\\| \`${name}\\{`, 'm').test(text))).toEqual([]);
});

test('the page of health names every problem and every cause', () => {
  const text = manual('docs/operating/monitoring.md#health');
  expect([...problemCodes, ...causes].filter((code) => !text.includes(`\`${code}\``))).toEqual([]);
});
