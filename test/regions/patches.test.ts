/** Patches that the gateway itself delivers to the replicas: their bytes, and their conflicts. No replicator runs. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { copyReservations } from '#core/changelog/index.pg.ts';
import { pruneRequests } from '#core/quorum/writes/prune-requests.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

const dimension = 4000;
const vectorBytes = 4 * dimension;
const vector = (seed: number): number[] => Array.from({ length: dimension }, (_, at) => Math.sin(at * seed));

let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, regions: true, started: 'nodes' });
  await cluster.create('docs', { dimension, conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } });

  // The gateway is far from both nodes, so its reads are counted too.
  const nodes = [cluster.address(0, 1), cluster.address(1, 0)];
  gateway = await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes), PGQUORUM_ZONE: 'z2' });
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Upserts a row. Returns the index of the node that coordinated the write, and the index of the other node. */
async function put(id: string, seed: number, level = 'all'): Promise<[home: number, other: number]> {
  const { status, body } = await gateway.send(
    'POST',
    `/v1/collections/docs/vectors?consistency=${level}&coordinator=primary`,
    {
      body: { vectors: [{ id, embedding: vector(seed) }] },
    },
  );
  expect(status).toBe(200);
  return (body as { results: { coordinator: string }[] }).results[0]!.coordinator === 'n1' ? [0, 1] : [1, 0];
}

async function patch(id: string, body: object, coordinator = 'primary'): Promise<void> {
  const path = `/v1/collections/docs/vectors/${id}?consistency=all&coordinator=${coordinator}`;
  expect(await gateway.send('PATCH', path, { body })).toMatchObject({ status: 200 });
}

/**
 * Expects that the cheapest of up to 100 patches costs less than half a vector. Some patches cost more, because the
 * count includes new connections, their first statements, and probes of the nodes.
 */
async function expectCheap(send: (turn: number) => Promise<void>): Promise<void> {
  let leastBytes = Infinity;
  for (let turn = 0; turn < 100 && leastBytes >= vectorBytes / 2; turn++) {
    cluster.regions.clearTraffic();
    await send(turn);
    const { bytesToClient, bytesToServer } = cluster.regions.traffic();
    leastBytes = Math.min(leastBytes, bytesToClient + bytesToServer);
  }
  expect(leastBytes).toBeLessThan(vectorBytes / 2);
}

/** Expects both nodes to be equal. Compares the rows too, because a wrong delta leaves the versions equal. */
async function expectAlike(): Promise<void> {
  const sql = `select id, md5(t::text) as row, v.origin, v.counter, v.seen, v.crdt,
      array(select md5(c.loser_row::text) from pgquorum.conflict c where c.key = t.id and c.state = 'open') as losers
    from docs t join pgquorum.version_docs v using (id) order by id`;
  expect(await cluster.query(1, sql)).toEqual(await cluster.query(0, sql));
}

const ofMetadata = (turn: number) => ({ metadata: { turn } });
const ofField = () => ({ crdt: { n: { increment: 1 } } });
const kinds = [
  ['metadata', ofMetadata],
  ['fields', ofField],
  ['both', (turn: number) => ({ ...ofMetadata(turn), ...ofField() })],
] as const;

test.each(kinds)('a patch of %s neither reads nor sends the vector', async (id, bodyOf) => {
  await put(id, 1);
  await expectCheap((turn) => patch(id, bodyOf(turn)));
  await expectAlike();
});

test('a node that is not the first of the shard reads the vector before a patch only if it lacks it', async () => {
  let keys = 0;
  while ((await put(`nearest-${keys}`, 1))[0] !== 0) keys += 1;
  const id = `nearest-${keys}`;
  await put(id, 2, 'one');
  await patch(id, ofMetadata(0), 'nearest');
  expect(await cluster.query(0, 'select origin from pgquorum.version_docs where id = $1', [id])).toEqual([
    { origin: 2 },
  ]);
  await expectAlike();
  await expectCheap((turn) => patch(id, ofMetadata(turn), 'nearest'));
});

test.each(kinds)(
  'a replica that has missed a new vector gets it with a patch of %s',
  async (name, bodyOf) => {
    const id = `missed-${name}`;
    await put(id, 1);
    await put(id, 2, 'one');
    await patch(id, bodyOf(1));
    await expectAlike();
  },
);

test('patches that share a delivery all arrive, although some replicas lack their bases', async () => {
  const ids = Array.from({ length: 12 }, (_, at) => `shared-${at}`);
  for (const [at, id] of ids.entries()) await put(id, at + 1, at % 3 === 0 ? 'one' : 'all');
  await Promise.all([...ids, ...ids].map((id, turn) => patch(id, ofMetadata(turn))));
  await expectAlike();
});

test('a vector that a trigger has changed along with the metadata is sent', async () => {
  const [home] = await put('triggered', 1);
  await cluster.query(
    home,
    `create function embed() returns trigger language plpgsql
       as $$ begin new.embedding := array_fill(7, array[${dimension}]); return new; end $$;
     create trigger embed before update on docs for each row execute function embed()`,
  );
  try {
    await patch('triggered', ofMetadata(1));
  } finally {
    await cluster.query(home, 'drop function embed cascade');
  }
  await expectAlike();
});

