/**
 * What do the indexes for filters cost a writer? The same real embeddings and texts are written to collections that
 * differ only in these indexes, in turns. The figure is the processor time of the writing backend alone. With the
 * gateway and replication the share of the indexes is smaller.
 *
 *     npx node dist/bench/metadata-index.bench.js [async] [hnsw] [none]
 */
import { readFileSync } from 'node:fs';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';
import { indexedRowsMin } from '#core/schema/indexes/tail-plan.ts';
import { embeddingDimension, realEmbeddings, type RealRow } from '#testing/real-embeddings.ts';
import { chosen, finish, quantile, show, size, title, whole } from './setup/figures.ts';
import { buildGraphs, startIndexers } from './setup/indexer.ts';
import {
  addresses,
  asyncIndex,
  clusterName,
  definition,
  hnsw,
  noIndex,
  startBenchServers,
} from './setup/servers.ts';

const real = await realEmbeddings();
if (real.kind === 'unavailable') throw new Error(real.reason);
const rows = await real.rows(size('ROWS', 8000));
const batch = 100;
const singles = Math.floor(rows.length / 6);

const variants: Readonly<Record<string, Partial<CollectionDefinition>>> = {
  plain: {},
  metadata: { metadataIndex: true },
  ranges: { metadataIndex: true, rangeFields: ['created', 'page'] },
};

/** A chunk of a document: about 1 kB of text, and eleven other values, of which two are unique. */
const metadataOf = ({ id, module }: RealRow, at: number): object => ({
  text: [0, 1, 2, 3, 4].map((next) => rows[(at + next) % rows.length]!.text).join('\n'),
  source: id,
  module,
  page: at % 300,
  lang: at % 10 === 0 ? 'de' : 'en',
  created: 1_700_000_000 + at * 60,
  public: at % 3 === 0,
  tags: [`t${at % 50}`, `u${at % 7}`, 'all'],
  author: { name: `author ${at % 400}`, team: at % 12 },
});

await using servers = await startBenchServers(1);
const nodes = addresses(servers.nodes);
await initCluster({ nodes, cluster: clusterName, log: 'wal' });
const client = await connect(servers.nodes[0]!, { application: 'bench' });
await client.query('set synchronous_commit = off');
const { pid } = (await client.query<{ pid: number }>('select pg_backend_pid() as pid')).rows[0]!;
const cpuMs = (): number => Number(readFileSync(`/proc/${pid}/schedstat`, 'utf8').split(' ')[0]) / 1e6;

interface Work {
  readonly name: string;
  readonly sql: (table: string) => string;
  /** The values of each statement. */
  readonly statements: readonly unknown[][];
  readonly hasGoal: boolean;
}

const upsert = (table: string): string =>
  `insert into ${table} select * from unnest($1::text[], $2::public.vector[], $3::jsonb[])
    on conflict (id) do update set embedding = excluded.embedding, metadata = excluded.metadata`;
const patch = (table: string): string =>
  `update ${table} set metadata = metadata || $2::jsonb where id = any($1::text[])`;

/** With `shift`, each id gets the embedding and the metadata of another row. */
function valuesOf(places: readonly number[], shift = 0): unknown[] {
  const others = places.map((at) => (at + shift) % rows.length);
  return [
    places.map(String),
    others.map((at) => JSON.stringify(rows[at]!.embedding.map((value) => value + shift * 1e-6))),
    others.map((at) => JSON.stringify(metadataOf(rows[at]!, at))),
  ];
}

const count = (length: number, from = 0): number[] => Array.from({ length }, (_, at) => from + at);
const scattered = (at: number): number => (at * 7919) % rows.length;
const batches = count(Math.floor(rows.length / batch)).map((at) => count(batch, at * batch));
const works: readonly Work[] = [
  {
    name: 'new rows in batches',
    sql: upsert,
    statements: batches.map((some) => valuesOf(some)),
    hasGoal: true,
  },
  {
    name: 'single upserts',
    sql: upsert,
    statements: count(singles).map((at) => valuesOf([scattered(at)], 1000)),
    hasGoal: true,
  },
  {
    name: 'single patches',
    sql: patch,
    statements: count(singles, singles).map((at) => [[String(scattered(at))], `{"page": ${at}}`]),
    hasGoal: false,
  },
  {
    name: 'patches in batches',
    sql: patch,
    statements: batches.slice(0, 10).map((some) => [some.map(String), '{"lang": "fr"}']),
    hasGoal: false,
  },
];

/** The default index begins only when a collection has some rows. Without it, a write would cost less. */
async function startGraphs(): Promise<AsyncDisposable> {
  const names = Object.keys(variants).map((name) => `async_${name}`);
  const first = valuesOf(count(2 * indexedRowsMin, rows.length), 1);
  for (const name of names) await client.query(upsert(`public.${name}`), first);
  await buildGraphs(servers.nodes, ...names);
  return startIndexers(servers.nodes);
}

for (const kind of chosen(['async', 'hnsw', 'none'])) {
  title(`${whole(rows.length)} rows of ${embeddingDimension} dimensions, vector index: ${kind}`);
  const { metadataIndex: _, ...base } = definition(
    { async: asyncIndex, hnsw, none: noIndex }[kind],
    embeddingDimension,
  );
  for (const [name, more] of Object.entries(variants))
    await createCollection({ nodes, name: `${kind}_${name}`, definition: { ...base, ...more } });
  await using _indexers = kind === 'async' ? await startGraphs() : null;
  for (const { name: work, sql, statements, hasGoal } of works) {
    const took = new Map(Object.keys(variants).map((name) => [name, [] as number[]]));
    for (const [at, values] of statements.entries())
      for (const [name, times] of at % 2 === 0 ? took : [...took].toReversed()) {
        const text = sql(`public.${kind}_${name}`);
        const before = cpuMs();
        await client.query({ name: `${kind} ${name} ${work}`, text, values });
        times.push(cpuMs() - before);
      }
    const meanOf = (name: string): number =>
      took.get(name)!.reduce((sum, ms) => sum + ms) / statements.length;
    for (const [name, times] of took) {
      const ratio = meanOf('plain') / meanOf(name);
      const isJudged = hasGoal && kind === 'hnsw' && name === 'metadata';
      show({
        name: `${work}, ${name}`,
        value: `${meanOf(name).toFixed(2)} ms, max ${quantile(times, 1).toFixed(1)}`,
        ...(name === 'plain' ? {} : { ratio, against: 'the plain rate' }),
        ...(isJudged ? { goal: { text: 'at least 0.9', met: ratio >= 0.9 } } : {}),
      });
    }
  }
}
await client.end();
finish();
