/**
 * A gateway that gets more requests than it accepts. It must refuse some and say when to retry, and continue to work.
 */
import { once } from 'node:events';
import { createConnection } from 'node:net';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import pg from 'pg';
import type { Tuning } from '#core/platform/config/tuning.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
});
afterAll(async () => cluster[Symbol.asyncDispose]());

/** Callers that send one request each. */
const crowd = ['one', 'two', 'three', 'four', 'five', 'six'];

const start = (env: Record<string, string>, tuning?: Partial<Tuning>): Promise<TestGateway> =>
  cluster.startGateway(
    { PGQUORUM_API_KEYS: ['alice', 'bob', ...crowd].join(','), ...env },
    undefined,
    tuning,
  );

const as = (who: string) => ({ headers: { 'x-api-key': who } });
const write = (gateway: TestGateway, id: string, who = 'alice') =>
  gateway.send('POST', '/v1/collections/docs/vectors?consistency=one', {
    ...as(who),
    body: { vectors: [{ id, embedding: [1] }] },
  });

interface Refusal {
  readonly code: number;
  readonly metadata: { get(name: string): Buffer[] };
}

async function call(gateway: TestGateway, who: string): Promise<Refusal | null> {
  using client = new GrpcClient(gateway.gateway.grpcPort, who);
  return await client.call('Collections', 'List', {}).then(
    () => null,
    (error: Refusal) => error,
  );
}

/** Returns how many requests run and how many wait, according to the metrics. */
async function requests(gateway: TestGateway): Promise<string> {
  const text = (await gateway.send('GET', '/metrics', as('bob'))).body as string;
  const of = (state: string) =>
    new RegExp(`pgquorum_requests\\{state="${state}".*\\} (\\d+)`).exec(text)?.[1];
  return `${of('running')} run, ${of('waiting')} wait`;
}

/** Locks the table until the end of the block. */
async function lock(table: string): Promise<AsyncDisposable> {
  const client = new pg.Client(cluster.nodes[0]!.url);
  await client.connect();
  await client.query(`begin; lock table ${table} in access exclusive mode`);
  return { [Symbol.asyncDispose]: () => client.end() };
}

describe('a gateway that works on three requests at once and has two wait', () => {
  let gateway: TestGateway;
  beforeAll(async () => {
    gateway = await start({ PGQUORUM_REQUESTS_MAX: '3' }, { requestsWaitingMax: 2, requestsWaitMs: 20_000 });
    await gateway.send('PUT', '/v1/collections/docs', { ...as('alice'), body: { dimension: 1 } });
  });
  afterAll(async () => gateway[Symbol.asyncDispose]());

  const noneRuns = () =>
    eventually('no other request runs', async () => (await requests(gateway)) === '1 run, 0 wait');

  test('refuses more with the time to come back, over HTTP and gRPC, and still tells its health', async () => {
    const sent: ReturnType<typeof write>[] = [];
    {
      await using _blocked = await lock('docs');
      for (const who of crowd) sent.push(write(gateway, who, who));
      const refused = await Promise.race(sent);
      expect(refused.status).toBe(503);
      expect(refused.body).toMatchObject({ code: 'overloaded' });
      expect(refused.headers.get('retry-after')).toBe('20');
      const failure = await call(gateway, 'alice');
      expect(failure?.code).toBe(14);
      const details = failure!.metadata.get('grpc-status-details-bin')[0]!.toString('latin1');
      expect(details).toMatch(/overloaded[^]*google\.rpc\.RetryInfo/);
      expect((await gateway.send('GET', '/healthz')).status).toBe(200);
    }
    const answers = await Promise.all(sent);
    expect(answers.map(({ status }) => status).toSorted((a, b) => a - b)).toEqual([
      200, 200, 200, 200, 200, 503,
    ]);
    await noneRuns();
  });

  test('leaves room for others whatever one caller sends', async () => {
    const sent: ReturnType<typeof write>[] = [];
    {
      await using _blocked = await lock('docs');
      for (const id of ['a', 'b', 'c', 'd']) sent.push(write(gateway, id));
      expect((await Promise.race(sent)).body).toMatchObject({ code: 'overloaded' });
      expect(await call(gateway, 'bob')).toBeNull();
    }
    await Promise.all(sent);
    await noneRuns();
  });

  test('counts what it works on for callers that are gone, and nothing for good', async () => {
    {
      await using _blocked = await lock('docs');
      const gone = new AbortController();
      const body = JSON.stringify({ vectors: [{ id: 'g', embedding: [1] }] });
      const sent = fetch(
        `http://127.0.0.1:${gateway.gateway.httpPort}/v1/collections/docs/vectors?consistency=one`,
        {
          method: 'POST',
          body,
          headers: { 'x-api-key': 'alice', 'content-type': 'application/json' },
          signal: gone.signal,
        },
      );
      await eventually('it runs', async () => (await requests(gateway)) === '2 run, 0 wait');
      gone.abort();
      await expect(sent).rejects.toThrow();
      expect(await requests(gateway)).toBe('2 run, 0 wait');
    }
    await noneRuns();
    // A client that never sends the rest of its body.
    const socket = createConnection(gateway.gateway.httpPort, '127.0.0.1');
    socket.write(
      'POST /v1/collections/docs/vectors HTTP/1.1\r\nhost: localhost\r\nx-api-key: alice\r\ncontent-type: ' +
        'application/json\r\ncontent-length: 100\r\n\r\n{',
    );
    await eventually('it runs', async () => (await requests(gateway)) === '2 run, 0 wait');
    socket.destroy();
    await noneRuns();
  });

  test('a caller that leaves before its body is read keeps no slot', async () => {
    // The gateway first asks the nodes whether an unknown name is an alias. The caller is gone by then.
    const socket = createConnection(gateway.gateway.httpPort, '127.0.0.1');
    const head = 'host: localhost\r\nx-api-key: alice\r\ncontent-type: application/json\r\ncontent-length: 2';
    await using _locked = await lock('pgquorum.node');
    socket.end(`POST /v1/collections/unknown/search HTTP/1.1\r\n${head}\r\n\r\n{}`).resume();
    await once(socket, 'close');
    // This request waits for the same answer from the nodes as the first one.
    await gateway.send('GET', '/v1/collections/unknown/vectors/a?timeoutMs=1', as('alice'));
    await noneRuns();
  });

  test('answers all accepted requests when it closes, but does not wait for idle connections', async () => {
    let sent: ReturnType<typeof write>[];
    let closed: Promise<void>;
    {
      await using _blocked = await lock('docs');
      // One request more than the gateway accepts. As soon as one is refused, all others have been accepted.
      sent = crowd.map((who) => write(gateway, who, who));
      expect((await Promise.race(sent)).status).toBe(503);
      closed = gateway.gateway.close();
    }
    expect((await Promise.all(sent)).map(({ status }) => status).toSorted((a, b) => a - b)).toEqual([
      200, 200, 200, 200, 200, 503,
    ]);
    await closed;
  });
});