test('a replica with a concurrent vector keeps both rows whole', async () => {
  const id = 'both-sides';
  const [home, other] = await put(id, 1);
  // A patch first reads the replicas, and builds on what they have. To be concurrent, the other node must write after
  // that read. So a row lock holds the patch back meanwhile.
  const user = await cluster.session(home);
  await user.query(`begin; select from docs where id = '${id}' for update`);
  const patched = patch(id, ofMetadata(1));
  const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'`;
  await eventually('the patch waits', async () => (await cluster.query(home, waiting)).length > 0);
  await cluster.query(other, `update docs set embedding = array_fill(7, array[${dimension}]) where id = $1`, [
    id,
  ]);
  await user.query('rollback');
  await patched;
  const sql = 'select md5(t::text) from docs t where id = $1';
  expect(await cluster.query(other, sql, [id])).toEqual(await cluster.query(home, sql, [id]));
  const found = await cluster.query<{ place: string }>(
    other,
    `select 'row' as place from docs where id = $1 and embedding::text like '[7,7,%'
     union all select 'loser' from pgquorum.conflict
     where key = $1 and state = 'open' and loser_row ->> 'embedding' like '[7,7,%'`,
    [id],
  );
  expect(found).toEqual([{ place: 'loser' }]);
});

/** Stores on a node the reservation of another gateway that patches the row there. */
const reserveOn = (place: number, id: string, untilMs = Date.now() + 600_000) =>
  cluster.query(
    place,
    `insert into pgquorum.patch_reservation (collection, key, writer, leads, until_ms, seen)
      values ('docs', $1, $2, false, $3, '{}')`,
    [id, place + 1, untilMs],
  );

test.each([
  ['id', 'PATCH', 'id', {}],
  ['filter', 'POST', 'patch', { filter: { by: 'filter' } }],
] as const)(
  'an outvoted patch by %s wins against the late patch of another node',
  async (id, method, path, more) => {
    const [home, other] = await put(id, 1);
    await patch(id, { metadata: { by: id } });
    const user = await cluster.session(home);
    await user.query(`begin; select from docs where id = '${id}' for update`);
    const patched = gateway.send(
      method,
      `/v1/collections/docs/vectors/${path}?consistency=all&coordinator=primary`,
      {
        body: { ...more, metadata: { kept: true } },
        headers: { 'idempotency-key': id },
      },
    );
    const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'`;
    await eventually('the patch waits', async () => (await cluster.query(home, waiting)).length > 0);
    await reserveOn(other, id);
    await user.query('rollback');

    expect(await patched).toMatchObject({ status: 200 });
    const sql = `select t.metadata, v.hlc >> 16 >= r.until_ms as wins
    from docs t join pgquorum.version_docs v using (id) join pgquorum.patch_reservation r on r.key = t.id
    where t.id = $1 and not r.leads`;
    expect(await cluster.query(other, sql, [id])).toEqual([{ metadata: { by: id, kept: true }, wins: true }]);
  },
);

test('a new replica gets the bounds of reservations once, however old they look', async () => {
  await reserveOn(0, 'copied', Date.now() - 3_600_000);
  const source = await cluster.session(0);
  const target = await cluster.session(1);
  for (const _ of [1, 2]) await copyReservations(source, target, new AbortController().signal);
  const sql = `select writer, until_ms, at from pgquorum.patch_reservation where key = 'copied'`;
  expect(await cluster.query(1, sql)).toEqual(await cluster.query(0, sql));
});

test('a replica that has only the copy of a reservation does not confirm a patch that has lost', async () => {
  const [home, other] = await put('moved', 1);
  const send = (level: string) =>
    gateway.send('PATCH', `/v1/collections/docs/vectors/moved?consistency=${level}&coordinator=primary`, {
      body: { metadata: { stranded: true } },
      headers: { 'idempotency-key': 'moved' },
    });
  expect(await send('one')).toMatchObject({ status: 200 });
  await cluster.query(other, `update docs set metadata = '{"later": true}' where id = 'moved'`);
  await reserveOn(other, 'moved');
  await cluster.query(other, `update pgquorum.patch_reservation set seen = null where key = 'moved'`);
  expect(await send('all')).toMatchObject({ body: { code: 'write_outcome_unknown' } });

  await cluster.query(home, `update docs set metadata = '{"stranded": true}' where id = 'moved'`);
  expect(await send('all')).toMatchObject({ status: 200 });
});

test('of the old reservations that reach into the future, only the last of each writer is kept', async () => {
  const untilMs = Date.now() + 3_600_000;
  for (const earlierMs of [1, 0, 0]) await reserveOn(0, 'future', untilMs - earlierMs);
  await pruneRequests(await cluster.session(0), 0);
  const sql = `select until_ms::float8 as "untilMs" from pgquorum.patch_reservation where key = 'future'`;
  expect(await cluster.query(0, sql)).toEqual([{ untilMs }]);
});
