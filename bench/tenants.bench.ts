/**
 * Measures the search of one tenant among 1,000, against a collection that has only this tenant's rows. Most tenants
 * have 100 rows, and four have more. The rows of all tenants are mixed in the table, which is the worst case. At last
 * the large tenants get indexes of their own (docs/guides/tenants.md).
 *
 *     npx node dist/bench/tenants.bench.js
 */
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { finish, median, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { HttpSender } from './setup/http-sender.ts';
import { buildGraphs } from './setup/indexer.ts';
import { dimension, recallOf, rowsOf, write } from './setup/search-cases.ts';
import { addresses, clusterName, settle, startBenchServers } from './setup/servers.ts';

const tenants = 1000;
const usualRows = size('ROWS', 100);
const searches = size('SEARCHES', 50);
/** The tenants that are measured: t0, t1 and so on. */
const measured = [usualRows, 1000, 2000, 5000, 20_000];
const sizes = Array.from({ length: tenants }, (_, at) => measured[at] ?? usualRows);
const total = sizes.reduce((sum, rows) => sum + rows, 0);

title(`searches of one tenant among ${whole(tenants)}, in ${whole(total)} rows of ${dimension} dimensions`);
await using servers = await startBenchServers(1, { maintenance_work_mem: '1GB' });
await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, { PGQUORUM_LOG_LEVEL: 'silent' });
const database = await connect(servers.nodes[0]!, { application: 'bench' });
const sender = new HttpSender(gateway.port);

let seed = 1;
/** A few words are in most texts, and most words in few, as in a language. */
const textOf = (words: number): string =>
  Array.from({ length: words }, () => {
    seed = (Math.imul(seed, 1664525) + 1013904223) >>> 0;
    return `w${Math.floor(20_000 ** (seed / 2 ** 32))}`;
  }).join(' ');

/** Builds the default vector index after the rows are there, which is faster. */
async function create(name: string, definition: object, fill: () => Promise<unknown>): Promise<void> {
  const made = await gateway.send(
    'PUT',
    `/v1/collections/${name}`,
    JSON.stringify({ dimension, textSearch: { field: 'text' }, ...definition }),
  );
  if (made !== 201) throw new Error(`the collection was not made: ${made}`);
  await fill();
  await buildGraphs(servers.nodes, name);
}

async function fillShared(): Promise<void> {
  const owners = sizes
    .flatMap((rows, at) =>
      Array.from({ length: rows }, (_, n) => ({ org: `t${at}`, place: (n + at / tenants) / rows })),
    )
    .toSorted((a, b) => a.place - b.place);
  const rows = [...rowsOf(total)].map(({ id, vector, metadata }, at) => {
    const { org } = owners[at]!;
    return { id: `${org}/${id}`, vector, metadata: { ...metadata, org, text: textOf(20) } };
  });
  for (let at = 0; at < total; at += 1000) await write(database, 'shared', rows.slice(at, at + 1000));
}

async function search(collection: string, body: object, tenant?: string) {
  const headers = tenant === undefined ? undefined : { 'pgquorum-tenant': tenant };
  const began = performance.now();
  const { status, text } = await sender.ask(
    'POST',
    `/v1/collections/${collection}/search`,
    JSON.stringify(body),
    headers,
  );
  const ms = performance.now() - began;
  if (status !== 200) throw new Error(`the gateway answered ${status}: ${text}`);
  return { ms, ids: (JSON.parse(text) as { matches: { id: string }[] }).matches.map(({ id }) => id) };
}

/** Alternates between the two collections, so that other load on the machine affects both equally. */
async function measure(at: number, label: string, more: () => object = () => ({})): Promise<void> {
  const samples: (readonly number[])[] = [];
  for (const { vector: embedding } of rowsOf(searches)) {
    const body = { embedding, ...more() };
    const truth = (await search(`alone_${at}`, { ...body, exact: true })).ids;
    for (let round = 0; round < rounds; round += 1) {
      const [shared, alone] = [await search('shared', body, `t${at}`), await search(`alone_${at}`, body)];
      samples.push([shared.ms, alone.ms, recallOf(shared.ids, truth), recallOf(alone.ids, truth)] as const);
    }
  }
  const column = (place: number): number[] => samples.map((sample) => sample[place]!);
  const recall = (place: number): string =>
    (column(place).reduce((sum, one) => sum + one) / samples.length).toFixed(3);
  const ratio = median(column(0)) / median(column(1));
  show({
    name: `${whole(measured[at]!)} rows${label}`,
    value: `${median(column(0)).toFixed(2)} ms, recall ${recall(2)}`,
    ratio,
    against: `alone (${recall(3)})`,
    goal: { text: 'at most 2', met: ratio <= 2 },
  });
}

await create('shared', { tenant: { field: 'org' } }, fillShared);
for (const at of measured.keys())
  await create(`alone_${at}`, {}, () =>
    database.query(`insert into alone_${at} select split_part(id, '/', 2), embedding, metadata from shared
      where starts_with(id, 't${at}/')`),
  );
await settle(servers.nodes);
for (const at of measured.keys()) {
  await measure(at, '');
  await measure(at, ', of which half pass a filter', () => ({ filter: { half: 1 } }));
  await measure(at, ', by text', () => ({ embedding: undefined, text: textOf(6) }));
}

say('with an index of its own:');
for (const at of [3, 4]) {
  const index = `create index shared_t${at} on public.shared using hnsw (embedding public.vector_cosine_ops)`;
  await database.query(`${index} where id >= 't${at}/' and id < 't${at}0'`);
}
// The gateway notices new indexes within some seconds.
await new Promise((resolve) => setTimeout(resolve, 10_000));
for (const at of [3, 4]) {
  await measure(at, '');
  await measure(at, ', of which half pass a filter', () => ({ filter: { half: 1 } }));
}
sender.close();
await database.end();
finish();
