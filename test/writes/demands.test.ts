/**
 * Copies and zones, on each path by which a write is acknowledged. n1 and n2 are a majority in the zone of the gateway,
 * and n3 is alone in another zone. While n3 is stalled, it gets a row only if a gateway sends that row itself.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { PgquorumClient, WriteOptions } from '../../libs/client/index.ts';
import { jsonOfCli } from '../cli/run.ts';
import { allOf } from '../features/import-export/line-client.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { createPortRole, patientEnv, portUrl } from '../harness/sql-port.ts';
import { upsert } from '../harness/workloads/keys.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { Wire } from '../sql/wire.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';

const far = 2;
const embedding = [1, 2, 3];
const notMet = { code: 'consistency_not_met' };
const impossible = { code: 'demand_impossible', status: 409 };
const near = { consistency: 'one', coordinator: 'nearest', timeoutMs: 60_000, retries: 0 } as const;
const hasty = { timeoutMs: 1500, retries: 0, retryForMs: 0 } as const;

let cluster: Cluster;
let client: PgquorumClient;
let keys = 0;

beforeAll(async () => {
  cluster = await startCluster({
    count: 3,
    regions: ['eu', 'eu', 'us'],
    env: patientEnv,
    tuning: { sqlCommitLateMs: 50 },
    collections: { docs: {}, zoned: { consistency: 'one', zones: 2 } },
  });
  client = cluster.client(0, { deadlineMs: 120_000 });
  await Promise.all([cluster.ready(), createPortRole(cluster)]);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const newId = (): string => `k${++keys}`;
const put = (id: string, options: WriteOptions, collection = 'docs') =>
  upsert(client, collection, { id, embedding, metadata: { id } }, options);

/** The metadata of a row on the far node. */
const farRow = async (id: string, table = 'docs', place = far): Promise<unknown> =>
  (await cluster.query<{ metadata: unknown }>(place, `select metadata from ${table} where id = $1`, [id]))[0]
    ?.metadata;

/** The node applies nothing from the change log. */
async function stalled(place = far): Promise<AsyncDisposable> {
  await cluster.caughtUp();
  const replicator = cluster.replicators[place]!;
  await replicator.stop();
  return { [Symbol.asyncDispose]: () => replicator.start().then(() => cluster.ready()) };
}

/** The far node takes no row of the table in any way. */
async function locked(table = 'docs'): Promise<AsyncDisposable> {
  await cluster.caughtUp();
  const session = await cluster.session(far);
  await session.query(`begin; lock ${table} in exclusive mode`);
  return session;
}