test('requests that wait for other zones leave the slots to those that do not', async () => {
  await using gateway = await start(
    {
      PGQUORUM_ZONE: cluster.nodes[0]!.zone,
      PGQUORUM_REQUESTS_MAX: '2',
    },
    { requestsWaitMs: 60_000 },
  );
  for (const name of ['docs', 'free'])
    await gateway.send('PUT', `/v1/collections/${name}`, { ...as('alice'), body: { dimension: 1 } });
  const vectors = [{ id: 'stuck', embedding: [1] }];
  const send = (who: string, method: string, path: string, body?: object) =>
    gateway.send(method, `/v1/collections/${path}timeoutMs=200000`, { ...as(who), body });
  await send('one', 'POST', 'docs/vectors?', { vectors });
  using client = new GrpcClient(gateway.gateway.grpcPort, 'four');
  let stuck: Promise<unknown>[];
  {
    await using _blocked = await lock('docs');
    stuck = [
      send('one', 'POST', 'docs/vectors?consistency=quorum&', { vectors }),
      send('two', 'GET', 'docs/vectors/stuck?consistency=quorum&'),
      send('three', 'PATCH', 'docs/vectors/stuck?consistency=one&', { metadata: { n: 1 } }),
      client
        .call('Vectors', 'Delete', { collection: 'docs', ids: ['other'], options: { consistency: 'all' } })
        .catch(() => undefined),
    ];
    // The request for the metrics also counts as running.
    await eventually('all have arrived', async () => (await requests(gateway)) === '3 run, 2 wait');
    expect((await send('bob', 'POST', 'free/vectors?consistency=one&', { vectors })).status).toBe(200);
    expect(await requests(gateway)).toBe('3 run, 2 wait');
  }
  expect((await Promise.all(stuck)).slice(0, 3)).toMatchObject([
    { status: 200 },
    { status: 200 },
    { status: 200 },
  ]);
  await eventually('no other request runs', async () => (await requests(gateway)) === '1 run, 0 wait');
});

test('each caller has a rate of its own, over HTTP and gRPC together', async () => {
  await using gateway = await start({ PGQUORUM_RATE_LIMIT_PER_S: '1' });
  const list = (who: string) => gateway.send('GET', '/v1/collections', as(who));
  expect(await call(gateway, 'one')).toBeNull();
  expect((await list('alice')).status).toBe(200);
  const refused = await eventually('the burst is over', async () => {
    const answer = await list('alice');
    return answer.status === 200 ? null : answer;
  });
  expect(refused).toMatchObject({ status: 429, body: { code: 'rate_limited' } });
  expect(refused.headers.get('retry-after')).toBe('1');
  const failure = await call(gateway, 'alice');
  expect(failure?.code).toBe(8);
  expect(failure!.metadata.get('grpc-status-details-bin')[0]!.toString('latin1')).toMatch(
    /rate_limited[^]*google\.rpc\.RetryInfo/,
  );
  expect((await list('bob')).status).toBe(200);
  for (let turn = 0; turn < 5; turn++) expect((await gateway.send('GET', '/healthz')).status).toBe(200);
  await new Promise((resolve) =>
    setTimeout(resolve, Number((refused.body as { retryAfterMs: number }).retryAfterMs)),
  );
  expect((await list('alice')).status).toBe(200);
});
