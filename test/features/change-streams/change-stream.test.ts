/**
 * Change streams for external consumers, with the WAL as the change log. They return every committed change, in order
 * for each key, and can be resumed at any gateway. The number of slots and the WAL that they keep are limited.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { limitAnchor } from '#features/change-streams/streams/anchor.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { ChangeListener, listen } from '../../changelog/change-listener.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { allOf } from '../import-export/line-client.ts';
import { GrpcClient } from '../../support/grpc-client.ts';

const key = 'the-key';
const headers = { 'x-api-key': key };
let cluster: Cluster;
let gateway: TestGateway;

const start = () =>
  cluster.startGateway({ PGQUORUM_API_KEYS: key }, undefined, { transactionBytesMax: 65_536 });
const base = (target = gateway): string => `http://127.0.0.1:${target.gateway.httpPort}`;

beforeAll(async () => {
  cluster = await startCluster({ collections: ['docs', 'others'], started: 'nodes' });
  gateway = await start();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const insert = (node: number, ids: readonly string[], collection = 'docs') =>
  gateway.sql(
    node,
    `insert into ${collection} (id, embedding, metadata) select i, '[1,0.5,-2]', '{"n": 12345678901234567890}'
      from unnest($1::text[]) i
     on conflict (id) do update set embedding = excluded.embedding`,
    [ids],
  );

const followSlots = async (node: number): Promise<number> =>
  (
    await gateway.sql(
      node,
      `select from pg_replication_slots where temporary and database = current_database()
        and slot_name like 'pgquorum_%_f_%'`,
    )
  ).length;

/** Writes this many bytes to the WAL of a node. */
const fillWal = (node: number, bytes: number) =>
  gateway.sql(
    node,
    `select pg_logical_emit_message(false, 'filler', repeat('x', 65536)) from generate_series(1, $1)`,
    [Math.ceil(bytes / 65_536)],
  );

async function limit(node: number, options: { keptBytes: number; unusedMs: number }): Promise<string> {
  const client = new pg.Client(cluster.nodes[node]!.url);
  await client.connect();
  try {
    return await limitAnchor(client, options);
  } finally {
    await client.end();
  }
}

test('changes by SQL and by HTTP on all nodes are sent with row and version, for this collection only', async () => {
  await using listener = await listen(base(), { key });
  await insert(0, ['a1', 'a2']);
  await insert(1, ['x'], 'others');
  await insert(2, ['c1']);
  await gateway.sql(0, `delete from docs where id = 'a2'`);
  await gateway.send('POST', '/v1/collections/docs/vectors', {
    body: { vectors: [{ id: 'h', embedding: [1, 2, 3], metadata: { t: 'é' } }] },
    headers,
  });
  await listener.until(5);
  const of = (name: string) => listener.changes.filter((change) => change.key === name);
  expect(of('x')).toEqual([]);
  expect(of('a1')).toEqual([
    {
      id: expect.stringMatching(/^1\.\d+\.[0-9a-f]{8}$/),
      op: 'upsert',
      collection: 'docs',
      key: 'a1',
      order: expect.stringMatching(/^\d{64}$/),
      shard: expect.any(Number),
      origin: 'n1',
      committedAt: expect.stringMatching(/^\d{4}-.*Z$/),
      lsn: expect.stringMatching(/^[0-9A-F]+\/[0-9A-F]+$/),
      transaction: { index: 0, last: false },
      version: {
        text: expect.stringMatching(/^1\.\d+$/),
        origin: 'n1',
        originNumber: 1,
        counter: expect.any(String),
        hlc: expect.any(String),
        clock: { 1: expect.any(String) },
        epoch: '0',
      },
      row: { id: 'a1', embedding: [1, 0.5, -2], metadata: { n: expect.any(Number) } },
    },
  ]);
  expect(of('a2').map(({ op, row }) => [op, row === null])).toEqual([
    ['upsert', false],
    ['delete', true],
  ]);
  expect(of('c1')).toMatchObject([{ origin: 'n3', version: { origin: 'n3' } }]);
  expect(of('h')).toMatchObject([{ row: { id: 'h', embedding: [1, 2, 3], metadata: { t: 'é' } } }]);
});

