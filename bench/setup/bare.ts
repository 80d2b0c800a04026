/**
 * A minimal HTTP server, without validation, routing or versions. The path of a POST request names a statement, and its
 * body is the list of values. The statement runs on the first `?nodes=` nodes in parallel, and the response has all
 * rows. `/bound` takes a batch of one row, as a gateway does (bound.ts). bare-server.ts starts this as a separate
 * process.
 */
import http from 'node:http';
import pg from 'pg';
import { Bound } from './bound.ts';

const { port, urls, statements, options } = JSON.parse(process.argv[2]!) as {
  readonly port: number;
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
}

function rowsIn(body: string): Row[] {
  const { vectors } = JSON.parse(body) as {
    readonly vectors: readonly { id: string; embedding: number[] }[];
  };
  return vectors.map(({ id, embedding }) => ({
    id,
    floats: Buffer.from(Float32Array.from(embedding).buffer),
  }));
}

const bound = new Bound(pools, vectorOid);

async function run(url: string, body: string): Promise<unknown> {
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
