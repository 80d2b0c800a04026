/** Imports folders of documents, with `pgquorum import` and in the console. */
import { mkdirSync, mkdtempSync, realpathSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { runCli, startCli, type RunOptions } from '../../cli/run.ts';
import { describeInBrowser } from '../../console/browser.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { pdfOf } from './pdf-sample.ts';

const home = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-folders-')));
let endpoint: EmbeddingEndpoint;
let cluster: Cluster;
let client: PgquorumClient;
let url: string;

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startCluster({ count: 1, env: endpoint.env() });
  url = `http://127.0.0.1:${cluster.gateway.gateway.httpPort}`;
  client = new PgquorumClient({ url });
});

afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
  rmSync(home, { recursive: true });
});

function write(folder: string, files: Readonly<Record<string, string>>): void {
  for (const [name, content] of Object.entries(files)) {
    const path = join(home, folder, name);
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, content);
  }
}

const where = (): RunOptions => ({ cwd: home, env: { PGQUORUM_URL: url } });
const run = (line: string, options?: RunOptions) => runCli(line.split(' '), { ...where(), ...options });
const sourcesOf = async (collection: string): Promise<string[]> =>
  (await client.documents.list(collection)).items.map(({ source }) => source);
const textSearchOf = async (collection: string) =>
  (await client.collections.get(collection)).definition.textSearch;

const manual = {
  'backup.md':
    '# Backups\n\nThe server writes a backup each night.\n\n# Restoring\n\nStop the server before you restore.',
  'deep/page.html':
    '<title>Leases</title><nav>Home</nav><p>Only one of the programs holds the lease at a time.',
  'notes.txt': 'These are the notes, with a comma, which somebody has written during the meeting.',
  'paper.pdf': pdfOf([
    [
      [700, 'Clocks', 20],
      [670, 'The first page says that the clocks of the nodes drift.'],
    ],
    [[700, 'The second page says how they are corrected.']],
  ]),
  'logo.png': 'a picture',
  'style.css': 'p {}',
  '.git/hidden.md': 'Hidden',
  'node_modules/package/README.md': 'Foreign',
};
const sources = ['manual/backup.md', 'manual/deep/page.html', 'manual/notes.txt', 'manual/paper.pdf'];

test('a folder becomes a collection with hybrid search, and a second import follows its changes', async () => {
  write('manual', manual);
  symlinkSync('..', join(home, 'manual/deep/loop'));
  expect(await run('import docs ./manual')).toEqual({
    code: 0,
    stdout: 'imported 4 documents into docs: 6 passages embedded, 0 unchanged, 0 removed\n',
    stderr: expect.stringMatching(
      /^skipped 3 other files \(no ending, .png, .css\)\ncreated .* words in english\n/,
    ),
  });
  expect(await sourcesOf('docs')).toEqual(sources);
  expect(await textSearchOf('docs')).toEqual({ fields: ['title', 'text'], language: 'english' });
  const { items } = await client.vectors.list('docs', { filter: { page: 2 } });
  expect(items).toMatchObject([
    { metadata: { source: 'manual/paper.pdf', title: 'A sample', headings: ['Clocks'] } },
  ]);
  expect((await run('search docs --text night --text-weight 1')).stdout).toMatch(
    /^manual\/backup.md, line \d+ {2}score [\d.]+\n {2}Backups\n {2}The server writes a backup each night.\n$/,
  );

  await client.documents.put('docs', { source: 'manual/by-hand.md', text: 'Written by a program.' });
  write('manual', { 'backup.md': manual['backup.md'].replace('night', 'hour'), 'paper.pdf': 'broken' });
  rmSync(join(home, 'manual/notes.txt'));
  endpoint.calls.length = 0;
  const previewed = await run('import docs manual --dry-run');
  expect(previewed.stdout).toContain('would remove manual/notes.txt\n');
  expect(await run('import docs .. --language german', { cwd: join(home, 'manual/deep') })).toEqual({
    code: 1,
    stdout: 'imported 2 documents into docs: 1 passage embedded, 2 unchanged, 2 removed; 1 file failed\n',
    stderr: expect.stringContaining('warning: ../paper.pdf: is not a valid PDF'),
  });
  expect(endpoint.texts).toEqual(['Backups\n\nThe server writes a backup each hour.']);
  expect(await sourcesOf('docs')).toEqual([sources[0], 'manual/by-hand.md', sources[1], sources[3]]);
  expect(await textSearchOf('docs')).toEqual({ fields: ['title', 'text'], language: 'german' });
});