test('a transaction ends at its last change of the collection, also if it goes on in others', async () => {
  const client = new PgquorumClient({ url: base(), apiKey: key });
  const from = await client.position('docs');
  const both = (prefix: string, docs: number, others: number) =>
    gateway.sql(
      0,
      `insert into docs (id, embedding) select '${prefix}' || i, '[1,2,3]' from generate_series(1, ${docs}) i;
       insert into others (id, embedding) select '${prefix}' || i, '[1,2,3]' from generate_series(1, ${others}) i`,
    );
  await both('small', 2, 1);
  // This transaction is too large to keep in memory. Its last batches have only rows of the other collection.
  await both('large', 1100, 2100);
  await both('next', 1, 0);
  const found = [];
  for await (const transaction of client.changedTransactions('docs', { from })) {
    const { changes, position, rowByRow } = transaction;
    found.push([changes.length, changes.at(-1)!.transaction.last, position !== null, rowByRow]);
    if (changes[0]!.key === 'next1') break;
  }
  expect(found).toEqual([
    [2, true, true, null],
    [1000, false, false, 'size'],
    [100, true, true, 'size'],
    [1, true, true, null],
  ]);
});

test('each operation on CRDT fields is an event of its own, though the version of the row stays', async () => {
  await gateway.send('PUT', '/v1/collections/counted', {
    body: { dimension: 3, conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } },
    headers,
  });
  await using listener = await listen(base(), { collection: 'counted', key });
  await insert(0, ['a'], 'counted');
  await listener.until(1);
  for (const reported of [2, 3, 4]) {
    await gateway.sql(0, `select pgquorum.counter_add('counted', 'a', 'views', 1)`);
    await listener.until(reported);
  }
  expect(new Set(listener.changes.map(({ version }) => version.text)).size).toBe(1);
  expect(new Set(listener.changes.map(({ id }) => id)).size).toBe(4);
  // Repeated deliveries have the same event ids, or the ids of later events that were already returned.
  await using again = await listen(base(), { collection: 'counted', query: '?from=earliest', key });
  await again.until(4);
  const ids = listener.changes.map(({ id }) => id);
  for (const { id } of again.changes) expect(ids).toContain(id);
});

test('a client that returns to another gateway with its last position misses nothing, in key order', async () => {
  const first = await listen(base(), { key });
  await insert(0, ['r1', 'r2']);
  await first.until(2);
  await first.close();
  const { last } = first;
  await gateway[Symbol.asyncDispose]();
  gateway = await start();
  for (let round = 0; round < 5; round += 1)
    for (const node of [0, 1, 2]) await insert(node, [`k${node}`, 'all']);
  await using second = await listen(base(), { from: last, key });
  await second.until(30);
  expect(second.keys.filter((name) => name.startsWith('r'))).toEqual([]);
  const counters = new Map<string, number>();
  for (const { key: name, origin, version } of second.changes) {
    const stream = `${origin} ${name}`;
    expect(Number(version.counter)).toBeGreaterThan(counters.get(stream) ?? 0);
    counters.set(stream, Number(version.counter));
  }
  expect([...counters.keys()].toSorted()).toEqual(['n1 all', 'n1 k0', 'n2 all', 'n2 k1', 'n3 all', 'n3 k2']);
  // Resuming from an earlier position returns the same events with the same ids.
  await using again = await listen(base(), { query: `?from=${last}`, key });
  await again.until(30);
  expect(new Set(again.changes.map(({ id }) => id))).toEqual(new Set(second.changes.map(({ id }) => id)));
});

test('all streams of a gateway share one slot per node, and one that catches up has its own for a while', async () => {
  const listeners = await Promise.all(Array.from({ length: 5 }, () => listen(base(), { key })));
  const early = listeners[0]!.last;
  await insert(0, ['s1']);
  await Promise.all(listeners.map((listener) => listener.until(1)));
  expect(await followSlots(0)).toBe(1);
  // Write so much WAL that a stream from the early position is too far behind to share the slot of the others.
  await fillWal(0, 12 * 1024 * 1024);
  await using late = await listen(base(), { from: early, key });
  await late.until(1);
  await eventually('who has caught up shares', async () => (await followSlots(0)) === 1);
  await insert(0, ['s2']);
  await late.until(2);
  expect(late.keys).toEqual(['s1', 's2']);
  await Promise.all(listeners.map((listener) => listener.until(2)));
  await Promise.all([...listeners, late].map((listener) => listener.close()));
  await eventually('no slot is left', async () => (await followSlots(0)) + (await followSlots(2)) === 0);
});

test('a position that is no longer held is 410 position_expired, and one that is none 400', async () => {
  await using before = await listen(base(), { key });
  await insert(0, ['e1']);
  await before.until(1);
  await before.close();
  await fillWal(0, 3 * 1024 * 1024);
  expect(await limit(0, { keptBytes: 1024 * 1024, unusedMs: 60_000 })).toBe('moved');
  expect(await ChangeListener.open(base(), { from: before.last, key })).toMatchObject({
    status: 410,
    code: 'position_expired',
  });
  expect(await ChangeListener.open(base(), { from: 'nonsense', key })).toMatchObject({
    status: 400,
    code: 'invalid_request',
  });
  expect(await ChangeListener.open(base(), { from: '1~n9~00~5', key })).toMatchObject({
    status: 410,
    code: 'position_expired',
  });
  const { status } = await gateway.send('GET', '/v1/changes/nowhere', { headers });
  expect(status).toBe(404);
  expect(await ChangeListener.open(base())).toMatchObject({ status: 401, code: 'unauthenticated' });
});

