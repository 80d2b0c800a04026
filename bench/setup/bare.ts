/**
 * A minimal server for HTTP and gRPC, without validation, routing or versions. The path of a POST request names a
 * statement, and its body is the list of values. The statement runs on the first `?nodes=` nodes in parallel, and the
 * response has all rows. `/batch` and the gRPC method `Upsert` take the same batches as a gateway, and write them to
 * the first node with one statement. `/bound` takes a batch of one row (bound.ts). bare-server.ts starts this as a
 * separate process.
 */
import http from 'node:http';
import { join } from 'node:path';
import grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import pg from 'pg';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { arrayOf, jsonbArray, textArray } from '#core/postgres/binary-array.ts';
import { Bound } from './bound.ts';
import { upsertMany, vectorValue } from './rows.ts';

const { port, grpcPort, urls, statements, options } = JSON.parse(process.argv[2]!) as {
  readonly port: number;
  readonly grpcPort: number;
  readonly urls: readonly string[];
  readonly statements: Readonly<Record<string, string>>;
  readonly options: string;
};
const pools = urls.map((connectionString) => new pg.Pool({ connectionString, max: 16, options }));
const types = await pools[0]!.query<{ oid: string }>(`select 'public.vector'::regtype::oid::text as oid`);
const vectorOid = Number(types.rows[0]!.oid);

interface Row {
  readonly id: string;
  readonly floats: Buffer;
  readonly metadata: string;
}

const write = (rows: readonly Row[]): Promise<unknown> =>
  upsertMany(pools[0]!, 'docs', [
    textArray(rows.map(({ id }) => id)),
    arrayOf(
      vectorOid,
      rows.map(({ floats }) => vectorValue(floats)),
    ),
    jsonbArray(rows.map(({ metadata }) => metadata)),
  ]);

function rowsIn(body: string): Row[] {
  const { vectors } = JSON.parse(body) as {
    readonly vectors: readonly { id: string; embedding: number[] | { base64: string }; metadata: object }[];
  };
  return vectors.map(({ id, embedding, metadata }) => ({
    id,
    floats: Array.isArray(embedding)
      ? Buffer.from(Float32Array.from(embedding).buffer)
      : Buffer.from(embedding.base64, 'base64'),
    metadata: JSON.stringify(metadata),
  }));
}

const bound = new Bound(pools, vectorOid);

async function run(url: string, body: string): Promise<unknown> {
  if (url === '/batch') return write(rowsIn(body));
  if (url === '/bound') return Promise.all(rowsIn(body).map(({ id, floats }) => bound.upsert(id, floats)));
  const { pathname, searchParams } = new URL(url, 'http://bare');
  const name = pathname.slice(1);
  const text = statements[name];
  if (text === undefined) throw new Error(`there is no statement ${name}`);
  const values = JSON.parse(body) as unknown[];
  const asked = pools.slice(0, Number(searchParams.get('nodes') ?? 1));
  const answers = await Promise.all(asked.map((pool) => pool.query({ name, text, values })));
  return answers.flatMap(({ rows }) => rows as unknown[]);
}

http
  .createServer((request, response) => {
    const parts: Buffer[] = [];
    request.on('data', (part: Buffer) => parts.push(part));
    request.on('end', () => {
      const body = Buffer.concat(parts).toString();
      run(request.url!, body).then(
        (answer) => response.setHeader('content-type', 'application/json').end(JSON.stringify(answer)),
        (cause: unknown) => {
          console.error(cause);
          response.statusCode = 500;
          response.end();
        },
      );
    });
  })
  .listen(port, '127.0.0.1');

interface UpsertRequest {
  readonly vectors: readonly { id: string; embedding: { f32le: Buffer }; metadataJson: string }[];
}
const { 'pgquorum.v1.Vectors': service } = loadSync('pgquorum/v1/vectors.proto', {
  includeDirs: [join(projectRoot, 'libs/core/proto')],
}) as unknown as Record<string, grpc.ServiceDefinition>;
const server = new grpc.Server({ 'grpc.max_receive_message_length': -1 });
server.addService(
  { upsert: service!['Upsert']! },
  {
    upsert: ({ request }: { request: UpsertRequest }, answer: grpc.sendUnaryData<object>) => {
      const rows = request.vectors.map(({ id, embedding, metadataJson }) => ({
        id,
        floats: Buffer.from(embedding.f32le),
        metadata: metadataJson,
      }));
      write(rows).then(
        () => answer(null, {}),
        (cause: unknown) => answer(cause as Error),
      );
    },
  },
);
server.bindAsync(`127.0.0.1:${grpcPort}`, grpc.ServerCredentials.createInsecure(), (error) => {
  if (error !== null) throw error;
});
