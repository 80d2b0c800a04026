/** Aliases: how they change, where they count, whose rights apply, and what a switch does to work that has begun. */
import { createHash } from 'node:crypto';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { PgquorumClient } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { allOf } from '../features/import-export/line-client.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { failure, GrpcClient } from '../support/grpc-client.ts';

const grants = {
  root: '*',
  named: 'vectors:read+vectors:write+collections:admin+conflicts:write@shown+mine;topology:read',
  behind: 'vectors:read@secret',
};
const keys = Object.entries(grants).map(
  ([name, rights]) => `${name}=sha256:${createHash('sha256').update(name).digest('hex')}:${rights}`,
);

let cluster: Cluster;
let gateway: TestGateway;
let other: TestGateway;
let root: PgquorumClient;

const as = (apiKey: keyof typeof grants, { gateway: { httpPort } } = gateway) =>
  new PgquorumClient({ url: `http://127.0.0.1:${httpPort}`, apiKey, retries: 0 });
const row = (id: string) => ({ id, embedding: [1] });
const idsIn = async (table: string) =>
  (await gateway.sql<{ id: string }>(0, `select id from ${table} order by id`)).map(({ id }) => id);
const targets = async (client = root) =>
  Object.fromEntries((await client.aliases.list()).map(({ name, collection }) => [name, collection]));
const refusal = (call: Promise<unknown>) =>
  call.then(
    () => 'ok',
    ({ code, body }: { code: string; body: { detail: string } }) => `${code}: ${body.detail}`,
  );

beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'gateways', env: { PGQUORUM_API_KEYS: keys.join(',') } });
  gateway = cluster.gateway;
  other = await cluster.startGateway();
  root = as('root');
  for (const name of ['one', 'two', 'secret', 'mine']) await root.collections.put(name, { dimension: 1 });
});
afterAll(() => cluster[Symbol.asyncDispose]());

test('a new alias stands for its collection in every data call, on every gateway at once', async () => {
  await root.aliases.put('all', { collection: 'one' });
  const { vectors, collections, transactions, conflicts } = as('root', other);
  await vectors.upsert('all', ['a', 'b', 'c', 'd'].map(row));
  await vectors.patch('all', 'a', { metadata: { n: 1 } });
  await vectors.patchWhere('all', { filter: { n: 1 }, metadata: { n: 2 } });
  await vectors.delete('all', 'd');
  await allOf(vectors.import('all', [row('imported')]));
  const { tokens } = await transactions.run([{ op: 'delete', collection: 'all', ids: ['c'] }]);
  await root.transaction((open) => open.upsert('all', [row('open')]));
  expect(await vectors.get('all', 'a', { token: tokens['all']! })).toMatchObject({ metadata: { n: 2 } });
  expect(tokens['all']).toBe(tokens['one']);
  using grpc = new GrpcClient(other.gateway.grpcPort, 'root');
  await grpc.call('Vectors', 'Upsert', {
    collection: 'all',
    vectors: [{ id: 'rpc', embedding: { values: [1] } }],
  });
  const ids = ['a', 'b', 'imported', 'open', 'rpc'];
  expect(await idsIn('one')).toEqual(ids);
  expect((await allOf(vectors.export('all'))).map(({ id }) => id).toSorted()).toEqual(ids);
  expect((await vectors.search('all', { embedding: [1] })).matches).toHaveLength(5);
  expect((await vectors.list('all')).items).toHaveLength(5);
  expect(await grpc.call('Collections', 'Get', { name: 'all' })).toMatchObject({ name: 'one', rows: '5' });
  expect(await collections.get('all')).toMatchObject({ name: 'one', rows: 5 });
  const { job } = await conflicts.resolveMany({ collection: 'all' });
  expect(await root.jobs.get(job.id)).toMatchObject({ arguments: { collection: 'one' } });
  await root.aliases.delete('all');
});

