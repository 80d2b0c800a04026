/** Runs one statement on all nodes. For cases in which something blocks it, see test/collections/ddl.slow.test.ts. */
import type { INestApplicationContext } from '@nestjs/common';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import type { JobView } from '#core/jobs/job.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { startServers, type Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { settingsFor, startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const places = [0, 1, 2];
let servers: Servers;
let gateway: TestGateway;
let replicator: INestApplicationContext | null = null;

const replicate = async (): Promise<void> => {
  replicator = await startReplicator(
    settingsFor(servers.nodes, 'ddl', { PGQUORUM_HEARTBEAT_INTERVAL_MS: '100' }),
    createLogger({ app: 'test', level: 'silent' }),
  );
};
const stopReplicator = async (): Promise<void> => {
  await replicator?.close();
  replicator = null;
};

beforeAll(async () => {
  servers = await startServers({ count: 3 });
  gateway = await startGateway({ nodes: servers.nodes, cluster: 'ddl' });
  await replicate();
});

afterAll(async () => {
  await stopReplicator();
  await gateway[Symbol.asyncDispose]();
  await servers[Symbol.asyncDispose]();
});

const everywhere = <R extends pg.QueryResultRow>(text: string): Promise<R[][]> =>
  Promise.all(places.map((place) => gateway.sql<R>(place, text)));

