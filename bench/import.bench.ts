/**
 * Measures the import of the gateway with rows of 768 dimensions. The baseline is the same rows in batches to
 * POST …/vectors, sent one after the other or by four clients. There are three nodes, each row is written at ONE, and
 * everything runs on one machine.
 *
 *     npx node dist/bench/import.bench.js
 */
import http from 'node:http';
import { createGzip, constants } from 'node:zlib';
import { Readable } from 'node:stream';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { chosen, finish, median, rate, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { startIndexers } from './setup/indexer.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';
import { byIndex, index } from './setup/vector-index.ts';

const rows = size('ROWS', byIndex(800, 20_000));
const dimension = 768;
const batch = byIndex(100, 500);
const ways = ['post', 'post by four', 'import', 'import keyed', 'import packed'] as const;
type Way = (typeof ways)[number];

/** Creates the items before the time is measured, so that this client does not affect the result. */
function makeItems(form: 'base64' | 'numbers'): string[] {
  return Array.from({ length: rows }, (_, at) => {
    const floats = Float32Array.from({ length: dimension }, () => Math.random() - 0.5);
    const embedding =
      form === 'base64'
        ? { base64: Buffer.from(floats.buffer).toString('base64') }
        : [...floats].map((float) => Number(float.toPrecision(8)));
    return JSON.stringify({ id: `row ${at}`, embedding });
  });
}

const batchesOf = (items: readonly string[]): string[] =>
  Array.from(
    { length: Math.ceil(items.length / batch) },
    (_, at) => `{"vectors":[${items.slice(at * batch, (at + 1) * batch).join(',')}]}`,
  );

async function post(gateway: GatewayProcess, items: readonly string[], clients: number): Promise<void> {
  const bodies = batchesOf(items);
  const client = async (): Promise<void> => {
    for (let body = bodies.pop(); body !== undefined; body = bodies.pop()) {
      const status = await gateway.send('POST', '/v1/collections/docs/vectors?consistency=one', body);
      if (status !== 200) throw new Error(`the gateway answered ${status}`);
    }
  };
  await Promise.all(Array.from({ length: clients }, client));
}

async function importAll(gateway: GatewayProcess, items: readonly string[], way: Way): Promise<void> {
  const packed = way === 'import packed';
  const lines = Readable.from(
    batchesOf(items).map((_, at) => `${items.slice(at * batch, (at + 1) * batch).join('\n')}\n`),
  );
  const answer = await new Promise<http.IncomingMessage>((resolve, reject) => {
    const request = http.request(
      {
        port: gateway.port,
        method: 'POST',
        path: '/v1/collections/docs/import?consistency=one',
        headers: {
          'content-type': 'application/x-ndjson',
          ...(packed ? { 'content-encoding': 'gzip' } : {}),
          ...(way === 'import keyed' ? { 'idempotency-key': String(Math.random()) } : {}),
        },
      },
      resolve,
    );
    request.once('error', reject);
    (packed ? lines.pipe(createGzip({ level: constants.Z_BEST_SPEED })) : lines).pipe(request);
  });
  const text = (await answer.toArray()).join('');
  const last = JSON.parse(text.trimEnd().split('\n').at(-1)!) as { done: boolean; written: number };
  if (!last.done || last.written !== items.length) throw new Error(text);
}

title(`${whole(rows)} rows of ${dimension} dimensions`);
await using servers = await startBenchServers(3);
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
// Each dropped collection would write a line to the audit log.
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
await using _indexers = startIndexers(servers.nodes);
const definition = JSON.stringify({ dimension, index });
for (const form of ['base64', 'numbers'] as const) {
  const found = new Map<Way, number[]>();
  const items = makeItems(form);
  for (let round = 0; round <= rounds; round += 1)
    for (const way of chosen(ways)) {
      await gateway.send('DELETE', '/v1/collections/docs');
      const made = await gateway.send('PUT', '/v1/collections/docs', definition);
      if (made !== 201) throw new Error(`the collection was not made: ${made}`);
      const began = performance.now();
      if (way === 'post' || way === 'post by four') await post(gateway, items, way === 'post' ? 1 : 4);
      else await importAll(gateway, items, way);
      const one = rate(rows, performance.now() - began);
      // The first round is only a warm-up.
      if (round === 0) continue;
      say(`  round ${round}, ${form}, ${way}: ${whole(one)}/s`);
      found.set(way, [...(found.get(way) ?? []), one]);
    }
  const base = median(found.get('post') ?? [1]);
  for (const [way, rates] of found)
    show({
      name: `${way}, ${form}`,
      value: `${whole(median(rates))}/s`,
      ...(way === 'post' ? {} : { ratio: median(rates) / base, against: 'POST in batches' }),
    });
}
finish();
