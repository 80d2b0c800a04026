/** The package of the client as a user gets it: packed, and installed into an empty folder. */
import { readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { example } from '../documents/examples.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { UserProject } from './user-project.ts';

const source = join(projectRoot, 'clients/typescript');
const held = new AsyncDisposableStack();
const project = held.use(new UserProject());
const { folder } = project;
let cluster: Cluster;

beforeAll(async () => {
  await project.install(await project.pack('client', 'typescript'));
  const endpoint = held.use(await EmbeddingEndpoint.start());
  cluster = held.use(await startCluster({ env: endpoint.env() }));
  project.env['GATEWAY_URL'] = cluster.gateways[0]!.url;
  await cluster.ready();
});
afterAll(() => held.disposeAsync());

test('it installs no other package, and its types need neither Node nor the server', async () => {
  const paths = readdirSync(join(folder, 'node_modules'), { recursive: true, encoding: 'utf8' });
  expect(paths.filter((path) => path.endsWith('package.json'))).toEqual(['@pgquorum/client/package.json']);
  writeFileSync(
    join(folder, 'app.mts'),
    `import { PgquorumClient } from '@pgquorum/client';
    // @ts-${'expect-error'} there is no such level
    export const write = () => new PgquorumClient({ url: '' }).vectors.upsert('docs', [], { consistency: 'most' });`,
  );
  await project.checkTypes('app.mts');
});

test('in an edge runtime it imports, searches, exports and follows changes', async () => {
  writeFileSync(
    join(folder, 'edge.js'),
    `import { PgquorumClient } from '@pgquorum/client';
    globalThis.work = async (url) => {
      const client = new PgquorumClient({ url, signal: new AbortController().signal });
      await client.collections.put('edge', { embedder: { field: 'text' } });
      const from = await client.position('edge');
      const rows = [{ id: 'a', metadata: { text: 'apples' } }, { id: 'b', embedding: Float32Array.of(1, 0, 0, 0) }];
      let token;
      let exported = [];
      let changed = [];
      for await (const report of client.vectors.import('edge', rows)) token = report.token;
      const { matches } = await client.vectors.search('edge', { text: 'apples', k: 1, token });
      for await (const { id } of client.vectors.export('edge', { token })) exported.push(id);
      for await (const { key } of client.changes('edge', { from, until: 'now' })) changed.push(key);
      return [typeof process, typeof Buffer, matches[0].id, exported, changed.sort()].join(' ');
    };`,
  );
  const bundle = ['edge.js', '--bundle', '--platform=neutral', '--format=iife', '--outfile=bundle.js'];
  await project.run(join(projectRoot, 'node_modules/.bin/esbuild'), bundle);
  const runtime = createRequire(join(source, 'package.json')).resolve('@edge-runtime/vm');
  const program = `import { readFileSync } from 'node:fs';
    const edge = new (await import('${runtime}')).EdgeVM();
    edge.evaluate(readFileSync('bundle.js', 'utf8'));
    // The timers of deadlines would keep this runtime alive.
    process.stdout.write(await edge.context.work(process.env.GATEWAY_URL), process.exit);`;
  expect(await project.print(program)).toEqual(['undefined undefined a a,b a,b']);
});

test('the store for LangChain.js does what its guide says, and works with a model of the application', async () => {
  const { devDependencies } = JSON.parse(readFileSync(join(source, 'package.json'), 'utf8')) as {
    devDependencies: Record<string, string>;
  };
  await project.install(`@langchain/core@${devDependencies['@langchain/core']}`);
  const guide = example('docs/guides/clients.md#langchainjs', 0);
  expect(await project.print(guide.code)).toEqual(guide.expected);
  const program = `import { PgquorumClient } from '@pgquorum/client';
    import { embedderOfCollection, PgquorumVectorStore } from '@pgquorum/client/langchain';
    const client = new PgquorumClient({ url: process.env.GATEWAY_URL, apiKey: 'a-secret-key' });
    const embedQuery = async (text) => [Math.cos(parseInt(text) / 500), Math.sin(parseInt(text) / 500)];
    const model = { embedQuery, embedDocuments: (texts) => Promise.all(texts.map(embedQuery)) };
    const options = { client, collection: 'own', textSearch: 'english', create: { index: { type: 'none' } } };
    const store = new PgquorumVectorStore(model, options);
    const idsOf = (documents) => documents.map(({ id }) => id).join();
    const show = (...values) => console.log(JSON.stringify(values));
    const documentOf = (n) => ({ id: 'd' + n, pageContent: n + ' degrees', metadata: { n } });
    show(await store.similaritySearch('1'), (await store.addDocuments([...Array(600).keys()].map(documentOf))).length);
    const [[best, score]] = await store.similaritySearchWithScore('300 degrees', 1);
    show(best.pageContent, best.metadata, score.toFixed(3));
    show(idsOf(await store.asRetriever({ k: 1, filter: { n: { $gt: 400 } } }).invoke('7')));
    show(idsOf(await store.maxMarginalRelevanceSearch('0', { k: 2, fetchK: 100, lambda: 0 })));
    await store.addDocuments([{ pageContent: '1 again', metadata: {} }], { ids: ['d1'] });
    await store.delete({ ids: ['d0', 'missing'] });
    await store.delete({ ids: ['missing'] });
    await store.delete({ filter: { n: { $gte: 3 } } });
    show((await store.getByIds(['d0', 'd1', 'd3'])).map((one) => one.pageContent));
    const codeOf = (call) => call.catch(({ code }) => code);
    show(await codeOf(store.delete({})), await codeOf(store.addVectors([[1, 0], [1]], [1, 2].map(documentOf))));
    await client.collections.put('filled', { embedder: { field: 'body' } });
    await client.vectors.upsert('filled', [{ id: 'a', metadata: { body: 'apples' } }], { consistency: 'all' });
    const filled = new PgquorumVectorStore(embedderOfCollection, { client, collection: 'filled' });
    show((await filled.similaritySearch('apples'))[0].pageContent);
    show(JSON.stringify([store, store.lc_kwargs]).includes('secret'));`;
  expect((await project.print(program)).map((line): unknown => JSON.parse(line))).toEqual([
    [[], 600],
    ['300 degrees', { n: 300 }, '1.000'],
    ['d401'],
    ['d0,d99'],
    [['1 again']],
    ['invalid_request', 'dimension_mismatch'],
    ['apples'],
    [false],
  ]);
});
