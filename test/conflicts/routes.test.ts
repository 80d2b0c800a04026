/** Lists, reads and restores conflict records. The test inserts records as apply would create them. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { eventually } from '#testing/wait.ts';
import { freshGateway } from '../harness/cluster.ts';
import { addRecord as addRecordTo, type Loser } from './conflict-records.ts';
import { type Answer, type TestGateway } from '../support/gateway-fixture.ts';

let gateway: TestGateway;
const vectors = '/v1/collections/docs/vectors';

beforeAll(async () => {
  gateway = await freshGateway();
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3 } });
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

const addRecord = (loser: Loser): Promise<string> => addRecordTo(gateway, loser);

const oneVector = (id: string) => ({ vectors: [{ id, embedding: [1, 2, 3] }] });
const write = (id: string, embedding: number[]) =>
  gateway.send('POST', vectors, { body: { vectors: [{ id, embedding, metadata: { now: true } }] } });
const read = (id: string) => gateway.send('GET', `${vectors}/${id}`);

interface Restored {
  coordinator: string;
  replaced: string | null;
  version: { text: string };
}

test('a restore writes the losing row again, exactly, and what it replaces becomes a record', async () => {
  await write('a', [1, 2, 3]);
  const before = (await read('a')).body as { version: { text: string } };
  const row = {
    id: 'a',
    embedding: '[0.1,1e-38,3.4028235e+38]',
    metadata: '{"deep": {"n": 12345678901234567890, "t": "ü\\"\\\\"}}',
  };
  const id = await addRecord({ key: 'a', row, counter: 1000 });
  const restored = await gateway.send('POST', `/v1/conflicts/${id}/restore?consistency=one`);
  expect(restored.status).toBe(200);
  const { coordinator, replaced, version } = restored.body as Restored;
  const node = gateway.nodes.findIndex((candidate) => candidate.name === coordinator);
  const [there] = await gateway.sql(
    node,
    `select id, embedding::text, metadata::text from docs where id = 'a'`,
  );
  expect(there).toEqual(row);
  const after = (await gateway.send('GET', `/v1/conflicts/${id}`)).body as { state: string };
  const records = await gateway.sql<{
    id: string;
    kind: string;
    state: string;
    applied: boolean;
    loser_row: object;
    dot: string;
    state_origin: number;
  }>(
    node,
    `select id, kind, state, applied, loser_row, loser_origin || '.' || loser_counter as dot,
      state_origin from pgquorum.conflict where key = 'a' order by kind`,
  );
  expect(records).toMatchObject([
    {
      id: replaced,
      kind: 'replaced',
      state: 'superseded',
      applied: false,
      dot: before.version.text,
      loser_row: { id: 'a', embedding: '[1,2,3]', metadata: '{"now": true}' },
    },
    { id, kind: 'update-update', state: 'restored', applied: false, state_origin: node + 1 },
  ]);
  expect(version.text).not.toBe(before.version.text);
  expect(['open', 'restored']).toContain(after.state);
  // The replaced row can be restored too.
  const back = await gateway.send('POST', `/v1/conflicts/${replaced}/restore`);
  expect(back.status).toBe(200);
  expect((await read('a')).body).toMatchObject({ embedding: [1, 2, 3], metadata: { now: true } });
});

const holders = async (key: string, embedding: string): Promise<string[]> => {
  const found = await Promise.all(
    gateway.nodes.map((_, at) =>
      gateway.sql(at, 'select from docs where id = $1 and embedding = $2::vector', [key, embedding]),
    ),
  );
  return gateway.nodes.filter((_, at) => found[at]!.length > 0).map(({ name }) => name);
};

test('what settles a conflict has the level that is asked for, as every write', async () => {
  expect((await gateway.send('POST', `${vectors}?consistency=all`, { body: oneVector('q') })).status).toBe(
    200,
  );
  const row = { id: 'q', embedding: '[4,5,6]', metadata: '{}' };
  const id = await addRecord({ key: 'q', row, counter: 1050 });
  const restored = await gateway.send('POST', `/v1/conflicts/${id}/restore?consistency=quorum`);
  expect(restored.status).toBe(200);
  const { acks, token } = restored.body as { acks: string[]; token: string };
  expect(acks.length).toBeGreaterThanOrEqual(2);
  expect(await holders('q', '[4,5,6]')).toEqual(expect.arrayContaining(acks));
  for (const query of ['consistency=quorum', `token=${token}`])
    expect((await gateway.send('GET', `${vectors}/q?${query}`)).body).toMatchObject({ embedding: [4, 5, 6] });
  const resolved = await gateway.send('POST', `/v1/conflicts/${id}/resolve?consistency=all`, {
    body: { embedding: [7, 8, 9] },
  });
  expect((resolved.body as { acks: string[] }).acks).toHaveLength(3);
  expect(await holders('q', '[7,8,9]')).toHaveLength(3);
});

test('a losing delete restores as a delete', async () => {
  await write('b', [1, 2, 3]);
  const id = await addRecord({ key: 'b', row: null, counter: 1001 });
  expect(await gateway.send('POST', `/v1/conflicts/${id}/restore`)).toMatchObject({
    status: 200,
    body: { deleted: true },
  });
  expect((await read('b')).status).toBe(404);
});

test('a row comes back over a tombstone', async () => {
  await write('c', [1, 2, 3]);
  await gateway.send('DELETE', `${vectors}/c`);
  const id = await addRecord({ key: 'c', row: { id: 'c', embedding: null, metadata: '{}' }, counter: 1002 });
  expect((await gateway.send('POST', `/v1/conflicts/${id}/restore`)).status).toBe(200);
  expect((await read('c')).body).toMatchObject({ embedding: null, metadata: {} });
});

/**
 * Returns the result of `call` if a user inserts the key at the same time. The insert is not committed when the call
 * starts, and is committed while the call waits for it.
 */
