/** Follows docs/start/ten-minutes-texts.md with real paragraphs, in the terminal and the console. */
import { spawn } from 'node:child_process';
import { cpSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { describe, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { localModelName, prepareLocalModel, type LocalModel } from '#local-cluster/local-model.ts';
import { run } from '#local-cluster/process.ts';
import { realEmbeddings } from '#testing/real-embeddings.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { readClusterFile } from '#host/cli/cluster-file.ts';
import { describeInBrowser } from '../console/browser.ts';
import { readerOf } from './transcript.ts';

const real = await realEmbeddings();
if (real.kind === 'unavailable') process.stderr.write(`skipped: the local model (${real.reason})\n`);

const cell = (text: string): string => `"${text.replaceAll('"', '""')}"`;

(real.kind === 'available' ? describe : describe.skip)('with the local model', () => {
  const texts = real.kind === 'available' ? real.texts : [];
  const answer = { id: 'shutil.rmtree#0', module: 'shutil', text: 'Recursively delete a directory tree.' };
  const csv = (rows: typeof texts): string =>
    ['id,module,text', ...rows.map(({ id, module, text }) => [id, module, text].map(cell).join())].join('\n');

  describeInBrowser('a new user', (open) => {
    test('imports a folder and paragraphs, asks in the console, and finds a row of psql by its meaning', async () => {
      await using reader = await readerOf('docs/start/ten-minutes-texts.md', {
        'npm start --': 'pgquorum up',
        'npx pgquorum': 'pgquorum',
      });
      // The model needs minutes for the whole manual.
      for (const part of isLong ? [''] : ['guides/collections.md', 'concepts/shards.md', 'README.md'])
        cpSync(join(projectRoot, 'docs', part), join(reader.folder, 'docs', part), { recursive: true });
      const others = texts.filter(({ text }) => !/director|folder|tree/i.test(text));
      writeFileSync(
        join(reader.folder, 'paragraphs.csv'),
        csv([answer, ...others.slice(0, isLong ? 400 : 100)]),
      );
      await reader.follow('pgquorum up');
      const { http } = readClusterFile(join(reader.folder, '.pgquorum/cluster.json'))!;

      const { page, checkAppearance } = await open(`${http}/`);
      page.setDefaultTimeout(longWait.withinMs); // the page waits for the model
      await page.getByRole('button', { name: 'Embed the sample' }).click();
      const matches = page.getByRole('table', { name: 'Matches' }).locator('tbody tr');
      await expect(matches.first().innerText()).resolves.toMatch(/Saturn is a giant planet whose rings/);

      await reader.follow('pgquorum import manual');
      await page.goto(`${http}/#/collections/manual?tab=search`);
      await page.getByRole('heading', { name: 'manual' }).waitFor();
      await page.getByLabel('Question').fill(`Don't I just erase a whole directory?`);
      await page.getByRole('button', { name: 'Search', exact: true }).click();
      await matches
        .first()
        .filter({ hasText: answer.text })
        .locator('mark', { hasText: 'directory' })
        .waitFor();
      await checkAppearance('passages');
      const curl = await page
        .getByRole('region', { name: 'This search as code' })
        .locator('code')
        .innerText();
      const { stdout } = await run('sh', ['-c', curl]);
      expect((JSON.parse(stdout) as { matches: unknown[] }).matches[0]).toMatchObject({ id: answer.id });

      await page.getByRole('button', { name: 'Import', exact: true }).click();
      // Long texts, so that a fast machine also needs several seconds.
      const long = others
        .slice(400, 800)
        .map((row) => ({ ...row, text: row.text.padEnd(900, ` ${row.text}`) }));
      const buffer = Buffer.from(csv(long).replace(',text', ',body'));
      await page.getByLabel('Choose files').setInputFiles({ name: 'more.csv', mimeType: 'text/csv', buffer });
      await page.getByRole('dialog').getByRole('table').waitFor();
      await page.getByRole('dialog').getByRole('button', { name: 'Import', exact: true }).click();
      // All these rows are written at once, at the end. The progress must not wait for that.
      await page.getByText(/^([1-9]\d?|[1-3]\d\d) of 400 rows/).waitFor();
      await page.getByText('Imported 400 rows from more.csv').waitFor();
      await page.getByRole('tab', { name: 'Details' }).click();
      await page.getByRole('table', { name: 'Embedding by node' }).waitFor();
      await checkAppearance('embedder');
      await page.getByRole('tab', { name: 'Rows' }).click();
      await page.getByRole('button', { name: 'Count by value' }).click();
      await page.getByRole('table', { name: 'Values' }).getByRole('link').first().waitFor();
      await checkAppearance('facets');
      await page.getByRole('table', { name: 'Values' }).getByRole('link').first().click();
      await page.waitForURL(/filter=.*module/);
      await page.close();
      await reader.follow();
    });
  });

  test('the reranker gives the scores that PyTorch computes for the same weights', async () => {
    const { entry, args, reranker } = await prepareLocalModel({ print: () => undefined });
    using _ = spawn(process.execPath, [entry, ...args], { stdio: 'inherit' });
    const documents = [
      'Berlin is well known for its museums.',
      'Berlin had a population of 3,520,031 registered inhabitants in an area of 891.82 square kilometers.',
      'A text that is longer than the model reads. '.repeat(100),
    ];
    const body = JSON.stringify({
      model: reranker!.model,
      query: 'How many people live in Berlin?',
      documents,
    });
    const response = await eventually(
      'it answers',
      () => fetch(`${reranker!.url}/rerank`, { method: 'POST', body }),
      longWait,
    );
    const { results } = (await response.json()) as { results: { index: number; relevance_score: number }[] };
    expect(results.map(({ index }) => index)).toEqual([1, 0, 2]);
    // The authors of the model publish the logits of these two examples.
    const logits = results.slice(0, 2).map(({ relevance_score: score }) => Math.log(score / (1 - score)));
    expect(logits).toEqual([expect.closeTo(8.607, 2), expect.closeTo(-4.32, 2)]);
  });

  test('it is read from a folder, without the hub', async () => {
    const print = (): void => undefined;
    await expect(prepareLocalModel({ folder: '/', print })).rejects.toThrow('lacks config.json');
    const answerOf = async ({ entry, args, endpoint }: LocalModel): Promise<unknown> => {
      using _ = spawn(process.execPath, [entry, ...args], { stdio: 'inherit' });
      const request = { method: 'POST', body: JSON.stringify({ model: localModelName, input: 'a text' }) };
      return await (
        await eventually('it answers', () => fetch(`${endpoint.url}/embeddings`, request))
      ).json();
    };
    const ofHub = await answerOf(await prepareLocalModel({ print }));
    expect(ofHub).toMatchObject({ data: [{ embedding: { length: 384 } }] });
    const model = await prepareLocalModel({
      folder: join(machineCacheDir(), 'models', localModelName),
      print,
    });
    const offline = {
      ...(JSON.parse(model.args[0]!) as object),
      cacheDir: '/nowhere',
      hub: 'http://127.0.0.1:1',
    };
    expect(await answerOf({ ...model, args: [JSON.stringify(offline)] })).toEqual(ofHub);
  });
});
