/** Gateways run as processes, and send their traces to a receiver of OTLP in this test. The tests run in order. */
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { join } from 'node:path';
import { buffer } from 'node:stream/consumers';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { randomHex } from '#core/platform/runtime.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { createPortRole, patientEnv, portUrl, writerPlace } from '../harness/sql-port.ts';
import { GrpcClient } from '../support/grpc-client.ts';

interface Sent {
  readonly traceId: string;
  readonly spanId: string;
  readonly parentSpanId?: string;
  readonly name: string;
  readonly attributes: readonly { readonly key: string; readonly value: object }[];
}
type Span = Omit<Sent, 'attributes'> & Record<string, unknown>;

const bodies: { readonly path: string; readonly type: string; readonly text: string }[] = [];
let isHanging = false;
const receiver = createServer((request, response) => {
  void buffer(request).then((bytes) => {
    bodies.push({
      path: request.url!,
      type: request.headers['content-type']!,
      text: bytes.toString('latin1'),
    });
    if (!isHanging) response.end();
  });
});

const spans = (): Span[] =>
  bodies
    .filter(({ type }) => type === 'application/json')
    .flatMap(
      ({ text }) =>
        (JSON.parse(text) as { resourceSpans: { scopeSpans: { spans: Sent[] }[] }[] }).resourceSpans,
    )
    .flatMap(({ scopeSpans }) => scopeSpans.flatMap((scope) => scope.spans))
    .map(({ attributes, ...span }) => ({
      ...span,
      ...Object.fromEntries(
        attributes.map(({ key, value }): [string, unknown] => [key, Object.values(value)[0]]),
      ),
    }));

let cluster: Cluster;
let endpoint: { readonly OTEL_EXPORTER_OTLP_ENDPOINT: string };
let first: Program;
let second: Program;

beforeAll(async () => {
  await once(receiver.listen(0, '127.0.0.1'), 'listening');
  endpoint = { OTEL_EXPORTER_OTLP_ENDPOINT: `http://127.0.0.1:${(receiver.address() as AddressInfo).port}` };
  cluster = await startCluster({
    collections: ['docs'],
    env: patientEnv,
    children: 'gateways',
    gateways: 2,
    started: 'nodes',
  });
  [first, second] = cluster.gateways as [Program, Program];
  const env = { ...endpoint, OTEL_EXPORTER_OTLP_PROTOCOL: 'http/json', OTEL_BSP_SCHEDULE_DELAY: '50' };
  await Promise.all([cluster.replicator.start(), first.start(env), second.start(env)]);
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  receiver.close().closeAllConnections();
});

const callerSpan = 'b7ad6b7169203331';
const parentOf = (traceId: string, flags = '01'): string => `00-${traceId}-${callerSpan}-${flags}`;

async function send({ url }: Program, method: string, path: string, body?: object, flags?: string) {
  const traceId = randomHex(16);
  const response = await fetch(`${url}/v1${path}`, {
    method,
    headers: { traceparent: parentOf(traceId, flags), ...(body && { 'content-type': 'application/json' }) },
    ...(body && { body: JSON.stringify(body) }),
  });
  return { traceId, status: response.status, body: (await response.json()) as Record<string, unknown> };
}

const row = (id: string) => ({ id: `private-${id}`, embedding: [1, 2, 3], metadata: { note: 'private' } });
const upsert = (gateway: Program, id: string, flags?: string) =>
  send(
    gateway,
    'POST',
    '/collections/docs/vectors?consistency=all&timeoutMs=60000',
    { vectors: [row(id)] },
    flags,
  );

/** Waits for the span of the request, which ends last. Returns it, and a function that finds steps by their names. */
async function traceOf(traceId: string) {
  const own = () => spans().filter((span) => span.traceId === traceId);
  const root = await eventually('the trace has arrived', () =>
    own().find((span) => span.parentSpanId === callerSpan),
  );
  return { root, named: (...names: string[]) => own().filter(({ name }) => names.includes(name)) };
}

async function expectWrite(traceId: string): Promise<Span> {
  const { root, named } = await traceOf(traceId);
  const commits = named('commit');
  expect(commits).toMatchObject([
    { parentSpanId: root.spanId, 'pgquorum.collection': 'docs', 'pgquorum.keys': 1 },
  ]);
  const steps = [...commits, ...named('wait for replica', 'send to replica')];
  expect(new Set(steps.map((span) => span['pgquorum.node']))).toEqual(
    new Set(cluster.nodes.map(({ name }) => name)),
  );
  return root;
}

test('a write is one trace under its caller, with the commit and each replica, over HTTP and gRPC', async () => {
  await eventually('the cluster takes writes', async () => (await upsert(first, 'first')).status === 200);
  expect(await expectWrite((await upsert(first, 'a')).traceId)).toMatchObject({
    name: 'POST /v1/collections/:collection/vectors',
    'http.response.status_code': 200,
  });
  const traceId = randomHex(16);
  using client = new GrpcClient((await first.process.listening()).grpcPort).with(
    'traceparent',
    parentOf(traceId),
  );
  const vectors = [{ id: 'private-b', embedding: { values: [1, 2, 3] } }];
  await client.call(
    'Vectors',
    'Upsert',
    { collection: 'docs', vectors, options: { consistency: 'all' } },
    60_000,
  );
  expect(await expectWrite(traceId)).toMatchObject({
    name: 'pgquorum.v1.Vectors/Upsert',
    'rpc.response.status_code': 'OK',
  });
});

