/** Requests of a transaction that reach another gateway than the one that has begun it. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { abortedFor, lock, me, openRelayed, sessionsSql, upsert, type Relayed } from './relayed.ts';

let cluster: Cluster;
let owner: Relayed;
let other: Relayed;

beforeAll(async () => {
  cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  owner = await openRelayed(cluster.nodes, cluster.name);
  other = await openRelayed(cluster.nodes, cluster.name);
});
afterAll(async () => {
  for (const resource of [owner, other, cluster]) await resource?.[Symbol.asyncDispose]();
});

const sql = (text: string, values?: unknown[]) => cluster.query(0, text, values);
const stored = (id: string) => sql('select embedding::text, metadata::text from docs where id = $1', [id]);

test('another gateway runs operations and commits, and keeps bytes and long numbers', async () => {
  const { id } = await owner.relay.begin(me);
  const floats = new Float32Array([0, 0.5, 2, 3]).subarray(1);
  const metadata = parseLossless('{"n":12345678901234567890}');
  await other.relay.execute(id, upsert('docs', ['a'], { embedding: floats, metadata }), me);
  const bytes = Buffer.from(floats.buffer, 4);
  await other.relay.execute(id, upsert('docs', ['b'], { embedding: bytes }), me);
  const read = await other.relay.execute(id, lock('docs', 'a', 'b'), me);
  expect(JSON.stringify(read)).toBe(
    JSON.stringify(await owner.relay.execute(id, lock('docs', 'a', 'b'), me)),
  );
  expect(await stored('a')).toEqual([]);
  const answer = await other.relay.commit(id, me);
  expect(await stored('a')).toEqual([{ embedding: '[0.5,2,3]', metadata: '{"n": 12345678901234567890}' }]);
  expect(await stored('b')).toMatchObject([{ embedding: '[0.5,2,3]' }]);
  expect(await other.relay.commit(id, me)).toEqual(answer);
  await expect(other.relay.rollback(id, me)).rejects.toMatchObject({ code: 'transaction_committed' });
  expect(await sql('select from pgquorum.gateway_message')).toEqual([]);
});

test('over HTTP, each request of a transaction may reach another gateway', async () => {
  await using first = await cluster.startGateway();
  await using second = await cluster.startGateway();
  const path = async () =>
    `/v1/transactions/${((await first.send('POST', '/v1/transactions', { body: {} })).body as { id: string }).id}`;
  const done = await path();
  const refused = await path();
  expect(await second.send('POST', `${done}/execute`, { body: upsert('docs', ['i']) })).toMatchObject({
    status: 200,
  });
  await second.send('POST', `${refused}/execute`, { body: upsert('docs', ['j']) });
  expect((await second.send('POST', `${refused}/execute`, { body: { op: 'wrong' } })).status).toBe(400);
  expect((await first.send('POST', `${refused}/commit`, { body: {} })).body).toMatchObject({
    code: 'transaction_aborted',
  });
  const closed = first.gateway.close({ graceMs: 120_000 });
  first.gateway.close = () => closed;
  expect((await first.send('POST', `${done}/execute`, { body: upsert('docs', ['k']) })).status).toBe(200);
  expect((await second.send('POST', `${done}/commit`, { body: {} })).status).toBe(200);
  await closed;
  expect(await sql(`select id from docs where id in ('i', 'j', 'k') order by 1`)).toEqual([
    { id: 'i' },
    { id: 'k' },
  ]);
});

test('the principal and the errors are kept', async () => {
  const { id } = await owner.relay.begin(me);
  await expect(other.relay.commit(id, { principal: 'you' })).rejects.toMatchObject({
    code: 'transaction_not_found',
    detail: 'another caller has begun this transaction',
  });
  await other.relay.execute(id, upsert('docs', ['c']), me);
  await other.relay.rollback(id, me);
  expect(owner.coordinator.isOpen(id)).toBe(false);
  await expect(other.relay.commit(id, me)).rejects.toMatchObject(abortedFor('ended'));
});

test('a caller that leaves ends its transaction', async () => {
  const holder = await owner.relay.begin(me);
  const waiter = await owner.relay.begin(me);
  await owner.relay.execute(holder.id, lock('docs', 'd'), me);
  const leaving = new AbortController();
  const waiting = other.relay.execute(waiter.id, lock('docs', 'd'), { ...me, signal: leaving.signal });
  await eventually('it waits', async () => (await sql(sessionsSql)).some(({ waits }) => waits === 'Lock'));
  leaving.abort();
  await expect(waiting).rejects.toMatchObject(abortedFor('timeout'));
  expect(owner.coordinator.isOpen(waiter.id)).toBe(false);
  await owner.relay.rollback(holder.id, me);
});

test('an operation that is too deep to be passed on ends its transaction', async () => {
  const { id } = await owner.relay.begin(me);
  let metadata = {};
  for (let depth = 0; depth < 100_000; depth++) metadata = { metadata };
  await expect(other.relay.execute(id, upsert('docs', ['e'], { metadata }), me)).rejects.toMatchObject({
    code: 'invalid_request',
  });
  expect(owner.coordinator.isOpen(id)).toBe(false);
});

test('another role cannot read or send messages, or pass for a gateway', async () => {
  const { superUrl } = cluster.nodes[0]!;
  const role = `${cluster.name}_stranger`;
  const url = Object.assign(new URL(superUrl), { username: role, password: 'secret' }).href;
  const gone = await openRelayed(cluster.nodes, cluster.name);
  const { id } = await gone.relay.begin(me);
  await gone.relay.execute(id, upsert('docs', ['f']), me);
  const answer = await gone.relay.commit(id, me);
  await gone[Symbol.asyncDispose]();
  await using hasty = await openRelayed(cluster.nodes, cluster.name, 20);
  await withClient(superUrl, (client) => client.query(`create role ${role} login password 'secret'`));
  try {
    await withClient(url, async (client) => {
      const table = 'pgquorum.gateway_message';
      for (const text of [
        `select from ${table}`,
        `insert into ${table} default values`,
        `begin; lock ${table}`,
      ]) {
        await expect(client.query(text)).rejects.toMatchObject({ code: '42501' });
        await client.query('rollback');
      }
      const address = `pgquorum relay ${gone.coordinator.owner}`;
      await eventually(
        'the owner is gone',
        async () => !(await sql(sessionsSql)).some(({ name }) => name === address),
      );
      const heard: unknown[] = [];
      client.on('notification', (notification) => heard.push(notification));
      await client.query(`set application_name = '${address}'; listen "${address}"`);
      expect(await hasty.relay.commit(id, me)).toEqual(answer);
      await client.query('select');
      expect(heard).toEqual([]);
    });
  } finally {
    await withClient(superUrl, (client) => client.query(`drop role ${role}`));
  }
});

test('a gateway that drains begins nothing, lets transactions finish, and rolls back the rest', async () => {
  await using patient = await openRelayed(cluster.nodes, cluster.name);
  const { id } = await patient.relay.begin(me);
  const drained = patient.coordinator.drain(120_000);
  await expect(patient.relay.begin(me)).rejects.toMatchObject({ code: 'shutting_down' });
  await other.relay.execute(id, upsert('docs', ['g']), me);
  await other.relay.commit(id, me);
  await drained;
  expect(await stored('g')).toHaveLength(1);

  const late = await owner.relay.begin(me);
  await other.relay.execute(late.id, upsert('docs', ['h']), me);
  await owner.coordinator.drain(50);
  await expect(other.relay.commit(late.id, me)).rejects.toMatchObject(abortedFor('ended'));
  await sql(`insert into docs (id) values ('h')`);
});
