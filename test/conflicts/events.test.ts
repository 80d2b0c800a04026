/** Streams of conflict events: which events they return, in which order, from which position, and how they end. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { pruneEvents, readEvents } from '#core/jobs/events/log.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { addRecord } from './conflict-records.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';

const key = 'the-key';
const headers = { 'x-api-key': key };
let cluster: Cluster;
let gateway: TestGateway;
let counter = 0;

const start = () => cluster.startGateway({ PGQUORUM_API_KEYS: key, PGQUORUM_ZONE: 'z1' });

beforeAll(async () => {
  cluster = await startCluster({ started: 'nodes' });
  gateway = await start();
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3 }, headers });
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

interface Reported {
  readonly id: string;
  readonly event: string;
  readonly data: Readonly<Record<string, string>>;
}

/** Reads server-sent events and records them. */
class Listener implements AsyncDisposable {
  readonly reported: Reported[] = [];
  comments = 0;
  ended = false;
  readonly #abort = new AbortController();
  #done: Promise<void> = Promise.resolve();

  static async open(after?: string, query = ''): Promise<Listener> {
    const listener = new Listener();
    const response = await fetch(`http://127.0.0.1:${gateway.gateway.httpPort}/v1/events${query}`, {
      headers: { ...headers, ...(after === undefined ? {} : { 'last-event-id': after }) },
      signal: listener.#abort.signal,
    });
    expect(response.status).toBe(200);
    expect(response.headers.get('content-type')).toBe('text/event-stream; charset=utf-8');
    expect(response.headers.get('x-request-id')).toEqual(expect.any(String));
    listener.#done = listener.#read(response.body!);
    await eventually('the stream is open', () => listener.comments > 0);
    return listener;
  }

  async #read(body: ReadableStream<Uint8Array>): Promise<void> {
    let text = '';
    const decoder = new TextDecoder();
    try {
      for await (const chunk of body) {
        text += decoder.decode(chunk, { stream: true });
        const blocks = text.split('\n\n');
        text = blocks.pop()!;
        for (const block of blocks) this.#take(block);
      }
    } catch {
      // ended by either side; the tests check `ended`
    }
    this.ended = true;
  }

  #take(block: string): void {
    const fields = new Map(
      block.split('\n').map((line) => [line.slice(0, line.indexOf(':')), line.slice(line.indexOf(':') + 2)]),
    );
    if (fields.has('')) this.comments += 1;
    if (fields.has('data'))
      this.reported.push({
        id: fields.get('id')!,
        event: fields.get('event')!,
        data: JSON.parse(fields.get('data')!) as Reported['data'],
      });
  }

  until(count: number): Promise<unknown> {
    return eventually(`${count} events are reported`, () => this.reported.length >= count);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#abort.abort();
    await this.#done;
  }
}

const row = (id: string) => ({ id, embedding: '[7,8,9]', metadata: '{}' });

async function found(id: string): Promise<string> {
  await gateway.send('POST', '/v1/collections/docs/vectors', {
    body: { vectors: [{ id, embedding: [1, 2, 3] }] },
    headers,
  });
  return addRecord(gateway, { key: id, row: row(id), counter: 500_000 + ++counter });
}

