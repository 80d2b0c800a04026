/** A tenant tries to take what all callers share, with two keys. Another tenant must still be served. */
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import { connect as connectHttp2 } from 'node:http2';
import { createConnection } from 'node:net';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { eventually } from '#testing/wait.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const keyOf = (name: string, tenant: string): string =>
  `${name}=sha256:${createHash('sha256').update(name).digest('hex')}:vectors:read+vectors:write;tenant=${tenant}`;
const keys = ['admin', keyOf('acme0', 'acme'), keyOf('acme1', 'acme'), keyOf('beta', 'beta')].join();
const acme = (at: number): string => `acme${at % 2}`;

let gateway: TestGateway;
const send = (who: string, method: string, path: string, body?: object, headers: object = {}) =>
  gateway.send(method, `/v1/${path}`, { headers: { 'x-api-key': who, ...headers }, body });
const many = <T>(count: number, make: (at: number) => T): T[] =>
  Array.from({ length: count }, (_, at) => make(at));

beforeAll(async () => {
  gateway = await freshGateway({
    count: 1,
    env: { PGQUORUM_API_KEYS: keys, PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '120000' },
  });
  for (const name of ['docs', 'other'])
    await send('admin', 'PUT', `collections/${name}`, { dimension: 1, tenant: { field: 'org' } });
  const vectors = many(20, (at) => ({ id: `${at}`, embedding: [1] }));
  for (const who of ['acme0', 'beta']) await send(who, 'POST', 'collections/docs/vectors', { vectors });
});
afterAll(async () => gateway[Symbol.asyncDispose]());

async function locked(statement: string): Promise<AsyncDisposable> {
  const client = new pg.Client(gateway.nodes[0]!.url);
  await client.connect();
  await client.query(`begin; ${statement}`);
  return { [Symbol.asyncDispose]: () => client.end() };
}

const waitForLocks = (count: number) =>
  eventually(`${count} sessions wait for locks`, async () => {
    const waiting = `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'`;
    return (await gateway.sql(0, waiting)).length >= count;
  });

test('whole transactions that wait for locks leave places to others', async () => {
  const run = (who: string, id: string, timeoutMs: number) =>
    send(who, 'POST', `transactions/run?timeoutMs=${timeoutMs}`, {
      operations: [{ op: 'patch', collection: 'docs', id, metadata: { n: 1 } }],
    });
  let stuck: ReturnType<typeof run>[];
  {
    await using _lock = await locked(`select from docs where id like 'acme/%' for update`);
    stuck = many(20, (at) => run(acme(at), `${at}`, 120_000));
    await waitForLocks(6);
    expect((await run('beta', '0', 20_000)).body).toMatchObject({ results: [{ count: 1 }] });
  }
  await Promise.all(stuck);
});

test('open transactions are counted for the tenant, whichever key begins them', async () => {
  const begun: [who: string, id: string][] = [];
  for (const who of [...many(24, acme), 'beta']) {
    const { status, body } = await send(who, 'POST', 'transactions?timeoutMs=120000');
    if (status < 300) begun.push([who, (body as { id: string }).id]);
  }
  for (const [who, id] of begun) await send(who, 'POST', `transactions/${id}/rollback`);
  expect(begun.map(([who]) => who)).toEqual([...many(16, acme), 'beta']);
});

test('imports are counted for the tenant', async () => {
  const clients = [...many(16, acme), 'beta'].map((who) => new GrpcClient(gateway.gateway.grpcPort, who));
  const outcomes: string[] = [];
  const calls = [];
  for (const client of clients) {
    const call = client.exchange('Vectors', 'Import');
    calls.push(call);
    call.write({ collection: 'docs' });
    outcomes.push('');
    void once(call, 'data').then(
      () => (outcomes[clients.indexOf(client)] = 'open'),
      () => (outcomes[clients.indexOf(client)] = 'refused'),
    );
    if (outcomes.length >= 16) await eventually('all have an answer', () => !outcomes.includes(''));
  }
  for (const call of calls) call.on('error', () => undefined).cancel();
  for (const client of clients) client[Symbol.dispose]();
  expect([outcomes.slice(0, 16).filter((outcome) => outcome === 'open').length, outcomes[16]]).toEqual([
    8,
    'open',
  ]);
});

test('slow reads leave connections to others', async () => {
  // The policy makes a read of the collection wait, without a lock on its table.
  await gateway.sql(
    0,
    `alter table other enable row level security, force row level security;
     create policy waits on other for select using (pg_advisory_xact_lock_shared(7) is not null);
     create policy writes on other for insert with check (true)`,
  );
  await gateway.sql(0, `insert into other (id, metadata) values ('acme/0', '{"org": "acme"}')`);
  let stuck: ReturnType<typeof send>[];
  {
    await using _lock = await locked('select pg_advisory_xact_lock(7)');
    stuck = many(20, (at) => send(acme(at), 'POST', 'collections/other/vectors/list?timeoutMs=120000', {}));
    await waitForLocks(7);
    await Promise.race(stuck);
    expect((await send('beta', 'POST', 'collections/docs/search', { embedding: [1] })).status).toBe(200);
  }
  await Promise.all(stuck);
});