async function create(name: string): Promise<void> {
  const body = { dimension: 3 };
  expect((await gateway.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
}

const ask = (name: string, statement: unknown) =>
  gateway.send('POST', `/v1/collections/${name}/ddl`, { body: { statement } });

async function start(name: string, statement: string): Promise<string> {
  const answer = await ask(name, statement);
  expect(answer).toMatchObject({ status: 202 });
  return (answer.body as { job: { id: string } }).job.id;
}

const job = async (id: string): Promise<JobView> =>
  (await gateway.send('GET', `/v1/jobs/${id}`)).body as JobView;

const ends = (id: string): Promise<JobView> =>
  eventually('the job has ended', async () => {
    const found = await job(id);
    return ['done', 'failed', 'cancelled'].includes(found.state) ? found : null;
  });

async function run(name: string, statement: string): Promise<JobView> {
  const ended = await ends(await start(name, statement));
  if (ended.state !== 'done') throw new Error(JSON.stringify(ended));
  return ended;
}

/** Names and types of the columns on each node. */
const columns = async (name: string): Promise<string[]> =>
  (
    await everywhere<{ all: string }>(
      `select string_agg(attname || ' ' || format_type(atttypid, atttypmod), ', ' order by attname) as all
        from pg_attribute where attrelid = 'public.${name}'::regclass and attnum > 0 and not attisdropped`,
    )
  ).map(([row]) => row!.all);

/** Waits until rows and versions are the same on all nodes, and no change is parked or a dead letter. */
async function settles(name: string): Promise<Record<string, unknown>[]> {
  const state = async (place: number): Promise<string> =>
    JSON.stringify([
      await gateway.sql(place, `select to_jsonb(t) from ${name} t order by id`),
      await gateway.sql(
        place,
        `select id, hlc, origin, counter, deleted from pgquorum.version_${name} order by id`,
      ),
    ]);
  await eventually(
    `${name} is the same everywhere`,
    async () => {
      for (const table of ['pause', 'parked'])
        if ((await everywhere(`select from pgquorum.${table}`)).some((rows) => rows.length > 0)) return false;
      return new Set(await Promise.all(places.map(state))).size === 1;
    },
    { everyMs: 100 },
  );
  expect(await everywhere('select key, message from pgquorum.dead_letter')).toEqual([[], [], []]);
  return gateway.sql(0, `select * from ${name} order by id`);
}

test('statements that break keys, versions or the sameness of nodes are refused before anything runs', async () => {
  await create('docs');
  const before = await columns('docs');
  for (const [statement, why] of [
    ['alter table others add a text', 'public.docs'],
    ['alter table pg_catalog.docs add a text', 'public.docs'],
    ['alter table docs rename id to key', 'in the key'],
    ['alter table docs alter id type varchar(100)', 'in the key'],
    ['alter table docs drop id', 'in the key'],
    ['alter table docs drop embedding', 'embedding'],
    ['alter table docs alter embedding type vector(4)', 'embedding'],
    ['alter table docs rename metadata to data', 'metadata'],
    ['alter table docs drop constraint docs_pkey', 'docs_pkey'],
    ['alter table docs add n serial', 'constant'],
    ['alter table docs add n int generated by default as identity', 'identity'],
    ['alter table docs add n uuid default gen_random_uuid()', 'constant'],
    // The error must not contain data that an expression has read.
    [`alter table docs add n int default (('read ' || current_user)::int)`, 'refused (SQLSTATE 22P02)'],
    ['alter table docs add n int unique', 'unique'],
    ['alter table docs add n int not null', 'default'],
    ['alter table docs add n int references docs2 (id)', 'docs2'],
    ['alter table docs add n no_such_type', 'no_such_type'],
    ['alter table docs drop nothing', 'nothing'],
    ['create index by_nothing on docs (nothing)', 'nothing'],
    ['drop index docs_pkey', 'constraint'],
    ['drop index nothing', 'nothing'],
    ['drop table docs', 'alter table'],
    ['alter table docs add a text; drop table docs', 'one statement'],
  ])
    expect({ statement, answer: await ask('docs', statement) }).toMatchObject({
      statement,
      answer: { status: 400, body: { code: 'ddl_refused', detail: expect.stringContaining(why!) } },
    });
  expect((await ask('nothing', 'alter table nothing add a text')).body).toMatchObject({
    code: 'collection_not_found',
  });
  expect((await ask('docs', 1)).body).toMatchObject({ code: 'invalid_request' });
  expect(await columns('docs')).toEqual(before);
  expect(await gateway.sql(0, 'select from pgquorum.reconciled where statements > 0')).toEqual([]);
});

test('writes at every level continue after column types change, with or without a rewrite of the rows', async () => {
  await create('retyped');
  await run('retyped', `alter table retyped add n integer default 1, add t varchar(20) default 'short'`);
  const write = async (level: string) => {
    const body = { vectors: [{ id: level, embedding: [1, 2, 3] }] };
    const path = `/v1/collections/retyped/vectors?consistency=${level}`;
    expect(await gateway.send('POST', path, { body })).toMatchObject({ status: 200 });
  };
  const levels = ['quorum', 'all'];
  for (const level of levels) await write(level);
  for (const statement of [
    'alter table retyped alter n type bigint',
    'alter table retyped alter t type text',
  ]) {
    await run('retyped', statement);
    for (const level of levels) await write(level);
  }
});

test('a statement that rows refuse stands nowhere, and says on which nodes without showing the rows', async () => {
  await create('texts');
  await run('texts', 'alter table texts add n text');
  await gateway.sql(0, `insert into texts (id, n) values ('a', 'a secret')`);
  await settles('texts');
  const ended = await ends(await start('texts', 'alter table texts alter n type integer using n::integer'));
  expect(ended).toMatchObject({
    state: 'failed',
    error: {
      code: 'ddl_failed',
      detail: expect.stringMatching(
        /^n1: existing rows do not allow the statement \(SQLSTATE 22P02\); n2: .*; n3: /,
      ),
    },
  });
  expect(JSON.stringify(ended.error)).not.toContain('secret');
  for (const found of await columns('texts')) expect(found).toContain('n text');
});

test('gRPC has the same verb', async () => {
  await create('rpc');
  using client = new GrpcClient(gateway.gateway.grpcPort);
  const started = await client.call('Collections', 'Ddl', {
    name: 'rpc',
    statement: 'alter table rpc add n integer',
  });
  expect(started).toMatchObject({ kind: 'ddl' });
  expect((await ends(started['id'] as string)).state).toBe('done');
  await expect(
    client.call('Collections', 'Ddl', { name: 'rpc', statement: 'drop table rpc' }),
  ).rejects.toThrow('alter table');
});
