/** Transactions from outside: over HTTP and gRPC, with the client behind a faulty proxy, and in the library. */
import { createHash } from 'node:crypto';
import type { ServiceError } from '@grpc/grpc-js';
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient, type Transaction } from '../../../libs/client/index.ts';
import { TransactionCoordinator } from '../../../apps/library/src/index.ts';
import { FaultyProxy } from '../../api/client/faulty-proxy.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { type Send, type TestGateway } from '../../support/gateway-fixture.ts';
import { errorInfoOf, GrpcClient } from '../../support/grpc-client.ts';

const grants = {
  root: '',
  reader: ':vectors:read@docs',
  writer: ':vectors:write@docs',
  both: ':vectors:read+vectors:write@docs',
};
type Who = keyof typeof grants;
const env = {
  PGQUORUM_API_KEYS: Object.entries(grants)
    .map(
      ([name, text]) => `${name}=sha256:${createHash('sha256').update(`${name}-key`).digest('hex')}${text}`,
    )
    .join(),
  PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '60000',
  PGQUORUM_BODY_BYTES_MAX: '100000',
  PGQUORUM_BATCH_ITEMS_MAX: '50',
  // One caller may use half of this limit, so two requests at a time.
  PGQUORUM_REQUESTS_MAX: '4',
};

let cluster: Cluster;
let gateway: TestGateway;
let proxy: FaultyProxy;
let client: PgquorumClient;
let grpc: GrpcClient;

const urlOf = (target: TestGateway): string => `http://127.0.0.1:${target.gateway.httpPort}`;

beforeAll(async () => {
  cluster = await startCluster({ count: 1, env, tuning: { requestsWaitMs: 60_000 }, started: 'gateways' });
  ({ gateway } = cluster);
  proxy = await FaultyProxy.open(urlOf(gateway));
  client = new PgquorumClient({ url: proxy.url, apiKey: 'root-key' });
  grpc = new GrpcClient(gateway.gateway.grpcPort, 'root-key');
  for (const name of ['docs', 'notes']) await client.collections.put(name, { dimension: 2, shards: 4 });
  const conflicts = { strategy: 'crdt', crdt: { views: 'pn-counter' } } as const;
  await client.collections.put('counted', { dimension: 2, conflicts });
  proxy.seen.length = 0;
});
afterEach(() => {
  proxy.faults = [];
  proxy.seen.length = 0;
});
afterAll(async () => {
  grpc?.[Symbol.dispose]();
  for (const resource of [proxy, cluster]) await resource?.[Symbol.asyncDispose]();
});

let keys = 0;
const newKey = (): string => `k${keys++}`;
const item = (id: string, metadata = {}) => ({ id, embedding: [1, 2], metadata });
const upsert = (id: string, metadata = {}, collection = 'docs') =>
  ({ op: 'upsert', collection, vectors: [item(id, metadata)] }) as const;
const lock = (id: string) => ({ op: 'get', collection: 'docs', ids: [id], forUpdate: true }) as const;
const stored = async (...ids: string[]) =>
  (await gateway.sql(0, 'select id from docs where id = any($1) order by id', [ids])).map((row) => row['id']);

async function post(path: string, send: Send = {}, who: Who = 'root') {
  const headers = { authorization: `Bearer ${who}-key`, ...send.headers };
  const { status, body } = await gateway.send('POST', `/v1/transactions${path}`, { ...send, headers });
  return { ...(body as { id: string; code?: string; results: unknown[] }), status };
}
const run = (operations: object[], who?: Who) => post('/run', { body: { operations } }, who);
const call = (method: string, request: object) => grpc.call('Transactions', method, request);
const infoOf = (failing: Promise<unknown>) =>
  failing.then(
    () => 'it succeeded',
    (error: unknown) => errorInfoOf(error as ServiceError),
  );
