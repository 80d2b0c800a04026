/** pgquorum and Weaviate behind one interface: three nodes with three replicas, written and searched by gRPC. */
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { Client, credentials } from '@grpc/grpc-js';
import { loadSync, type ServiceDefinition } from '@grpc/proto-loader';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { until } from '#core/platform/loops.ts';
import { CorpusCollection } from './corpus-collection.ts';
import { bytesOf, filterFor, metadataOf, type Corpus } from './corpus.ts';
import { efforts, type Effort } from './equal-recall.ts';
import { HttpSender } from './http-sender.ts';
import { awaitIndexes } from './indexer.ts';
import { StartedCluster } from './npm-start.ts';
import { startWeaviateCluster } from './weaviate-cluster.ts';

export interface System {
  readonly name: string;
  readonly efforts: readonly Effort[];
  /** Writes these rows of the corpus at QUORUM. */
  write(rows: readonly number[]): Promise<void>;
  /** The first search with another effort may take long, and must run alone. */
  search(question: number, oneOf: number, effort: Effort): Promise<string[]>;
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
  const docs = await new CorpusCollection(collection, corpus, sender).create('async');
  const call = connectTo(
    {
      address: grpc,
      folder: 'libs/core/proto',
      file: 'pgquorum/v1/vectors.proto',
      name: 'pgquorum.v1.Vectors',
    },
    stack,
  );
  return {
    name: 'pgquorum',
    efforts: efforts.codes,
    write: async (rows) => {
      const vectors = rows.map((row) => ({
        id: String(row),
        embedding: { f32le: bytesOf(corpus.vector(row)) },
        metadataJson: JSON.stringify(metadataOf(row)),
      }));
      const request = { collection, vectors, options: { consistency: 'quorum' } };
      const { results } = await call<{ results: { error?: { detail: string } }[] }>('Upsert', request);
      for (const { error } of results) if (error !== undefined) throw new Error(error.detail);
    },
    search: async (question, oneOf, effort) => {
      const { matches } = await call<{ matches: { id: string }[] }>('Search', {
        collection,
        embedding: { f32le: bytesOf(corpus.question(question)) },
        k: 10,
        filterJson: JSON.stringify(filterFor(question, oneOf)),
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
const uuidPrefix = '00000000-0000-4000-8000-';

export async function startWeaviate(
  program: string,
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
    vectorIndexConfig: { distance: 'cosine', maxConnections: 16, efConstruction: 64, ef: efDefault },
    replicationConfig: { factor: 3 },
    properties: Object.keys(metadataOf(0)).map((name) => ({ name, dataType: ['int'] })),
  });
  const schema = JSON.parse(await ask('GET', `schema/${collection}`)) as {
    vectorIndexConfig: { ef: number };
  };
  const address = `127.0.0.1:${cluster.grpcPort}`;
  const call = connectTo(
    { address, folder: 'bench/setup', file: 'weaviate.proto', name: 'weaviate.v1.Weaviate' },
    stack,
  );
  const objectOf = (row: number): object => {
    const { by10, by100 } = metadataOf(row);
    return {
      collection,
      uuid: uuidPrefix + String(row).padStart(12, '0'),
      vector: bytesOf(corpus.vector(row)),
      properties: { plain: { fields: { by10: { numberValue: by10 }, by100: { numberValue: by100 } } } },
    };
  };
  return {
    name: 'Weaviate',
    efforts: efforts.graph,
    write: async (rows) => {
      const { errors } = await call<{ errors: object[] }>('BatchObjects', {
        rows: rows.map(objectOf),
        level: 'QUORUM',
      });
      if (errors.length > 0) throw new Error(`Weaviate refused a row: ${JSON.stringify(errors[0])}`);
    },
    search: async (question, oneOf, { efSearch = efDefault }) => {
      if (schema.vectorIndexConfig.ef !== efSearch) {
        schema.vectorIndexConfig.ef = efSearch;
        await ask('PUT', `schema/${collection}`, schema);
      }
      const [filter] = Object.entries(filterFor(question, oneOf) ?? {}).map(([property, value]) => ({
        operator: 'EQUAL',
        target: { property },
        value,
      }));
      const { matches } = await call<{ matches: { metadata: { uuid: string } }[] }>('Search', {
        collection,
        near: { vector: bytesOf(corpus.question(question)) },
        limit: 10,
        filter,
        properties: { all: true },
        metadata: { uuid: true, distance: true },
        usesCurrentApi: true,
      });
      return matches.map(({ metadata }) => String(Number(metadata.uuid.slice(uuidPrefix.length))));
    },
    awaitIndexed: async () => {
      const isIndexed = async (): Promise<boolean> =>
        !/"vectorQueueLength":[1-9]/.test(await ask('GET', 'nodes?output=verbose'));
      if (!(await until(isIndexed, { everyMs: 1000, withinMs: 600_000 })))
        throw new Error('Weaviate has not indexed its rows');
    },
    cpuMs: () => cluster.cpuMs(),
  };
}
