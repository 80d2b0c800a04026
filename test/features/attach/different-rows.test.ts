/**
 * Attaches tables with different rows on the nodes, and tables that someone renames or replaces. Nothing may be lost or
 * changed silently.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { warmCluster } from '../../harness/warm.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { followAdvice } from '../../health/health-fixture.ts';
import { metricIn } from '../../support/metric-lines.ts';

let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  cluster = await warmCluster();
  ({ gateway } = cluster);
});

afterAll(() => cluster[Symbol.asyncDispose]());

const jobDone = (id: string) =>
  eventually('the job is done', async () => {
    const { body } = await gateway.send('GET', `/v1/jobs/${id}`);
    const { state, error } = body as { state: string; error?: unknown };
    if (state === 'failed') throw new Error(JSON.stringify(error));
    return state === 'done';
  });

test('differences between the tables are conflicts, which a call resolves or restores with all columns', async () => {
  for (const node of [0, 1])
    await gateway.sql(
      node,
      `create table public.disputed (a integer, b text, "The Vector" halfvec(2), doc jsonb, note text,
        primary key (a, b))`,
    );
  for (const node of [0, 1])
    await gateway.sql(
      node,
      `insert into disputed select i, 'k', '[1,${node}]', '{"node": ${node}}', 'note ${node}'
        from generate_series(1, 6) i`,
    );
  const body = { table: 'public.disputed' };
  const send = (more: object) =>
    gateway.send('POST', '/v1/collections/disputed/attach', { body: { ...body, ...more } });
  const rows = { shared: 6, differing: 6, samples: expect.any(Array), nodes: expect.any(Array) };
  expect(await send({})).toMatchObject({ status: 409, body: { code: 'rows_differ', rows } });
  expect(await send({ dryRun: true })).toMatchObject({ status: 200, body: { created: ['n3'], rows } });
  const answer = await send({ merge: 'all' });
  await jobDone((answer.body as { job: { id: string } }).job.id);
  const records = (
    (await gateway.send('GET', '/v1/conflicts?collection=disputed&state=open')).body as {
      items: { id: string; key: string }[];
    }
  ).items;
  expect(records).toHaveLength(6);
  const [first, second] = records.toSorted((record, otherRecord) => (record.key < otherRecord.key ? -1 : 1));
  expect(
    await gateway.send('POST', `/v1/conflicts/${first!.id}/resolve`, {
      body: { embedding: [9, 9], metadata: { settled: true } },
    }),
  ).toMatchObject({ status: 200 });
  const before = await gateway.sql<{ note: string }>(0, 'select note from disputed where a = 2');
  expect(await gateway.send('POST', `/v1/conflicts/${second!.id}/restore`)).toMatchObject({ status: 200 });
  for (const node of [0, 1, 2])
    await eventually(`node ${node} has both`, async () => {
      const rows = await gateway.sql(
        node,
        `select a, "The Vector"::text as v, doc, note from disputed order by a limit 2`,
      );
      const [resolved, restored] = rows as { v: string; doc: object; note: string }[];
      return resolved?.v === '[9,9]' && restored !== undefined && restored.note !== before[0]!.note;
    });
  // Closes the other conflicts all at once. Rows of n1 from the fourth key on are restored, the others stay as they
  // are.
  expect(await gateway.send('POST', '/v1/collections/disputed/detach')).toMatchObject({
    status: 409,
    body: { code: 'conflicts_open', open: 4 },
  });
  const settle = async (action: string, choice: object): Promise<unknown> => {
    const started = await gateway.send('POST', `/v1/conflicts/${action}`, {
      body: { collection: 'disputed', ...choice },
    });
    expect(started.status).toBe(202);
    const { id } = (started.body as { job: { id: string } }).job;
    await jobDone(id);
    return ((await gateway.send('GET', `/v1/jobs/${id}`)).body as { result: unknown }).result;
  };
  const none = { refused: 0, listed: [] };
  expect(await settle('restore', { origin: 'n1', key: '["4","k"]' })).toMatchObject({ decided: 1, ...none });
  expect(await settle('resolve', { kind: 'insert-insert' })).toMatchObject({ decided: 3, ...none });
  for (const node of [0, 1, 2])
    await eventually(`node ${node} has what was chosen`, async () => {
      const found = await gateway.sql<{ notes: string }>(
        node,
        `select string_agg(note, ',' order by a) as notes from disputed where a > 2`,
      );
      return found[0]!.notes === 'note 1,note 0,note 1,note 1';
    });
  await eventually(
    'no conflict is open anywhere',
    async () => (await gateway.send('POST', '/v1/collections/disputed/detach')).status === 204,
  );
  for (const [more, code] of [
    [{ collection: 'disputed', noise: true }, 'unknown_field'],
    [{ origin: 'n1' }, 'invalid_request'],
    [{ collection: 'disputed', state: 'restored' }, 'invalid_request'],
  ] as const)
    expect((await gateway.send('POST', '/v1/conflicts/resolve', { body: more })).body).toMatchObject({
      code,
    });
});

const health = async (): Promise<string> =>
  ((await gateway.send('GET', '/v1/cluster/health')).body as Health).problems
    .map(({ what, next }) => `${what}; ${next}`)
    .join('\n');
const healthSays = (pattern: RegExp) =>
  eventually(`health says ${pattern}`, async () => pattern.test(await health()));

test('while a node has not the table of a collection, health and refused writes say cause and cure', async () => {
  await gateway.sql(0, 'create table public.pages (id integer primary key, v vector(2))');
  const attached = await gateway.send('POST', '/v1/collections/pages/attach', {
    body: { table: 'public.pages' },
  });
  await jobDone((attached.body as { job: { id: string } }).job.id);
  const ids = Array.from({ length: 8 }, (_, at) => String(at));
  const write = () =>
    gateway.send('POST', '/v1/collections/pages/vectors', {
      body: { vectors: ids.map((id) => ({ id, embedding: [1, 2] })) },
    });
  const changes: [string, string, RegExp][] = [
    [
      'alter table pages rename to pages_old',
      'alter table pages_old rename to pages',
      /node n2 its table public\.pages was renamed to public\.pages_old; rename it back/,
    ],
    [
      'alter table pages rename id to nr',
      'alter table pages rename nr to id',
      /node n2 the key column id of public\.pages was renamed or dropped; rename it back/,
    ],
  ];
  for (const [change, back, problem] of changes) {
    await gateway.sql(1, change);
    // The node itself refuses writes before a probe has noticed the change.
    const { results = [] } = (await write()).body as {
      results?: { error?: { code: string; detail: string } }[];
    };
    for (const { error } of results)
      if (error !== undefined)
        expect(error).toMatchObject({ code: 'table_changed', detail: expect.stringMatching(problem) });
    await healthSays(problem);
    await eventually('writes are refused', async () => (await write()).status === 409);
    expect((await write()).body).toMatchObject({
      code: 'table_changed',
      detail: expect.stringMatching(problem),
    });
    await gateway.sql(1, back);
    await eventually('writes are taken again', async () => (await write()).status === 200);
    await eventually('health is silent about it', async () => !problem.test(await health()));
  }
  // A renamed table refuses writes, because its triggers would look for the rows in a table with the old name.
  await gateway.sql(1, 'alter table pages rename to pages_old');
  await expect(gateway.sql(1, `insert into pages_old values (100, '[1,2]')`)).rejects.toThrow(
    /table public\.pages_old has the triggers of collection pages/,
  );
  await gateway.sql(1, 'alter table pages_old rename to pages');
  // Replace the table by another one with the same name. A refused write must leave nothing behind, even before
  // pgquorum has noticed the new table.
  await gateway.sql(
    1,
    'begin; drop table pages cascade; create table pages (id integer primary key, v vector(2)); commit',
  );
  const { results: first = [] } = (await write()).body as { results?: { id: string; error?: unknown }[] };
  const refused = first.flatMap(({ id, error }) => (error === undefined ? [] : [Number(id)]));
  await healthSays(/node n2 another table has replaced public\.pages.*attach it again/);
  await eventually('writes are refused', async () => (await write()).status === 409);
  expect(await gateway.sql(1, 'select from pages where id = any($1::int[])', [refused])).toEqual([]);
  let again = await gateway.send('POST', '/v1/collections/pages/attach', {
    body: { table: 'public.pages', merge: 'only:n1' },
  });
  await eventually('it is attached again', async () => {
    if (again.status === 202) return true;
    again = await gateway.send('POST', '/v1/collections/pages/attach', {
      body: { table: 'public.pages', merge: 'only:n1' },
    });
    return false;
  });
  await jobDone((again.body as { job: { id: string } }).job.id);
  const countSql = 'select count(*)::int as n from pages';
  expect(await gateway.sql(1, countSql)).toEqual(await gateway.sql(0, countSql));
  await eventually('writes are taken again', async () => (await write()).status === 200);
  expect(await health()).not.toMatch(/pages/);
});

test('health names rows that a loader has written with the triggers off, and one call sends them', async () => {
  await gateway.sql(
    0,
    `create table public.loads (id integer primary key, word text);
      insert into loads select i, 'old' from generate_series(1, 4) i`,
  );
  const attached = await gateway.send('POST', '/v1/collections/loads/attach', {
    body: { table: 'public.loads' },
  });
  await jobDone((attached.body as { job: { id: string } }).job.id);
  const rows = (node: number) => gateway.sql(node, 'select id, word from loads order by id');
  await eventually('n2 has the rows', async () => (await rows(1)).length === 4);
  await gateway.sql(
    0,
    `begin; alter table loads disable trigger user;
     insert into loads values (5, 'new'); update loads set word = 'new' where id = 1; delete from loads where id = 2;
     alter table loads enable trigger user; commit`,
  );
  const problem = /on node n1, rows were written while the triggers of its table were disabled/;
  await healthSays(problem);
  const metrics = (await gateway.send('GET', '/metrics')).body as string;
  expect(metricIn(metrics, 'pgquorum_problems', { code: 'rows_unversioned' })).toBe(1);
  await followAdvice(gateway, { code: 'rows_unversioned', collection: 'loads' }, ({ call }) => call());
  const loaded = [
    [1, 'new'],
    [3, 'old'],
    [4, 'old'],
    [5, 'new'],
  ].map(([id, word]) => ({ id, word }));
  for (const node of [0, 1, 2]) expect(await rows(node)).toEqual(loaded);
  // A child table: queries on the table of the collection return its rows too, but they are not replicated.
  await gateway.sql(1, `create table more () inherits (loads); insert into more values (9, 'elsewhere')`);
  await healthSays(
    /on node n2, public\.more inherits from the table of the collection, .* are not replicated/,
  );
  await followAdvice(gateway, { code: 'table_inherited', node: 'n2' }, ({ says }) =>
    gateway.sql(1, says(/alter table .*/)),
  );
});
