/** Counters that users' triggers change while a gateway writes. The test decides when the change log runs. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

let cluster: Cluster;
const gateways: Cluster['gateway'][] = [];

beforeAll(async () => {
  const collections = { tallies: { conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } } } as const;
  cluster = await startCluster({ count: 2, collections, originPrivileges: true, started: 'nodes' });
  await cluster.everywhere(`create table stats (id int primary key, docs int not null, edits int not null);
    create table docs (id text primary key, embedding vector(1), metadata jsonb, edits int not null default 0,
      body text, parent text references docs);
    create function count_doc() returns trigger language plpgsql as $$ begin
      update public.stats set docs = docs + case tg_op when 'INSERT' then 1 else -1 end; return null; end $$;
    create constraint trigger count_doc after insert or delete on docs initially deferred
      for each row execute function count_doc();
    create function count_edit() returns trigger language plpgsql as $$ begin
      update public.stats set edits = edits + 1; new.edits := new.edits + 1; return new; end $$;
    create trigger count_edit before update of embedding, metadata on docs for each row execute function count_edit()`);
  cluster.edges.startAll();
  await attachAll(cluster, 'stats', { table: 'public.stats', conflicts: { counters: ['docs', 'edits'] } });
  await attachAll(cluster, 'docs', {
    table: 'public.docs',
    metadata: 'metadata',
    conflicts: { counters: ['edits'] },
  });
  await cluster.query(0, 'insert into stats values (1, 0, 0)');
  await cluster.edges.applied();
  await cluster.edges.stop();
  for (const { address } of cluster.numbered)
    gateways.push(await cluster.startGateway({ PGQUORUM_ZONE: address.zone }));
});
afterAll(() => cluster[Symbol.asyncDispose]());

async function send(place: number, ids: string[], headers = {}, level = 'one'): Promise<object[]> {
  const body = { vectors: ids.map((id) => ({ id, embedding: [1] })) };
  const path = `/v1/collections/docs/vectors?consistency=${level}&timeoutMs=120000`;
  const answer = await gateways[place]!.send('POST', path, { body, headers });
  return (answer.body as { results?: object[] }).results ?? [{ error: answer.body }];
}

async function upsert(place: number, ids: string[], headers = {}, level = 'one'): Promise<void> {
  expect(await send(place, ids, headers, level)).toMatchObject(
    ids.map(() => ({ coordinator: `n${place + 1}` })),
  );
}

/** Lets the nodes exchange their changes, and checks the counters on each. */
async function expectCounts(docs: number, edits: number): Promise<void> {
  cluster.edges.startAll();
  await cluster.edges.applied();
  await cluster.converged('stats');
  await cluster.converged('docs');
  await cluster.edges.stop();
  const sql = 'select docs, edits, (select sum(edits)::int from docs) as "editsOfRows" from stats';
  expect(await cluster.query(0, sql)).toEqual([{ docs, edits, editsOfRows: edits }]);
}

test('increments of triggers add up, in another table and in the written row', async () => {
  await upsert(0, ['a']);
  await upsert(1, ['b']);
  await expectCounts(2, 0);
  await upsert(0, ['a']);
  await upsert(1, ['a']);
  await expectCounts(2, 2);
  expect(await cluster.query(0, `select from pgquorum.conflict where collection = 'stats'`)).toEqual([]);
});

const keyed = (key: string, isRetry: boolean) => ({
  'idempotency-key': key,
  'idempotency-retry': String(isRetry),
});

test('increments of triggers count once if a repeat in another zone is not marked as one', async () => {
  const headers = { 'idempotency-key': 'twice' };
  await upsert(0, ['a', 'c'], headers);
  expect(await send(1, ['a', 'c'], headers)).toMatchObject([{ coordinator: 'n1' }, { coordinator: 'n1' }]);
  await expectCounts(3, 3);
});

test('a first try that arrives after its repeat does not count', async () => {
  await upsert(1, ['d'], keyed('late', true));
  expect(await send(0, ['d'], keyed('late', false))).toMatchObject([
    { error: { code: 'write_outcome_unknown' } },
  ]);
  expect(await cluster.everywhere(`select id from docs where id = 'd'`)).toEqual([[], [{ id: 'd' }]]);
});

test('a repeat counts only after every node has ruled out an earlier try', async () => {
  await cluster.query(0, `update pgquorum.node set started = 'epoch'`);
  const results = await send(1, ['e'], keyed('silent', true));
  await cluster.query(0, 'update pgquorum.node set started = pg_postmaster_start_time()');
  expect(results).toMatchObject([{ error: { code: 'write_outcome_unknown' } }]);
  await eventually(
    'the repeat is written',
    async () => 'version' in (await send(1, ['e'], keyed('silent', true)))[0]!,
  );
  await expectCounts(5, 3);
});

test('increments of triggers count once if a coordinator has missed a later timestamp', async () => {
  await cluster.query(
    1,
    `select set_config('pgquorum.least_hlc', (pgquorum.now_hlc() + (50000::bigint << 16))::text, true);
      update docs set body = 'from a clock that is ahead' where id = 'e'`,
  );
  const { status } = await gateways[0]!.send('DELETE', '/v1/collections/docs/vectors/e?consistency=all');
  expect(status).toBe(200);
  await expectCounts(4, 3);
});

