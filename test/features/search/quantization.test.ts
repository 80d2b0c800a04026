/**
 * Quantized indexes, on real embeddings: the recall of searches, and changes of the quantization while searches run, a
 * node is down, or the job is killed.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import type { JobView } from '#core/jobs/job.ts';
import { realEmbeddings, type RealEmbeddings } from '#testing/real-embeddings.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { GrpcClient } from '../../support/grpc-client.ts';

const real = await realEmbeddings();
if (real.kind === 'unavailable') process.stderr.write(`skipped: quantized indexes (${real.reason})\n`);

const dimension = 384;
/** Cheap to build. */
const hnsw = { type: 'hnsw', m: 8, efConstruction: 32 };

let cluster: Cluster;
let gateway: TestGateway;
let rows: number[][];
let questions: number[][];

async function send<T>(method: string, path: string, body?: object): Promise<T> {
  const answer = await gateway.send(method, `/v1/${path}`, { body });
  if (answer.status >= 300) throw new Error(`${method} ${path}: ${JSON.stringify(answer.body)}`);
  return answer.body as T;
}

const base64Of = (vector: readonly number[]): object => ({
  base64: Buffer.from(Float32Array.from(vector).buffer).toString('base64'),
});

async function create(name: string, definition: object, embeddings: readonly number[][]): Promise<object> {
  const made = await send<{ definition: object }>('PUT', `collections/${name}`, { dimension, ...definition });
  const vectors = embeddings.map((embedding, n) => ({
    id: `k${n}`,
    embedding: base64Of(embedding),
    metadata: { n },
  }));
  // Small batches, because a request waits until its rows are indexed on the primary and then on the other replicas.
  for (let from = 0; from < vectors.length; from += 100)
    await send('POST', `collections/${name}/vectors?consistency=all`, {
      vectors: vectors.slice(from, from + 100),
    });
  return made.definition;
}

const startChange = async (name: string, change: object): Promise<JobView> =>
  (await send<{ job: JobView }>('PATCH', `collections/${name}`, change)).job;

const change = async (name: string, body: object): Promise<void> =>
  expect(await cluster.finished((await startChange(name, body)).id)).toMatchObject({ state: 'done' });

interface Found {
  readonly matches: readonly { readonly id: string; readonly distance: number }[];
  readonly explain: readonly {
    readonly node: string;
    readonly way: string;
    readonly quantization?: string;
  }[];
}

async function search(name: string, asked: readonly number[][], options: object): Promise<Found[]> {
  const searches = asked.map((embedding) => ({
    embedding: base64Of(embedding),
    include: [],
    explain: true,
    ...options,
  }));
  const { results } = await send<{ results: Found[] }>('POST', `collections/${name}/search/batch`, {
    searches,
  });
  expect(results.filter((result) => 'error' in result)).toEqual([]);
  return results;
}

/**
 * Returns the recall. A match counts only if it has the distance of the unquantized vectors. `ways` lists the search
 * methods that the nodes used.
 */
async function measure(name: string, options: object = {}, asked = questions) {
  const truth = await search(name, asked, { ...options, exact: true });
  const found = await search(name, asked, options);
  const right = found.flatMap(({ matches }, at) =>
    matches.filter(({ id, distance }) =>
      truth[at]!.matches.some((match) => match.id === id && match.distance === distance),
    ),
  );
  const ways = found.flatMap(({ explain }) =>
    explain.map((explanation) => `${explanation.way} ${explanation.quantization ?? 'none'}`),
  );
  return { recall: right.length / truth.flatMap(({ matches }) => matches).length, ways: [...new Set(ways)] };
}

/** Postgres counts the scans of each index. A new index has none. */
async function scansOf(place: number, index: string): Promise<number> {
  const [row] = await gateway.sql<{ n: number }>(
    place,
    'select pg_stat_get_numscans($1::regclass)::int as n',
    [index],
  );
  return row!.n;
}

/** Searches until these nodes have answered through `index`, each with the given quantization. */
async function expectIndexed(name: string, wanted: Record<string, string>, index = `${name}_embedding`) {
  const seen: [string, string | undefined][] = [];
  await eventually('each node has searched its index', async () => {
    const [{ explain }] = (await search(name, questions.slice(0, 1), {})) as [Found];
    seen.push(...explain.map(({ node, quantization }): [string, string] => [node, quantization ?? 'none']));
    const names = Object.keys(wanted);
    const scans = await Promise.all(names.map((node) => scansOf(Number(node.slice(1)) - 1, index)));
    return (
      scans.every((count) => count > 0) && names.every((node) => seen.some(([seenNode]) => seenNode === node))
    );
  });
  expect(seen.filter(([node, quantization]) => wanted[node] !== quantization)).toEqual([]);
}

const onAll = (quantization: string) => ({ n1: quantization, n2: quantization, n3: quantization });

