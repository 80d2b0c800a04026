/**
 * Clashes: two nodes accept the same unique value, or one inserts a child row while another deletes its parent. The
 * programs run as in production.
 */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { Clash } from '#core/replication/apply/parking/clash.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually, longWait } from '#testing/wait.ts';
import {
  pythonClientsProblem,
  runClients,
  type Step,
} from '../features/attach/foreign-clients/python-clients.ts';
import { restoreProblem } from '../features/attach/schema-dump.ts';
import { runCli } from '../cli/run.ts';
import type { Cluster } from '../harness/cluster.ts';
import { followAdvice, untilProblem } from '../health/health-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { metricIn } from '../support/metric-lines.ts';
import {
  appUrl,
  asApp,
  atOnce,
  healthSays,
  rowsConverged,
  schemasConverged,
  startApplication,
} from './application.ts';

const problem = await pythonClientsProblem();
if (problem !== undefined) process.stderr.write(`skipped: LangChain (${problem})\n`);
const broker = await kafkaAvailable();
if (broker.kind === 'unavailable') process.stderr.write(`skipped: through Kafka (${broker.reason})\n`);

let cluster: Cluster;
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-clashes-'));

beforeAll(async () => {
  cluster = await startApplication({ spare: 1, env: { PGQUORUM_BACKUP_TARGET: folder } });
  await asApp(
    cluster,
    0,
    `create table person (id int primary key, email text not null unique);
     create table purchase (id int primary key, person int not null references person, total int not null default 0);
     create table line (purchase int references purchase on delete cascade, n int, primary key (purchase, n));
     create table review (id int primary key, author int references person on delete set null);
     create table tag (id int primary key, name text unique);
     create table tagged (id int primary key, tag int references tag, post int, unique (tag, post))`,
  );
  await schemasConverged(cluster);
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const send = (method: string, path: string, body?: object) => cluster.gateway.send(method, path, { body });
const metric = async (name: string): Promise<number | null> =>
  metricIn((await send('GET', '/metrics')).body as string, name, { node: 'n1' });
const lines = async (sql: string): Promise<string[]> =>
  (await asApp<{ line: string }>(cluster, 2, `select t::text as line from (${sql}) t order by 1`)).map(
    ({ line }) => line,
  );
const cli = (line: string) =>
  runCli(line.split(' '), {
    env: { PGQUORUM_URL: `http://127.0.0.1:${cluster.gateway.gateway.httpPort}` },
  });

const kept = (node: number, of = cluster) =>
  of.query<{ id: string; collection: string; key: string }>(
    node,
    `select id, collection, key, loser_row as row from pgquorum.conflict where state = 'open' and kind = 'clash'
     order by collection, key`,
  );

test('one call deletes the other person everywhere, and keeps it with its rows as open conflicts', async () => {
  const signUp = (id: number): string =>
    `insert into person values (${id}, 'ann@example.com'); insert into purchase values (${id}0, ${id});
     insert into line values (${id}0, 1); insert into review values (${id}00, ${id})`;
  await atOnce(cluster, signUp(1), signUp(2));
  const { gateway } = cluster;
  await followAdvice(
    gateway,
    { code: 'unique_clash', collection: 'person' },
    async ({ what, says, call }) => {
      expect(what).toBe(
        'collection person: the rows 1 and 2 have the same value in the unique index person_email_key',
      );
      const id = says(/clashes show (\w+)/);
      expect((await cli('clashes')).stdout).toMatch(new RegExp(`${id} +person +person_email_key +1 and 2`));
      expect((await cli(`clashes show ${id}`)).stdout).toMatch(/row 1 on n1.*ann@[^]*row 2 on n2.*ann@/);
      await eventually('the metric counts it', async () => (await metric('pgquorum_unique_clashes')) === 1);
      expect((await send('POST', `/v1/clashes/${id}/resolve`, { keep: '3' })).status).toBe(400);
      expect((await call(/--keep 1$/)).body).toMatchObject({
        deleted: '2',
        node: 'n2',
        conflicts: 4,
        moved: 0,
      });
      // The other nodes may still report the clash, but it must not be resolved a second time.
      expect((await send('POST', `/v1/clashes/${id}/resolve`, { keep: '2' })).body).toMatchObject({
        code: 'clash_not_found',
      });
    },
  );
  await rowsConverged(cluster);
  expect(await lines('table person')).toEqual(['(1,ann@example.com)']);
  expect(await lines('table line')).toEqual(['(10,1)']);
  expect(await lines('table review')).toEqual(['(100,1)', '(200,)']);
  // The conflict records that keep the removed rows must survive later writes of their keys, even a write that
  // supersedes another conflict.
  await atOnce(
    cluster,
    'update review set author = null where id = 100',
    'update review set author = 1 where id = 100',
  );
  await rowsConverged(cluster);
  await asApp(cluster, 0, 'update review set author = 1');
  await rowsConverged(cluster);
  for (const node of cluster.places)
    expect(await kept(node)).toMatchObject([
      { collection: 'line', row: { purchase: '20', n: '1' } },
      { collection: 'person', row: { id: '2', email: 'ann@example.com' } },
      { collection: 'purchase', row: { id: '20', person: '2' } },
      { collection: 'review', row: { id: '200', author: '2' } },
    ]);

  await asApp(cluster, 0, `update person set email = 'ann@example.org'`);
  await rowsConverged(cluster);
  const [line, person, purchase] = await kept(0);
  for (const { id } of [person!, purchase!, line!]) {
    const restored = await send('POST', `/v1/conflicts/${id}/restore?consistency=all`, {});
    expect(restored).toMatchObject({ status: 200 });
  }
  expect(await lines('table line')).toEqual(['(10,1)', '(20,1)']);
});

test('a rule merges the rows of three nodes once, and says why if it cannot', async () => {
  expect(await cli('collections change tag --clashes merge')).toMatchObject({ code: 0 });
  const tag = (id: number, name: string, post: number): string =>
    `insert into tag values (${id}, '${name}'); insert into tagged values (${id}, ${id}, ${post});`;
  await atOnce(
    cluster,
    tag(1, 'red', 1) + tag(4, 'blue', 7),
    tag(2, 'red', 2) + tag(5, 'blue', 7),
    tag(3, 'red', 3),
  );
  await healthSays(cluster, /rows 4 and 5 .*the rule of the collection has failed: .*tagged_tag_post_key/);
  const [{ id }] = (await cluster.call<{ items: Clash[] }>('GET', '/v1/clashes?collection=tag')).items.filter(
    ({ keys }) => keys.includes('4'),
  ) as [Clash];
  expect((await send('POST', `/v1/clashes/${id}/resolve`, { keep: '5', merge: true })).body).toMatchObject({
    code: 'not_resolvable',
  });
  // A clash also ends when the application gives one of the rows another value.
  await asApp(cluster, 1, `update tag set name = 'navy' where id = 5`);
  await rowsConverged(cluster);
  expect(await lines('table tag')).toEqual(['(1,red)', '(4,blue)', '(5,navy)']);
  expect(await lines('select post, tag from tagged')).toEqual(['(1,1)', '(2,1)', '(3,1)', '(7,4)', '(7,5)']);
  for (const node of cluster.places)
    expect((await kept(node)).flatMap(({ collection, key }) => (collection === 'tag' ? key : []))).toEqual([
      '2',
      '3',
    ]);
});

(problem === undefined ? test : test.skip)(
  "LangChain's store, opened on two nodes at once, has both documents on all nodes after a merge",
  async () => {
    const { replicator, gateway } = cluster;
    await runClients(['named_store', 'add', appUrl(cluster, 0), 'first', 'creates the tables']);
    await schemasConverged(cluster);
    await replicator.stop();
    await runClients(
      ...[0, 1].map((node): Step => ['named_store', 'add', appUrl(cluster, node), 'kb', `text ${node}`]),
    );
    await replicator.start();
    const { next } = await untilProblem(gateway, {
      code: 'unique_clash',
      collection: 'langchain_pg_collection',
    });
    expect(await restoreProblem(cluster.nodes[0]!.superUrl)).toMatch(/violates foreign key constraint/);
    const id = /clashes show (\w+)/.exec(next)![1]!;
    const { keys } = await cluster.call<Clash>('GET', `/v1/clashes/${id}`);
    expect((await cli(`clashes resolve ${id} --keep ${keys[0]} --merge --yes`)).stdout).toContain(
      '1 reference moved',
    );
    await rowsConverged(cluster);
    const found = await runClients(
      ...cluster.places.map((node): Step => ['named_store', 'search', appUrl(cluster, node), 'kb']),
    );
    expect(found).toEqual(cluster.places.map(() => ['text 0', 'text 1']));
    expect(await restoreProblem(cluster.nodes[0]!.superUrl)).toBeNull();
  },
);

test('a deferrable unique constraint has clashes too, and its rows can exchange their values', async () => {
  await asApp(
    cluster,
    0,
    `create table seat (id int primary key, hall text, place int, note text,
       unique (hall, place) deferrable initially deferred);
     insert into seat values (1, 'a', 1), (2, 'a', 2), (3, 'a', null), (4, 'a', null)`,
  );
  await schemasConverged(cluster);
  await asApp(cluster, 1, 'update seat set place = 2 where id = 1; update seat set place = 1 where id = 2');
  await rowsConverged(cluster);
  await atOnce(cluster, `insert into seat values (5, 'a', 9)`, `insert into seat values (6, 'a', 9)`);
  const { gateway } = cluster;
  const { what, next } = await untilProblem(gateway, { code: 'unique_clash', collection: 'seat' });
  expect(what).toMatch(/rows 5 and 6 .* seat_hall_place_key/);
  const id = /clashes show (\w+)/.exec(next)![1]!;
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  expect(await grpc.call('Replication', 'ListClashes', { collection: 'seat' })).toMatchObject({
    items: [{ id, keys: ['5', '6'] }],
  });
  const { rows } = await grpc.call('Replication', 'GetClash', { id });
  expect((rows as { rowJson: string }[]).map(({ rowJson }) => JSON.parse(rowJson) as unknown)).toEqual(
    ['5', '6'].map((key) => ({ id: key, hall: 'a', place: '9', note: null })),
  );
  expect(await grpc.call('Replication', 'ResolveClash', { id, keep: '6' })).toMatchObject({ deleted: '5' });
  await rowsConverged(cluster);
  expect(await lines('select id, place from seat')).toEqual(['(1,2)', '(2,1)', '(3,)', '(4,)', '(6,9)']);
  expect(await restoreProblem(cluster.nodes[0]!.superUrl)).toBeNull();
});

test('a backup has the row that has lost a clash, and a restore keeps it as an open conflict', async () => {
  for (const [path, body] of [
    ['/v1/backups', {}],
    ['/v1/restores', { collections: ['seat'], as: 'seat_before' }],
  ] as const) {
    const { job } = await cluster.call<{ job: { id: string } }>('POST', path, body);
    const { state, error } = await cluster.finished(job.id, longWait);
    expect({ state, error }).toEqual({ state: 'done' });
  }
  for (const node of cluster.places)
    await eventually('the node has the record', async () => {
      expect((await kept(node)).filter(({ collection }) => collection === 'seat_before')).toMatchObject([
        { key: '5', row: { place: '9', note: null } },
      ]);
      return true;
    });
});

test('as the guide says, a counter loses an increment, and each node takes the same job', async () => {
  await asApp(
    cluster,
    0,
    'create table job (id int primary key, runs int not null); insert into job values (1, 5)',
  );
  await schemasConverged(cluster);
  const work =
    'update job set runs = runs + 1 where id = (select id from job where runs = 5 for update skip locked)';
  await atOnce(cluster, work, work);
  await eventually('both nodes have run it', async () => {
    const sql = `select kind from pgquorum.conflict where collection = 'job'`;
    expect(await cluster.query(2, sql)).toEqual([{ kind: 'update-update' }]);
    return true;
  });
  expect(await lines('table job')).toEqual(['(1,6)']);
});

test('health counts the rows whose parent is gone', async () => {
  await asApp(cluster, 0, `insert into person values (7, 'gone@example.com')`);
  await rowsConverged(cluster);
  await atOnce(cluster, 'delete from person where id = 7', 'insert into purchase values (70, 7), (71, 7)');
  const { gateway } = cluster;
  await followAdvice(gateway, { code: 'rows_orphaned', collection: 'purchase' }, async ({ what, says }) => {
    expect(what).toBe('collection purchase: the parent in person of 2 rows is gone (purchase_person_fkey)');
    await eventually('the metric counts them', async () => (await metric('pgquorum_orphaned_rows')) === 2);
    expect(await asApp(cluster, 0, says(/find them with: (.*)/))).toMatchObject([{ id: 70 }, { id: 71 }]);
    await asApp(cluster, 0, 'delete from purchase where person = 7');
  });
  await cluster.healthy();
});

test('a node that joins gets the rows that have lost a clash as open conflicts', async () => {
  const { name, url, zone } = cluster.nodes[3]!;
  const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', {
    name,
    url,
    zone,
  });
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  expect((await kept(0)).length).toBeGreaterThan(2);
  expect(await kept(3)).toEqual(await kept(0));
});

