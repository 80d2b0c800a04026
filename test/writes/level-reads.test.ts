/** Reads at QUORUM and ALL with read repair. No replicator runs, so nodes differ until a read repairs them. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { setTimeout as delay } from 'node:timers/promises';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

// The name of the collection `notes` makes n1 its primary.

const places = [0, 1, 2];
let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({ count: 3, started: 'nodes' });
  gateway = await cluster.startGateway();
  for (const [name, extra] of [
    ['notes', {}],
    ['spread', { replicationFactor: 2, shards: 8 }],
    ['shown', { conflicts: { strategy: 'vector-clock' } }],
  ] as const)
    expect(
      (
        await gateway.send('PUT', `/v1/collections/${name}`, {
          body: { dimension: 3, ...extra },
        })
      ).status,
    ).toBe(201);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

const at = (name: string): number => cluster.numbered.findIndex((node) => node.name === name);

const get = (id: string, query: string, collection = 'notes') =>
  gateway.send('GET', `/v1/collections/${collection}/vectors/${id}${query}`);

const put = async (id: string, n: number, query = '', collection = 'notes') => {
  const answer = await gateway.send('POST', `/v1/collections/${collection}/vectors${query}`, {
    body: { vectors: [{ id, embedding: [1, 2, 3], metadata: { n } }] },
  });
  return (answer.body as { results: { coordinator: string; version: { text: string } }[] }).results[0]!;
};

/** What each node has for a key: its metadata, `deleted`, or nothing. */
const held = (id: string, collection = 'notes') =>
  Promise.all(
    places.map(async (place) => {
      const [row] = await cluster.query<{ metadata: unknown; deleted: boolean }>(
        place,
        `select t.metadata, v.deleted from pgquorum.version_${collection} v left join ${collection} t using (id)
          where v.id = $1`,
        [id],
      );
      return row === undefined ? null : row.deleted ? 'deleted' : row.metadata;
    }),
  );

test('the list of the replicas of a row shows where they differ, and repairs nothing', async () => {
  const replicasOf = async (id: string, collection = 'notes') =>
    ((await get(id, '/replicas', collection)).body as { items: { node: string }[] }).items;
  const { version } = await put('listed', 1, '?consistency=one');
  const absent = ['n2', 'n3'].map((node) => ({ node, state: 'absent', version: null }));
  expect(await replicasOf('listed')).toMatchObject([{ node: 'n1', state: 'present', version }, ...absent]);
  await cluster.query(0, `delete from notes where id = 'listed'`);
  expect(await replicasOf('listed')).toMatchObject([{ node: 'n1', state: 'deleted' }, ...absent]);
  expect(await held('listed')).toEqual(['deleted', null, null]);
  expect(await replicasOf('listed', 'spread')).toHaveLength(2);
});

test('what one node has is found at QUORUM, and on a majority afterwards', async () => {
  const { coordinator, version } = await put('a', 1, '?consistency=one');
  expect((await held('a')).filter((metadata) => metadata !== null)).toEqual([{ n: 1 }]);
  // The primary is normally asked first. If it is slow at this moment, the two other nodes are a majority and do not
  // have the row.
  const found = await eventually('the node that has it is one of those that are asked', async () => {
    const answer = await get('a', '?consistency=quorum');
    return answer.status === 404 ? null : answer;
  });
  expect(found).toMatchObject({
    status: 200,
    body: { id: 'a', metadata: { n: 1 }, version: { text: version.text } },
  });
  const now = await held('a');
  expect(now[at(coordinator)]).toEqual({ n: 1 });
  expect(now.filter((metadata) => metadata !== null).length).toBeGreaterThanOrEqual(2);
  expect((await get('a', '?consistency=all')).status).toBe(200);
  expect(await held('a')).toEqual([{ n: 1 }, { n: 1 }, { n: 1 }]);
});

