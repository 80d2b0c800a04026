/**
 * No request may block the gateway's event loop for 250 ms: neither a hostile one nor the largest that is allowed. The
 * test measures processor time, so a busy machine does not matter.
 */
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import * as grpc from '@grpc/grpc-js';
import protobuf from 'protobufjs';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { AppProcess } from '../harness/processes.ts';
import { failureOf } from '../support/grpc-client.ts';

/** The processor time for parsing 500,000 numbers. */
function parsingMs(): number {
  const text = JSON.stringify(Array.from({ length: 500_000 }, (_, at) => at / 7));
  const before = process.threadCpuUsage();
  JSON.parse(text);
  const { user, system } = process.threadCpuUsage(before);
  return (user + system) / 1000;
}

/** The limit is 250 ms if `parsingMs` is at most 50 ms. A slower processor gets more time in proportion. */
const turnMsMax = 250 * Math.max(1, Math.min(parsingMs(), parsingMs(), parsingMs()) / 50);
const mega = 1_000_000;

let cluster: Cluster;
let app: AppProcess;
let http: string;
let client: grpc.Client;

beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
  const env = {
    PGQUORUM_MCP: 'write',
    NODE_OPTIONS: `--import=${JSON.stringify(join(projectRoot, 'test/gateway/longest-turn.mjs'))}`,
  };
  const gateway = cluster.program('gateway', { env, isChild: true });
  await gateway.start();
  app = gateway.process;
  const listening = await app.listening();
  http = listening.http;
  client = new grpc.Client(`127.0.0.1:${listening.grpcPort}`, grpc.credentials.createInsecure(), {
    'grpc.max_receive_message_length': -1,
  });
  const collections = {
    dense: { dimension: 1536 },
    small: { dimension: 1 },
    sparse: { dimension: 30_000, vectorType: 'sparsevec' },
  };
  for (const [name, definition] of Object.entries(collections))
    expect(
      await send(
        `/v1/collections/${name}`,
        JSON.stringify({ ...definition, index: { type: 'none' } }),
        'PUT',
      ),
    ).toBe('ok');
  // The first MCP message loads the MCP package. Do that before the measurements.
  await tool('list_collections', '{}');
});

afterAll(async () => {
  client.close();
  await cluster[Symbol.asyncDispose]();
});

/** Returns the first error code in the answer, or `ok`. */
async function send(path: string, body: string, method = 'POST', type = 'application/json'): Promise<string> {
  const headers = { 'content-type': type, accept: 'application/json, text/event-stream' };
  const request = { method, body, headers };
  const answer = await fetch(http + path, request);
  expect(answer.headers.get('content-type')).toMatch(/json|event-stream/);
  return /"code\\?":\\?"(\w+)/.exec(await answer.text())?.[1] ?? 'ok';
}

const post = (path: string, body: string) => send(`/v1/collections/${path}?timeoutMs=120000`, body);
const run = (operations: string) =>
  send('/v1/transactions/run?timeoutMs=120000', `{"operations":[${operations}]}`);
const lines = (body: string) => send('/v1/collections/small/import', body, 'POST', 'application/x-ndjson');
const tool = (name: string, args: string) =>
  send(
    '/mcp',
    `{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"${name}","arguments":${args}}}`,
  );

const same = (bytes: Buffer): Buffer => bytes;
const rpc = (method: string, ...fields: Buffer[]): Promise<string> =>
  new Promise((resolve) => {
    const options = { deadline: Date.now() + 120_000 };
    client.makeUnaryRequest(`/pgquorum.v1.${method}`, same, same, Buffer.concat(fields), options, (error) =>
      resolve(error === null ? 'ok' : failureOf(error).reason),
    );
  });

/** Encodes a protobuf field. Messages are built by hand, because a library would take longer than the gateway does. */
const field = (id: number, ...parts: (Buffer | string)[]): Buffer =>
  protobuf.Writer.create()
    .uint32((id << 3) | 2)
    .bytes(Buffer.concat(parts.map((part) => Buffer.from(part))))
    .finish() as Buffer;