async function metric(name: string): Promise<number> {
  const { body } = await gateway.send('GET', '/metrics', { headers: { authorization: 'Bearer root-key' } });
  return Number(
    String(body)
      .split('\n')
      .find((line) => line.startsWith(`pgquorum_${name}`))
      ?.split(' ')[1] ?? 0,
  );
}
const lockWaits = (count: number) =>
  eventually('requests wait for a lock', async () => {
    const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'`;
    return (await gateway.sql(0, waiting)).length >= count;
  });

describe('over HTTP', () => {
  test('numbers keep their digits, base64 is an embedding, and a commit can be repeated', async () => {
    const a = newKey();
    const names = ['writes_total{collection="docs",outcome="ok"', 'transactions_total{outcome="committed"'];
    const before = await Promise.all(names.map(metric));
    const { id } = await post('?consistency=quorum');
    const vectors = `[{"id":"${a}","embedding":{"base64":"AACAPwAAAEA="},"metadata":{"n":9007199254740993}}]`;
    const raw = `{"op":"upsert","collection":"docs","vectors":${vectors}}`;
    expect(await post(`/${id}/execute`, { raw })).toMatchObject({ count: 1, written: [{ id: a }] });
    const read = await fetch(`${urlOf(gateway)}/v1/transactions/${id}/execute`, {
      method: 'POST',
      headers: { authorization: 'Bearer root-key', 'content-type': 'application/json' },
      body: JSON.stringify(lock(a)),
    });
    expect(await read.text()).toMatch(/"embedding":\[1,2\].*9007199254740993/);
    expect([await stored(a), await metric('open_transactions')]).toEqual([[], 1]);
    const committed = {
      status: 200,
      id,
      consistency: 'quorum',
      nodes: ['n1'],
      tokens: { docs: expect.any(String) },
    };
    expect(await post(`/${id}/commit`)).toEqual(committed);
    expect(await post(`/${id}/commit`, { body: {} })).toEqual(committed);
    expect(await post(`/${id}/rollback`)).toMatchObject({ code: 'transaction_committed' });
    expect([await stored(a), await metric('open_transactions')]).toEqual([[a], 0]);
    expect(await Promise.all(names.map(metric))).toEqual(before.map((count) => count + 1));
  });

  test.each<[string, Send, string?]>([
    ['permission_denied', { body: upsert('x', {}, 'notes') }],
    ['unknown_field', { body: { ...lock('x'), limit: 1 } }],
    ['invalid_request', { body: lock('x') }, '?timeoutMs=0'],
    ['invalid_request', { raw: '{"op":"delete","collection":"docs","filter":{"a":1,"a":2}}' }],
    ['invalid_request', { raw: '{' }],
    ['request_too_large', { body: { ...lock('x'), ids: Array.from({ length: 51 }, (_, at) => `x${at}`) } }],
    ['unsupported_media_type', { raw: '{}', headers: { 'content-type': 'text/plain' } }],
    ['not_supported', { body: lock('x'), headers: { lease: 'a;1' } }],
    ['not_supported', { body: upsert('x'), headers: { 'if-match': '1.1' } }],
    ['dimension_mismatch', { body: { ...upsert('x'), vectors: [{ id: 'x', embedding: [1] }] } }],
  ])('an operation that is refused with %s rolls back the earlier ones', async (code, send, query = '') => {
    const a = newKey();
    const { id } = await post('', {}, 'both');
    await post(`/${id}/execute`, { body: upsert(a) }, 'both');
    expect(await post(`/${id}/execute${query}`, send, 'both')).toMatchObject({ code });
    expect(await post(`/${id}/commit`, {}, 'both')).toMatchObject({
      code: 'transaction_aborted',
      reason: 'ended',
    });
    expect(await stored(a)).toEqual([]);
  });

  test('another caller can neither continue nor end a transaction', async () => {
    const { id } = await post('', {}, 'both');
    for (const step of ['execute', 'commit', 'rollback'])
      expect(await post(`/${id}/${step}`, step === 'execute' ? { body: lock('x') } : {})).toMatchObject({
        status: 404,
      });
    expect(await post(`/${id}/commit`, {}, 'both')).toMatchObject({ status: 200 });
  });

  test('each operation needs its rights, and a lock or a condition needs both', async () => {
    const a = newKey();
    const operations = {
      upsert: upsert(a),
      patch: { op: 'patch', collection: 'docs', id: a, metadata: { a: 1 } },
      get: { ...lock(a), forUpdate: false },
      lock: lock(a),
      check: { op: 'check', collection: 'docs', id: a, exists: true },
      delete: { op: 'delete', collection: 'docs', ids: ['x'] },
      elsewhere: { op: 'get', collection: 'notes', ids: [a] },
    };
    const allowed = { reader: [], writer: [], both: [] } as Record<string, string[]>;
    for (const [name, operation] of Object.entries(operations))
      for (const [who, names] of Object.entries(allowed)) {
        const answer = await run([operation], who as Who);
        if (answer.status === 200) names.push(name);
        else expect(answer).toMatchObject({ code: 'permission_denied', operation: 0 });
      }
    expect(allowed).toEqual({
      reader: ['get'],
      writer: ['upsert', 'patch', 'delete'],
      both: ['upsert', 'patch', 'get', 'lock', 'check', 'delete'],
    });
    expect(JSON.stringify(await run([upsert(a), lock(a)], 'both'))).not.toContain('n1');
  });

  test('a delete by filter is audited, and names its rows only to those who may read them', async () => {
    const a = newKey();
    const operations = [
      upsert(a, { of: a }),
      { op: 'delete', collection: 'docs', filter: { of: a } },
      { op: 'delete', collection: 'docs', ids: ['x'] },
    ];
    const from = gateway.log.length;
    expect((await run(operations, 'writer')).results[1]).toEqual({ count: 1 });
    expect((await run(operations, 'both')).results[1]).toMatchObject({ written: [{ id: a }] });
    const { id: transaction } = await call('Begin', {});
    await call('Execute', { transaction, operation: { op: 'delete', collection: 'notes', all: true } });
    await call('Rollback', { transaction });
    const lines = gateway.log
      .slice(from)
      .filter((line) => /transactions\.delete-where.*"outcome":"ok"/.test(line));
    expect(lines.map((line) => JSON.parse(line) as object)).toMatchObject([
      { principal: 'key:writer', target: { collection: 'docs' }, outcome: 'ok' },
      { principal: 'key:both' },
      { transport: 'grpc', target: { collection: 'notes', all: true, transaction } },
    ]);
  });

  test('a key makes a run count once, and is refused with another body', async () => {
    const headers = { 'idempotency-key': newKey() };
    const send = (id: string) => post('/run', { headers, body: { operations: [upsert(id)] } });
    const first = await send('once');
    expect(await send('once')).toMatchObject({ id: first.id, results: first.results });
    expect(await send('other')).toMatchObject({ code: 'idempotency_key_reused' });
    for (const body of [{}, { operations: [] }, { operations: [null] }, { operations: 'a' }])
      expect(await post('/run', { body })).toMatchObject({ code: 'invalid_request' });
  });

  test('a commit and a run check the lease that they name', async () => {
    const a = newKey();
    const headers = { lease: 'nobody;1' };
    const { id } = await post('');
    await post(`/${id}/execute`, { body: upsert(a) });
    expect(await post(`/${id}/commit`, { headers })).toMatchObject({ code: 'fenced' });
    expect(await post('/run', { headers, body: { operations: [upsert(a)] } })).toMatchObject({
      code: 'fenced',
    });
    expect(await stored(a)).toEqual([]);
  });

  test('the holder of a lock goes on while requests that wait for it have all slots', async () => {
    const a = newKey();
    await run([upsert(a)]);
    const { id } = await post('?timeoutMs=120000');
    await post(`/${id}/execute`, { body: lock(a) });
    const others = [await post('?timeoutMs=120000'), await post('?timeoutMs=120000')];
    const waiting = [
      ...[1, 2].map(() => post('/run?timeoutMs=120000', { body: { operations: [lock(a)] } })),
      ...others.map(async (other) => {
        await post(`/${other.id}/execute?timeoutMs=120000`, { body: lock(a) });
        return post(`/${other.id}/commit`);
      }),
    ];
    await lockWaits(4);
    await call('Execute', { transaction: id, operation: { op: 'delete', collection: 'docs', ids: [a] } });
    expect(await post(`/${id}/commit`)).toMatchObject({ status: 200 });
    expect(await Promise.all(waiting)).toMatchObject(Array(4).fill({ status: 200 }));
    expect(await Promise.all(waiting.slice(0, 2))).toMatchObject(Array(2).fill({ results: [{ count: 0 }] }));
  });

  test('an operation above the rate limit rolls back, over HTTP and gRPC', async () => {
    const rate = { PGQUORUM_RATE_LIMIT_PER_S: '2' };
    await using limited = await cluster.startGateway(rate);
    const http = new PgquorumClient({ url: urlOf(limited), apiKey: 'root-key' }).transactions;
    using rpc = new GrpcClient(limited.gateway.grpcPort, 'both-key');
    const first = (await http.begin()).id;
    const second = (await rpc.call('Transactions', 'Begin', {}))['id'] as string;
    for (const [id, who, execute] of [
      [first, 'root', () => http.execute(first, lock('x'))],
      [
        second,
        'both',
        () => rpc.call('Transactions', 'Execute', { transaction: second, operation: lock('y') }),
      ],
    ] as const) {
      const refusal = await eventually('the limit is reached', () => execute().then(() => null, String));
      expect(refusal).toMatch(/too many requests/);
      const { transactions } = new PgquorumClient({ url: urlOf(limited), apiKey: `${who}-key` });
      await expect(transactions.commit(id)).rejects.toMatchObject({ code: 'transaction_aborted' });
    }
  });
});