test.each([
  ['stays', 'false', 4],
  ['loses', `id = 'patched'`, 5],
])('increments of triggers count once for an outvoted patch that %s', async (name, replaced, edits) => {
  if (name === 'stays') await upsert(0, ['patched'], {}, 'all');
  await using user = await cluster.session(0);
  await user.query(`begin; select from docs where id = 'patched' for update`);
  const path = '/v1/collections/docs/vectors/patched?consistency=all&coordinator=nearest&timeoutMs=30000';
  const patch = (isRetry: boolean) =>
    gateways[0]!.send('PATCH', path, { body: { metadata: { name } }, headers: keyed(name, isRetry) });
  const patched = patch(false);
  const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'`;
  await eventually('the patch waits', async () => (await cluster.query(0, waiting)).length > 0);
  const untilMs = Date.now() + edits * 600_000;
  await cluster.query(
    1,
    `insert into pgquorum.patch_reservation (collection, key, writer, leads, until_ms, seen)
        values ('docs', 'patched', 2, false, ${untilMs}, '{}');
      select set_config('pgquorum.least_hlc', (${untilMs - 1} << 16)::text, true);
      update docs set body = 'of the other writer' where ${replaced}`,
  );
  await user.query('rollback');

  const refusals = [
    { body: { code: 'write_outcome_unknown', detail: expect.stringContaining('a trigger would count') } },
    { body: { code: 'write_not_repeatable' } },
  ];
  expect([await patched, await patch(true)]).toMatchObject(
    name === 'stays' ? [{ status: 200 }, { status: 200 }] : refusals,
  );
  await expectCounts(5, edits);
  expect(await cluster.query(1, `select metadata from docs where id = 'patched'`)).toEqual([
    { metadata: { name: 'stays' } },
  ]);
});

test('a transaction that counts first stores its attempt, so that a repeat elsewhere waits for it', async () => {
  const operations = [{ op: 'upsert', collection: 'docs', vectors: [{ id: 'f', embedding: [1] }] }];
  const request = { body: { operations }, headers: { 'idempotency-key': 'run' } };
  cluster.edges.startAll();
  for (const gateway of gateways)
    expect(await gateway.send('POST', '/v1/transactions/run', request)).toMatchObject({ status: 200 });
  expect(await cluster.query(1, `select from pgquorum.request_record where kind = 'attempt'`)).toHaveLength(
    1,
  );
  await expectCounts(6, 5);
});

test('a repeated batch deletes rows that refer to each other', async () => {
  await upsert(0, ['g', 'h'], {}, 'all');
  await cluster.query(0, `update docs set parent = 'g' where id = 'h'`);
  const request = { body: { ids: ['g', 'h'] }, headers: keyed('family', true) };
  expect(await gateways[0]!.send('POST', '/v1/collections/docs/vectors/delete', request)).toMatchObject({
    status: 200,
  });
  await expectCounts(6, 5);
});

test('a trigger changes a CRDT field once for a request', async () => {
  await cluster.query(0, `insert into tallies (id) values ('all')`);
  await expectCounts(6, 5);
  await cluster.everywhere(`create function tally() returns trigger language plpgsql as $$ begin
      perform pgquorum.counter_add('tallies', 'all', 'n', 1); return null; end $$;
    create trigger tally after insert on tallies for each row execute function tally()`);
  const request = {
    body: { vectors: [{ id: 'new', embedding: null }] },
    headers: { 'idempotency-key': 'field' },
  };
  for (const gateway of gateways)
    await gateway.send('POST', '/v1/collections/tallies/vectors?consistency=one', request);
  await expectCounts(6, 5);
  expect(await cluster.query(1, `select pgquorum.crdt_get('tallies', 'all') -> 'n' as n`)).toEqual([
    { n: 1 },
  ]);
});

test('a gateway delivers more than 32 MiB of rows that merge in a table with a trigger', async () => {
  const ids = ['a', 'b', 'c', 'd'];
  await cluster.everywhere(`create function pass() returns trigger language plpgsql as 'begin return new; end';
    create trigger pass before update on docs for each row execute function pass();
    alter table docs enable always trigger pass`);
  await cluster.query(1, 'update docs set edits = edits + 10 where id = any ($1)', [ids]);
  await cluster.query(0, `update docs set body = repeat('x', 12000000) where id = any ($1)`, [ids]);
  await upsert(0, ids, {}, 'all');
  expect(await cluster.query(1, 'select sum(edits)::int from docs')).toEqual([{ sum: 49 }]);
});

test('an outvoted patch is not applied again because a later write has lost', async () => {
  await upsert(0, ['undone'], {}, 'all');
  const send = (level: string) =>
    gateways[0]!.send(
      'PATCH',
      `/v1/collections/docs/vectors/undone?consistency=${level}&coordinator=nearest`,
      {
        body: { metadata: { name: 'patch' } },
        headers: { 'idempotency-key': 'undone' },
      },
    );
  const exchange = async (): Promise<void> => {
    cluster.edges.startAll();
    await cluster.converged('docs');
    await cluster.edges.stop();
  };
  await send('one');
  await exchange();
  await cluster.query(
    1,
    `insert into pgquorum.patch_reservation (collection, key, writer, leads, until_ms, seen)
      values ('docs', 'undone', 2, false, ${Date.now() + 3_600_000}, '{}')`,
  );
  await cluster.everywhere(`update docs set metadata = '{"name": "later"}' where id = 'undone'`);
  await exchange();

  expect(await send('all')).toMatchObject({ body: { code: 'write_outcome_unknown' } });
});
