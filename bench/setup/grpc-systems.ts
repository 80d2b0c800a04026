/** pgquorum and Weaviate behind one interface: three nodes with three replicas, written and searched by gRPC. */
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { Client, credentials } from '@grpc/grpc-js';
import { loadSync, type ServiceDefinition } from '@grpc/proto-loader';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { until } from '#core/platform/loops.ts';
import { CorpusCollection } from './corpus-collection.ts';
import { k, type Row } from './corpus-rows.ts';
import { bytesOf, type Corpus } from './corpus.ts';
import type { Effort } from './equal-recall.ts';
import { lotOf, type Filter } from './filters.ts';
import { HttpSender } from './http-sender.ts';
import { awaitIndexes } from './indexer.ts';
import { StartedCluster } from './npm-start.ts';
import { startWeaviateCluster } from './weaviate-cluster.ts';

export interface System {
  readonly name: string;
  /** Writes at QUORUM. */
  readonly write: (rows: readonly Row[]) => Promise<void>;
  /** Holds for all later searches. */
  setEffort(effort: Effort): Promise<void>;
  search(question: number, filter: Filter): Promise<string[]>;
  /** Waits until searches have all rows in their index. */
  awaitIndexed(): Promise<void>;
  /** The processor time of all its processes, including those that have ended. */
  readonly cpuMs: () => number;
  /** The part of that time that Postgres has taken. */
  readonly postgresMs?: () => number;
}

interface Service {
  readonly address: string;
  readonly folder: string;
  readonly file: string;
  readonly name: string;
}

function connectTo({ address, folder, file, name }: Service, stack: AsyncDisposableStack) {
  const methods = loadSync(file, { includeDirs: [join(projectRoot, folder)], arrays: true })[
    name
  ] as ServiceDefinition;
  const client = stack.adopt(new Client(address, credentials.createInsecure()), (opened) => opened.close());
  return <Answer>(method: string, request: object): Promise<Answer> =>
    new Promise((resolve, reject) => {
      const { path, requestSerialize, responseDeserialize } = methods[method]!;
      client.makeUnaryRequest(path, requestSerialize, responseDeserialize, request, (error, answer) =>
        error === null ? resolve(answer as Answer) : reject(error),
      );
    });
}

export async function startOurs(corpus: Corpus, stack: AsyncDisposableStack): Promise<System> {
  const cluster = stack.use(await StartedCluster.start());
  const { http, grpc, nodes } = cluster.addresses;
  const sender = stack.adopt(new HttpSender(Number(new URL(http).port)), (opened) => opened.close());
  const collection = 'docs';
  const docs = await new CorpusCollection({ name: collection, corpus, sender }).create('async');
  const call = connectTo(
    {
      address: grpc,
      folder: 'libs/core/proto',
      file: 'pgquorum/v1/vectors.proto',
      name: 'pgquorum.v1.Vectors',
    },
    stack,
  );
  let effort: Effort = {};
  return {
    name: 'pgquorum',
    write: async (rows) => {
      const vectors = rows.map((row) => ({
        id: String(row.id),
        embedding: { f32le: bytesOf(corpus.vector(row.vector)) },
        metadataJson: JSON.stringify(docs.metadataOf(row)),
      }));
      const request = { collection, vectors, options: { consistency: 'quorum' } };
      const { results } = await call<{ results: { error?: { detail: string } }[] }>('Upsert', request);
      for (const { error } of results) if (error !== undefined) throw new Error(error.detail);
    },
    setEffort: (wanted) => {
      effort = wanted;
      return Promise.resolve();
    },
    search: async (question, filter) => {
      const { matches } = await call<{ matches: { id: string }[] }>('Search', {
        collection,
        embedding: { f32le: bytesOf(corpus.question(question)) },
        k,
        filterJson: JSON.stringify(filter.json),
        ...effort,
      });
      return matches.map(({ id }) => id);
    },
    awaitIndexed: async () => {
      await awaitIndexes(nodes, collection);
      await docs.awaitCodes();
    },
    cpuMs: () => cluster.processes().reduce((sum, { cpuMs }) => sum + cpuMs, 0),
    postgresMs: () =>
      cluster.processes().reduce((sum, { part, cpuMs }) => sum + (part.startsWith('server') ? cpuMs : 0), 0),
  };
}

/** With this `ef`, Weaviate chooses it. */
const efDefault = -1;
/** By default, a shard compares all rows that pass a filter if they are fewer than this. */
const flatCutoffDefault = 40_000;
const uuidPrefix = '00000000-0000-4000-8000-';

