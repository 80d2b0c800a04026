/** A document stays one of its versions when a gateway dies or freezes during a put, and when a region is cut off. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { passageIds } from '#features/embedding/documents/passage-id.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { partition } from '../../harness/faults/network.ts';
import { freeze } from '../../harness/faults/processes.ts';

let endpoint: EmbeddingEndpoint;
let cluster: Cluster;

beforeAll(async () => {
  endpoint = await EmbeddingEndpoint.start();
  cluster = await startCluster({ regions: true, gateways: 2, children: 'gateways', env: endpoint.env() });
  await cluster.ready();
  await cluster.client().collections.put('docs', { index: { type: 'none' }, embedder: { field: 'text' } });
});
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
  await endpoint[Symbol.asyncDispose]();
});

/** Each page is a passage. The model gets them in two calls. */
const pagesOf = (price: number): string[] => Array.from({ length: 12 }, (_, n) => `item ${n} costs ${price}`);

const put = (at: number, source: string, price: number, options: object = {}) =>
  cluster
    .client(at)
    .documents.put(
      'docs',
      { source, text: pagesOf(price).join('\f'), format: 'text' },
      { timeoutMs: 240_000, retries: 0, ...options },
    );

async function expectPrice(source: string, price: number): Promise<void> {
  await cluster.converged('docs');
  const rows = await cluster.query<{ text: string }>(
    0,
    `select metadata ->> 'text' as text from docs where metadata ->> 'source' = $1 order by metadata -> 'position'`,
    [source],
  );
  expect(rows.map(({ text }) => text)).toEqual(pagesOf(price));
}

/** Begins a put through the second gateway, and holds its last call of the model until `release` is called. */
async function heldPut(source: string, price: number) {
  const reached = Promise.withResolvers<void>();
  const released = Promise.withResolvers<void>();
  endpoint.before = ({ input }) => {
    if (!input.includes(pagesOf(price).at(-1)!)) return undefined;
    endpoint.before = () => undefined;
    reached.resolve();
    return released.promise;
  };
  const outcome = put(1, source, price).catch((cause: unknown) => cause);
  await reached.promise;
  return { outcome, release: released.resolve, [Symbol.dispose]: released.resolve };
}

test('a gateway that dies while the model works leaves the old version, and blocks no other put', async () => {
  await put(0, 'killed', 10);
  using held = await heldPut('killed', 20);
  await cluster.gateways[1]!.kill();
  await held.outcome;
  await cluster.gateways[1]!.start();
  await expectPrice('killed', 10);
  await put(0, 'killed', 30);
  await expectPrice('killed', 30);
});

test('a gateway that wakes up after another put changes nothing', async () => {
  await put(0, 'frozen', 10);
  using held = await heldPut('frozen', 20);
  const thaw = freeze(cluster.gateways[1]!);
  await put(0, 'frozen', 30).finally(thaw);
  held.release();
  expect(await held.outcome).toMatchObject({ code: 'document_busy' });
  await expectPrice('frozen', 30);
});

test('a put sees the changes that the nearest node lacks', async () => {
  await put(0, 'lagging', 10, { consistency: 'all' });
  await cluster.replicators[0]!.stop();
  // A majority has the rows of another version of the text.
  const idOf = passageIds('lagging');
  const [gone, missing] = ['gone', pagesOf(10)[1]!].map(idOf);
  await cluster.query(1, `delete from docs where id = $1`, [missing]);
  await cluster.query(1, `insert into docs (id, metadata) values ($1, '{"source": "lagging"}')`, [gone]);
  await eventually(
    'the third node has them',
    async () => (await cluster.query(2, 'select from docs where id = $1', [gone])).length > 0,
  );
  expect(await put(0, 'lagging', 10, { retries: 10 })).toMatchObject({ written: 1, removed: 1 });
  await cluster.replicators[0]!.start();
  await expectPrice('lagging', 10);
});

test('during a partition, only the majority changes a document', async () => {
  await put(0, 'terms', 10, { consistency: 'all' });
  const heal = partition(cluster.regions.linksOf(cluster.regionOf(1)));
  try {
    for (const consistency of ['one', 'quorum'])
      await expect(put(1, 'terms', 20, { consistency, timeoutMs: 4000 })).rejects.toMatchObject({
        code: expect.stringMatching(consistency === 'one' ? /not_supported/ : /replicas_unavailable|timeout/),
      });
    await put(0, 'terms', 30, { retries: 10 });
  } finally {
    await heal();
  }
  await expectPrice('terms', 30);
});

test('if the nodes answer too slowly for the lease of a document, a put may be repeated', async () => {
  // A new gateway measures the round trips before its first lease.
  await cluster.gateways[1]!.stop();
  await cluster.gateways[1]!.start();
  await cluster.client(1).documents.list('docs');
  cluster.regions.shape({ roundTripMs: 1400 });
  try {
    await expect(put(1, 'slow', 10)).rejects.toMatchObject({
      status: 503,
      detail: expect.stringContaining('too slowly'),
    });
  } finally {
    cluster.regions.shape({ roundTripMs: 0 });
  }
  await put(1, 'slow', 10, { retries: 10 });
  await expectPrice('slow', 10);
});