const repeated = (count: number, bytes: Buffer): Buffer => Buffer.alloc(count * bytes.length, bytes);
const fields = (count: number, make: (at: number) => Buffer): Buffer =>
  Buffer.concat(Array.from({ length: count }, (_, at) => make(at)));

const times = (count: number, value: string): string => `${value},`.repeat(count - 1) + value;
const each = (count: number, make: (at: number) => string): string =>
  Array.from({ length: count }, (_, at) => make(at)).join();
const rows = (count: number, rest: string): string =>
  `"vectors":[${each(count, (at) => `{"id":"${at}",${rest}}`)}]`;
const withMetadata = (count: number, metadata: string): string =>
  rows(count, `"embedding":null,"metadata":${metadata}`);
const searchFor = (values: string): string => `{"embedding":[1],"filter":{"a":{"$in":[${values}]}}}`;
const names = (count: number): string => `{${each(count, (at) => `"f${at}":1`)}}`;
const dense = (number: string): string => `"embedding":[${times(1536, number)}]`;
const sparse = `"embedding":{"indices":[${each(300, (at) => String(20_000 - at))}],"values":[${times(300, '0.5')}]}`;
const floats = Buffer.from(new Float32Array(1536).fill(0.123_456_7).buffer);
const longDigits = JSON.stringify({ text: ',0.12345678901234567'.repeat(50_000) });
const upsert = (collection: string, vectors: string): string =>
  `{"op":"upsert","collection":"${collection}",${vectors}}`;
const sparseField = field(
  3,
  field(
    1,
    fields(300, (at) => Buffer.from([0x80 | (at & 0x7f), 1 + (at >> 7)])),
  ),
  field(2, floats.subarray(0, 4 * 300)),
);
const keyed = (): Buffer => field(3, field(3, crypto.randomUUID()));