describe('over gRPC', () => {
  test('all operations work, and a run can be repeated with its key', async () => {
    const a = newKey();
    const b = newKey();
    const f32le = Buffer.from(new Float32Array([3, 4]).buffer);
    const on = { collection: 'counted' };
    const vectors = [
      { id: a, embedding: { values: [3, 4] }, metadataJson: '{"n":9007199254740993}' },
      { id: b, embedding: { f32le } },
    ];
    const operations = [
      { ...on, op: 'check', id: a, exists: false },
      { ...on, op: 'upsert', vectors },
      { ...on, op: 'patch', id: b, clearEmbedding: true, crdt: { views: { increment: '2' } } },
      { ...on, op: 'get', ids: [a, b], forUpdate: true },
      { ...on, op: 'delete', filterJson: '{"n":{"$exists":true}}' },
    ];
    const first = await call('Run', { operations, idempotencyKey: a });
    const found = [
      { embedding: { f32le }, metadataJson: '{"n":9007199254740993}' },
      { embedding: null, crdtJson: '{"views":2}' },
    ];
    expect(first).toMatchObject({
      nodes: ['n1'],
      results: [{ count: '0' }, { count: '2' }, { count: '1' }, { vectors: found }, { written: [{ id: a }] }],
    });
    expect(await call('Run', { operations, idempotencyKey: a })).toMatchObject({ results: first['results'] });
    expect(
      await infoOf(call('Run', { operations: [operations[0], { ...operations[0], id: b }] })),
    ).toMatchObject({
      reason: 'condition_failed',
      metadata: { operation: '1' },
    });
  });

  test('an operation that cannot be read rolls back, and the commit has the reason', async () => {
    const a = newKey();
    const { id: transaction } = await call('Begin', {});
    await call('Execute', {
      transaction,
      operation: { op: 'upsert', collection: 'docs', vectors: [{ id: a }] },
    });
    const operation = { op: 'delete', collection: 'docs', filterJson: '{"a":1,"a":2}' };
    expect(await infoOf(call('Execute', { transaction, operation }))).toMatchObject({
      reason: 'invalid_request',
    });
    expect(await infoOf(call('Commit', { transaction }))).toMatchObject({
      reason: 'transaction_aborted',
      metadata: { reason: 'ended' },
    });
    expect(await stored(a)).toEqual([]);
  });
});

