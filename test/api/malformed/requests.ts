/** Invalid requests: valid ones with a change, and random bytes. The same seed creates the same requests. */
import type { Prng } from '../../simulation/prng.ts';
import { allOperations } from '#testing/operations.ts';

export interface HttpRequest {
  readonly method: string;
  readonly path: string;
  readonly headers: Record<string, string>;
  readonly body: Buffer | null;
}

const id = '00000000-0000-4000-8000-000000000000';
const item = { id: 'a', embedding: [1, 2, 3], metadata: { a: 1 } };
/** A valid body for each operation that has one. Those for the collection `docs` would be accepted. */
const bodies: Readonly<Record<string, object>> = {
  putCollection: { dimension: 3, index: { type: 'hnsw', m: 8 }, conflicts: { strategy: 'lww' } },
  changeCollection: { conflicts: { strategy: 'lww', cosineTolerance: 0.1 } },
  putAlias: { collection: 'nobody', from: 'nobody' },
  changeAliases: { changes: [{ alias: 'other', collection: null, from: 'nobody' }] },
  attachTable: { table: 'public.nobody', allow: { triggers: [] } },
  planSchemas: { schemas: ['nobody'], exclude: ['nobody.t'], merge: 'all' },
  attachSchemas: { schemas: ['nobody'], fix: true },
  declareLocal: { tables: ['public.nobody'] },
  upsertVectors: { vectors: [item, { ...item, id: 'b', embedding: { base64: 'AACAPwAAAEAAAEBA' } }] },
  deleteVectors: { ids: ['a', 'b'] },
  getVectors: { ids: ['a', 'b'] },
  putDocument: { source: 'a', text: '# a\n\nb', format: 'markdown', title: 'a', metadata: { a: 1 } },
  patchVector: { metadata: { a: null }, embedding: [1, 2, 3] },
  search: {
    embedding: [1, 2, 3],
    k: 3,
    filter: { $and: [{ a: { $gte: 1 } }, { b: 'x' }] },
    include: ['version'],
  },
  searchBatch: {
    searches: [
      { id: 'a', k: 1 },
      { embedding: [1, 2, 3], filter: { a: 1 } },
    ],
  },
  executeInTransaction: { op: 'upsert', collection: 'docs', vectors: [item] },
  runTransaction: {
    operations: [
      { op: 'upsert', collection: 'docs', vectors: [item] },
      { op: 'check', collection: 'docs', id: 'a', filter: { a: 1 } },
      { op: 'patch', collection: 'docs', id: 'a', metadata: { b: 1 } },
      { op: 'get', collection: 'docs', ids: ['a'], forUpdate: true },
      { op: 'delete', collection: 'docs', ids: ['b'] },
    ],
  },
  resolveClash: { keep: 'a', merge: true },
  resolveConflict: { metadata: {}, embedding: [1, 2, 3] },
  setThrottle: { bytesPerSecond: 100_000 },
  addReplica: { name: 'n9', url: 'postgres://nobody@127.0.0.1:1/none', zone: 'z' },
  verify: { collection: 'docs', deep: true, repair: 'none' },
  rebalance: { dryRun: true, by: 'bytes' },
  setRebalanceMode: { mode: 'on' },
  setBackupSchedule: { everyMs: 86_400_000, keep: { count: 7 }, target: 's3://nobody/none' },
  moveShard: { from: 'n1', to: 'n2' },
  acquireLease: { holder: 'a', ttlMs: 5000, waitMs: 0 },
  renewLease: { epoch: '7' },
  releaseLease: { epoch: 7 },
  transferLease: { epoch: '7', to: 'b' },
  moveWriter: { to: 'nobody', timeoutMs: 0 },
  setWriterOrder: { order: ['nobody'] },
  setWriterFailover: { failover: 'move' },
  dismissLateTransactions: { through: '1.1' },
  transferWriters: { to: 'n1', shards: [0], timeoutMs: 0 },
};
const parameters: Readonly<Record<string, string>> = {
  name: 'docs',
  collection: 'docs',
  id,
  transaction: id,
  node: 'n1',
  key: 'a',
  shard: '0',
  // This lease resource is reserved, so even a valid request is refused before it needs replicators.
  resource: 'pgquorum:a',
};

export const noise = (prng: Prng, length: number): Buffer =>
  Buffer.from(Array.from({ length }, () => prng.below(256)));

const odd: readonly unknown[] = [
  null,
  true,
  -1,
  1e308,
  2 ** 53,
  '',
  '\0',
  '\ud800',
  'x'.repeat(2000),
  [],
  {},
  [[[[]]]],
  { base64: '!' },
  { $where: '1' },
  '__proto__',
];