describe('a write in two zones is on the far node when it is acknowledged:', () => {
  type Write = (id: string, options: WriteOptions) => Promise<unknown>;
  const metadata = { isNew: true };
  const byGrpc: Write = async (id, { consistency, coordinator, zones }) => {
    using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
    const vectors = [{ id, embedding: { values: embedding }, metadataJson: JSON.stringify(metadata) }];
    await grpc.call('Vectors', 'Upsert', {
      collection: 'docs',
      vectors,
      options: { consistency, coordinator, zones },
    });
  };

  test.each<[string, Write]>([
    ['an upsert', (id, options) => client.vectors.upsert('docs', [{ id, embedding, metadata }], options)],
    ['an upsert by gRPC', byGrpc],
    ['a patch', (id, options) => client.vectors.patch('docs', id, { metadata }, options)],
    ['a delete', (id, options) => client.vectors.delete('docs', id, options)],
    [
      'a patch by filter',
      (id, options) => client.vectors.patchWhere('docs', { filter: { id }, metadata }, options),
    ],
    ['a delete by filter', (id, options) => client.vectors.deleteWhere('docs', { filter: { id } }, options)],
    [
      'an import',
      (id, options) => allOf(client.vectors.import('docs', [{ id, embedding, metadata }], options)),
    ],
  ])('%s', async (_, write) => {
    const plain = newId();
    const zoned = newId();
    for (const id of [plain, zoned]) await put(id, { consistency: 'all' });
    await using _stall = await stalled();
    await write(plain, near);
    await write(zoned, { ...near, zones: 2 });
    expect(await farRow(plain)).toEqual({ id: plain });
    expect(await farRow(zoned)).not.toEqual({ id: zoned });
  });

  test('a write of the command line, by its own option and by that of its collection', async () => {
    const env = { PGQUORUM_URL: cluster.gateways[0]!.url };
    const run = (line: string) => jsonOfCli(line.split(' '), { env });
    await run('collections create shell --dimension 3 --consistency one --copies 3');
    await using _stall = await stalled();
    await run('put shell a --embedding [1,2,3] --copies 1');
    await run('put shell b --embedding [1,2,3] --copies 1 --zones 2');
    await run('put shell c --embedding [1,2,3]');
    expect(await cluster.query(far, 'select id from shell order by id')).toEqual([{ id: 'b' }, { id: 'c' }]);
  });

  test('a job that deletes by filter', async () => {
    await cluster.query(
      0,
      `insert into docs (id, metadata) select 'many' || n, '{"many": 1}' from generate_series(1, 3000) n`,
    );
    await using _stall = await stalled();
    const started = await client.vectors.deleteWhere('docs', { filter: { many: 1 } }, { ...near, zones: 2 });
    await client.jobs.wait(started as Extract<typeof started, { job: unknown }>);
    expect(await cluster.query(far, `select from docs where id ~ '^many'`)).toEqual([]);
  });

  test('a decision about a conflict', async () => {
    const id = newId();
    const sessions = await Promise.all([0, 1].map((place) => cluster.session(place)));
    for (const [at, session] of sessions.entries())
      await session.query(`begin; insert into docs (id, metadata) values ('${id}', '{"by": ${at}}')`);
    for (const session of sessions) await session.query('commit');
    const conflict = await eventually(
      'a conflict',
      async () => (await client.conflicts.list({ key: id, collection: 'docs' })).items[0],
    );
    await using _stall = await stalled();
    await expect(client.conflicts.restore(conflict.id, { zones: 3 })).rejects.toMatchObject(impossible);
    const { acks } = await client.conflicts.restore(conflict.id, { consistency: 'one', copies: 3 });
    expect(acks).toHaveLength(3);
    expect(await farRow(id)).toEqual({ by: 0 });
  });

  test('a repeat of a write that had asked for less', async () => {
    const id = newId();
    await using _stall = await stalled();
    const first = await put(id, { ...near, idempotencyKey: id });
    expect(await farRow(id)).toBeUndefined();
    const second = await put(id, { ...near, idempotencyKey: id, isRetry: true, zones: 2 });
    expect(second.version.text).toBe(first.version.text);
    expect(await farRow(id)).toEqual({ id });
  });

  test('a repeat whose first try has left only a request record, because a trigger has skipped it', async () => {
    const id = newId();
    await cluster.everywhere(`create function skip() returns trigger language plpgsql as $$ begin return null; end $$;
      create trigger skip before update on docs for each row when (new.id = '${id}') execute function skip()`);
    await using _stall = await stalled();
    await put(id, near);
    const keyed = { ...near, idempotencyKey: id };
    await put(id, keyed);
    expect(await farRow(id)).toBeUndefined();
    await put(id, { ...keyed, isRetry: true, zones: 2 });
    expect(await farRow(id)).toEqual({ id });
  });

  test('a write to a collection with that default, unless the write asks for less', async () => {
    const plain = newId();
    const zoned = newId();
    await using _stall = await stalled();
    await put(plain, { zones: 1 }, 'zoned');
    await put(zoned, {}, 'zoned');
    expect([await farRow(plain, 'zoned'), await farRow(zoned, 'zoned')]).toEqual([undefined, { id: zoned }]);
  });
});

test('in a leased collection, a write at one waits for its copies', async () => {
  await client.collections.put('leased', { dimension: 3, shards: 1, writes: 'leased' });
  const { coordinator } = await eventually('a writer', () => put(newId(), { consistency: 'all' }, 'leased'));
  const other = coordinator === 'n3' ? 0 : far;
  const id = newId();
  await using _stall = await stalled(other);
  await put(id, { consistency: 'one', copies: 3 }, 'leased');
  expect(await farRow(id, 'leased', other)).toEqual({ id });
});

test.each(['fail', 'degrade'] as const)(
  'a majority in one zone is not enough with onTimeout=%s, and a repeat gets the acknowledgement',
  async (onTimeout) => {
    const id = newId();
    const options = { ...near, consistency: 'quorum', zones: 2, onTimeout, idempotencyKey: id } as const;
    {
      await using _lock = await locked();
      await expect(
        client.vectors.upsert('docs', [{ id, embedding }], { ...options, ...hasty }),
      ).rejects.toMatchObject({
        ...notMet,
        detail: expect.stringContaining('only 1 of the 2 zones'),
      });
    }
    await client.vectors.upsert('docs', [{ id, embedding }], { ...options, isRetry: true });
    expect(await farRow(id)).toEqual({});
  },
);

