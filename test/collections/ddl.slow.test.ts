/** DDL statements for all nodes while users write, and with locks, slow nodes or job runners that have died. */
import type { INestApplicationContext } from '@nestjs/common';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { alterOnAll } from '#core/schema/ddl/alter.pg.ts';
import { withNodes } from '#core/schema/ddl/nodes.pg.ts';
import type { JobNode, JobView } from '#core/jobs/job.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { startServers, type Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { directJob } from '../support/direct-job.ts';
import { settingsFor, startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { whileWriting } from './ddl/users.ts';
import { decideOn } from '#core/cluster/control/store.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { reconcileCollection } from '#core/schema/create/reconcile-collection.pg.ts';
import { collectionNamed } from '#core/cluster/topology/topology.ts';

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

test('columns are added, filled, retyped, renamed and dropped while users write, and all nodes agree', async () => {
  await create('busy');
  const steps: readonly (readonly [string, string])[] = [
    ['alter table busy add n integer not null default 7', 'n integer'],
    ['alter table busy alter n type bigint', 'n bigint'],
    ['alter table busy rename n to m', 'm bigint'],
    ['alter table busy add lang text, alter m set default 8', 'lang text'],
  ];
  await whileWriting(servers.nodes, 'busy', async () => {
    for (const [statement, column] of steps) {
      const ended = await run('busy', statement);
      expect(ended).toMatchObject({
        progress: { done: 3, total: 3, unit: 'nodes' },
        result: { collection: 'busy', statement, nodes: ['n1', 'n2', 'n3'] },
      });
      for (const found of await columns('busy')) expect(found).toContain(column);
    }
    await gateway.sql(1, `insert into busy (id, lang) values ('kept', 'en')`);
  });
  const rows = await settles('busy');
  expect(rows.find(({ id }) => id === 'kept')).toMatchObject({ lang: 'en', m: '8' });
  await whileWriting(servers.nodes, 'busy', () => run('busy', 'alter table busy drop lang, drop m'));
  for (const row of await settles('busy'))
    expect(Object.keys(row).toSorted()).toEqual(['embedding', 'id', 'metadata']);
  expect(
    await everywhere("select statements as n from pgquorum.reconciled where collection = 'busy'"),
  ).toEqual([[{ n: 5 }], [{ n: 5 }], [{ n: 5 }]]);
});

test('a table that is locked on one node is altered on no node until it is free; cancel changes nothing', async () => {
  await create('held');
  const holder = new pg.Client(servers.nodes[2]!.url);
  await holder.connect();
  await holder.query('begin; lock table held in access share mode');
  const cancelled = await start('held', 'alter table held add never text');
  await eventually('it runs', async () => (await job(cancelled)).state === 'running');
  expect((await gateway.send('DELETE', `/v1/jobs/${cancelled}`)).status).toBe(202);
  expect((await ends(cancelled)).state).toBe('cancelled');
  const id = await start('held', 'alter table held add n integer');
  await eventually('it waits for the lock', async () => {
    const waits = await gateway.sql(
      2,
      `select from pg_stat_activity where application_name = 'pgquorum ddl' and wait_event_type = 'Lock'`,
    );
    return waits.length > 0;
  });
  // The job blocks other users only for the duration of one attempt to get the lock.
  await gateway.sql(0, `insert into held (id) values ('meanwhile')`);
  expect((await columns('held')).some((found) => found.includes('n integer'))).toBe(false);
  await holder.query('rollback');
  await holder.end();
  expect((await ends(id)).state).toBe('done');
  expect(new Set(await columns('held'))).toEqual(
    new Set(['embedding vector(3), id text, metadata jsonb, n integer']),
  );
});

test('indexes are created and dropped on every node, built again if interrupted, removed if refused', async () => {
  await create('indexed');
  await run('indexed', 'alter table indexed add n integer');
  await gateway.sql(0, `insert into indexed (id, n) select 'k' || i, i % 2 from generate_series(1, 4) i`);
  await settles('indexed');
  const indexes = () =>
    everywhere<{ indexrelid: string }>(
      `select indexrelid::regclass::text, indisvalid from pg_index where indrelid = 'indexed'::regclass
        and not indisprimary order by 1`,
    );
  const both = (name: string) => places.map(() => [{ indexrelid: name, indisvalid: true }]);
  await whileWriting(servers.nodes, 'indexed', () => run('indexed', 'create index by_n on indexed (n)'));
  expect(await indexes()).toEqual(both('by_n'));
  await run('indexed', 'create index if not exists by_n on indexed (n)');
  expect(await ends(await start('indexed', 'create index by_n on indexed (n)'))).toMatchObject({
    state: 'failed',
    error: { code: 'ddl_failed', detail: 'n1 already has an index by_n' },
  });
  const refused = await ends(await start('indexed', 'create unique index once on indexed (n)'));
  expect(refused.error).toEqual({
    code: 'ddl_failed',
    detail: 'n1: existing rows do not allow the statement (SQLSTATE 23505)',
  });
  expect(await indexes()).toEqual(both('by_n'));
  await run('indexed', 'drop index by_n');
  expect(await indexes()).toEqual([[], [], []]);
  // Simulates a job runner that was killed while it built the index.
  await stopReplicator();
  const id = await start('indexed', 'create index again on indexed (n)');
  for (const place of places)
    await gateway.sql(place, `update pgquorum.job set checkpoint = '{"begun": ["n1", "n2"]}' where id = $1`, [
      id,
    ]);
  await gateway.sql(0, 'create index again on indexed (n)');
  await gateway.sql(1, 'create unique index concurrently again on indexed (n)').catch((cause: unknown) => {
    expect((cause as { code: string }).code).toBe('23505');
  });
  await replicate();
  expect((await ends(id)).state).toBe('done');
  expect(await indexes()).toEqual(both('again'));
});

test('a node that is done waits in its transaction longer than its server allows idle sessions', async () => {
  await create('uneven');
  for (const place of places)
    await gateway.sql(
      place,
      `create function slowly(jsonb) returns text immutable language sql return case
        when pg_sleep(${place === 1 ? 6 : 0}) is null then '' else $1 ->> 'lang' end`,
    );
  await gateway.sql(0, `insert into uneven (id, metadata) values ('a', '{"lang": "en"}')`);
  await settles('uneven');
  const nodes = servers.nodes.map((address, place) => ({ ...address, number: place + 1, address }));
  const { signal } = new AbortController();
  await withNodes(nodes as unknown as JobNode[], signal, async (place) => {
    // On a busy machine this process may stall for a second. That must not count as frozen.
    for (const { client } of place.open) await client.query(`set idle_in_transaction_session_timeout = '4s'`);
    const statement = 'alter table uneven add lang text generated always as (slowly(metadata)) stored';
    await alterOnAll(place, {
      job: directJob({ collection: 'uneven', statement }),
      collection: 'uneven',
      nodes: nodes as unknown as JobNode[],
      statement,
      table: 'public.uneven',
      additive: true,
      awakeEveryMs: 100,
    });
  });
  expect(await everywhere('select lang from uneven')).toEqual(places.map(() => [{ lang: 'en' }]));
});

test('a statement that was committed on one node only is finished on the others by the next runner', async () => {
  await create('half');
  await stopReplicator();
  const id = await start('half', 'alter table half add n integer default 3');
  // Simulates a job runner that died after it had committed on n1 only.
  const statement = { job: id, sql: 'alter table public.half add n integer default 3' };
  const addresses = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  const topology = await decideOn(addresses, { kind: 'alter-table', name: 'half', revision: 1, statement });
  await withConnection(addresses[0]!, { application: 'a runner' }, (client) =>
    reconcileCollection(client, collectionNamed(topology, 'half'), { node: 'n1', when: 'late' }),
  );
  await gateway.sql(0, `insert into half (id, n) values ('a', 4)`);
  await gateway.sql(1, `insert into half (id) values ('b')`);
  await replicate();
  expect((await ends(id)).state).toBe('done');
  expect(await settles('half')).toMatchObject([
    { id: 'a', n: 4 },
    { id: 'b', n: 3 },
  ]);
});

test('a table is altered while a node is down, and the node follows in the same order when it is back', async () => {
  await create('down');
  await gateway.sql(2, `insert into down (id) values ('before')`);
  await settles('down');
  await servers.nodes[2]!.kill9();
  await run('down', 'alter table down add n integer default 1');
  await run('down', 'alter table down alter n set default 2');
  await gateway.sql(0, `insert into down (id) values ('meanwhile')`);
  const id = await start('down', 'create index down_by_n on down (n)');
  const waiting = await eventually('it waits', async () => (await job(id)).error);
  expect(waiting).toMatchObject({ code: 'not_ready', detail: expect.stringContaining('n3') });
  const index = `select from pg_indexes where indexname = 'down_by_n'`;
  expect(await gateway.sql(0, index)).toHaveLength(1);
  await servers.nodes[2]!.start();
  expect((await ends(id)).state).toBe('done');
  expect(await gateway.sql(2, index)).toHaveLength(1);
  await gateway.sql(2, `insert into down (id) values ('since')`);
  expect(await settles('down')).toMatchObject([
    { id: 'before', n: 1 },
    { id: 'meanwhile', n: 2 },
    { id: 'since', n: 2 },
  ]);
});