/** Replaces, removes or adds one value somewhere in `value`. */
export function changeValue(prng: Prng, value: unknown): unknown {
  if (typeof value === 'object' && value !== null && !prng.chance(15)) {
    const keys = Object.keys(value);
    if (keys.length > 0) {
      const key = keys[prng.below(keys.length)]!;
      const inner = (value as Record<string, unknown>)[key];
      if (Array.isArray(value)) return value.with(Number(key), changeValue(prng, inner));
      if (prng.chance(10)) return { ...value, [`x${prng.below(100)}`]: 1 };
      return { ...value, [key]: prng.chance(10) ? undefined : changeValue(prng, inner) };
    }
  }
  return odd[prng.below(odd.length)];
}

/** Changes, inserts or removes some bytes, or cuts off the rest. */
export function changeBytes(prng: Prng, original: Buffer): Buffer {
  let bytes = Buffer.from(original);
  for (let times = prng.between(1, 4); times > 0; times--) {
    const at = prng.below(bytes.length + 1);
    switch (prng.below(4)) {
      case 0:
        if (at < bytes.length) bytes[at] = prng.below(256);
        break;
      case 1:
        bytes = Buffer.concat([bytes.subarray(0, at), noise(prng, prng.between(1, 8)), bytes.subarray(at)]);
        break;
      case 2:
        bytes = Buffer.concat([bytes.subarray(0, at), bytes.subarray(at + prng.between(1, 8))]);
        break;
      default:
        bytes = bytes.subarray(0, at);
    }
  }
  return bytes;
}

/** Invalid path segments. They have only characters that are allowed in a URL, so the request reaches the router. */
const oddSegments = [
  '%',
  '%zz',
  '%00',
  '%ed%a0%80',
  'A'.repeat(3000),
  '..',
  '%2e%2e',
  '%2f',
  '~',
  '*',
  ':id',
  '-1',
];
const oddQueries = [
  '?',
  '?a',
  '?limit=0',
  '?limit=x',
  '?cursor=AAAA',
  '?consistency=',
  '?timeoutMs=-1',
  '?a[b]=1',
  '?__proto__=1',
  '?state=%00',
];
const oddHeaders: readonly Record<string, string>[] = [
  { 'content-type': 'text/plain' },
  { 'content-type': 'application/json; charset=utf-16' },
  { 'content-type': '' },
  { 'if-match': 'x' },
  { lease: 'a;x' },
  { 'idempotency-key': '' },
  { 'idempotency-key': 'k'.repeat(300) },
  { 'last-event-id': 'x' },
  { 'content-encoding': 'gzip' },
];

/** The routes to call. Streams are left out because they do not end, and `transferLeader` needs replicators. */
const routes = allOperations.filter(
  ({ id, tag, body, path }) =>
    tag !== 'streams' && id !== 'transferLeader' && (body !== undefined || path.includes('{')),
);

export function malformedHttp(prng: Prng): HttpRequest {
  const route = routes[prng.below(routes.length)]!;
  const valid = bodies[route.id];
  const text = valid === undefined ? null : Buffer.from(JSON.stringify(valid));
  const body =
    text === null
      ? prng.chance(50)
        ? null
        : noise(prng, prng.below(200))
      : prng.chance(50)
        ? Buffer.from(JSON.stringify(changeValue(prng, valid)) ?? '')
        : prng.chance(80)
          ? changeBytes(prng, text)
          : noise(prng, prng.below(200));
  // A request without a body always gets an invalid path. A valid one could delete a collection that others need.
  const breaksPath = text === null || prng.chance(20);
  let path = route.path.replaceAll(/\{(\w+)\}/g, (_, name: string) =>
    breaksPath ? oddSegments[prng.below(oddSegments.length)]! : parameters[name]!,
  );
  if (prng.chance(25)) path += oddQueries[prng.below(oddQueries.length)]!;
  return {
    method: route.method.toUpperCase(),
    path,
    headers: {
      ...(body === null ? {} : { 'content-type': 'application/json' }),
      ...(prng.chance(20) ? oddHeaders[prng.below(oddHeaders.length)] : {}),
    },
    body,
  };
}

const head =
  'POST /v1/collections/docs/search HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n';
const brokenHeads = [
  `${head}content-length: 5\r\n\r\n{"embedding":[1]}`,
  `${head}content-length: 5000\r\n\r\n{}`,
  `${head}content-length: -1\r\n\r\n{}`,
  `${head}content-length: 2\r\ncontent-length: 3\r\n\r\n{}`,
  `${head}transfer-encoding: chunked\r\n\r\nzz\r\n{}\r\n0\r\n\r\n`,
  `${head}transfer-encoding: chunked\r\ncontent-length: 2\r\n\r\n2\r\n{}\r\n0\r\n\r\n`,
  `${head}x: ${'y'.repeat(20_000)}\r\n\r\n`,
  'GET  / HTTP/9.9\r\n\r\n',
  'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n',
  'GET / HTTP/1.1\r\n\r\n',
];

/** The bytes of a client that uses another protocol. */
export function brokenConnection(prng: Prng): Buffer {
  if (prng.chance(30)) return noise(prng, prng.between(1, 500));
  return changeBytes(prng, Buffer.from(brokenHeads[prng.below(brokenHeads.length)]!));
}