test('onTimeout=degrade lowers the level of a write that has its copies', async () => {
  await using _lock = await locked();
  const options = { ...near, ...hasty, consistency: 'all', copies: 2, onTimeout: 'degrade' } as const;
  expect(await put(newId(), options)).toMatchObject({ reached: 'quorum' });
});

test.each([
  ['one phase', 'docs', 'one'],
  ['two phases', 'leased', 'quorum'],
] as const)(
  'a transaction in %s is acknowledged only with its copies',
  async (_, collection, consistency) => {
    const { coordinator } = await put(newId(), { consistency: 'all' }, collection);
    const other = coordinator === 'n3' ? 0 : far;
    const id = newId();
    const operations = [{ op: 'upsert', collection, vectors: [{ id, embedding }] }] as const;
    const options = { consistency, copies: 3, idempotencyKey: id, onTimeout: 'degrade' } as const;
    {
      await using _stall = await stalled(other);
      await expect(
        client.transactions.run(operations, { ...options, ...hasty, timeoutMs: 4000 }),
      ).rejects.toMatchObject({
        ...notMet,
        detail: expect.stringContaining('of the 3 copies'),
      });
    }
    await client.transactions.run(operations, options);
    expect(await farRow(id, collection, other)).toEqual({});
  },
);

test('the repeat of a document waits for the passages that the first request has written and removed', async () => {
  await client.collections.put('texts', { dimension: 2, textSearch: { field: 'text' } });
  const send = (text: string, options: WriteOptions) =>
    client.documents.put('texts', { source: 'a', text }, options);
  const countOnFar = async () => (await cluster.query(far, 'select from texts')).length;
  await expect(send('Apples.', { zones: 3 })).rejects.toMatchObject(impossible);
  for (const [text, passages] of [
    ['Apples.', 1],
    ['', 0],
  ] as const) {
    {
      await using _lock = await locked('texts');
      await send(text, { consistency: 'quorum' });
      await expect(send(text, { ...hasty, timeoutMs: 4000, zones: 2 })).rejects.toMatchObject(notMet);
    }
    await send(text, { zones: 2 });
    expect(await countOnFar()).toBe(passages);
  }
});

describe('in SQL', () => {
  const insertSql = (id: string): string => `insert into docs (id) values ('${id}')`;
  const waiting = 'PQ070';

  test.each([`level => 'one', zones => 2`, 'zones => 2', `level => 'one', copies => 3`])(
    'await_replicas(%s) waits for the far node, and holds up no call that needs less',
    async (parameters) => {
      const id = newId();
      const call = (more: string, timeoutMs = 60_000) =>
        cluster.query(0, `call pgquorum.await_replicas(timeout_ms => ${timeoutMs}, ${more})`);
      let returned: Promise<unknown>;
      {
        await using _stall = await stalled();
        await cluster.query(0, insertSql(id));
        returned = call(parameters);
        await call(`level => 'one', copies => 2`);
        expect(await farRow(id, 'docs', 1)).toEqual({});
        await call(`level => 'quorum'`);
        await expect(call(parameters, 700)).rejects.toMatchObject({ code: waiting });
      }
      await returned;
      expect(await farRow(id)).toEqual({});
    },
  );

  test.each([
    ['its login', { consistency: 'one', zones: 2 }, ''],
    ['a setting', {}, 'set pgquorum.zones = 2;'],
    ['a setting of one transaction', { consistency: 'one' }, 'set local pgquorum.copies = 3;'],
  ])('a session of the port asks by %s', async (_, login, setting) => {
    using wire = await Wire.open(portUrl(cluster, { route: 'nearest', ...login }));
    const plain = await cluster.session(portUrl(cluster, { route: 'nearest' }));
    const id = newId();
    {
      await using _stall = await stalled();
      await wire.query(`${setting} ${insertSql(id)}`).upTo(waiting);
      await plain.query(insertSql(newId()));
      expect(wire.seen).not.toContain('ready I');
    }
    await wire.upTo('ready I');
    expect(await farRow(id)).toEqual({});
  });
});