test('a conflict is told when it is found, resolved and restored, once each', async () => {
  await using listener = await Listener.open();
  const resolved = await found('a');
  const restored = await found('b');
  // Use the node whose events are streamed. There is no replication, so other nodes do not get these updates.
  await listener.until(2);
  const node = gateway.nodes.findIndex(({ name }) => name === listener.reported[0]!.data['node']);
  await gateway.sql(
    node,
    `update pgquorum.conflict set state = 'resolved', state_hlc = state_hlc + 1 where id = '${resolved}'`,
  );
  await gateway.sql(
    node,
    `update pgquorum.conflict set state = 'restored', state_hlc = state_hlc + 1 where id = '${restored}'`,
  );
  await gateway.sql(node, `update pgquorum.conflict set applied = true where id = '${restored}'`); // creates no event
  await listener.until(4);
  expect(listener.reported.map(({ event, data }) => [event, data['happened'], data['conflictId']])).toEqual([
    ['conflict', 'found', resolved],
    ['conflict', 'found', restored],
    ['conflict', 'resolved', resolved],
    ['conflict', 'restored', restored],
  ]);
  expect(listener.reported[0]).toEqual({
    id: expect.stringMatching(/^n[123]\.\d+\.\d+\.\d+$/),
    event: 'conflict',
    data: {
      type: 'conflict',
      at: expect.stringMatching(/^\d{4}-.*Z$/),
      node: expect.stringMatching(/^n[123]$/),
      happened: 'found',
      conflictId: resolved,
      collection: 'docs',
      key: 'a',
      kind: 'update-update',
      state: 'open',
      stateOrigin: 'n1',
    },
  });
});

test('a stream resumes after any event that it has told, on the same node and on another', async () => {
  await using first = await Listener.open();
  const ids: string[] = [];
  for (const rowKey of ['c', 'd', 'e']) ids.push(await found(rowKey));
  await first.until(3);
  const [, second] = first.reported;
  await using resumed = await Listener.open(second!.id);
  await resumed.until(1);
  expect(resumed.reported.map(({ data }) => data['conflictId'])).toEqual([ids[2]]);
  // If the node of an event no longer exists, the stream continues with another node by time, and repeats events that
  // overlap.
  await using moved = await Listener.open(second!.id.replace(/^[^.]+/, 'gone'));
  await eventually('the other node has reported the last', () =>
    moved.reported.some(({ data }) => data['conflictId'] === ids[2]),
  );
  expect(new Set(moved.reported.map(({ id }) => id)).size).toBe(moved.reported.length);
});

test('a stream goes on by the time where its node went back, before it is opened or while it is', async () => {
  await using first = await Listener.open();
  await found('back');
  await first.until(1);
  const [node, xid, arrival, atMs] = first.reported[0]!.id.split('.');
  await using resumed = await Listener.open(`${node}.${BigInt(xid!) + 1_000_000n}.${arrival}.${atMs}`);
  const next = await found('again');
  await eventually('what came after is reported', () =>
    resumed.reported.some(({ data }) => data['conflictId'] === next),
  );
  const client = new pg.Client(gateway.nodes.find(({ name }) => name === node)!.url);
  await client.connect();
  try {
    const ahead = { xid: String(BigInt(xid!) + 1_000_000n), arrival: '0' };
    expect(await readEvents(client, { after: ahead, types: ['conflict'], limit: 10 })).toBeNull();
    const after = { xid: xid!, arrival: arrival! };
    const page = await readEvents(client, { after, types: ['conflict'], limit: 10 });
    expect(page!.events.map(({ body }) => body['conflictId'])).toContain(next);
  } finally {
    await client.end();
  }
});

test('what a transaction wrote that ends later than a younger one is told all the same', async () => {
  await using listener = await Listener.open();
  await found('f');
  await listener.until(1);
  const node = gateway.nodes.find(({ name }) => name === listener.reported[0]!.data['node'])!;
  const slow = new pg.Client(node.url);
  const fast = new pg.Client(node.url);
  await slow.connect();
  await fast.connect();
  try {
    const insert = (client: pg.Client, happened: string) =>
      client.query(
        `insert into pgquorum.event (type, body) values ('conflict', jsonb_build_object('happened', $1::text))`,
        [happened],
      );
    await slow.query('begin');
    await insert(slow, 'slow');
    await insert(fast, 'fast');
    await new Promise((resolve) => setTimeout(resolve, 700)); // some polls
    await slow.query('commit');
    await listener.until(3);
    expect(listener.reported.slice(1).map(({ data }) => data['happened'])).toEqual(['slow', 'fast']);
  } finally {
    await slow.end();
    await fast.end();
  }
});