const tooLarge = 'request_too_large';
const cases: [name: string, outcome: string, request: () => Promise<string>][] = [
  ['millions of objects', tooLarge, () => post('small/search', searchFor(times(10 * mega, '{}')))],
  ['millions of numbers', tooLarge, () => post('small/search', searchFor(times(15 * mega, '0')))],
  [
    'embeddings in metadata',
    tooLarge,
    () => post('small/vectors', `{${withMetadata(5000, `{${dense('0')}}`)}}`),
  ],
  ['an object with many fields', tooLarge, () => post('small/search', names(240_000))],
  [
    'long names',
    tooLarge,
    () => post('small/search', `{${each(1900, (at) => `"${'a'.repeat(16_400)}${1000 + at}":1`)}}`),
  ],
  [
    'long ids',
    'invalid_key',
    () => post('small/vectors/get', `{"ids":[${each(1900, (at) => `"${'a'.repeat(16_400)}${1000 + at}"`)}]}`),
  ],
  ['a number of millions of digits', tooLarge, () => post('small/search', searchFor('1'.repeat(30 * mega)))],
  [
    'many wrong values',
    'invalid_request',
    () => post('small/vectors/list', `{"include":[${times(240_000, '1')}]}`),
  ],
  [
    'many wrong tokens',
    'invalid_token',
    () => {
      const token = Buffer.from(`{"c":"small","p":[${times(1300, '[{},{}]')}]}`).toString('base64url');
      return post(
        'small/search/batch',
        `{"searches":[${times(100, `{"embedding":[1],"token":"${token}"}`)}]}`,
      );
    },
  ],
  [
    'a full batch of wrong rows',
    'dimension_mismatch',
    () => post('dense/vectors', `{${rows(5000, '"embedding":[1]')}}`),
  ],
  [
    'a full body of decimals',
    'ok',
    () => post('dense/vectors', `{${rows(1000, dense('0.12345678901234567'))}}`),
  ],
  ['a full batch of large vectors', 'ok', () => post('dense/vectors', `{${rows(5000, dense('0.5'))}}`)],
  ['a full batch of sparse vectors', 'ok', () => post('sparse/vectors', `{${rows(5000, sparse)}}`)],
  ['a full batch with many fields', 'ok', () => post('small/vectors', `{${withMetadata(5000, names(45))}}`)],
  ['the largest objects', 'ok', () => post('small/vectors', `{${withMetadata(4, names(50_000))}}`)],
  [
    'numbers that keep their digits',
    'ok',
    () => post('small/vectors', `{${withMetadata(5, `{"a":[${times(45_000, '12345678901234567891')}]}`)}}`),
  ],
  [
    'one long text',
    'invalid_metadata',
    () => post('small/vectors', `{${withMetadata(1, `{"a":"${'a'.repeat(30 * mega)}"}`)}}`),
  ],
  [
    'one long text of escapes',
    'invalid_metadata',
    () => post('small/vectors', `{${withMetadata(1, `{"a":"${'\\u0041'.repeat(5 * mega)}"}`)}}`),
  ],
  ['the longest texts', 'ok', () => post('small/vectors', `{${withMetadata(32, longDigits)}}`)],
  [
    'a filter with the most values',
    'ok',
    () => post('small/search', searchFor(each(99_000, (at) => `"${'a'.repeat(30)}${at}"`))),
  ],
  [
    'a filter with too many values',
    'invalid_request',
    () => post('small/search', searchFor(each(240_000, String))),
  ],
  [
    'a filter with long texts',
    'invalid_request',
    () => post('small/search', searchFor(times(30, longDigits))),
  ],
  [
    'a batch of large filters',
    'ok',
    () =>
      post(
        'small/search/batch',
        `{"searches":[${times(100, searchFor(each(2400, (at) => `"${'a'.repeat(100)}${at}"`)))}]}`,
      ),
  ],
  [
    'a transaction of large vectors',
    'ok',
    () => run(upsert('dense', rows(1000, dense('0.12345678901234567')))),
  ],
  [
    'a transaction of too many sparse vectors',
    'transaction_too_large',
    () => run(upsert('sparse', rows(5000, sparse))),
  ],
  ['a transaction with many fields', 'ok', () => run(upsert('small', withMetadata(4, names(50_000))))],
  [
    'a transaction that reads the most',
    'ok',
    () => run(`{"op":"get","collection":"dense","ids":[${each(450, String)}]}`),
  ],
  [
    'a transaction that reads too much',
    'answer_too_large',
    () => run(`{"op":"get","collection":"dense","ids":[${each(2000, String)}]}`),
  ],
  [
    'an import of one line of objects',
    tooLarge,
    () => lines(`{"id":"a","metadata":{"a":[${times(2.5 * mega, '{}')}]}}`),
  ],
  [
    'an import of lines of numbers',
    'ok',
    () =>
      lines(
        each(
          400,
          (at) => `{"id":"n${at}","embedding":null,"metadata":{"a":[${times(800, '1e30')}]}}\n`,
        ).replaceAll('\n,', '\n'),
      ),
  ],
  [
    'MCP: a million objects',
    tooLarge,
    () => tool('upsert_rows', `{"collection":"small","vectors":[${times(mega, '{}')}]}`),
  ],
  [
    'MCP: the largest message',
    'ok',
    () => tool('upsert_rows', `{"collection":"dense",${rows(650, dense('0.5'))}}`),
  ],
  [
    'gRPC: millions of messages',
    tooLarge,
    () => rpc('Vectors/Upsert', field(1, 'small'), repeated(15 * mega, field(2))),
  ],
  [
    'gRPC: millions of nested fields',
    tooLarge,
    () => rpc('Transactions/Run', field(1, repeated(15 * mega, field(3)))),
  ],
  [
    'gRPC: millions of packed numbers',
    tooLarge,
    () => rpc('Vectors/Upsert', field(2, field(2, field(3, field(1, Buffer.alloc(30 * mega)))))),
  ],
  [
    'gRPC: many texts of objects',
    tooLarge,
    () =>
      rpc('Vectors/Upsert', field(1, 'small'), repeated(5000, field(2, field(3, `[${times(2000, '{}')}]`)))),
  ],
  [
    'gRPC: a full batch of floats with a key',
    'ok',
    () =>
      rpc(
        'Vectors/Upsert',
        field(1, 'dense'),
        fields(5000, (at) => field(2, field(1, `${at}`), field(2, field(2, floats)))),
        keyed(),
      ),
  ],
  [
    'gRPC: a full batch of sparse vectors',
    'ok',
    () =>
      rpc(
        'Vectors/Upsert',
        field(1, 'sparse'),
        fields(5000, (at) => field(2, field(1, `${at}`), field(2, sparseField))),
        keyed(),
      ),
  ],
  [
    'gRPC: a transaction of too many floats',
    'transaction_too_large',
    () =>
      rpc(
        'Transactions/Run',
        field(
          1,
          field(1, 'upsert'),
          field(2, 'dense'),
          fields(5000, (at) => field(3, field(1, `${at}`), field(2, field(2, floats)))),
        ),
        field(6, 'key'),
      ),
  ],
  [
    'gRPC: the longest texts',
    'ok',
    () =>
      rpc(
        'Vectors/Upsert',
        field(1, 'small'),
        fields(32, (at) => field(2, field(1, `${at}`), field(3, longDigits))),
      ),
  ],
  [
    'gRPC: an answer with many vectors',
    'ok',
    () =>
      rpc(
        'Vectors/Get',
        field(1, 'dense'),
        fields(5000, (at) => field(2, `${at}`)),
      ),
  ],
  [
    'gRPC: a page of many vectors',
    'ok',
    () => rpc('Vectors/List', field(1, 'dense'), Buffer.from([3 << 3, 0xe8, 0x07]), field(5, 'embedding')),
  ],
  [
    'an answer with many vectors',
    'ok',
    () => post('dense/search', `{${dense('1')},"k":5000,"include":["embedding"]}`),
  ],
];

