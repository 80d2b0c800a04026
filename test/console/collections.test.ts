/**
 * The Collections pages of the console. Each test has its own collections. Only `papers` is shared, and never changed.
 */
import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { Locator, Page } from 'playwright-core';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import type { PgquorumClient } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { describeInBrowser } from './browser.ts';

const keys = {
  admin: 'an-administrator-of-this-test-0123456789',
  reader: 'a-reader-of-this-test-0123456789-abcdefg',
};
const digest = (key: string): string => `sha256:${createHash('sha256').update(key).digest('hex')}`;
const env = {
  PGQUORUM_API_KEYS: `admin=${digest(keys.admin)},reader=${digest(keys.reader)}:vectors:read@papers`,
};

const html = '<img src=x onerror=alert(1)>';
const topics = ['Replication', 'Indexes', 'Consensus', 'Storage'];
const papers = Array.from({ length: 60 }, (_, n) => ({
  id: `p${String(n).padStart(2, '0')}`,
  embedding: Array.from(
    { length: 32 },
    (_, at) => Math.cos(at * (1 + (n % 4))) + Math.sin((n + 1) ** 2 * (at + 1) ** 2),
  ),
  metadata: {
    title: n === 1 ? html : `${topics[n % 4]} in practice, part ${n}`,
    topic: topics[n % 4],
    year: 1965 + n,
  },
}));

/** Allowed errors: the page may request a collection and its shards once more while the collection is dropped. */
const goneShards = /status of \d+.*\/(shards\/|collections\/(hashes|wide)\b)/;

const press = (within: Page | Locator, name: string) =>
  within.getByRole('button', { name, exact: true }).click();
const labelled = (within: Page | Locator, label: string): Locator =>
  within.getByLabel(label, { exact: true });
const rowsOf = (page: Page, name: string): Locator =>
  page.getByRole('table', { name, exact: true }).locator('tbody tr');
const sample = (name: string): string => join(projectRoot, 'test/features/import-export/samples', name);

/** Drops a file on the page, as a person does. */
const drop = (page: Page, name: string, bytes: Buffer) =>
  page.evaluate(`{
    const dataTransfer = new DataTransfer();
    dataTransfer.items.add(new File([new Uint8Array([${bytes.join()}])], ${JSON.stringify(name)}));
    document.body.dispatchEvent(new DragEvent('drop', { dataTransfer, bubbles: true, cancelable: true }));
  }`);