const indexOf = async (place: number, name: string): Promise<string> =>
  (await gateway.sql<{ text: string }>(place, 'select pg_get_indexdef($1::regclass) as text', [name]))[0]!
    .text;

(real.kind === 'available' ? describe : describe.skip)('quantized indexes', () => {
  beforeAll(async () => {
    const embeddings = (await (real as RealEmbeddings).rows(1000)).map(({ embedding }) => embedding);
    rows = embeddings.slice(20);
    questions = embeddings.slice(0, 20);
    cluster = await startCluster({
      servers: true,
      tuning: { indexCheckIntervalMs: 1000 },
    });
    gateway = cluster.gateway;
  }, 600_000);
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  test('each node searches the index that it has, while one is down and the job is killed', async () => {
    await create('docs', { index: hnsw, quantization: 'halfvec' }, rows);
    await cluster.servers[2]!.stop();
    // The index build on the second node waits for this transaction.
    const user = await cluster.session(1);
    await user.query('begin; lock table docs in row exclusive mode');
    const job = await eventually('the change is decided', () =>
      startChange('docs', { quantization: 'binary' }),
    );
    await eventually('the second node builds', () => indexOf(1, 'docs_next_index'));
    await expectIndexed('docs', { n1: 'binary', n2: 'halfvec' });

    await cluster.replicator.stop();
    await expectIndexed('docs', { n1: 'binary', n2: 'halfvec' });
    await cluster.replicator.start();
    await cluster.servers[2]!.start();
    await expectIndexed('docs', { n1: 'binary', n2: 'halfvec', n3: 'halfvec' });
    expect((await measure('docs')).recall).toBeGreaterThan(0.95);

    await user.end();
    const measured: Awaited<ReturnType<typeof measure>>[] = [];
    await eventually(
      'the job is done',
      async () => {
        measured.push(await measure('docs'));
        return (await send<JobView>('GET', `jobs/${job.id}`)).state === 'done';
      },
      { ...longWait, everyMs: 400 },
    );
    expect(measured.filter(({ recall, ways }) => recall < 0.95 || ways.includes('nearest none'))).toEqual([]);
    await expectIndexed('docs', onAll('binary'));
  });

  test('more candidates find more, also by gRPC', async () => {
    const few = await measure('docs', { candidates: 10 });
    expect(few.recall).toBeLessThan(0.8);
    expect(await measure('docs')).toEqual({ recall: expect.closeTo(1, 1), ways: ['nearest binary'] });
    using client = new GrpcClient(gateway.gateway.grpcPort);
    const ask = (options: object) =>
      client.call('Vectors', 'Search', {
        collection: 'docs',
        embedding: { values: questions[0] },
        ...options,
      });
    const exact = await ask({ exact: true });
    expect(await ask({ candidates: 2000, explain: true })).toMatchObject({
      matches: exact['matches'],
      explain: [{ quantization: 'binary' }],
    });
    expect((await ask({ candidates: 1 }))['matches']).not.toEqual(exact['matches']);
  });

  test('with a filter the index is read for enough candidates, or all rows are compared', async () => {
    const most = await measure('docs', { k: 1, candidates: 10, filter: { n: { $gte: 100 } } });
    expect(most.ways).toEqual(['index binary']);
    expect(most.recall).toBeGreaterThanOrEqual(0.7);
    expect(await measure('docs', { filter: { n: { $lt: 100 } } })).toEqual({ recall: 1, ways: ['all none'] });
    // Most rows pass, but only three of the nearest do.
    const [{ matches }] = (await search('docs', questions.slice(0, 1), { k: 200, candidates: 200 })) as [
      Found,
    ];
    const near = matches.slice(3).map(({ id }) => Number(id.slice(1)));
    const far = { k: 1, candidates: 10, filter: { $not: { n: { $in: near } } } };
    expect(await measure('docs', far, questions.slice(0, 1))).toEqual({ recall: 1, ways: ['all none'] });
  });

  test('the check after a vacuum reads a quantized index', async () => {
    await gateway.sql(0, 'vacuum docs');
    const checked = await eventually('the index is checked', async () => {
      const sql = `select state, present from pgquorum.index_check where definition like '%docs%binary_quantize%'`;
      return (await gateway.sql(0, sql))[0];
    });
    expect(checked).toEqual({ state: 'whole', present: rows.length });
  });

  test.each([
    ['cosine', 'vector', ['halfvec', 'binary']],
    ['l2', 'vector', ['halfvec', 'binary']],
    ['inner-product', 'vector', ['halfvec', 'binary']],
    ['l1', 'vector', ['halfvec', 'binary']],
    ['cosine', 'halfvec', ['binary']],
  ])(
    '%s on %s: the shards of each node are searched through its index',
    async (metric, vectorType, quantizations) => {
      const name = `${metric.replace('-', '_')}_${vectorType}`;
      await create(
        name,
        { metric, vectorType, shards: 16, replicationFactor: 1, index: { type: 'none' } },
        rows,
      );
      for (const quantization of quantizations) {
        await change(name, { index: hnsw, quantization });
        const { recall, ways } = await measure(name, { candidates: 100 });
        expect(ways).toEqual([`nearest ${quantization}`]);
        expect(recall).toBeGreaterThan(0.95);
        await expectIndexed(name, onAll(quantization));
      }
      await cluster.client().collections.drop(name);
    },
  );

  test.each([
    [3072, 'halfvec'],
    [4608, 'binary'],
  ])('%i dimensions get an index of %s without being asked', async (length, quantization) => {
    const wide = Array.from({ length: 60 }, (_, at) =>
      rows.slice(12 * at, 12 * at + length / dimension).flat(),
    );
    const name = `wide_${length}`;
    const definition = await create(name, { dimension: length, index: { type: 'hnsw' } }, wide.slice(5));
    expect(definition).toMatchObject({ vectorType: 'vector', index: { type: 'hnsw' }, quantization });
    expect(await measure(name, {}, wide.slice(0, 5))).toEqual({
      recall: 1,
      ways: [`nearest ${quantization}`],
    });
    await eventually('the index was scanned', async () => {
      await search(name, wide.slice(0, 1), {});
      return (await scansOf(0, `${name}_embedding`)) > 0;
    });
    const refused = await gateway.send('PATCH', `/v1/collections/${name}`, {
      body: { quantization: 'none' },
    });
    expect(refused.body).toMatchObject({ code: 'invalid_request' });
  });

  test('health names a binary index of vectors that it cannot tell apart, and its advice helps', async () => {
    // All values are positive, so all rows have the same bits.
    const positive = rows.slice(0, 400).map((embedding) => embedding.map(Math.abs));
    const index = { type: 'hnsw', m: 4, efConstruction: 16 };
    await create('alike', { index: { type: 'none' } }, positive);
    await change('alike', { index, quantization: 'binary' });
    await gateway.sql(0, 'vacuum alike');
    const problems = async () => {
      const { body } = await gateway.send('GET', '/v1/cluster/health');
      return (body as { problems: { code: string; next: string }[] }).problems.filter(
        ({ code }) => code === 'index_broken',
      );
    };
    await eventually('health gives advice', async () =>
      (await problems()).some(({ next }) => next.includes('quantization')),
    );
    await change('alike', { index: { type: 'hnsw' }, quantization: 'halfvec' });
    await eventually('the problem has ended', async () => (await problems()).length === 0);
  });

  test('a value beyond half precision fails the job, is refused from then on, and the old index serves', async () => {
    const large = questions[0]!.with(0, 70_000);
    await create('large', { index: hnsw }, [large, ...rows.slice(0, 50)]);
    expect(
      await cluster.finished((await startChange('large', { quantization: 'halfvec' })).id),
    ).toMatchObject({
      state: 'failed',
      error: { detail: expect.stringContaining('too large for half precision') },
    });
    expect(await measure('large')).toEqual({ recall: 1, ways: ['nearest none'] });
    const body = { vectors: [{ id: 'other', embedding: large }] };
    const refused = await gateway.send('POST', '/v1/collections/large/vectors', { body });
    expect(JSON.stringify(refused.body)).toContain('half precision');
  });

  test('an attached table is searched through the index that its owner has made', async () => {
    await gateway.sql(
      0,
      `create table papers (id text primary key, "V" vector(${dimension}), other vector(${dimension}));
       insert into papers select id, embedding, embedding from docs limit 300;
       create index papers_half on papers using hnsw (("V"::halfvec(${dimension})) halfvec_l2_ops);
       create index on papers using hnsw (other vector_l2_ops)`,
    );
    const attached = await send<{ job: JobView }>('POST', 'collections/papers/attach', {
      table: 'public.papers',
    });
    const { definition } = await send<{ definition: object }>('GET', 'collections/papers');
    expect(definition).toMatchObject({
      metric: 'l2',
      index: { type: 'hnsw' },
      quantization: 'halfvec',
    });
    await cluster.finished(attached.job.id);
    await expectIndexed('papers', onAll('halfvec'), 'papers_half');
    const bits = `create index papers_half on papers
      using hnsw ((binary_quantize("V")::bit(${dimension})) bit_hamming_ops)`;
    await gateway.sql(0, `drop index papers_half; ${bits}`);
    // Of two indexes, the more precise one is used.
    await gateway.sql(1, 'create index on papers using hnsw ("V" vector_l2_ops)');
    await expectIndexed('papers', { n1: 'binary', n2: 'none', n3: 'halfvec' }, 'papers_half');
    expect((await measure('papers')).recall).toBeGreaterThan(0.95);
    const refused = await gateway.send('PATCH', '/v1/collections/papers', {
      body: { quantization: 'binary' },
    });
    expect(refused.body).toMatchObject({ code: 'not_supported' });
  });
});