async function duringInsert(key: string, node: number, call: () => Promise<Answer>): Promise<Answer> {
  const user = new pg.Client(gateway.nodes[node]!.url);
  await user.connect();
  try {
    const { rows } = await user.query<{ pid: number }>('select pg_backend_pid() as pid');
    await user.query('begin');
    await user.query(`insert into docs (id, embedding, metadata) values ($1, '[7,7,7]', '{"user": 1}')`, [
      key,
    ]);
    const answer = call();
    await eventually('it waits for the user', async () => {
      const waiting = `select from pg_stat_activity where $1 = any(pg_blocking_pids(pid))`;
      return (await gateway.sql(node, waiting, [rows[0]!.pid])).length > 0;
    });
    await user.query('commit');
    return await answer;
  } finally {
    await user.end();
  }
}

async function deletedKey(key: string, purged: boolean): Promise<number> {
  const { body } = await write(key, [1, 2, 3]);
  const { coordinator } = (body as { results: { coordinator: string }[] }).results[0]!;
  await gateway.send('DELETE', `${vectors}/${key}`);
  const node = gateway.nodes.findIndex(({ name }) => name === coordinator);
  if (purged) await gateway.sql(node, 'delete from pgquorum.version_docs where id = $1', [key]);
  return node;
}

test.each([
  ['a row over a tombstone', { key: 'w1', deleted: false, purged: false }],
  ['a row over a purged key', { key: 'w2', deleted: false, purged: true }],
  ['a delete over a tombstone', { key: 'w3', deleted: true, purged: false }],
])('restoring %s keeps a row that is inserted meanwhile', async (_what, { key, deleted, purged }) => {
  const node = await deletedKey(key, purged);
  const row = deleted ? null : { id: key, embedding: '[4,5,6]', metadata: '{}' };
  const id = await addRecord({ key, row, counter: 1100 });
  const restored = await duringInsert(key, node, () => gateway.send('POST', `/v1/conflicts/${id}/restore`));
  expect(restored).toMatchObject({ status: 200, body: { deleted, replaced: expect.any(String) } });
  const replaced = await gateway.sql(
    node,
    'select loser_deleted, loser_row from pgquorum.conflict where id = $1',
    [(restored.body as Restored).replaced],
  );
  expect(replaced).toEqual([
    { loser_deleted: false, loser_row: { id: key, embedding: '[7,7,7]', metadata: '{"user": 1}' } },
  ]);
  expect(await gateway.sql(node, 'select embedding::text from docs where id = $1', [key])).toEqual(
    deleted ? [] : [{ embedding: '[4,5,6]' }],
  );
});

test.each([
  ['tombstone', { key: 'w4', purged: false }],
  ['purged key', { key: 'w5', purged: true }],
])('resolving over a %s changes only what it names of a row that is inserted meanwhile', async (_, of) => {
  const { key, purged } = of;
  const node = await deletedKey(key, purged);
  const id = await addRecord({
    key,
    row: { id: key, embedding: '[4,5,6]', metadata: '{}' },
    counter: 1101,
  });
  const resolved = await duringInsert(key, node, () =>
    gateway.send('POST', `/v1/conflicts/${id}/resolve`, { body: { metadata: { both: 1 } } }),
  );
  expect(resolved).toMatchObject({ status: 200 });
  expect(
    await gateway.sql(node, 'select embedding::text, metadata::text from docs where id = $1', [key]),
  ).toEqual([{ embedding: '[7,7,7]', metadata: '{"both": 1}' }]);
});