describeInBrowser('the collections', (open) => {
  let cluster: Cluster;
  let client: PgquorumClient;
  let endpoint: EmbeddingEndpoint;
  const visit = (path: string, apiKey = keys.admin) =>
    open(`${cluster.gateways[0]!.url}/#/collections${path}`, { apiKey });
  const textsOf = async (select: string, node = 0): Promise<unknown[]> =>
    (await cluster.query(node, select)).map((row) => Object.values(row).join(' '));

  beforeAll(async () => {
    endpoint = await EmbeddingEndpoint.start();
    cluster = await startCluster({ count: 2, env: { ...env, ...endpoint.env(), ...endpoint.rerankerEnv() } });
    client = cluster.client(0, { apiKey: keys.admin, deadlineMs: 120_000 });
    await client.collections.put('papers', { dimension: 32, textSearch: { field: 'title' } });
    await client.vectors.upsert('papers', [...papers, { id: 'p60', embedding: null }]);
  });
  afterAll(async () => {
    await cluster?.[Symbol.asyncDispose]();
    await endpoint?.[Symbol.asyncDispose]();
  });

  test('a collection is created, changed and dropped, and the list needs one request', async () => {
    const { page, requests, allowErrors, checkAppearance } = await visit('');
    await rowsOf(page, 'Collections')
      .filter({ hasText: /papers\s*61.*kB.*vector\(32\).*Async.*Text/ })
      .waitFor();
    expect(new Set(requests.filter((request) => request.includes('collection')))).toEqual(
      new Set(['GET /v1/collection-sizes']),
    );
    await checkAppearance('collections');
    await press(page, 'New collection');
    await labelled(page, 'Name').fill('hashes');
    await labelled(page, 'Dimensions').fill('4');
    await labelled(page, 'Type').selectOption('bit');
    await page.getByText('Indexes, shards and conflicts').click();
    await labelled(page, 'Shards').fill('4');
    await labelled(page, 'Replicas of each shard').fill('1');
    await press(page, 'Create');
    await page.getByText('No rows yet').waitFor();
    await page.getByRole('tab', { name: 'Details' }).click();
    await rowsOf(page, 'Shards by node').first().waitFor();
    await rowsOf(page, 'Vector index by node').first().waitFor();
    await page.getByRole('region', { name: 'Indexes' }).getByText('--index hnsw').waitFor();
    await press(page, 'Change');
    expect(await labelled(page, 'Index the metadata').isChecked()).toBe(true);
    await labelled(page, 'Fields for ranges').fill('year, price');
    await press(page, 'Save');
    await page
      .getByRole('status')
      .filter({ hasText: /Building the indexes\s*Done/ })
      .waitFor();
    await page.getByRole('region', { name: 'Indexes' }).getByText('price, year').waitFor();
    expect((await client.collections.get('hashes')).definition).toMatchObject({
      vectorType: 'bit',
      metric: 'hamming',
      index: { type: 'async' },
      shards: 4,
      replicationFactor: 1,
      metadataIndex: true,
      rangeFields: ['price', 'year'],
    });
    await checkAppearance('collection-details');
    allowErrors(goneShards);
    await press(page, 'Drop');
    await page.getByLabel('Type hashes to confirm').fill('hashes');
    await press(page, 'Drop collection');
    await rowsOf(page, 'Collections').first().waitFor();
    expect((await client.collections.list()).map(({ name }) => name)).not.toContain('hashes');
  });

  test('the quantization of a collection is changed in its form', async () => {
    await client.collections.put('wide', { dimension: 3072, index: { type: 'hnsw' } });
    const { page } = await visit('/wide');
    await page.getByRole('tab', { name: 'Details' }).click();
    const indexes = page.getByRole('region', { name: 'Indexes' });
    await indexes.getByText('halfvec, ranked again').waitFor();
    await press(page, 'Change');
    await labelled(page, 'Quantization').selectOption('binary');
    await press(page, 'Save');
    await page
      .getByRole('status')
      .filter({ hasText: /Building the indexes\s*Done/ })
      .waitFor();
    await indexes.getByText('binary, ranked again').waitFor();
    await page.close();
    await client.collections.drop('wide');
  });

  test('a reader pages, filters and exports, sees HTML as text, and is offered no change', async () => {
    const { page } = await visit('/papers', keys.reader);
    await rowsOf(page, 'Rows').getByText(html).waitFor();
    expect(await page.locator('main img').count()).toBe(0);
    await page.getByText('61 rows').waitFor();
    expect(await page.getByRole('button', { name: /^(Import|Add row|Patch|Delete)$/ }).count()).toBe(0);
    await press(page, 'Next');
    await rowsOf(page, 'Rows').getByText('p25').waitFor();
    await press(page, 'Next');
    await rowsOf(page, 'Rows')
      .filter({ hasText: /p60.*none/ })
      .waitFor();
    await press(page, 'Previous');
    await rowsOf(page, 'Rows').getByText('p49').waitFor();
    await labelled(page, 'Filter').fill('{year');
    await press(page, 'Apply');
    await page.getByText('The filter is not valid JSON').waitFor();
    await labelled(page, 'Filter').fill('{"year": {"$lt": 1967}}');
    await press(page, 'Apply');
    await page.getByText('2 rows', { exact: true }).waitFor();
    await press(page, 'Export');
    const [download] = await Promise.all([page.waitForEvent('download'), press(page, 'Download')]);
    const lines = readFileSync(await download.path(), 'utf8')
      .trim()
      .split('\n');
    expect(lines.map((line) => (JSON.parse(line) as { id: string }).id).toSorted()).toEqual(['p00', 'p01']);
    await press(page, 'p01');
    await page.getByRole('dialog', { name: 'p01' }).getByText(html).waitFor();
    expect(await page.getByRole('button', { name: /^(Edit|Delete)$/ }).count()).toBe(0);
  });

  test('an edit keeps long integers, and does not overwrite a concurrent change', async () => {
    await client.collections.put('notes', { dimension: 3, vectorType: 'sparsevec', shards: 2 });
    const { page, allowErrors, checkAppearance } = await visit('/notes');
    // Browsers do not offer `crypto.randomUUID` to a page that is served without TLS.
    await page.evaluate('delete Crypto.prototype.randomUUID');
    await press(page, 'Add row');
    await labelled(page, 'Id').fill('a/b');
    await labelled(page, 'Metadata').fill('{"ids": [9007199254740993], "old": 1, "kept": null}');
    await labelled(page, 'Vector').fill('[0 2. 0]');
    await press(page, 'Add');
    await press(page, 'a/b');
    await press(page, 'Edit');
    const before = await labelled(page, 'Metadata').inputValue();
    await labelled(page, 'Metadata').fill(before.replace('"ids": [', '"ids": [7,').replace('"old": 1,', ''));
    await client.vectors.patch('notes', 'a/b', { metadata: { theirs: true } });
    allowErrors(/status of 412/);
    await press(page, 'Save');
    await page.getByText('Somebody has changed this row').waitFor();
    const stored = 'select embedding::text, metadata::text from notes';
    expect(await textsOf(stored)).toEqual([
      '{2:2}/3 {"ids": [9007199254740993], "old": 1, "kept": null, "theirs": true}',
    ]);
    await checkAppearance('collection-edit');
    await press(page, 'Apply my changes');
    await page.getByText('Saved the row.').waitFor();
    expect(await textsOf(stored)).toEqual([
      '{2:2}/3 {"ids": [7, 9007199254740993], "kept": null, "theirs": true}',
    ]);
    await press(page.getByRole('dialog', { name: 'a/b', exact: true }), 'Delete');
    await press(page, 'Delete row');
    await page.getByText('No rows yet').waitFor();
  });

  test('rows are patched and deleted by filter, and all of them only after typing the name', async () => {
    await client.collections.put('drafts', { dimension: 32, vectorType: 'halfvec', shards: 2 });
    await client.vectors.upsert('drafts', papers);
    const { page, checkAppearance } = await visit(
      `/drafts?filter=${encodeURIComponent('{"topic":"Storage"}')}`,
    );
    await page.getByText('15 rows', { exact: true }).waitFor();
    await checkAppearance('collection-rows');
    await press(page, 'Patch');
    await page.getByRole('textbox', { name: 'Patch' }).fill('{"old": true}');
    await press(page, 'Patch rows');
    await rowsOf(page, 'Rows').filter({ hasText: 'true' }).nth(14).waitFor();
    expect(await textsOf(`select count(*) from drafts where metadata ? 'old'`)).toEqual(['15']);
    await press(page, 'Delete');
    await press(page.getByRole('dialog', { name: 'Delete 15 rows?' }), 'Delete rows');
    await page.getByText('No row passes this filter').waitFor();
    await labelled(page, 'Filter').fill('');
    await press(page, 'Apply');
    await page.getByText('45 rows', { exact: true }).waitFor();
    await press(page, 'Add row');
    await labelled(page, 'Id').fill('p00');
    await press(page, 'Add');
    await page.getByText('The row p00 exists').waitFor();
    await press(page, 'Cancel');
    // Adds enough rows that the delete runs as a job.
    const more = Array.from({ length: 555 }, (_, n) => ({ id: `more${n}`, embedding: null }));
    await client.vectors.upsert('drafts', more);
    await page.reload();
    await page.getByText('600 rows', { exact: true }).waitFor();
    await press(page, 'Delete');
    await page.getByLabel('Type drafts to confirm').fill('drafts');
    await press(page, 'Delete rows');
    await page
      .getByRole('status')
      .filter({ hasText: /Deleting rows\s*Done/ })
      .waitFor();
    await page.getByText('No rows yet').waitFor();
  });

  test('a search like a row, by vector or by text has a picture for the mouse and the keyboard', async () => {
    const { page, requests, checkAppearance } = await visit('/papers', keys.reader);
    const searched = page.waitForResponse(/\/search/);
    await page.getByRole('link', { name: 'Find rows like p02' }).click();
    await rowsOf(page, 'Matches').nth(49).waitFor();
    expect(await (await searched).text()).not.toContain('"embedding"');
    expect(requests).not.toContain('POST /v1/collections/papers/vectors/get');
    await page.getByRole('tab', { name: 'Plot' }).click();
    const picture = page.getByRole('listbox', { name: 'Neighbours' });
    await picture.getByRole('option').nth(49).waitFor();
    expect(await page.getByRole('list', { name: 'Legend' }).textContent()).toContain('Consensus');
    await picture.press('ArrowRight');
    await page.getByRole('tooltip').getByText('1. p02').waitFor();
    await checkAppearance('collection-search');
    await picture.press('Home');
    await picture.press('Enter');
    await press(page.getByRole('dialog', { name: 'p02' }), 'Close');
    await labelled(page, 'Colour by').selectOption('year');
    await page.getByRole('list', { name: 'Legend' }).getByText('from 19').first().waitFor();
    await page.getByRole('tab', { name: 'List' }).click();
    await page.getByRole('radio', { name: 'Vector' }).check();
    await page.getByLabel('Vector to search near').fill(JSON.stringify(papers[7]!.embedding));
    await press(page, 'Search');
    await rowsOf(page, 'Matches')
      .first()
      .filter({ hasText: /p07.*0\.0000/ })
      .waitFor();
    await page.getByRole('radio', { name: 'Text' }).check();
    await page.getByLabel('Words').fill('storage 11');
    expect(await page.getByRole('radiogroup', { name: 'Rank by' }).count()).toBe(0);
    await press(page, 'Search');
    // A row matches if it has any of the words. The row that has both words comes first.
    await page
      .getByRole('region', { name: '15 matches' })
      .getByRole('columnheader', { name: 'Relevance' })
      .waitFor();
    await rowsOf(page, 'Matches').first().filter({ hasText: 'p11' }).waitFor();
    await page.getByLabel('Words').fill('11');
    await press(page, 'Search');
    await page.getByRole('region', { name: '1 match' }).waitFor();
    await page.getByRole('tab', { name: 'Plot' }).click();
    await picture.getByRole('option').hover();
    await page.getByRole('tooltip').getByText('Storage in practice, part 11').waitFor();
    await picture.getByRole('option').click();
    await page.getByRole('dialog', { name: 'p11' }).waitFor();
  });

  test('the passages of documents are found by words, by meaning or reranked, and many fit on the screen', async () => {
    const textSearch = { field: 'text', language: 'english' };
    await client.collections.put('manual', { embedder: { field: 'text' }, textSearch });
    const filler = 'It goes on with a sentence that has nothing to add. '.repeat(8);
    const chapters = Array.from({ length: 8 }, (_, n) => `## Chapter ${n}\n\n${filler}`);
    const text = ['# Backups', '## Archive', `Note that the WAL is archived. ${filler}`, ...chapters].join(
      '\n\n',
    );
    await client.documents.put('manual', { source: 'guide/backups.md', format: 'markdown', text });
    const longest = `\fThe longest passage. ${filler}${filler.slice(0, 104)}`;
    await client.documents.put(
      'manual',
      { source: 'paper.pdf', format: 'text', text: longest },
      { consistency: 'all' },
    );
    const { page, allowErrors, checkAppearance } = await visit('/manual?tab=search');
    const matches = rowsOf(page, 'Matches');
    const code = page.getByRole('region', { name: 'This search as code' });
    await labelled(page, 'Question').fill('Where is that WAL archive?');
    await press(page, 'Search');
    await matches.nth(9).waitFor();
    const found = matches.filter({ hasText: 'Note that' });
    expect(await found.innerText()).toMatch(
      /guide\/backups\.md, line \d\s+Backups › Archive\s+Note that the WAL/,
    );
    expect(await found.locator('mark').allInnerTexts()).toEqual(['WAL', 'archived']);
    const sixth = (await matches.nth(5).boundingBox())!;
    expect(sixth.y + sixth.height).toBeLessThan(page.viewportSize()!.height);
    await checkAppearance('collection-passages');

    await page.getByRole('radio', { name: 'Words' }).check();
    await page.getByRole('region', { name: '1 match' }).waitFor();
    await code.getByText('"textWeight":1').waitFor();
    await page.getByRole('radio', { name: 'Meaning' }).check();
    await page.getByRole('columnheader', { name: 'Distance' }).waitFor();
    await code.getByText('"textWeight":0').waitFor();
    await labelled(page, 'Rerank').check();
    await code.getByText('"rerank":{"endpoint":"test"}').waitFor();
    expect(await matches.first().innerText()).toMatch(/paper\.pdf, page 2/);

    endpoint.beforeRerank = () => ({ status: 400 });
    allowErrors(/status of \d+.*manual\/search/);
    await page.getByRole('radio', { name: 'Both' }).check();
    await page
      .getByRole('alert')
      .getByText(/^reranker_\w+ · request/)
      .waitFor();
    expect(await matches.count()).toBe(0);
    await labelled(page, 'Rerank').uncheck();
    await matches.nth(9).waitFor();
  });

  test('files are previewed and imported, and the readers are loaded only then', async () => {
    const { page, requests, checkAppearance } = await visit('');
    await rowsOf(page, 'Collections').first().waitFor();
    const scripts = (): number => new Set(requests.filter((request) => request.endsWith('.js'))).size;
    const atFirst = scripts();
    await drop(page, 'My Types.parquet', readFileSync(sample('types.parquet')));
    await rowsOf(page, 'The first rows')
      .filter({ hasText: /9223372036854775807.*18446744073709551615/ })
      .waitFor();
    expect(scripts()).toBeGreaterThan(atFirst);
    await checkAppearance('collection-import');
    await press(page, 'Create and import');
    await page.getByText('Imported 2 rows from My Types.parquet').waitFor();
    expect(await textsOf(`select metadata ->> 'large' from my_types where embedding is not null`)).toEqual([
      '18446744073709551615',
    ]);

    await drop(page, 'more.csv', Buffer.from('sku,a,b\nü,"[1,2,3]",[4. 5. 6.]\ny,"[1,2,3]",[4 5]\n'));
    await page.getByText('a and b look like embeddings').waitFor();
    await labelled(page, 'Vectors from').selectOption('b');
    await labelled(page, 'Ids from').selectOption('sku');
    await rowsOf(page, 'The first rows').getByText('ü').waitFor();
    await press(page.getByRole('dialog'), 'Import');
    await page.getByText('Imported 1 row from more.csv').waitFor();
    await page.getByText('more.csv, row 2: embedding: has 2 dimensions').waitFor();
    await checkAppearance('collection-imported');

    await press(page, 'Import');
    await page.getByLabel('Choose files').setInputFiles([sample('ids.npy'), sample('big-f2.npy')]);
    await press(page.getByRole('dialog'), 'Import');
    await page.getByText('Imported 2 rows from big-f2.npy').waitFor();
    expect(await textsOf(`select id, embedding::text from my_types where id > 'a' order by id`)).toEqual([
      'bé😀 [1.5,0,0.25]',
      'ü [4,5,6]',
    ]);

    await client.vectors.upsert('my_types', [{ id: '0', embedding: null }]);
    await drop(page, 'f4.npy', readFileSync(sample('f4.npy')));
    await press(page.getByRole('dialog'), 'Import');
    await labelled(page, 'Replace them').check();
    await press(page.getByRole('dialog'), 'Import');
    await page.getByText('Imported 2 rows from f4.npy').waitFor();
  });

  test('a table with a composite key and different rows is attached after a preview, and detached', async () => {
    for (const node of [0, 1])
      await cluster.query(
        node,
        `create table parts (shop text, n int, sku text unique, v vector(2), doc jsonb, primary key (shop, n));
         insert into parts values ('acme', 1, 'a', '[1,1]', '{"from": ${node}}'),
           ('acme', ${node + 2}, 'b${node}', null, '{}')`,
      );
    const { page, allowErrors, checkAppearance } = await visit('');
    await press(page, 'Attach a table');
    await labelled(page, 'Table').fill('parts');
    allowErrors(/status of 4\d\d.*attach$/);
    await press(page, 'Preview');
    await page
      .getByRole('status')
      .getByText(/unique/)
      .first()
      .waitFor();
    await page.getByText('Columns and exceptions').click();
    await labelled(page, 'Allow unique constraints').check();
    await press(page, 'Preview');
    await page.getByText('1 key is on several nodes, 1 of them with different rows').waitFor();
    expect(await page.getByRole('button', { name: 'Attach', exact: true }).isDisabled()).toBe(true);
    await page.getByText('Columns and exceptions').click();
    await labelled(page, 'Which rows stay').selectOption('all');
    await checkAppearance('collection-attach');
    await press(page, 'Attach');
    await page
      .getByRole('status')
      .filter({ hasText: /Copying the rows to all nodes\s*Done/ })
      .waitFor();
    await press(page, '["acme","3"]');
    await press(page, 'Edit');
    await labelled(page, 'Metadata').fill('{"seen": true}');
    await press(page, 'Save');
    await press(page.getByRole('dialog', { name: '["acme","3"]', exact: true }), 'Close');
    await eventually('both nodes have a record of the conflict', async () => {
      const counts = await Promise.all(
        [0, 1].map((node) => textsOf('select count(*) from pgquorum.conflict', node)),
      );
      return counts.flat().every((count) => count !== '0');
    });
    await page.getByRole('tab', { name: 'Details' }).click();
    allowErrors(goneShards);
    await press(page, 'Detach');
    await labelled(page, 'Table for losers').fill('public.parts_losers');
    await press(page, 'Detach table');
    await page.getByText('Detached parts.').waitFor();
    expect(await textsOf(`select count(*), count(doc -> 'seen') as seen from parts`)).toEqual(['3 1']);
    expect(await textsOf('select count(*) from parts_losers')).toEqual(['1']);
  });

  test('a table topic is switched on and off, and says why nobody publishes it', async () => {
    await client.collections.put('copied', { dimension: 1 });
    const { page } = await visit('/copied');
    const dialog = page.getByRole('dialog');
    await page.getByRole('tab', { name: 'Details' }).click();
    await press(page, 'Switch on');
    await press(dialog, 'Publish');
    await page.getByText(`pgquorum.${cluster.name}.table.copied, in 1 partition`).waitFor();
    await page.getByText('no replicator publishes the table topics').first().waitFor();
    await press(page, 'Switch off');
    await press(dialog, 'Stop publishing');
    await page.getByText('No Kafka topic has a copy of the rows.').waitFor();
    expect(await client.tableTopics.list()).toEqual([]);
  });

  test('an alias is created, switched and removed', async () => {
    for (const name of ['blue', 'green']) await client.collections.put(name, { dimension: 1 });
    const { page } = await visit('');
    const dialog = page.getByRole('dialog');
    await press(page, 'New alias');
    await labelled(dialog, 'Name').fill('current');
    await labelled(dialog, 'Collection').selectOption('blue');
    await press(dialog, 'Create');
    await press(rowsOf(page, 'Aliases').filter({ hasText: 'blue' }), 'Switch');
    await labelled(dialog, 'Collection').selectOption('green');
    await press(dialog, 'Switch');
    const row = rowsOf(page, 'Aliases').filter({ hasText: 'green' });
    await row.waitFor();
    expect(await client.aliases.list()).toMatchObject([{ name: 'current', collection: 'green' }]);
    await press(row, 'Remove');
    await press(dialog, 'Remove alias');
    await page.getByText('Removed the alias current.').waitFor();
    expect(await client.aliases.list()).toEqual([]);
  });

  test('an attached table gets a counter, and columns that merge', async () => {
    await cluster.query(
      0,
      'create table wallet (id int primary key, balance int not null, city text, zip text)',
    );
    await client.jobs.wait(await client.collections.attach('wallet', { table: 'public.wallet' }));
    const { page, allowErrors, checkAppearance } = await visit('/wallet');
    await page.getByRole('tab', { name: 'Details' }).click();
    await press(page, 'Change');
    await labelled(page, 'Counters').fill('city');
    allowErrors(/status of 400.*wallet$/);
    await press(page, 'Save');
    await page.getByText('column city cannot be a counter').waitFor();
    await labelled(page, 'Counters').fill('balance');
    await labelled(page, 'Concurrent updates').selectOption('columns');
    await labelled(page, 'Columns that change as one').fill('city, zip');
    await checkAppearance('collection-merging');
    await press(page, 'Save');
    await page.getByText('Changed wallet.').waitFor();
    await page.getByText('city, zip', { exact: true }).waitFor();
    expect((await client.collections.get('wallet')).definition.conflicts).toEqual({
      strategy: 'lww',
      counters: ['balance'],
      merge: 'columns',
      together: [['city', 'zip']],
    });
  });

  test('the table of an application shows its columns, filters by them, and links to its conflicts', async () => {
    await cluster.query(
      0,
      `create table feeds (id bigint primary key, title text, errors int, checked_at timestamptz, disabled boolean);
       insert into feeds values (1, 'Planet PostgreSQL', 0, '2026-03-01 08:00+00', false),
         (2, 'Weather in Lima', 7, null, true)`,
    );
    await client.jobs.wait(await client.collections.attach('feeds', { table: 'public.feeds' }));
    const { page, checkAppearance } = await visit('/feeds');
    await page.getByRole('columnheader', { name: 'errors' }).waitFor();
    await page.getByRole('cell', { name: 'Planet PostgreSQL' }).waitFor();
    await checkAppearance('collection-table');
    await labelled(page, 'Filter').fill('{"$columns.errors": {"$gt": 0}}');
    await press(page, 'Apply');
    await page.getByText('1 row', { exact: true }).waitFor();
    await eventually('two updates conflict', async () => {
      await Promise.all(
        [0, 1].map((node) =>
          cluster.query(node, `update feeds set errors = ${node + 1} where id = 2; select pg_sleep(0.3)`),
        ),
      );
      return (await client.conflicts.list({ collection: 'feeds', state: 'open' })).items.length > 0;
    });
    await page.getByRole('button', { name: '2', exact: true }).click();
    const row = page.getByRole('dialog', { name: '2' });
    await row.getByText('"Weather in Lima"').waitFor();
    const replicas = row.getByRole('table', { name: 'The row on each node' });
    await replicas.getByRole('row', { name: /^n2 present \d+\.\d+ n[12]$/ }).waitFor();
    await checkAppearance('collection-table-row');
    await row.getByRole('link', { name: 'Show its open conflicts' }).click();
    await page.getByRole('heading', { name: 'Conflicts', exact: true }).waitFor();
  });

  test('the rows of an attached table without metadata are listed and searched', async () => {
    await cluster.query(
      0,
      `create table bare (n int primary key, v vector(2)); insert into bare values (7, '[1,2]')`,
    );
    await client.jobs.wait(await client.collections.attach('bare', { table: 'public.bare' }));
    const { page } = await visit('/bare');
    await page.getByText('1 row', { exact: true }).waitFor();
    await page.getByRole('link', { name: 'Find rows like 7' }).click();
    await page.getByRole('region', { name: '1 match' }).waitFor();
  });
});
