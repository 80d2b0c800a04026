/** The links between simulated regions. Times are only lower bounds, because a busy machine can make them longer. */
import { once } from 'node:events';
import net from 'node:net';
import pg from 'pg';
import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { Regions } from '#local-cluster/regions.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { eventually } from '#testing/wait.ts';

let fresh: FreshNodes;
let regions: Regions;
const clients: pg.Client[] = [];

beforeAll(async () => {
  fresh = await freshNodes({ count: 3, bare: true });
});
afterAll(async () => fresh[Symbol.asyncDispose]());
beforeEach(async () => {
  regions = await Regions.of(fresh.nodes);
});
afterEach(async () => {
  await regions[Symbol.asyncDispose]();
  await Promise.all(clients.splice(0).map((client) => client.end()));
});

async function connect(from: string, to: string, application = 'a user'): Promise<pg.Client> {
  const { url } = regions.seenFrom(from).find(({ name }) => name === to)!;
  const client = new pg.Client({ connectionString: url, application_name: application });
  client.on('error', () => undefined); // the links close before the clients
  await client.connect();
  clients.push(client);
  return client;
}

async function tookMs(work: () => Promise<unknown>): Promise<number> {
  const began = performance.now();
  await work();
  return performance.now() - began;
}

test('round trips and bytes are counted for each link and application', async () => {
  const reader = await connect('n1', 'n2', 'reader');
  const writer = await connect('n1', 'n2', 'writer');
  const others = [await connect('n3', 'n2', 'reader'), await connect('n1', 'n1', 'reader')];
  regions.clearTraffic();
  await reader.query(`select repeat('x', 1000000)`);
  for (let count = 0; count < 3; count++) await writer.query('select $1::text is null', ['x'.repeat(1000)]);
  for (const other of others) await other.query('select 1');
  const read = regions.traffic({ from: 'n1', to: 'n2', application: /reader/ });
  expect(read).toMatchObject({ roundTrips: 1, bytesToServer: 33 });
  expect(Math.floor(read.bytesToClient / 1000)).toBe(1000);
  const written = regions.link('n1', 'n2').traffic.get('writer')!;
  expect([written.roundTrips, Math.floor(written.bytesToServer / 1000)]).toEqual([3, 3]);
  expect(regions.traffic({ to: 'n2' }).roundTrips).toBe(5);
  expect(regions.traffic({ to: 'n1' }).roundTrips).toBe(0);
});

test('a distance holds between its two regions in both directions, and nowhere else', async () => {
  const both = [await connect('n1', 'n2'), await connect('n2', 'n1')];
  regions.shape({ roundTripMs: 100 }, ['n1', 'n2']);
  for (const client of both) expect(await tookMs(() => client.query('select'))).toBeGreaterThanOrEqual(100);
  expect(regions.link('n1', 'n3').toServer.delayMs).toBe(0);
});

test('jitter keeps the order of the data, and connections share the bandwidth', async () => {
  const both = [await connect('n1', 'n2'), await connect('n1', 'n2')];
  regions.shape({ roundTripMs: 0, jitterMs: 20, bytesPerSecond: 2_000_000 });
  const expected = Array.from({ length: 3000 }, (_, at) => ({ text: String(at).padEnd(100) }));
  const read = async (client: pg.Client): Promise<void> => {
    const { rows } = await client.query('select rpad(n::text, 100) as text from generate_series(0, 2999) n');
    expect(rows).toEqual(expected);
  };
  expect(await tookMs(() => Promise.all(both.map(read)))).toBeGreaterThanOrEqual(300);
});

test('a region that is cut off reaches only its own node, and new connections work afterwards', async () => {
  const cut = [await connect('n1', 'n3'), await connect('n3', 'n2')];
  const whole = [await connect('n3', 'n3'), await connect('n1', 'n2')];
  regions.cutOff('n3');
  const ended = Promise.allSettled(cut.map((client) => client.query('create table arrived ()')));
  for (const client of whole) await client.query('select');
  regions.reconnect();
  for (const client of [await connect('n1', 'n3'), await connect('n3', 'n2')])
    expect((await client.query(`select to_regclass('arrived') as found`)).rows).toEqual([{ found: null }]);
  regions.link('n1', 'n3').reset();
  regions.link('n3', 'n2').reset();
  expect((await ended).map(({ status }) => status)).toEqual(['rejected', 'rejected']);
});

test('the last message of a server arrives before the end of its connection', async () => {
  const client = await connect('n1', 'n2');
  regions.shape({ roundTripMs: 100 });
  await expect(client.query('select pg_terminate_backend(pg_backend_pid())')).rejects.toMatchObject({
    code: '57P01',
  });
});

test('the feedback of a replication stream is no round trip', async () => {
  await using echo = net.createServer((socket) => socket.on('error', () => undefined).pipe(socket));
  await once(echo.listen(0, '127.0.0.1'), 'listening');
  await using proxy = await FaultProxy.before({
    host: '127.0.0.1',
    port: (echo.address() as net.AddressInfo).port,
  });
  const socket = net.connect(proxy.port, '127.0.0.1').resume();
  const messages = ['Q....START_REPLICATION SLOT s', 'feedback', 'feedback'];
  for (const message of messages) {
    socket.write(message);
    await eventually('the answer arrives', () => socket.bytesRead === socket.bytesWritten);
  }
  socket.destroy();
  const bytes = messages.join('').length;
  expect(proxy.traffic.get('')).toEqual({ roundTrips: 1, bytesToServer: bytes, bytesToClient: bytes });
});
