/** The key of an attached table is widened, renamed, or given another kind of type. A replicator and a gateway run. */
import type pg from 'pg';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { Answer, TestGateway } from '../../support/gateway-fixture.ts';

let cluster: Cluster;
let gateway: TestGateway;
/** One session for each node. The sessions keep their cached plans, as those of an application do. */
let users: pg.Client[];

beforeAll(async () => {
  cluster = await startCluster({ count: 2 });
  ({ gateway } = cluster);
  users = await Promise.all(cluster.nodes.map(({ url }) => cluster.session(url)));
});
afterAll(() => cluster[Symbol.asyncDispose]());

const sql = async (node: number, text: string): Promise<Record<string, unknown>[]> =>
  (await users[node]!.query(text)).rows as Record<string, unknown>[];
const post = (path: string, body: object): Promise<Answer> => gateway.send('POST', `/v1/${path}`, { body });
const upsert = (name: string, id: string): Promise<Answer> =>
  post(`collections/${name}/vectors`, { vectors: [{ id, embedding: [1, 2] }] });

async function resultOf(started: Promise<Answer>): Promise<unknown> {
  const answer = await started;
  expect(answer).toMatchObject({ status: 202 });
  const job = await cluster.finished((answer.body as { job: { id: string } }).job.id);
  expect(job).toMatchObject({ state: 'done' });
  return job.result;
}

async function attached(name: string, key: string): Promise<void> {
  await sql(0, `create table ${name} (${key}, word text, v vector(2))`);
  await resultOf(post(`collections/${name}/attach`, { table: `public.${name}` }));
}

/** What health says about a collection. */
async function problems(name: string): Promise<string> {
  const { body } = await gateway.send('GET', '/v1/cluster/health');
  return (body as { problems: object[] }).problems
    .map((problem) => JSON.stringify(problem))
    .filter((text) => text.includes(name))
    .join('\n');
}

/** Waits until both nodes have these keys and nothing waits. Then compares rows, versions and shards. */
async function expectSettled(name: string, ids: readonly string[]): Promise<void> {
  for (const node of [0, 1]) {
    await eventually(`node ${node} has all rows of ${name}`, async () => {
      expect(await sql(node, 'select key, message from pgquorum.dead_letter')).toEqual([]);
      const waiting = await sql(node, 'select from pgquorum.parked union all select from pgquorum.pause');
      const rows = await sql(node, `select id::text from ${name}`);
      return (
        waiting.length === 0 && String(rows.map(({ id }) => String(id)).sort()) === String(ids.toSorted())
      );
    });
  }
  expect(await resultOf(post('verify', { collection: name, deep: true }))).toMatchObject({
    differences: 0,
    inFlight: 0,
  });
  await eventually(`health has nothing about ${name}`, async () => (await problems(name)) === '');
}

test.each([
  { name: 'numbers', from: 'integer', to: 'bigint', large: '300000000' },
  { name: 'codes', from: 'varchar(5)', to: 'varchar(50)', large: '12345' },
  { name: 'words', from: 'varchar(5) collate "C"', to: 'text collate "C"', large: '12345' },
])('a key is widened from $from to $to on one node after the other', async ({ name, from, to, large }) => {
  await attached(name, `id ${from} primary key`);
  await sql(0, `insert into ${name} values ('1', 'old')`);
  await sql(1, `insert into ${name} values ('2', 'old')`);
  expect((await upsert(name, '3')).status).toBe(200);
  expect((await upsert(name, `${large}9`)).body).toMatchObject({
    results: [{ error: { code: 'invalid_key' } }],
  });
  await expectSettled(name, ['1', '2', '3']);
  const shards = `select id::text, shard from pgquorum.version_${name} where id::text in ('1', '2', '3') order by 1`;
  const before = await sql(0, shards);

  // n1 accepts large keys as soon as its own column is widened, although n2 still has the old type.
  await sql(0, `alter table ${name} alter id type ${to}`);
  await sql(0, `insert into ${name} values ('${large}0', 'large')`);
  await sql(0, `insert into ${name} values ('${large}1', 'gone'), ('${large}2', 'large')`);
  await sql(0, `delete from ${name} where word = 'gone'`);
  await sql(1, `insert into ${name} values ('4', 'between')`);
  await sql(1, `update ${name} set word = 'changed' where id = '1'`);
  await eventually('health says that n2 waits', async () => /n2/.test(await problems(name)));

  await sql(1, `alter table ${name} alter id type ${to}`);
  await sql(1, `insert into ${name} values ('${large}3', 'large')`);
  await eventually('the gateway takes the key', async () => (await upsert(name, `${large}9`)).status === 200);
  await expectSettled(name, ['1', '2', '3', '4', ...[0, 2, 3, 9].map((digit) => `${large}${digit}`)]);
  for (const node of [0, 1]) expect(await sql(node, shards)).toEqual(before);
  expect((await gateway.send('GET', `/v1/collections/${name}/vectors/${large}0`)).status).toBe(200);
});