test('a slot that nobody used for long is dropped, and what belonged to it has expired', async () => {
  const before = await listen(base(), { key });
  await insert(1, ['d1']);
  await before.until(1);
  await before.close();
  await eventually('its slots are gone', async () => (await followSlots(1)) === 0);
  await gateway.sql(1, `update pgquorum.change_anchor set used_at = clock_timestamp() - interval '2 hours'`);
  expect(await limit(1, { keptBytes: 1024 ** 3, unusedMs: 3_600_000 })).toBe('dropped');
  expect(await limit(1, { keptBytes: 1024 ** 3, unusedMs: 3_600_000 })).toBe('none');
  expect(
    await gateway.sql(
      1,
      `select from pg_replication_slots where slot_name like '%\\_changes' and database = current_database()`,
    ),
  ).toEqual([]);
  expect(await ChangeListener.open(base(), { from: before.last, key })).toMatchObject({
    code: 'position_expired',
  });
});

test('a slot whose publication was recreated may have skipped changes: its positions expire', async () => {
  const before = await listen(base(), { key });
  await insert(1, ['p1']);
  await before.until(1);
  await before.close();
  await gateway.sql(1, 'update pgquorum.change_anchor set publication = 1');
  expect(await ChangeListener.open(base(), { from: before.last, key })).toMatchObject({
    code: 'position_expired',
  });
  await using after = await listen(base(), { key });
  await insert(1, ['p2']);
  await after.until(1);
  expect(after.keys).toEqual(['p2']);
});

test('earliest begins with all that is held', async () => {
  await using first = await listen(base(), { key });
  await insert(2, ['f1', 'f2']);
  await first.until(2);
  await using second = await listen(base(), { query: '?from=earliest', key });
  await eventually('what came before is reported', () => second.keys.includes('f2'));
});

test('gRPC streams the messages of the change log with positions', async () => {
  using client = new GrpcClient(gateway.gateway.grpcPort, key);
  const stream = client.stream('Replication', 'Changes', { collection: 'docs' });
  const messages: Record<string, unknown>[] = [];
  stream.on('data', (message: Record<string, unknown>) => void messages.push(message));
  stream.on('error', () => undefined); // cancelled below
  await eventually('it tells where it begins', () => messages.length > 0);
  await insert(0, ['g1', 'g2']);
  await eventually('both changes are reported', () => messages.length >= 3);
  expect(messages[1]).toMatchObject({
    position: '',
    change: { operation: 1, origin: 'n1', collection: 'docs', key: ['g1'], version: { origin: 1 } },
  });
  expect(messages.slice(1, 3)).toMatchObject([
    { change: { transaction: { index: 0, last: false } } },
    { change: { transaction: { index: 1, last: true } } },
  ]);
  const { position } = messages[2]!;
  expect(position).toMatch(/^1~n1~/);
  const { row } = messages[2]!['change'] as {
    row: { columns: { name: string; value: { vector: unknown } }[] };
  };
  const embedding = row.columns.find(({ name }) => name === 'embedding')!.value.vector;
  expect(embedding).toMatchObject({ dimension: 3 });
  stream.cancel();
  await using resumed = await listen(base(), { from: String(position), key });
  await insert(0, ['g3']);
  await resumed.until(1);
  expect(resumed.keys).toEqual(['g3']);
});

test('with until=now a stream ends after all that was committed, over HTTP and gRPC', async () => {
  const client = new PgquorumClient({ url: base(), apiKey: key });
  let from = await client.position('docs');
  for (const node of [0, 1, 2]) await insert(node, [`until${node}`]);
  using grpc = new GrpcClient(gateway.gateway.grpcPort, key);
  const messages = await grpc
    .stream('Replication', 'Changes', { collection: 'docs', from, until: 'now' })
    .toArray();
  expect(messages.filter((message: { change?: object }) => message.change != null)).toHaveLength(3);
  const keys = async () => {
    const changes = client.changes('docs', { from, until: 'now', onPosition: (reached) => (from = reached) });
    return (await allOf(changes)).map((change) => change.key).toSorted();
  };
  expect(await keys()).toEqual(['until0', 'until1', 'until2']);
  expect(await keys()).toEqual([]);
});