/** Weaviate cannot change these settings after the load. */
export interface WeaviateSettings {
  readonly program: string;
  readonly shards: number;
  /** The bits of a dimension: 8 or 1 with the quantization `rq`, and 32 without quantization. */
  readonly bits: number;
  /** The `maxConnections` of the graph. Its `efConstruction` is four times that, as by default. */
  readonly connections: number;
}

function searchConfigOf({ efSearch = efDefault, strategy }: Effort): object {
  if (strategy === undefined)
    return { ef: efSearch, filterStrategy: 'acorn', flatSearchCutoff: flatCutoffDefault };
  if (strategy === 'flat') return { ef: efSearch, filterStrategy: 'acorn', flatSearchCutoff: 2 ** 31 };
  return { ef: efSearch, filterStrategy: strategy, flatSearchCutoff: 1 };
}

function weaviateFilterOf({ json, range }: Filter): object | undefined {
  if (json === undefined) return undefined;
  if (range === undefined)
    throw new Error(`only ranges are translated for Weaviate, not ${JSON.stringify(json)}`);
  const target = { property: 'lot' };
  return {
    operator: 'AND',
    operands: [
      { operator: 'AT_LEAST', target, value: range.from },
      { operator: 'BELOW', target, value: range.below },
    ],
  };
}

export async function startWeaviate(
  { program, shards, bits, connections }: WeaviateSettings,
  corpus: Corpus,
  stack: AsyncDisposableStack,
): Promise<System> {
  const cluster = stack.use(await startWeaviateCluster(program));
  const sender = stack.adopt(new HttpSender(cluster.port), (opened) => opened.close());
  const ask = async (method: string, path: string, body?: object): Promise<string> => {
    const { status, text } = await sender.ask(method, `/v1/${path}`, JSON.stringify(body));
    if (status >= 300) throw new Error(`Weaviate answered ${status} to ${path}: ${text.slice(0, 500)}`);
    // Its other nodes apply a change of the schema a moment later.
    if (method !== 'GET') await delay(300);
    return text;
  };
  const collection = 'Docs';
  await ask('POST', 'schema', {
    class: collection,
    vectorizer: 'none',
    vectorIndexConfig: {
      distance: 'cosine',
      maxConnections: connections,
      efConstruction: 4 * connections,
      ...(bits === 32 ? {} : { rq: { enabled: true, bits } }),
      // It repairs the graph around replaced rows every five minutes. That would fall into a turn of either system.
      cleanupIntervalSeconds: 86_400,
      ...searchConfigOf({}),
    },
    shardingConfig: { desiredCount: shards },
    replicationConfig: { factor: 3 },
    properties: [{ name: 'lot', dataType: ['int'], indexRangeFilters: true, indexFilterable: false }],
  });
  const address = `127.0.0.1:${cluster.grpcPort}`;
  const call = connectTo(
    { address, folder: 'bench/setup', file: 'weaviate.proto', name: 'weaviate.v1.Weaviate' },
    stack,
  );
  const objectOf = ({ id, vector }: Row): object => ({
    collection,
    uuid: uuidPrefix + String(id).padStart(12, '0'),
    vector: bytesOf(corpus.vector(vector)),
    properties: { plain: { fields: { lot: { numberValue: lotOf(vector) } } } },
  });
  return {
    name: 'Weaviate',
    write: async (rows) => {
      const { errors } = await call<{ errors: object[] }>('BatchObjects', {
        rows: rows.map(objectOf),
        level: 'QUORUM',
      });
      if (errors.length > 0) throw new Error(`Weaviate refused a row: ${JSON.stringify(errors[0])}`);
    },
    setEffort: async (effort) => {
      const schema = JSON.parse(await ask('GET', `schema/${collection}`)) as { vectorIndexConfig: object };
      Object.assign(schema.vectorIndexConfig, searchConfigOf(effort));
      await ask('PUT', `schema/${collection}`, schema);
    },
    search: async (question, filter) => {
      const { matches } = await call<{ matches: { metadata: { uuid: string } }[] }>('Search', {
        collection,
        near: { vector: bytesOf(corpus.question(question)) },
        limit: k,
        filter: weaviateFilterOf(filter),
        properties: { all: true },
        metadata: { uuid: true, distance: true },
        usesCurrentApi: true,
      });
      return matches.map(({ metadata }) => String(Number(metadata.uuid.slice(uuidPrefix.length))));
    },
    awaitIndexed: async () => {
      const isIndexed = async (): Promise<boolean> =>
        !/"vectorQueueLength":[1-9]/.test(await ask('GET', 'nodes?output=verbose'));
      if (!(await until(isIndexed, { everyMs: 1000, withinMs: 3_600_000 })))
        throw new Error('Weaviate has not indexed its rows');
    },
    cpuMs: () => cluster.cpuMs(),
  };
}