describe('a demand that the replicas can never meet is refused at once', () => {
  const stored = async (id: string) =>
    (await cluster.everywhere('select from docs where id = $1', [id])).flat();

  test.each([{ copies: 4 }, { zones: 3 }])('by the API: %j', async (demand) => {
    const id = newId();
    const vectors = [{ id, embedding }];
    const calls = [
      () => client.vectors.upsert('docs', vectors, demand),
      () => client.vectors.deleteWhere('docs', { all: true }, demand),
      () => allOf(client.vectors.import('docs', vectors, demand)),
      () => client.transactions.run([{ op: 'upsert', collection: 'docs', vectors }], demand),
      () => client.transaction((transaction) => transaction.upsert('docs', vectors), demand),
      () => client.collections.put('never', { dimension: 3, ...demand }),
      () => client.collections.change('docs', demand),
    ];
    for (const call of calls) await expect(call()).rejects.toMatchObject({ code: 'demand_impossible' });
    using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
    const request = {
      collection: 'docs',
      vectors: [{ id, embedding: { values: embedding } }],
      options: demand,
    };
    expect(await failure(grpc.call('Vectors', 'Upsert', request))).toMatchObject({
      status: 'FAILED_PRECONDITION',
      reason: 'demand_impossible',
    });
    expect(await stored(id)).toEqual([]);
  });

  test.each([
    ['copies', 4, '3 of the 4 copies'],
    ['zones', 3, '2 of the 3 zones'],
  ])('in SQL: %s', async (name, count, shortfall) => {
    const id = newId();
    const refusal = { code: '22023', message: expect.stringContaining(shortfall) };
    await expect(cluster.query(0, `call pgquorum.await_replicas(${name} => ${count})`)).rejects.toMatchObject(
      refusal,
    );
    await expect(cluster.session(portUrl(cluster, { [name]: count }))).rejects.toMatchObject(refusal);
    const session = await cluster.session(portUrl(cluster, { route: 'nearest' }));
    const insertWith = (value: unknown) =>
      session.query(`set pgquorum.${name} = '${String(value)}'; insert into docs (id) values ('${id}')`);
    await expect(insertWith(count)).rejects.toMatchObject(refusal);
    await expect(insertWith('many')).rejects.toMatchObject({ code: '22023' });
    expect(await stored(id)).toEqual([]);
  });

  test('with a replication factor, only the replicas of the shard count', async () => {
    const pairs = { dimension: 3, shards: 1, replicationFactor: 2 };
    await expect(client.collections.put('pairs', { ...pairs, copies: 3 })).rejects.toMatchObject(impossible);
    await client.collections.put('pairs', { ...pairs, consistency: 'one', zones: 2 });
    await expect(put(newId(), { copies: 3 }, 'pairs')).rejects.toMatchObject(impossible);
    await expect(client.collections.change('pairs', { replicationFactor: 1 })).rejects.toMatchObject(
      impossible,
    );
    const refusal = { code: '22023', message: expect.stringContaining('a shard of collection pairs') };
    await eventually('the far node knows its shard', async () => {
      await expect(cluster.query(far, 'call pgquorum.await_replicas(copies => 3)')).rejects.toMatchObject(
        refusal,
      );
      return true;
    });
    const session = await cluster.session(portUrl(cluster, { route: 'nearest', copies: 3 }));
    await session.query('set pgquorum.scope = node');
    await cluster.create('singles', { replicationFactor: 1 });
    await expect(session.query('delete from singles')).rejects.toMatchObject({ code: '22023' });
  });

  test('a commit of the port that turns out to be impossible ends its session, and no other', async () => {
    const session = await cluster.session(portUrl(cluster, { route: 'nearest', copies: 3 }));
    const other = await cluster.session(portUrl(cluster, { route: 'nearest' }));
    // The port cannot know what a prepared transaction has written, so it waits for all shards of the node.
    await session.query(`begin; insert into docs (id) values ('prepared'); prepare transaction 'demands'`);
    await expect(session.query(`commit prepared 'demands'`)).rejects.toMatchObject({ code: '08007' });
    await other.query(`insert into docs (id) values ('${newId()}')`);
  });
});

test('while a shard moves, each write is in two zones, and health reports a move that leaves only one', async () => {
  const replicasNow = async () => (await cluster.map('pairs'))[0]!.replicas;
  const move = async (from: string, to: string) =>
    client.jobs.wait(await client.cluster.moveShard('pairs', 0, { from, to }));
  const [from, to] = (await replicasNow()).includes('n1') ? ['n1', 'n2'] : ['n2', 'n1'];
  const end = new AbortController();
  const moving = move(from, to).finally(() => end.abort());
  do {
    const id = newId();
    await put(id, {}, 'pairs');
    expect(await farRow(id, 'pairs')).toEqual({ id });
  } while (!end.signal.aborted);
  await moving;

  await move('n3', from);
  await followAdvice(
    cluster.gateway,
    { code: 'demand_impossible', collection: 'pairs' },
    async ({ says }) => {
      await expect(put(newId(), {}, 'pairs')).rejects.toMatchObject(impossible);
      says(/lower its copies and its zones/);
      await client.collections.change('pairs', { zones: 1 });
    },
  );
  await put(newId(), {}, 'pairs');
});