test('streams need the key, known types and an id of ours', async () => {
  const ask = async (query: string, extra: Record<string, string>) => {
    const { status, body } = await gateway.send('GET', `/v1/events${query}`, { headers: extra });
    return [status, (body as { code: string }).code];
  };
  expect(await ask('', {})).toEqual([401, 'unauthenticated']);
  expect(await ask('?types=gossip', headers)).toEqual([400, 'invalid_request']);
  expect(await ask('?kind=conflict', headers)).toEqual([400, 'unknown_field']);
  expect(await ask('', { ...headers, 'last-event-id': 'yesterday' })).toEqual([400, 'invalid_request']);
});

test('gRPC streams the same', async () => {
  using client = new GrpcClient(gateway.gateway.grpcPort, key);
  await using listener = await Listener.open();
  const reported: Record<string, unknown>[] = [];
  const call = client.stream('Replication', 'Events', { types: ['conflict'] });
  call.on('data', (event: Record<string, unknown>) => reported.push(event));
  const ended = new Promise((resolve) => call.on('error', resolve));
  await eventually('both are reported', async () => {
    await found(`g${counter}`);
    return reported.length > 0 && listener.reported.length > 0;
  });
  expect(reported[0]).toMatchObject({
    id: expect.stringMatching(/^n[123]\.\d+\.\d+\.\d+$/),
    type: 'conflict',
    node: expect.stringMatching(/^n[123]$/),
  });
  expect(JSON.parse(String(reported[0]!['bodyJson']))).toMatchObject({
    happened: 'found',
    collection: 'docs',
  });
  call.cancel();
  expect(await ended).toMatchObject({ code: 1 });
  // Resumes after an event that was received over the other protocol.
  const again = client.stream('Replication', 'Events', { after: listener.reported[0]!.id });
  const later = new Promise<Record<string, unknown>>((resolve) => again.once('data', resolve));
  again.on('error', () => undefined); // cancelled below
  await found('last');
  expect(JSON.parse(String((await later)['bodyJson']))).not.toMatchObject({
    conflictId: listener.reported[0]!.data['conflictId'],
  });
  again.cancel();
  using stranger = new GrpcClient(gateway.gateway.grpcPort);
  const refused = stranger.stream('Replication', 'Events', {});
  expect(await new Promise((resolve) => refused.on('error', resolve))).toMatchObject({ code: 16 });
});

test('a position that is forgotten is refused, and a stream that ends with its gateway goes on after it', async () => {
  await using listener = await Listener.open();
  const ids = [await found('h'), await found('i')];
  // Our two events, in the order in which the gateway received them. The conflicts may have been found in another
  // order, and events of earlier conflicts may arrive in between.
  const ours = () => listener.reported.filter(({ data }) => ids.includes(data['conflictId'] as string));
  await eventually('both are reported', () => ours().length === 2);
  const [first, second] = ours();
  const started = performance.now();
  await gateway[Symbol.asyncDispose]();
  expect(performance.now() - started).toBeLessThan(8000);
  await eventually('the stream has ended', () => listener.ended);
  gateway = await start();
  await using resumed = await Listener.open(first!.id);
  // A gateway that has just started may not yet reach the node that the event came from. Then the stream continues on
  // another node, and repeats the events of the last minutes.
  await eventually('the event after it is reported', () =>
    resumed.reported.some(({ data }) => data['conflictId'] === second!.data['conflictId']),
  );
  for (const node of gateway.nodes) {
    const client = new pg.Client(node.url);
    await client.connect();
    await pruneEvents(client, 0);
    await client.end();
  }
  const refused = await gateway.send('GET', '/v1/events', {
    headers: { ...headers, 'last-event-id': first!.id },
  });
  expect(refused).toMatchObject({ status: 410, body: { code: 'position_expired' } });
  // The last received event is the last one that exists, so nothing was missed after it.
  await using last = await Listener.open(resumed.reported.at(-1)!.id);
  const next = await found('j');
  await last.until(1);
  expect(last.reported[0]!.data['conflictId']).toBe(next);
});