test('an empty folder, an emptied one, and another of the same name cannot silently remove or replace', async () => {
  write('one/notes', { 'a.md': 'First', 'b.md': 'Second', 'c.md': 'Third' });
  write('two/notes', { 'z.md': 'Last' });
  write('three/notes', { 'logo.png': '' });
  const refused = (code: number, text: string) => ({ code, stderr: expect.stringContaining(text) });
  expect(await run('import notes one/notes')).toMatchObject({ code: 0 });
  expect(await run('import notes three/notes --yes')).toMatchObject(refused(1, 'has no Markdown'));
  expect(await run('import notes two/notes --yes')).toMatchObject(
    refused(0, 'brought 3 documents that this one lacks'),
  );
  write('two/notes', { 'a.md': 'Another first' });
  expect(await run('import notes two/notes')).toMatchObject(refused(2, `notes/a.md from ${home}/one/notes`));
  expect(await run('import notes one/notes/a.md two/notes/a.md')).toMatchObject(refused(1, 'would both be'));
  for (const name of ['b.md', 'c.md']) rmSync(join(home, 'one/notes', name));
  expect(await run('import notes one/notes')).toMatchObject(refused(2, 'This removes 2 documents'));
  expect(await sourcesOf('notes')).toEqual(['notes/a.md', 'notes/b.md', 'notes/c.md', 'notes/z.md']);
  const { stdout } = await run('import notes one/notes two/notes/a.md --yes --json');
  expect(JSON.parse(stdout)).toMatchObject({ documents: 2, embedded: 1, gone: ['notes/b.md', 'notes/c.md'] });
  expect((await run('documents delete notes notes/a.md')).stdout).toBe('removed 1 passage of notes/a.md\n');
  expect((await run('documents list notes')).stdout).toMatch(/^SOURCE +PASSAGES\na.md +1\nnotes\/z.md +1\n$/);
});

test('a document that has lost its first passage is still removed with its file', async () => {
  write('halves', { 'kept.md': 'Kept', 'half.md': '# One\n\nFirst\n\n# Two\n\nSecond' });
  await run('import halves halves --consistency all');
  const filter = { source: 'halves/half.md', position: 0 };
  await client.vectors.deleteWhere('halves', { filter }, { consistency: 'all' });
  rmSync(join(home, 'halves/half.md'));
  expect((await run('import halves halves')).stdout).toContain('1 unchanged, 1 removed');
});

test('text of unknown kind is refused, and is read as CSV only with --csv', async () => {
  const input = 'id,embedding\na,[1]\n';
  expect(await run('import piped - --create', { input })).toMatchObject({
    code: 1,
    stderr: expect.stringContaining('standard input: is of no known kind'),
  });
  expect((await run('import piped - --create --csv', { input })).stdout).toBe('imported 1 row into piped\n');
});

test('Ctrl-C ends an import that has several documents under way, and removes nothing', async () => {
  write('slow', { 'gone.md': 'Soon gone', 'kept.md': 'Kept' });
  await run('import slow slow');
  rmSync(join(home, 'slow/gone.md'));
  write('slow', { 'a.md': 'One', 'b.md': 'Two' });
  const held = Promise.withResolvers<void>();
  endpoint.before = () => held.promise;
  try {
    using running = startCli(['import', 'slow', 'slow'], where());
    await eventually('both are at the model', () =>
      ['One', 'Two'].every((text) => endpoint.texts.includes(text)),
    );
    running.child.kill('SIGINT');
    expect(await running.ended).toMatchObject({
      code: 1,
      stderr: expect.stringMatching(/What was written stays[^]*the import was interrupted/),
    });
  } finally {
    held.resolve();
  }
  expect(await sourcesOf('slow')).toContain('slow/gone.md');
});

describeInBrowser('the console', (open) => {
  test('imports a chosen folder with a PDF, and then a dropped one that has lost a file', async () => {
    write('chosen/manual', { ...manual, 'scan.pdf': pdfOf([[]]) });
    const { page, checkAppearance } = await open(`${url}/#/collections`);
    await page.getByRole('button', { name: 'Import', exact: true }).click();
    await page.getByLabel('Choose a folder').waitFor();
    const loaded = `performance.getEntriesByType('resource').reduce((sum, one) => sum + one.decodedBodySize, 0)`;
    expect(await page.evaluate(loaded)).toBeLessThan(1_000_000); // PDF.js alone is larger
    await checkAppearance('import-choice');
    await page.getByLabel('Choose a folder').setInputFiles(join(home, 'chosen/manual'));
    await page.getByText(/^5 documents .* skipped 2 other files/).waitFor();
    await page.getByRole('button', { name: 'Create and import' }).click({ trial: true });
    await checkAppearance('import-documents');
    await page.getByRole('button', { name: 'Create and import' }).click();
    await page.getByText('Imported 4 documents from manual').waitFor();
    await page.getByText('manual/scan.pdf: has no text').waitFor();
    await checkAppearance('imported-documents');
    expect(await sourcesOf('manual')).toEqual(sources);
    expect(await textSearchOf('manual')).toMatchObject({ language: 'english' });

    rmSync(join(home, 'chosen/manual/notes.txt'));
    const browser = await page.context().newCDPSession(page);
    const data = { items: [], files: [join(home, 'chosen/manual')], dragOperationsMask: 1 };
    for (const type of ['dragEnter', 'dragOver', 'drop'] as const)
      await browser.send('Input.dispatchDragEvent', { type, x: 600, y: 400, data });
    await page.getByLabel('Remove 1 document that the folder no longer has').waitFor();
    await page.getByRole('dialog').getByRole('button', { name: 'Import', exact: true }).click();
    await page.getByText('0 passages embedded, 5 unchanged, 1 removed').waitFor();
    expect(await sourcesOf('manual')).not.toContain('manual/notes.txt');
  });
});