test('requests that share a commit each have it in their own trace', async () => {
  await eventually('two requests have shared a commit', async () => {
    const sent = await Promise.all(['c', 'd', 'e', 'f', 'g', 'h'].map((id) => upsert(first, id)));
    const groups: unknown[] = [];
    for (const { traceId } of sent) {
      await expectWrite(traceId);
      groups.push((await traceOf(traceId)).named('commit')[0]!['pgquorum.group.id']);
    }
    return !groups.includes(undefined) && new Set(groups).size < sent.length;
  });
});

test('reads and searches show the nodes that they ask, and a refusal shows its code', async () => {
  const read = await send(first, 'GET', '/collections/docs/vectors/private-a?consistency=all');
  const asked = (await traceOf(read.traceId)).named('query').map((span) => span['pgquorum.node']);
  expect(new Set(asked).size).toBe(3);
  const search = await send(first, 'POST', '/collections/docs/search', { embedding: [1, 2, 3], k: 1 });
  expect(search.status).toBe(200);
  expect((await traceOf(search.traceId)).named('query')).not.toEqual([]);
  const refused = await send(first, 'GET', '/collections/other/vectors/private-a');
  expect((await traceOf(refused.traceId)).root).toMatchObject({ 'pgquorum.error': 'collection_not_found' });
});

test('the trace goes on in the gateway that owns a transaction', async () => {
  const path = `/transactions/${String((await send(first, 'POST', '/transactions', {})).body['id'])}`;
  await send(second, 'POST', `${path}/execute`, { op: 'upsert', collection: 'docs', vectors: [row('t')] });
  const { traceId, status } = await send(second, 'POST', `${path}/commit`, {});
  expect(status).toBe(200);
  const { root, named } = await traceOf(traceId);
  const forwarded = await eventually('the owner has sent its spans', () => named('forwarded commit')[0]);
  expect(forwarded.parentSpanId).toBe(root.spanId);
  expect(named('commit')).toMatchObject([{ parentSpanId: forwarded.spanId }]);
});

test('a commit through the SQL port has a trace of its wait', async () => {
  await createPortRole(cluster);
  await writerPlace(cluster);
  await using session = await cluster.session(portUrl(cluster, { consistency: 'all' }));
  await session.query(`insert into docs values ('private-sql', '[1,2,3]')`);
  const wait = await eventually('the wait has arrived', () =>
    spans().find((span) => span.name === 'SQL wait for replicas' && span['pgquorum.consistency'] === 'all'),
  );
  expect(wait['pgquorum.nodes']).toMatchObject({ values: [{}, {}] });
});

test('the log names the trace, a caller decides on sampling, and no span has anything of a row', async () => {
  const unsampled = await upsert(first, 'u', '00');
  const { traceId } = await send(first, 'PUT', '/collections/more', { dimension: 3, shards: 1 });
  await traceOf(traceId);
  await eventually('the audit line has the trace', () => first.log.includes(`"traceId":"${traceId}"`));
  const all = bodies.map(({ text }) => text).join();
  expect(all).toContain('pgquorum-gateway');
  expect(all).not.toContain(unsampled.traceId);
  expect(all).not.toContain('private');
});

test('a collector that hangs or is down harms no request and no shutdown, and the log says so', async () => {
  isHanging = true;
  const before = bodies.length;
  await upsert(second, 'i');
  await eventually('the collector keeps a gateway waiting', () => bodies.length > before);
  expect((await upsert(second, 'j')).status).toBe(200);
  await second.stop();
  isHanging = false;
  await second.start({
    OTEL_EXPORTER_OTLP_ENDPOINT: 'http://127.0.0.1:1',
    OTEL_BSP_SCHEDULE_DELAY: '50',
    OTEL_EXPORTER_OTLP_TIMEOUT: '200',
  });
  const from = second.log.length;
  await upsert(second, 'k');
  await eventually('the log has a warning', () => second.log.includes('traces may be lost', from));
  expect((await upsert(second, 'l')).status).toBe(200);
  await second.stop();
});

test('the SDK is loaded only with the variables, and sends its last spans at shutdown', async () => {
  const loaded = join(cluster.folder, 'loaded.txt');
  const hook = `import { appendFileSync } from 'node:fs'; import { registerHooks } from 'node:module';
    const note = (url) => appendFileSync(${JSON.stringify(loaded)}, url);
    registerHooks({ load: (url, context, next) => (note(url), next(url, context)) })`;
  const NODE_OPTIONS = `--import=data:text/javascript,${encodeURIComponent(hook)}`;
  await second.start({ NODE_OPTIONS });
  await upsert(second, 'm');
  await second.stop();
  expect(readFileSync(loaded, 'utf8')).not.toMatch(/otel|opentelemetry/);

  await second.start({
    NODE_OPTIONS,
    ...endpoint,
    OTEL_BSP_SCHEDULE_DELAY: '3600000',
    OTEL_SERVICE_NAME: 'mine',
  });
  expect(readFileSync(loaded, 'utf8')).toContain('otel-sdk.mjs');
  const { traceId } = await upsert(second, 'n');
  await second.stop();
  const last = await eventually('the last spans have arrived', () =>
    bodies.find(({ text }) => text.includes(Buffer.from(traceId, 'hex').toString('latin1'))),
  );
  expect(last).toMatchObject({ type: 'application/x-protobuf', text: expect.stringContaining('mine') });
  expect(new Set(bodies.map(({ path }) => path))).toEqual(new Set(['/v1/traces']));
});
