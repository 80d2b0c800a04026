/** The recall of the index `async` on real embeddings. The questions are other texts than the rows. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { embeddingDimension as dimension, realEmbeddings } from '#testing/real-embeddings.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { buildIndex, searchUntilInMemory } from './vector-index.ts';

const real = await realEmbeddings();
if (real.kind === 'unavailable') process.stderr.write(`skipped: real embeddings (${real.reason})\n`);

const rowsTotal = 3400;
const questionsTotal = 100;
const k = 10;
const embeddings =
  real.kind === 'available'
    ? (await real.rows(rowsTotal + questionsTotal)).map(({ embedding }) => embedding)
    : [];

/** A measurement may be five standard deviations below the recall that was asked for. */
const leastFor = (recall: number): number =>
  recall - 5 * Math.sqrt((recall * (1 - recall)) / (k * questionsTotal));

const dot = (a: readonly number[], b: readonly number[]): number =>
  a.reduce((sum, value, at) => sum + value * b[at]!, 0);

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'gateways' });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

// With the shift, unrelated texts have a cosine similarity of 0.8, as they have with the model E5.
(real.kind === 'available' ? describe : describe.skip).each([
  ['centred', 0],
  ['shifted', 2],
])('%s embeddings', (name, shift) => {
  const vectors = embeddings.map((embedding) =>
    embedding.map((value, at) => value + shift * Math.sin(at * at) * Math.sqrt(2 / dimension)),
  );
  const questions = vectors.slice(rowsTotal);

  beforeAll(async () => {
    await cluster.client().collections.put(name, { dimension });
    // A text is on the topic if it is like the first few texts.
    const topics = embeddings
      .slice(0, rowsTotal)
      .map((embedding) => embeddings.slice(0, 5).reduce((sum, other) => sum + dot(embedding, other), 0));
    const median = topics.toSorted((a, b) => a - b)[rowsTotal / 2]!;
    await cluster.query(
      0,
      `insert into ${name} select n, e::vector, jsonb_build_object('onTopic', t)
       from unnest($1::text[], $2::boolean[]) with ordinality u(e, t, n)`,
      [
        vectors.slice(0, rowsTotal).map((vector) => JSON.stringify(vector)),
        topics.map((topic) => topic > median),
      ],
    );
    await buildIndex(cluster, name);
    await searchUntilInMemory(cluster.client(), name, { id: '1' });
  });

  /** Returns the mean number of rows that the gateway has let Postgres rank. */
  async function expectRecall(
    more: { recall?: number; filter?: { onTopic: boolean } } = {},
  ): Promise<number> {
    const condition = more.filter && `metadata @> '${JSON.stringify(more.filter)}'`;
    const hits = { gateway: 0, sql: 0 };
    const candidates: number[] = [];
    await using session = await cluster.session(0);
    // These vectors are short, so pgquorum.search would compare them all.
    await session.query('set enable_seqscan = off');
    for (const embedding of questions) {
      const inSql = async (recall?: number) => {
        const found = await session.query<{ id: string }>(
          `select id from pgquorum.search('${name}', $1, filter => $2 ${recall ? `, recall => ${recall}` : ''})`,
          [JSON.stringify(embedding), condition],
        );
        return found.rows;
      };
      const best = new Set((await inSql(1)).map(({ id }) => id));
      const { matches, explain } = await cluster
        .client()
        .vectors.search(name, { embedding, explain: true, ...more });
      hits.gateway += matches.filter(({ id }) => best.has(id)).length;
      hits.sql += (await inSql(more.recall)).filter(({ id }) => best.has(id)).length;
      const { codes, quantization, candidates: ranked } = explain![0]!;
      if (codes === 'gateway' && quantization === 'binary') candidates.push(ranked!);
    }
    expect(candidates.length).toBeGreaterThan(0.7 * questionsTotal);
    for (const count of [hits.gateway, hits.sql])
      expect(count / (k * questionsTotal)).toBeGreaterThanOrEqual(leastFor(more.recall ?? 0.99));
    return candidates.reduce((sum, count) => sum + count) / candidates.length;
  }

  test('the default recall is 0.99, and a lower one ranks fewer rows', async () => {
    const ranked = await expectRecall();
    expect(ranked).toBeLessThan(rowsTotal / 20);
    expect(await expectRecall({ recall: 0.9 })).toBeLessThan(0.8 * ranked);
  });

  test('it holds with a filter that is correlated with the vectors', async () => {
    await expectRecall({ filter: { onTopic: false } });
  });

  if (shift === 0)
    test('it holds when most entries are outdated', async () => {
      await cluster.query(
        0,
        `update ${name} t set embedding = o.embedding from ${name} o where o.id = (t.id::int % ${rowsTotal} + 1)::text;
         delete from ${name} where id::int % 2 = 0`,
      );
      await expectRecall();
    });
});