test('a later write on any node is what a read at ALL gives back, and repairs', async () => {
  await put('b', 1, '?consistency=all');
  for (const place of places) {
    await cluster.query(place, `update notes set metadata = '{"n": ${place + 2}}' where id = 'b'`);
    expect(await get('b', '?consistency=all')).toMatchObject({
      status: 200,
      body: { metadata: { n: place + 2 } },
    });
    expect(await held('b')).toEqual(places.map(() => ({ n: place + 2 })));
  }
});

test('a tombstone beats an older row, whoever has it, and is no error', async () => {
  await put('c', 1, '?consistency=all');
  for (const place of places) {
    await put('c', place + 5, '?consistency=all');
    await cluster.query(place, `delete from notes where id = 'c'`);
    expect(await get('c', '?consistency=all')).toMatchObject({
      status: 404,
      body: { code: 'vector_not_found' },
    });
    expect(await held('c')).toEqual(['deleted', 'deleted', 'deleted']);
  }
  expect(await get('never', '?consistency=all')).toMatchObject({
    status: 404,
    body: { code: 'vector_not_found' },
  });
});

test('concurrent writes do not fail a read: the winner everywhere, and the other one kept', async () => {
  await put('d', 1, '?consistency=all');
  for (const place of [0, 1])
    await cluster.query(place, `update notes set metadata = '{"by": ${place}}' where id = 'd'`);
  const first = await get('d', '?consistency=all');
  expect(first).toMatchObject({ status: 200, body: { metadata: { by: 1 } } });
  expect(await held('d')).toEqual([{ by: 1 }, { by: 1 }, { by: 1 }]);
  for (const place of places)
    expect(
      await cluster.query(
        place,
        `select c.state, c.loser_row ->> 'metadata' as lost from pgquorum.conflict c where c.key = 'd'`,
      ),
    ).toEqual([{ state: 'open', lost: '{"by": 0}' }]);
});

test('siblings are those of all replicas', async () => {
  await put('e', 1, '?consistency=all', 'shown');
  for (const place of places)
    await cluster.query(place, `update shown set metadata = '{"by": ${place}}' where id = 'e'`);
  const answer = await get('e', '?consistency=all&include=siblings', 'shown');
  expect(answer).toMatchObject({ status: 200, body: { metadata: { by: 2 } } });
  const { siblings } = answer.body as { siblings: { metadata: unknown }[] };
  expect(siblings.map(({ metadata }) => JSON.stringify(metadata)).toSorted()).toEqual([
    '{"by":0}',
    '{"by":1}',
  ]);
});

test('many keys at once, of shards on two of three nodes', async () => {
  const ids = Array.from({ length: 20 }, (_, place) => `k${place}`);
  for (const [place, id] of ids.entries()) await put(id, place, '?consistency=one', 'spread');
  const answer = await gateway.send('POST', '/v1/collections/spread/vectors/get?consistency=quorum', {
    body: { ids: [...ids, 'none'] },
  });
  const { items } = answer.body as {
    items: { id: string; metadata?: { n: number }; error?: { code: string } }[];
  };
  expect(items.slice(0, -1).map(({ metadata }) => metadata?.n)).toEqual(ids.map((_, place) => place));
  expect(items.at(-1)).toMatchObject({ id: 'none', error: { code: 'vector_not_found' } });
  for (const id of ids)
    expect((await held(id, 'spread')).filter((metadata) => metadata !== null)).toHaveLength(2);
});

test('a delete and a patch beyond ONE find what the primary does not have', async () => {
  for (const id of ['f', 'g']) {
    const route = await gateway.send('GET', `/v1/cluster/shards/notes/of/${id}`);
    const primary = at((route.body as { primary: string }).primary);
    // Inserts the row on both other nodes, so that every majority has it.
    for (const other of places.filter((place) => place !== primary))
      await cluster.query(other, `insert into notes (id, metadata) values ($1, '{"n": 2}')`, [id]);
  }
  expect(
    (
      await gateway.send('PATCH', '/v1/collections/notes/vectors/f?consistency=quorum', {
        body: { metadata: { more: 1 } },
      })
    ).body,
  ).toMatchObject({ consistency: 'quorum' });
  expect((await get('f', '?consistency=all')).body).toMatchObject({ metadata: { n: 2, more: 1 } });
  expect(
    (await gateway.send('DELETE', '/v1/collections/notes/vectors/g?consistency=quorum')).body,
  ).toMatchObject({ consistency: 'quorum' });
  expect((await get('g', '?consistency=all')).status).toBe(404);
});