test('several aliases change in one decision, or none of them', async () => {
  const change = (first: string, second: string, from?: string) =>
    root.aliases.change({
      changes: [
        { alias: 'first', collection: first },
        { alias: 'second', collection: second, from },
      ],
    });
  await change('one', 'two');
  expect(await refusal(change('two', 'one', 'mine'))).toMatch(/^alias_mismatch/);
  expect(await refusal(change('two', 'missing'))).toMatch(/^collection_not_found/);
  expect(await refusal(change('two', 'first'))).toMatch(/^collection_not_found/);
  expect(await targets()).toEqual({ first: 'one', second: 'two' });
  await change('two', 'one', 'two');
  await change('two', 'one', 'two');
  expect(await gateway.sql(0, 'select what from pgquorum.topology_history')).toContainEqual({
    what: 'point alias first to two, point alias second to one',
  });
  const racing = ['one', 'mine'].map((collection, at) =>
    refusal(as('root', [gateway, other][at]).aliases.put('first', { collection, from: 'two' })),
  );
  expect((await Promise.all(racing)).map((outcome) => outcome.split(':')[0]!).toSorted()).toEqual([
    'alias_mismatch',
    'ok',
  ]);
  using grpc = new GrpcClient(gateway.gateway.grpcPort, 'root');
  await grpc.call('Collections', 'ChangeAliases', { changes: [{ alias: 'first' }, { alias: 'second' }] });
  expect(await targets()).toEqual({});
});

test('an alias hides a collection of its name only if asked to, and keeps its own from being dropped', async () => {
  await root.collections.put('docs', { dimension: 1 });
  await root.vectors.upsert('docs', [row('old')]);
  expect(await refusal(root.aliases.put('docs', { collection: 'two' }))).toMatch(/^name_taken/);
  const changes = [
    { alias: 'docs', collection: 'two', from: 'docs' },
    { alias: 'before', collection: 'docs' },
  ];
  expect((await root.aliases.change({ changes })).aliases).toMatchObject([
    { name: 'before', hidesCollection: false },
    { name: 'docs', hidesCollection: true },
  ]);
  await root.vectors.upsert('docs', [row('new')]);
  expect(await root.vectors.get('before', 'old')).toMatchObject({ id: 'old' });
  for (const name of ['docs', 'two'])
    expect(await refusal(root.collections.drop(name))).toMatch(/^collection_has_alias/);
  await root.aliases.delete('before');
  await root.collections.drop('docs');
  expect(await refusal(root.collections.drop('docs'))).toMatch(/^collection_not_found/);
  expect(await refusal(root.collections.put('docs', { dimension: 1 }))).toMatch(/^name_taken/);
  expect(await idsIn('two')).toEqual(['new']);
  await root.aliases.delete('docs');
});

test('the rights are those on the collection behind the alias, and no refusal names it', async () => {
  await root.aliases.put('shown', { collection: 'secret' });
  const named = as('named');
  using grpc = new GrpcClient(gateway.gateway.grpcPort, 'named');
  const refusals = await Promise.all(
    [
      named.vectors.search('shown', { embedding: [1] }),
      named.vectors.upsert('shown', [row('a')]),
      named.collections.get('shown'),
      named.position('shown'),
      named.conflicts.list({ collection: 'shown' }),
      named.conflicts.resolveMany({ collection: 'shown' }),
      named.transactions.run([{ op: 'get', collection: 'shown', ids: ['a'] }]),
      named.transaction((open) => open.upsert('shown', [row('a')])),
      named.aliases.put('shown', { collection: 'mine' }),
      named.aliases.put('shown', { collection: 'mine', from: 'mine' }),
      named.aliases.delete('shown'),
      named.aliases.put('theirs', { collection: 'mine' }),
    ].map(refusal),
  );
  expect(
    refusals.filter((message) => !message.startsWith('permission_denied') || message.includes('secret')),
  ).toEqual([]);
  expect(await failure(grpc.call('Vectors', 'Count', { collection: 'shown' }))).toMatchObject({
    reason: 'permission_denied',
  });
  expect(await targets(named)).toEqual({});
  expect(await targets(as('behind'))).toEqual({ shown: 'secret' });
  expect(await as('behind').vectors.search('shown', { embedding: [1] })).toMatchObject({ matches: [] });
  await root.aliases.delete('shown');
  expect(await refusal(named.aliases.put('shown', { collection: 'secret' }))).toMatch(/^permission_denied/);
  await named.aliases.put('shown', { collection: 'mine' });
  await named.aliases.delete('shown');
});

