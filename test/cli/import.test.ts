/** Tests `pgquorum import`. The file formats are tested in test/features/import-export/files.test.ts. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { runCli, type RunOptions } from './run.ts';

let gateway: TestGateway;
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-import-'));
beforeAll(async () => {
  gateway = await freshGateway({ count: 1 });
});
afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const run = (args: readonly string[], options?: RunOptions) =>
  runCli(['import', ...args], {
    cwd: join(projectRoot, 'test/features/import-export/samples'),
    env: { PGQUORUM_URL: `http://127.0.0.1:${gateway.gateway.httpPort}` },
    ...options,
  });
const rowsOf = async (table: string): Promise<string[]> => {
  const sql = `select concat_ws(' ', id, embedding::text, metadata) as row from ${table} order by id`;
  return (await gateway.sql<{ row: string }>(0, sql)).map(({ row }) => row);
};

test('--create takes the dimension from the file, and long integers arrive unchanged', async () => {
  expect(await run(['docs', 'types.parquet'])).toMatchObject({
    code: 1,
    stderr: expect.stringContaining('--create'),
  });
  const previewed = await run(['docs', 'types.parquet', '--dry-run']);
  expect(previewed.stdout).toContain('Parquet, ids from id, embeddings from emb (3 dimensions)');
  const args = ['docs', 'types.parquet', '--create', '--metric', 'l2', '--metadata', 'large'];
  expect(await run(args)).toMatchObject({
    code: 0,
    stdout: 'imported 2 rows into docs\n',
    stderr: expect.stringContaining('created the collection docs: vector(3), l2'),
  });
  expect(await rowsOf('docs')).toEqual([
    '2 {"large": null}',
    '9223372036854775807 [0.5,-1,2] {"large": 18446744073709551615}',
  ]);
  expect(await run(['docs', 'pages.parquet', '--yes'])).toMatchObject({
    code: 1,
    stderr: expect.stringContaining(
      'pages.parquet: its embeddings have 4 dimensions, but the collection has 3',
    ),
  });
});

test('row numbers go on from file to file, and replace the rows of an earlier import only with --yes', async () => {
  expect(await run(['numbers', 'f4.npy', 'f2.npy', '--create'])).toMatchObject({ code: 0 });
  expect(await run(['numbers', 'f8.npy'])).toMatchObject({
    code: 2,
    stderr: expect.stringContaining('--id-prefix'),
  });
  expect(await run(['numbers', 'f8.npy', '--with', 'ids.npy', '--id-prefix', 'x-'])).toMatchObject({
    code: 0,
  });
  expect((await rowsOf('numbers')).map((row) => row.split(' ')[0])).toEqual([
    '0',
    '1',
    '2',
    '3',
    'x-a',
    'x-bé😀',
  ]);
});

test('a later file without the column of the ids does not replace rows by its row numbers', async () => {
  const first = join(folder, 'first.csv');
  const second = join(folder, 'second.csv');
  writeFileSync(first, 'id,embedding\n1,[1]\n');
  writeFileSync(second, 'key,embedding\n7,[2]\n');
  expect(await run(['mixed', first, second, '--create'])).toMatchObject({
    code: 1,
    stderr: expect.stringContaining('second.csv: has no column of ids'),
  });
  expect(await rowsOf('mixed')).toEqual(['1 [1] {}']);
});

test('rows that fail are named by their line, also in a later request, and the others are written', async () => {
  const lines = Array.from({ length: 4100 }, (_, at) => JSON.stringify({ id: at, embedding: [at, 1] }));
  lines[4] = 'no JSON';
  lines[4049] = '{"id": "short", "embedding": [1]}';
  await gateway.send('PUT', '/v1/collections/piped', { body: { dimension: 2 } });
  const { code, stdout } = await run(['piped', '-', '--json'], { input: lines.join('\n') });
  expect(JSON.parse(stdout)).toEqual({
    written: 4098,
    failed: 2,
    failures: [
      { place: 'standard input, line 5', problem: expect.stringContaining('is not a JSON object') },
      { place: 'standard input, line 4050', problem: expect.stringContaining('has 1 dimensions') },
    ],
  });
  expect(code).toBe(1);
  expect(await rowsOf('piped')).toHaveLength(4098);
});

test('a terminal shows a bar, and the rows that failed', async () => {
  const file = join(folder, 'bits.csv');
  writeFileSync(file, 'id,embedding\na,1010\nb,10\n');
  const { stdout } = await run(['bits', file, '--create'], { columns: 200 });
  expect(stdout).toContain('░');
  expect(stdout).toContain('bits.csv, row 2: embedding: has 2 dimensions');
  expect(await rowsOf('bits')).toEqual(['a 1010 {}']);
});