describe('the client', () => {
  const steps = () => proxy.seen.map(({ path }) => path.split('?')[0]!.split('/').at(-1)).join(' ');
  const write = (id: string) => (tx: Transaction) => tx.upsert('docs', [item(id)]);
  const problem = (status: number, body: object) => ({ kind: 'answer', status, body }) as const;

  test('runs a function again after a deadlock', async () => {
    const a = newKey();
    const b = newKey();
    await client.transactions.run([upsert(a, { n: 0 }), upsert(b, { n: 0 })]);
    const both = Promise.withResolvers<void>();
    let attempts = 0;
    const add = (ids: string[]) =>
      client.transaction(async (tx) => {
        for (const id of ids) {
          const { n } = (await tx.getForUpdate('docs', id))!.metadata as { n: number };
          await tx.patch('docs', id, { metadata: { n: n + 1 } });
          if (id === ids[0] && ++attempts === 2) both.resolve();
          await both.promise;
        }
      });
    await Promise.all([add([a, b]), add([b, a])]);
    expect(attempts).toBeGreaterThan(2);
    expect(await client.transaction((tx) => tx.get('docs', [a, b]))).toMatchObject(
      Array(2).fill({ metadata: { n: 2 } }),
    );
  });

  test('begins again if it is refused or an answer is lost, and never sends an operation twice', async () => {
    proxy.faults = [problem(429, { code: 'too_many_transactions' }), undefined, { kind: 'lost' }];
    await client.transaction(write(newKey()));
    expect(steps()).toBe('transactions transactions execute rollback transactions execute commit');
  });

  test('repeats only the commit once that is sent', async () => {
    const a = newKey();
    proxy.faults = [undefined, undefined, { kind: 'lost' }, problem(504, { code: 'write_outcome_unknown' })];
    let tokens = {};
    await client.transaction(write(a), { retries: 0, onCommit: (answer) => ({ tokens } = answer) });
    expect(steps()).toBe('transactions execute commit commit commit');
    expect([await stored(a), Object.keys(tokens)]).toEqual([[a], ['docs']]);
  });

  test('says which commit to repeat if it cannot learn the outcome', async () => {
    proxy.faults = [undefined, undefined, { kind: 'lost' }, problem(401, { code: 'unauthenticated' })];
    let id = '';
    const failed = await client
      .transaction((tx) => ((id = tx.id), write(newKey())(tx)))
      .catch((error: unknown) => error);
    expect(failed).toMatchObject({ code: 'write_outcome_unknown', body: { transaction: id } });
    expect(await client.transactions.commit(id)).toMatchObject({ id });
  });

  const wrong = [{ id: 'x', embedding: [1] }];
  const foreign = () => new PgquorumClient({ url: 'http://127.0.0.1:1', retries: 0 }).alive();
  test.each<[string, string, (tx: Transaction) => unknown]>([
    ['throws the error of another call', 'connection_failed', foreign],
    ['swallows an error', 'dimension_mismatch', (tx) => tx.upsert('docs', wrong).catch(() => 'ignored')],
    ['does not await an operation', 'invalid_request', (tx) => void tx.upsert('docs', [item('x')])],
    [
      'has undefined in a filter',
      'invalid_request',
      (tx) => tx.deleteWhere('docs', { filter: { a: 1, b: undefined } }).catch(String),
    ],
    ['has NaN in a patch', 'invalid_request', (tx) => tx.patch('docs', 'x', { metadata: { a: Number.NaN } })],
  ])('rolls back, and does not retry, if the function %s', async (_name, code, then) => {
    const a = newKey();
    const failing = client.transaction(async (tx) => {
      await write(a)(tx);
      return then(tx);
    });
    await expect(failing).rejects.toMatchObject({ code });
    // An operation that was not awaited may arrive after the rollback.
    expect(steps().replaceAll(' execute', '')).toBe('transactions rollback');
    expect([await stored(a, 'x'), await metric('open_transactions')]).toEqual([[], 0]);
  });

  test('retries a run under one key, and does not call it aborted if it may have committed', async () => {
    const aborted = problem(409, { code: 'transaction_aborted' });
    proxy.faults = [aborted, { kind: 'lost' }];
    const a = newKey();
    await client.transactions.run([{ op: 'check', collection: 'docs', id: a, exists: false }, upsert(a)]);
    expect([steps(), new Set(proxy.seen.map(({ headers }) => headers['idempotency-key'])).size]).toEqual([
      'run run run',
      1,
    ]);
    proxy.faults = [{ kind: 'lost' }, aborted];
    await expect(client.transactions.run([upsert(a)], { retries: 1 })).rejects.toMatchObject({
      code: 'connection_failed',
    });
  });
});

