/** Imports and exports that are ended from outside, that are too large for memory, or that are too many. */
import { createHash } from 'node:crypto';
import { gzipSync } from 'node:zlib';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { collectGarbage } from '#testing/garbage.ts';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { allOf, importLines, linesOf, openExport, openImport, type Report } from './line-client.ts';

const key = (name: string, grants = ''): string =>
  `${name}=sha256:${createHash('sha256').update(name).digest('hex')}${grants}`;
const as = (name: string) => ({ authorization: `Bearer ${name}` });

let cluster: Cluster;
let proxy: FaultProxy;
let gateway: TestGateway;

const start = () =>
  cluster.startGateway({
    PGQUORUM_NODES: JSON.stringify([
      { ...cluster.address(0), url: proxy.through(cluster.nodes[0]!.url) },
      cluster.address(1),
    ]),
    PGQUORUM_API_KEYS: [key('root'), key('reader', ':vectors:read'), key('writer', ':vectors:write')].join(
      ',',
    ),
  });

beforeAll(async () => {
  const collections = { docs: { dimension: 2 }, large: { dimension: 2 } };
  cluster = await startCluster({ count: 2, collections, started: 'nodes' });
  proxy = cluster.outlasting(await FaultProxy.beforeUrl(cluster.nodes[0]!.url));
  gateway = await start();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const lines = (count: number, filler = ''): string =>
  Array.from({ length: count }, (_, at) => `{"id":"k${at}","embedding":[1,2]${filler}}\n`).join('');

/** Sends some lines, then nothing more while the connection stays open. */
const stuck = async function* (text: string) {
  yield text;
  await new Promise(() => undefined);
};

test('a body of 100 MB, and a small one that becomes as large, are never held', async () => {
  const part = Buffer.from(lines(50, ' '.repeat(100_000)));
  const member = gzipSync(part, { level: 1 });
  const packed = Buffer.concat(Array.from({ length: 20 }, () => member));
  expect(packed.length).toBeLessThan(part.length);
  const plain = async function* () {
    for (let sent = 0; sent < 20; sent += 1) yield part;
  };
  const held = (): number => {
    collectGarbage();
    // Another thread frees the buffers, and they count as used until it is done. A second garbage collection waits for
    // that thread.
    collectGarbage();
    const { heapUsed, external } = process.memoryUsage();
    return heapUsed + external;
  };
  for (const [body, headers] of [
    [plain(), {}],
    [packed, { 'content-encoding': 'gzip' }],
  ] as const) {
    const before = held();
    // The gateway runs in this process. If garbage collection takes seconds, its probes of the nodes time out.
    await eventually('the gateway reaches its nodes', async () => {
      const { status } = await gateway.send('GET', '/v1/collections', { headers: as('root') });
      return status === 200;
    });
    let most = 0;
    let timer: NodeJS.Timeout;
    // Measuring the memory is slow, so the pause after a measurement is ten times as long as the measurement.
    const look = (): void => {
      const beganAt = performance.now();
      most = Math.max(most, held());
      timer = setTimeout(look, 10 * (performance.now() - beganAt));
    };
    timer = setTimeout(look, 20);
    const reports = await importLines(gateway, 'docs', body, { headers: { ...as('writer'), ...headers } });
    clearTimeout(timer);
    expect(most).toBeGreaterThan(0);
    expect(reports.at(-1)).toMatchObject({ line: 1000, written: 1000, done: true });
    expect(most - before).toBeLessThan(40e6);
  }
});

test('without live replicas an import ends with a code, and goes on when they are back', async () => {
  const query = '?consistency=all&timeoutMs=3000';
  proxy.refuse = true;
  proxy.reset();
  const cut = await importLines(gateway, 'docs', lines(1200), { headers: as('root'), query });
  expect(cut.at(-1)).toMatchObject({
    line: 0,
    done: false,
    // Whether anything was written depends on when the gateway notices that the node is gone.
    error: { code: expect.stringMatching(/^(replicas_unavailable|consistency_not_met)$/) },
  });
  const patient = importLines(gateway, 'docs', lines(1200), {
    headers: as('root'),
    query: '?consistency=all',
  });
  proxy.heal();
  expect((await patient).at(-1)).toMatchObject({ line: 1200, written: 1200, done: true });
});

test('while a node is away an import names what it has written itself, and nothing of an earlier try', async () => {
  const send = async (query: string) =>
    (
      await importLines(gateway, 'docs', lines(1200), {
        headers: as('root'),
        query: `?consistency=one${query}`,
      })
    ).at(-1)!;
  proxy.refuse = true;
  proxy.reset();
  const { token, ...report } = await send('');
  expect(report).toMatchObject({ written: 1200, done: true });
  expect(await send('&from=600')).toMatchObject({ written: 600, done: true, token: null });
  proxy.heal();
  const exported = await openExport(gateway, 'docs', { headers: as('root'), query: `?token=${token}` });
  const ids = (await allOf(linesOf<{ id?: string }>(exported))).map(({ id }) => id);
  expect(ids).toEqual(expect.arrayContaining(Array.from({ length: 1200 }, (_, at) => `k${at}`)));
  await eventually(
    'the node is back, and all is named',
    async () => typeof (await send('&from=600')).token === 'string',
  );
});

test('each needs its capability', async () => {
  // An import that is still running would count against its caller in the next test.
  const statusAtEnd = (answer: Response) => answer.text().then(() => answer.status);
  const statuses = async (name: string) => [
    await openImport(gateway, 'docs', lines(1), { headers: as(name) }).then(statusAtEnd),
    await openExport(gateway, 'docs', { headers: as(name) }).then(statusAtEnd),
  ];
  expect(await statuses('reader')).toEqual([403, 200]);
  expect(await statuses('writer')).toEqual([200, 403]);
  expect(await statuses('nobody')).toEqual([401, 401]);
  const answer = await openExport(gateway, 'docs', { headers: as('reader'), query: '?include=version' });
  const { value } = await linesOf<{ version: object }>(answer).next();
  expect(value!.version).toEqual({
    text: expect.any(String),
    counter: expect.any(String),
    hlc: expect.any(String),
    clock: expect.any(Object),
  });
});

test('each caller gets half of the streams that others leave, and a client that left does not count', async () => {
  const gone = new AbortController();
  for (const [caller, share] of Object.entries({ root: 8, writer: 4 })) {
    const open = () =>
      openImport(gateway, 'docs', stuck(lines(1)), { headers: as(caller), signal: gone.signal });
    const answers = await Promise.all(Array.from({ length: share }, open));
    expect(answers.map(({ status }) => status)).toEqual(answers.map(() => 200));
    const refused = await openImport(gateway, 'docs', lines(1), { headers: as(caller) });
    expect([refused.status, ((await refused.json()) as { code: string }).code]).toEqual([503, 'overloaded']);
  }
  gone.abort();
  await eventually('there is a place', async () => {
    const { status, body } = await openImport(gateway, 'docs', lines(1), { headers: as('root') });
    await body?.cancel();
    return status === 200;
  });
});

test('a gateway that ends tells its imports and exports, and another one goes on', async () => {
  const filler = `,"metadata":{"a":"${'x'.repeat(100_000)}"}`;
  // Written on every node, because another gateway may read from other nodes, and nothing replicates in this test.
  await importLines(gateway, 'large', lines(400, filler), { headers: as('root'), query: '?consistency=all' });
  const reports = linesOf<Report>(
    await openImport(gateway, 'docs', stuck(lines(700)), { headers: as('root') }),
  );
  await eventually('a block is written', async () => (await reports.next()).value?.line === 500);
  const rows = linesOf<{ id?: string }>(await openExport(gateway, 'large', { headers: as('root') }));
  const first = await rows.next();
  const closing = gateway[Symbol.asyncDispose]();
  const report = (await allOf(reports)).at(-1);
  expect(report).toMatchObject({ line: 500, done: false, error: { code: 'shutting_down', status: 503 } });
  const reported: unknown[] = [first.value, ...(await allOf(rows))];
  expect(reported.at(-1)).toMatchObject({
    export: { complete: false, rows: reported.length - 1, error: { code: 'shutting_down' } },
  });
  await closing;
  gateway = await start();
  const { id } = reported.at(-2) as { id: string };
  const again = await openExport(gateway, 'large', { headers: as('root'), query: `?after=${id}` });
  const rest = await allOf(linesOf(again));
  expect(reported.length - 1 + rest.length - 1).toBe(400);
});