/**
 * The host of a virtual machine can stall a process that touches new memory, and the stall counts as processor time.
 * Stalls only add time, so a request gets three tries. A request that is really too slow fails in all three.
 */
async function longestTurnMs(request: () => Promise<void>): Promise<number> {
  let leastMs = Infinity;
  for (let tries = 0; tries < 3 && leastMs >= turnMsMax; tries += 1) {
    await app.ask('longest turn');
    await request();
    leastMs = Math.min(leastMs, (await app.ask<{ longestMs: number }>('longest turn')).longestMs);
  }
  return leastMs;
}

test.each(cases)('%s: %s', async (_name, outcome, request) => {
  const longestMs = await longestTurnMs(async () => expect(await request()).toBe(outcome));
  expect(longestMs).toBeLessThan(turnMsMax);
});

test('the largest operation of a transaction is passed on to another gateway, and received from one', async () => {
  await using other = await cluster.startGateway();
  const gateways = [http, `http://127.0.0.1:${other.gateway.httpPort}`];
  const body = `{"op":"upsert","collection":"dense",${rows(1250, dense('0.12345678'))}}`;
  const headers = { 'content-type': 'application/json' };
  for (const [owner, sender] of [gateways, gateways.toReversed()]) {
    const longestMs = await longestTurnMs(async () => {
      const begun = await fetch(`${owner}/v1/transactions?timeoutMs=120000`, { method: 'POST' });
      const path = `/v1/transactions/${((await begun.json()) as { id: string }).id}`;
      const answer = await fetch(`${sender}${path}/execute?timeoutMs=120000`, {
        method: 'POST',
        headers,
        body,
      });
      expect(await answer.json()).toMatchObject({ count: 1250 });
      await fetch(`${owner}${path}/rollback`, { method: 'POST' });
    });
    expect(longestMs).toBeLessThan(turnMsMax);
  }
});