test('If-Match guards a restore', async () => {
  await write('d', [1, 2, 3]);
  const id = await addRecord({
    key: 'd',
    row: { id: 'd', embedding: '[4,5,6]', metadata: '{}' },
    counter: 1003,
  });
  const { version } = (await read('d')).body as { version: { text: string } };
  expect(
    await gateway.send('POST', `/v1/conflicts/${id}/restore`, { headers: { 'if-match': '"1.999999"' } }),
  ).toMatchObject({ status: 412, body: { code: 'version_mismatch' } });
  expect(
    (await gateway.send('POST', `/v1/conflicts/${id}/restore`, { headers: { 'if-match': 'soon' } })).status,
  ).toBe(400);
  expect((await read('d')).body).toMatchObject({ embedding: [1, 2, 3] });
  expect(
    (
      await gateway.send('POST', `/v1/conflicts/${id}/restore`, {
        headers: { 'if-match': `"${version.text}"` },
      })
    ).status,
  ).toBe(200);
});

test('a row whose column is gone is not restored in part', async () => {
  await write('e', [1, 2, 3]);
  const id = await addRecord({
    key: 'e',
    row: { id: 'e', embedding: '[4,5,6]', metadata: '{}', colour: 'red' },
    counter: 1004,
  });
  expect(await gateway.send('POST', `/v1/conflicts/${id}/restore`)).toMatchObject({
    status: 409,
    body: { code: 'not_resolvable', detail: expect.stringContaining('colour') },
  });
  expect((await read('e')).body).toMatchObject({ embedding: [1, 2, 3] });
});

test('lists are filtered and paged without gaps', async () => {
  for (let at = 0; at < 7; at++)
    await addRecord({
      key: `page-${at}`,
      row: { id: `page-${at}`, embedding: null, metadata: '{}' },
      counter: 2000 + at,
      state: at % 2 === 0 ? 'open' : 'superseded',
    });
  const keys: string[] = [];
  let cursor = '';
  do {
    const page = (await gateway.send('GET', `/v1/conflicts?collection=docs&limit=2${cursor}`)).body as {
      items: { key: string }[];
      nextCursor?: string;
    };
    keys.push(...page.items.map((item) => item.key));
    cursor = page.nextCursor === undefined ? '' : `&cursor=${encodeURIComponent(page.nextCursor)}`;
  } while (cursor !== '');
  expect(keys.filter((key) => key.startsWith('page-')).toSorted()).toEqual(
    Array.from({ length: 7 }, (_, at) => `page-${at}`),
  );
  const all = (await gateway.send('GET', '/v1/conflicts?state=superseded&collection=docs&key=page-1'))
    .body as { items: object[] };
  expect(all.items).toMatchObject([
    {
      key: 'page-1',
      state: 'superseded',
      loser: { version: { text: '2.2001', origin: 'n2', hlc: '5', clock: { 2: '2001' } }, deleted: false },
      winner: { text: '1.7', origin: 'n1' },
      decidedBy: 'lww',
    },
  ]);
  expect(
    ((await gateway.send('GET', '/v1/conflicts?collection=other')).body as { items: object[] }).items,
  ).toEqual([]);
});

test('a restore that the server refuses at its commit answers why, as a write does', async () => {
  const row = { id: 'late', embedding: '[1,2,3]', metadata: '{}' };
  const id = await addRecord({ key: 'late', row, counter: 1300 });
  for (const node of gateway.nodes.keys()) {
    await gateway.sql(
      node,
      `create function public.refuse_late() returns trigger language plpgsql as $$
        begin raise exception 'too late' using errcode = '23514'; end $$`,
    );
    await gateway.sql(
      node,
      `create constraint trigger refuse_late after insert on docs deferrable initially deferred for each row
        when (new.id = 'late') execute function public.refuse_late()`,
    );
  }
  const written = (await write('late', [1, 2, 3])) as { status: number; body: { code: string } };
  const restored = await gateway.send('POST', `/v1/conflicts/${id}/restore`);
  expect(restored).toMatchObject({ status: written.status, body: { code: written.body.code } });
  expect(restored.status).toBeLessThan(500);
  for (const node of gateway.nodes.keys())
    await gateway.sql(node, 'drop function public.refuse_late() cascade');
  expect((await gateway.send('POST', `/v1/conflicts/${id}/restore`)).status).toBe(200);
});