test('a composite key is widened on all nodes, and a loser with a large key can be restored', async () => {
  await attached('pairs', 'id smallint, code varchar(2), primary key (id, code)');
  await sql(0, `insert into pairs values (1, 'a')`);
  await cluster.converged('pairs');
  await cluster.everywhere(
    'alter table pairs alter id type bigint, alter code type varchar(40), alter word type text using word',
  );

  for (const node of [0, 1])
    await sql(node, `begin; insert into pairs values (3000000000, 'a long code', 'of ${node}')`);
  for (const node of [0, 1]) await sql(node, 'commit');
  await expectSettled('pairs', ['1', '3000000000']);
  const [record] = await sql(0, `select id, loser_row ->> 'word' as word from pgquorum.conflict`);
  expect((await post(`conflicts/${String(record!['id'])}/restore`, {})).status).toBe(200);
  await expectSettled('pairs', ['1', '3000000000']);
  for (const node of [0, 1])
    expect(await sql(node, 'select word from pairs where id > 1')).toEqual([{ word: record!['word'] }]);
});

test.each([
  {
    name: 'renamed',
    change: 'rename id to nr',
    back: 'rename nr to id',
    what: /key column id of public\.renamed was renamed or dropped/,
    advice: /rename it back, or detach the collection/i,
  },
  {
    name: 'retyped',
    change: 'alter id type text',
    back: 'alter id type bigint using id::bigint',
    what: /key column id of public\.retyped has another kind of type/,
    advice: /change it back, or detach the collection/i,
  },
])('a key that is $name is explained to SQL writers and by health', async (testCase) => {
  const { name, what, advice } = testCase;
  await attached(name, 'id bigint primary key');
  const writes = [`insert into ${name} values ('1')`, `update ${name} set word = 'w'`, `delete from ${name}`];
  for (const write of writes) await sql(1, write);
  await sql(1, `insert into ${name} values ('2')`);
  await expectSettled(name, ['2']);

  await sql(1, `alter table ${name} ${testCase.change}`);
  for (const write of [...writes, `truncate ${name}`])
    await expect(sql(1, write)).rejects.toMatchObject({
      code: 'PQ014',
      message: expect.stringMatching(what),
      hint: expect.stringMatching(advice),
    });
  await eventually('health says it', async () => what.test(await problems(name)));
  expect(await problems(name)).toMatch(advice);
  await sql(0, `insert into ${name} values ('3')`);
  const reasons = () => sql(1, 'select reason from pgquorum.pause');
  await eventually('the change of n1 waits', async () => (await reasons()).length > 0);
  expect(await reasons()).toEqual([{ reason: expect.stringMatching(/key column id/) }]);

  await sql(1, `alter table ${name} ${testCase.back}`);
  await sql(1, writes[0]!);
  await expectSettled(name, ['1', '2', '3']);
});