(broker.kind === 'available' ? test : test.skip)(
  'through Kafka, a call and a rule end clashes, and all nodes keep the losers',
  async () => {
    // No later test needs the first cluster, and its replicator would keep taking processor time.
    await cluster[Symbol.asyncDispose]();
    await using kafka = await startApplication({ log: 'kafka' });
    await asApp(
      kafka,
      0,
      `create table tag (id int primary key, name text unique);
     create table tagged (id int primary key, tag int references tag)`,
    );
    await schemasConverged(kafka);
    const tag = (id: number, name: string): string =>
      `insert into tag values (${id}, '${name}'); insert into tagged values (${id}0, ${id})`;
    await atOnce(kafka, tag(1, 'red'), tag(2, 'red'));
    const { next } = await untilProblem(kafka.gateway, { code: 'unique_clash', collection: 'tag' });
    const path = `/v1/clashes/${/clashes show (\w+)/.exec(next)![1]}/resolve`;
    await eventually('the call is answered', async () => {
      const { status } = await kafka.gateway.send('POST', path, { body: { keep: '1' } });
      return status !== 503 && status !== 504;
    });
    await rowsConverged(kafka);

    await kafka.insist('PATCH', '/v1/collections/tag', { conflicts: { clashes: 'merge' } });
    await atOnce(kafka, tag(3, 'blue'), tag(4, 'blue'));
    await rowsConverged(kafka);
    expect(await asApp(kafka, 2, 'table tagged order by id')).toEqual([
      { id: 10, tag: 1 },
      { id: 30, tag: 3 },
      { id: 40, tag: 3 },
    ]);
    for (const node of kafka.places)
      expect(await kept(node, kafka)).toMatchObject([
        { collection: 'tag', row: { id: '2', name: 'red' } },
        { collection: 'tag', row: { id: '4', name: 'blue' } },
        { collection: 'tagged', row: { id: '20', tag: '2' } },
      ]);
    await kafka.healthy();
  },
);