test('unfinished bodies hold up nobody, also without keys, and only so many are kept', async () => {
  const env = { PGQUORUM_REQUESTS_MAX: '4' };
  await using open = await freshGateway({ count: 1, env, tuning: { requestsWaitMs: 20_000 } });
  await open.send('PUT', '/v1/collections/docs', { body: { dimension: 1 } });
  const answers: string[] = [];
  const sockets = ['collections/docs/vectors', 'leases/a'].flatMap((path) =>
    many(5, () => {
      const socket = createConnection(open.gateway.httpPort, '127.0.0.1');
      socket.write(
        `POST /v1/${path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 9\r\n\r\n{`,
      );
      return socket.once('data', (answer) => answers.push(answer.toString().slice(9, 12)));
    }),
  );
  const session = connectHttp2(`http://127.0.0.1:${open.gateway.grpcPort}`);
  for (let at = 0; at < 5; at++)
    session
      .request({
        ':method': 'POST',
        ':path': '/pgquorum.v1.Vectors/Upsert',
        'content-type': 'application/grpc',
      })
      .on('response', (headers) => answers.push(headers['grpc-status'] === '14' ? '503' : 'other'))
      .write(Buffer.from([0, 0, 0, 0, 9]));
  try {
    await eventually('all but four are refused', () => answers.length >= 11);
    const written = await open.send('POST', '/v1/collections/docs/vectors', {
      body: { vectors: [{ id: 'a', embedding: [1] }] },
    });
    expect(written.status).toBe(200);
    expect(answers).toEqual(many(11, () => '503'));
  } finally {
    for (const connection of [...sockets, session]) connection.destroy();
  }
});

test('the body for an unknown route is not read', async () => {
  const socket = createConnection(gateway.gateway.httpPort, '127.0.0.1');
  socket.write(
    'POST /none HTTP/1.1\r\nhost: a\r\nx-api-key: beta\r\ncontent-type: application/json\r\ncontent-length: 9\r\n\r\n{',
  );
  const [answer] = (await once(socket, 'data', { signal: AbortSignal.timeout(20_000) }).finally(() =>
    socket.destroy(),
  )) as [Buffer];
  expect(answer.toString()).toContain('route_not_found');
});

test('no refusal tells a tenant which collection is behind an alias', async () => {
  await send('admin', 'PUT', 'collections/secret_v1', { dimension: 1 });
  await send('admin', 'PUT', 'collections/secret_v2', { dimension: 1, tenant: { field: 'org' } });
  await send('admin', 'PUT', 'aliases/plain', { collection: 'secret_v1' });
  await send('admin', 'PUT', 'aliases/shared', { collection: 'secret_v2' });
  await gateway.sql(0, `alter table secret_v2 add check (metadata ->> 'n' is null)`);
  const vectors = [
    { id: 'a', embedding: [1] },
    { id: 'b', embedding: [1], metadata: { n: 1 } },
  ];
  const { token } = (
    await send('beta', 'POST', 'collections/shared/vectors', { vectors: vectors.slice(0, 1) })
  ).body as { token: string };
  const run = (operation: object) => send('beta', 'POST', 'transactions/run', { operations: [operation] });
  const refusals = [
    await send('beta', 'POST', 'collections/plain/search', { embedding: [1] }),
    await send('beta', 'GET', 'collections/plain/export'),
    await send('admin', 'GET', 'collections/plain/vectors/a', undefined, { 'pgquorum-tenant': 'beta' }),
    await send('beta', 'POST', 'collections/shared/vectors', { vectors }),
    await send('beta', 'POST', 'collections/docs/vectors/count', { token }),
    await run({ op: 'get', collection: 'plain', ids: ['a'] }),
    await run({ op: 'check', collection: 'shared', id: 'none', exists: true }),
  ].map(({ body }) => JSON.stringify(body));
  using client = new GrpcClient(gateway.gateway.grpcPort, 'beta');
  refusals.push(
    await client.call('Vectors', 'Get', { collection: 'plain', ids: ['a'] }).then(String, String),
  );
  expect(refusals.filter((text) => text.includes('secret') || !text.includes('(hidden)'))).toEqual([]);
});

test('numbers beyond their range are refused, and no fault of the gateway', async () => {
  const tokenOf = (rest: object) => Buffer.from(JSON.stringify({ c: 'docs', ...rest })).toString('base64url');
  const get = (path: string, headers?: object) => send('admin', 'GET', path, undefined, headers);
  const patch = (headers: object) =>
    send('admin', 'PATCH', 'collections/docs/vectors/beta%2F0', { metadata: {} }, headers);
  const count = (rest: object) =>
    send('admin', 'POST', 'collections/docs/vectors/count?timeoutMs=20000', { token: tokenOf(rest) });
  const statuses: Record<string, number> = { nul: (await count({ w: [['\0', 1, 1]] })).status };
  for (const number of ['9223372036854775808', '99999999999999999999']) {
    const answers = {
      position: await count({ p: [[2, number]] }),
      counter: await count({ w: [['a', 1, Number(number)]] }),
      eventXid: await get('events', { 'last-event-id': `n1.${number}.1.1` }),
      eventArrival: await get('events', { 'last-event-id': `n1.1.${number}.1` }),
      eventTime: await get('events', { 'last-event-id': `n1.1.1.${number.slice(0, 15)}` }),
      version: await patch({ 'if-match': `99999.${number}` }),
      fence: await patch({ lease: `a;${number}` }),
      lease: await send('admin', 'PUT', 'leases/a', { epoch: number }),
      deadLetter: await get(`dead-letters/n1.${number}`),
      changes: await get(`collections/docs/changes?from=1~n1~a~${number}`),
      limit: await get(`conflicts?limit=${number}`),
      cursor: await get(
        `conflicts?cursor=${Buffer.from(`["${number}-01-01T00:00:00Z","a"]`).toString('base64url')}`,
      ),
    };
    for (const [name, { status }] of Object.entries(answers)) statuses[`${name} ${number}`] = status;
  }
  expect(Object.entries(statuses).filter(([, status]) => status < 400 || status >= 500)).toEqual([]);
});