test('the library keeps an operation on its shard, and commits nothing after a refusal', async () => {
  const nodes = cluster.nodes.map(({ name, url }) => ({ name, url }));
  await using library = new TransactionCoordinator({ cluster: cluster.name, nodes });
  const ids = Array.from({ length: 12 }, newKey).toSorted();
  await library.run(ids.map((id) => upsert(id, { set: ids[0] })));
  const shards = await Promise.all(ids.map((id) => library.getShardForKey('docs', id)));
  const others = ids.filter((_, at) => shards[at] !== shards[0]);
  const remove = { op: 'delete', collection: 'docs', filter: { set: ids[0] } } as const;
  for (const [shard, operation] of [
    [shards[0]!, upsert(others[0]!)],
    [4, remove],
    [undefined as never, remove],
    [0, { ...remove, filter: { set: ids[0], more: undefined } }],
  ] as const) {
    const refused = await library.begin();
    await refused.delete('docs', ids);
    await expect(refused.executeOnShard(shard, operation)).rejects.toMatchObject({ code: 'invalid_request' });
    await expect(library.commit(refused)).rejects.toMatchObject({ code: 'invalid_request' });
  }
  const tx = await library.begin();
  await library.executeOnShard(tx, shards[0]!, remove);
  await library.commit(tx);
  expect(await stored(...ids)).toEqual(others);
  await expect(library.rollback(tx)).rejects.toMatchObject({ code: 'transaction_committed' });
  const open = await library.begin();
  await open.delete('docs', ids);
  await library.close();
  await expect(library.begin()).rejects.toMatchObject({ code: 'shutting_down' });
  expect((await client.transactions.run([{ op: 'delete', collection: 'docs', ids }])).results).toMatchObject([
    { count: others.length },
  ]);
});

test('a write outside of a transaction uses none of the tables of transactions', async () => {
  await client.collections.put('watched', { dimension: 2 });
  // A deferred trigger runs at the commit, when the write has the lock of each table that it has used.
  await gateway.sql(
    0,
    `create table used (name text);
     create function note_used() returns trigger language plpgsql as $$ begin
       insert into public.used select c.relname from pg_locks l join pg_class c on c.oid = l.relation
         where l.pid = pg_backend_pid() and c.relname ~ '^(transaction_|key_lock|commit_gate)';
       return null;
     end $$;
     create constraint trigger note_used after insert or update or delete on watched initially deferred
       for each row execute function note_used()`,
  );
  const used = async () => (await gateway.sql(0, 'select name from used')).map((row) => row['name']);
  for (const consistency of ['one', 'quorum'] as const) {
    await client.vectors.upsert('watched', [item('a')], { consistency });
    await client.vectors.patch('watched', 'a', { metadata: { n: 1 } }, { consistency });
    await client.vectors.delete('watched', 'a', { consistency });
  }
  expect(await used()).toEqual([]);
  await client.transactions.run([upsert('a', {}, 'watched')]);
  expect(await used()).toContain('transaction_marker');
});
