/**
 * Sparse vectors and bit vectors on three nodes, each with its own gateway. What is written on one node must be found
 * on all. Also tests a conflict and its resolution.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

let cluster: Cluster;
/** One gateway in the zone of each node. It reads from that node. */
const gateways: TestGateway[] = [];
const clients: GrpcClient[] = [];

beforeAll(async () => {
  // At the level `one`, only replication brings a write to the other nodes.
  cluster = await startCluster({ started: 'nodes', env: { PGQUORUM_CONSISTENCY_LEVEL: 'one' } });
  for (const { zone } of cluster.nodes) gateways.push(await cluster.startGateway({ PGQUORUM_ZONE: zone }));
  clients.push(...gateways.map(({ gateway }) => new GrpcClient(gateway.grpcPort)));
  for (const { name, definition } of cases) {
    const body = { ...definition, conflicts: { strategy: 'vector-clock' } };
    expect((await gateways[0]!.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
  }
  // Both rows are written before replication starts, so neither has seen the other.
  for (const { name, ours, theirs } of cases) {
    await write(0, name, 'both', ours);
    await write(1, name, 'both', theirs);
  }
  await cluster.replicator.start();
});

afterAll(async () => {
  for (const client of clients) client[Symbol.dispose]();
  await cluster[Symbol.asyncDispose]();
});

const sparse = (indices: number[], values: number[]) => ({ indices, values, dimension: 100_000 });
const cases = [
  ...['hnsw', 'none'].map((type) => ({
    name: `sparse_${type}`,
    definition: { dimension: 100_000, vectorType: 'sparsevec', metric: 'l2', index: { type } },
    ours: sparse([0, 99_999], [1, 0.5]),
    theirs: sparse([7], [-3.25]),
    resolved: sparse([0, 7, 99_999], [1, -3.25, 0.5]),
    empty: sparse([], []),
    form: 'sparse',
  })),
  ...['hnsw', 'none'].map((type) => ({
    name: `bits_${type}`,
    definition: { dimension: 11, vectorType: 'bit', metric: 'jaccard', index: { type } },
    ours: '11111000001',
    theirs: '00000111110',
    resolved: '10101010101',
    empty: '00000000000',
    form: 'bits',
  })),
];

async function write(place: number, name: string, id: string, embedding: unknown): Promise<void> {
  const answer = await gateways[place]!.send('POST', `/v1/collections/${name}/vectors?coordinator=nearest`, {
    body: { vectors: [{ id, embedding, metadata: { place } }] },
  });
  expect(answer).toMatchObject({
    status: 200,
    body: { results: [{ coordinator: cluster.nodes[place]!.name }] },
  });
}

/** Returns the nearest rows that each node finds. */
const searchAll = (name: string, body: object) =>
  Promise.all(
    gateways.map(async (gateway, place) => {
      const answer = await gateway.send('POST', `/v1/collections/${name}/search`, { body });
      expect(answer).toMatchObject({ status: 200, body: { nodes: [cluster.nodes[place]!.name] } });
      return (answer.body as { matches: { id: string; distance: number; embedding?: unknown }[] }).matches;
    }),
  );

const rows = (name: string, id: string) =>
  Promise.all(
    gateways.map(
      async (gateway, place) =>
        (
          await gateway.sql<{ embedding: string }>(
            place,
            `select embedding::text, metadata from ${name} where id = $1`,
            [id],
          )
        )[0],
    ),
  );

/** The text that SQL clients see. */
const textOf = (embedding: unknown): string => {
  if (typeof embedding === 'string') return embedding;
  const { indices, values, dimension } = embedding as ReturnType<typeof sparse>;
  return `{${indices.map((index, at) => `${index + 1}:${values[at]}`).join(',')}}/${dimension}`;
};

const same = (values: readonly unknown[]) => new Set(values.map((value) => JSON.stringify(value))).size === 1;

test.each(cases)('$name: what one node takes is found on all', async ({ name, resolved, empty }) => {
  const items = { near: resolved, empty, none: null };
  for (const [id, embedding] of Object.entries(items)) await write(2, name, id, embedding);
  await eventually('all are on all nodes', async () => {
    const [near, zero, none] = await Promise.all(Object.keys(items).map((id) => rows(name, id)));
    return [near, zero, none].every((found) => found!.every((row) => row !== undefined));
  });
  for (const [id, embedding] of Object.entries(items)) {
    expect(same(await rows(name, id))).toBe(true);
    for (const gateway of gateways)
      expect((await gateway.send('GET', `/v1/collections/${name}/vectors/${id}`)).body).toMatchObject({
        embedding,
        metadata: { place: 2 },
      });
  }
  for (const near of [{ embedding: resolved }, { id: 'near' }])
    for (const matches of await searchAll(name, { ...near, k: 1, include: ['embedding'] }))
      expect(matches).toEqual([{ id: 'near', distance: 0, score: 1, embedding: resolved }]);
});

test.each(cases)(
  '$name: of two concurrent writes one wins, the other is a sibling, and a resolve with an embedding ends it',
  async ({ name, ours, theirs, resolved, form }) => {
    interface Read {
      embedding: unknown;
      siblings: { conflictId: string; embedding: unknown }[];
    }
    const read = async (gateway: TestGateway) =>
      (await gateway.send('GET', `/v1/collections/${name}/vectors/both?include=siblings`)).body as Read;
    const reads = await eventually('the conflict is known to all', async () => {
      const found = await Promise.all(gateways.map(read));
      return found.every(({ siblings }) => siblings?.length === 1) && same(await rows(name, 'both'))
        ? found
        : null;
    });
    for (const result of reads)
      expect(
        [result.embedding, result.siblings[0]!.embedding].map((value) => JSON.stringify(value)).toSorted(),
      ).toEqual([ours, theirs].map((value) => JSON.stringify(value)).toSorted());
    const { conflictId, embedding: lost } = reads[0]!.siblings[0]!;
    const conflict = (await gateways[0]!.send('GET', `/v1/conflicts/${conflictId}`)).body as {
      loser: { row: { embedding: string } };
    };
    expect(conflict.loser.row.embedding).toBe(textOf(lost));
    const bad = await gateways[0]!.send('POST', `/v1/conflicts/${conflictId}/resolve`, {
      body: { embedding: [1, 2, 3] },
    });
    expect(bad).toMatchObject({ status: 400, body: { code: 'invalid_vector' } });
    expect(await read(gateways[0]!)).toEqual(reads[0]);
    await clients[1]!.call('Replication', 'ResolveConflict', {
      id: conflictId,
      embedding: { [form]: resolved },
    });
    await eventually('the resolved vector is everywhere', async () =>
      (await Promise.all(gateways.map(read))).every(
        ({ embedding, siblings }) =>
          siblings.length === 0 && JSON.stringify(embedding) === JSON.stringify(resolved),
      ),
    );
    await eventually('by search too', async () =>
      (await searchAll(name, { embedding: resolved })).every((matches) =>
        matches.some(({ id, distance }) => id === 'both' && distance === 0),
      ),
    );
    expect(same(await rows(name, 'both'))).toBe(true);
  },
);

test.each(cases)(
  '$name: gRPC writes, reads, finds and refuses the same',
  async ({ name, ours, empty, form }) => {
    const [client] = clients;
    const write = await client!.call('Vectors', 'Upsert', {
      collection: name,
      vectors: [
        { id: 'g', embedding: { [form]: ours } },
        { id: 'z', embedding: { [form]: empty } },
        { id: 'numbers', embedding: { values: [1, 2] } },
        {
          id: 'other',
          embedding:
            form === 'bits' ? { bits: '1' } : { sparse: { indices: [1], values: [1], dimension: 2 } },
        },
        {
          id: 'range',
          embedding: form === 'bits' ? { bits: '1x' } : { sparse: { indices: [100_000], values: [1] } },
        },
      ],
    });
    expect(write['results']).toMatchObject([
      { id: 'g', error: null },
      { id: 'z', error: null },
      { error: { code: 'invalid_vector' } },
      { error: { code: 'dimension_mismatch' } },
      { error: { code: 'invalid_vector' } },
    ]);
    const read = await client!.call('Vectors', 'Get', { collection: name, ids: ['g', 'z'] });
    expect(read['results']).toMatchObject([
      { id: 'g', embedding: { [form]: ours } },
      { id: 'z', embedding: { [form]: empty } },
    ]);
    await eventually('it is found where the search goes', async () => {
      const found = await client!.call('Vectors', 'Search', {
        collection: name,
        embedding: { [form]: ours },
        include: ['embedding'],
      });
      const match = (found['matches'] as { id: string }[]).find(({ id }) => id === 'g');
      if (match !== undefined)
        expect(match).toMatchObject({ distance: 0, score: 1, embedding: { [form]: ours } });
      return match !== undefined;
    });
    await expect(
      client!.call('Vectors', 'Search', { collection: name, embedding: { values: [1, 2] } }),
    ).rejects.toMatchObject({ message: expect.stringContaining('embedding') });
  },
);

test('a collection that is dropped and created with another vectorType works, without old rows', async () => {
  const values = { vector: `'[1,2,3]'`, halfvec: `'[4,5,6]'`, bit: `B'101'`, sparsevec: `'{1:1}/3'` };
  const [first, , third] = gateways;
  for (const [vectorType, value] of Object.entries(values)) {
    const made = await first!.send('PUT', '/v1/collections/again', { body: { dimension: 3, vectorType } });
    expect(made.status).toBe(201);
    await first!.sql(0, `insert into again (id, embedding) values ('${vectorType}', ${value})`);
    const ids = () => third!.sql<{ id: string }>(2, 'select id from again');
    await eventually(`a ${vectorType} is replicated`, async () => (await ids()).length > 0);
    expect(await ids()).toEqual([{ id: vectorType }]);
    expect(await third!.sql(2, `select from pgquorum.pause where collection = 'again'`)).toEqual([]);
    // These rows are still being replicated when the collection is dropped.
    await first!.sql(
      0,
      `insert into again (id, embedding) select i::text, ${value} from generate_series(1, 300) i`,
    );
    expect((await first!.send('DELETE', '/v1/collections/again')).status).toBe(204);
  }
});