test('a read-only collection refuses every write, and serves reads', async () => {
  await root.collections.put('closed', {
    dimension: 1,
    conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } },
  });
  await root.vectors.upsert('closed', [row('a')]);
  // This gateway still has the old definition when it writes.
  const { vectors, transactions } = as('root', other);
  await vectors.get('closed', 'a');
  await root.collections.change('closed', { readOnly: true });
  for (const write of [
    () => vectors.upsert('closed', [row('b')]),
    () => vectors.patch('closed', 'a', { crdt: { n: { increment: 1 } } }),
    () => vectors.delete('closed', 'a'),
    () => transactions.run([{ op: 'delete', collection: 'closed', ids: ['a'] }], { retries: 0 }),
  ])
    expect(await refusal(write())).toMatch(/^collection_read_only/);
  await expect(gateway.sql(0, 'truncate closed')).rejects.toMatchObject({ code: 'PQ015' });
  expect(await vectors.get('closed', 'a')).toMatchObject({ crdt: { n: 0 } });
  await root.collections.change('closed', { readOnly: false });
  await vectors.delete('closed', 'a');
});

describe('a read-only collection', () => {
  beforeAll(async () => {
    await root.collections.put('ended', { dimension: 2 });
    await root.collections.change('ended', { readOnly: true });
  });

  test('ends an import at once, so that it can go on behind the alias', async () => {
    const answer = await fetch(
      `http://127.0.0.1:${gateway.gateway.httpPort}/v1/collections/ended/import?timeoutMs=300000`,
      {
        method: 'POST',
        headers: { 'x-api-key': 'root', 'content-type': 'application/x-ndjson' },
        body: '{"id": "a", "embedding": [1, 0]}',
        signal: AbortSignal.timeout(30_000),
      },
    );
    expect(await answer.text()).toContain('"code":"collection_read_only"');
  });

  test('still has the definition with which an application creates it at each start', async () => {
    expect(await root.collections.put('ended', { dimension: 2 })).toMatchObject({
      definition: { readOnly: true },
    });
  });
});

test('no stream, cursor or token goes on with another collection after a switch', async () => {
  await root.aliases.put('live', { collection: 'one' });
  const from = await root.position('live');
  const write = () => root.vectors.upsert('live', [row('keyed')], { idempotencyKey: 'write' });
  const run = () =>
    root.transactions.run([{ op: 'upsert', collection: 'live', vectors: [row('run')] }], {
      idempotencyKey: 'run',
    });
  const { token } = await write();
  await run();
  const { nextCursor: cursor } = await root.vectors.list('live', { limit: 1 });
  const stream = as('root', other).changes('live', { from });
  expect((await stream.next()).value).toMatchObject({ collection: 'one', key: 'keyed' });

  await root.aliases.put('live', { collection: 'mine', from: 'one' });
  expect(await refusal(root.vectors.get('live', 'keyed', { token: token! }))).toMatch(/^invalid_token/);
  expect(await refusal(root.vectors.list('live', { cursor }))).toMatch(/^invalid_request: cursor/);
  expect(await refusal(allOf(stream))).toMatch(/^position_expired/);
  const byName = root.changes('one', { from });
  expect((await byName.next()).value).toMatchObject({ key: 'keyed' });
  await byName.return();
  await Promise.all([write(), run()]);
  expect(await idsIn('mine')).toEqual(['keyed']);
  expect((await as('root', other).collections.get('live')).name).toBe('mine');
});