test('a patch builds on the writes that were acknowledged without its primary', async () => {
  const merged = 'merged';
  const stale = 'stale';
  const current = 'current';
  const deleted = 'deleted';
  const old = await put(stale, 1, '?consistency=all');
  for (const id of [merged, current, deleted]) await put(id, 1, '?consistency=all');
  const [first, ...others] = cluster.addresses();
  const closed = Object.assign(new URL(first!.url), { port: '1' }).href;
  const nodes = [{ ...first, url: closed }, ...others];
  await using apart = await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes) });
  const vectors = '/v1/collections/notes/vectors';
  const written = await apart.send('POST', vectors, {
    body: { vectors: [current, merged, stale].map((id) => ({ id, embedding: null, metadata: { n: 2 } })) },
  });
  const [newer] = (written.body as { results: { version: { text: string } }[] }).results;
  expect((await apart.send('DELETE', `${vectors}/${deleted}`)).status).toBe(200);

  const patch = (id: string, headers: Record<string, string> = {}) =>
    gateway.send('PATCH', `${vectors}/${id}?consistency=quorum`, { body: { metadata: { m: 1 } }, headers });
  const done = { status: 200, body: { coordinator: 'n1' } };
  expect(await patch(merged)).toMatchObject(done);
  expect(await patch(current, { 'if-match': newer!.version.text })).toMatchObject(done);
  expect(await patch(stale, { 'if-match': old.version.text })).toMatchObject({ status: 412 });
  expect(await patch(deleted)).toMatchObject({ status: 404 });
  const onPrimary = await Promise.all(
    [merged, current, stale, deleted].map(async (id) => (await held(id))[0]),
  );
  expect(onPrimary).toEqual([{ n: 2, m: 1 }, { n: 2, m: 1 }, { n: 2 }, 'deleted']);
});

test('a patch at ONE builds on what the replica beside its gateway has', async () => {
  const id = 'beside';
  const env = { PGQUORUM_ZONE: cluster.nodes[1]!.zone };
  await using beside = await cluster.startGateway(env);
  await cluster.query(1, `insert into notes (id, metadata) values ($1, '{"n": 1}')`, [id]);
  const send = { body: { metadata: { m: 1 } } };
  expect(
    await beside.send('PATCH', `/v1/collections/notes/vectors/${id}?consistency=one`, send),
  ).toMatchObject({
    status: 200,
    body: { coordinator: 'n1' },
  });
  expect((await held(id))[0]).toEqual({ n: 1, m: 1 });
});

test('a key is looked up, however small its table was when it was first read', async () => {
  const made = { dimension: 3 };
  expect((await gateway.send('PUT', '/v1/collections/grown', { body: made })).status).toBe(201);
  await put('first', 1, '?consistency=all', 'grown');
  await cluster.everywhere('vacuum analyze grown');
  const read = async (): Promise<void> => {
    for (let n = 0; n < 12; n += 1)
      for (const level of ['one', 'quorum'])
        expect((await get('first', `?consistency=${level}`, 'grown')).status).toBe(200);
  };
  await read();
  await cluster.everywhere(
    `insert into grown (id, embedding, metadata) select i::text, '[1,2,3]', '{}' from generate_series(1, 5000) i`,
  );
  const scanned = async (): Promise<number[]> =>
    Promise.all(
      places.map(async (place) => {
        const [found] = await cluster.query<{ rows: number }>(
          place,
          `select sum(seq_tup_read)::int as rows from pg_stat_user_tables where relname in ('grown', 'version_grown')`,
        );
        return found!.rows;
      }),
    );
  const before = await scanned();
  await read();
  await delay(1100); // a session reports its statistics at most once per second
  await read();
  for (const [place, rows] of (await scanned()).entries()) expect(rows - before[place]!).toBeLessThan(5000);
});
