/**
 * Runs one statement on a database. The connection stays open for a moment for the next statement: opening a connection
 * costs 15 ms of processor time in the server and the test, and tests poll often. Use a separate connection for
 * everything that belongs to a session, such as `begin`, `set` or a lock.
 */
import pg from 'pg';
import { noteSeen } from './wait.ts';

const pools = new Map<string, pg.Pool>();

export async function query<R extends object>(
  { url, name = 'a database' }: { readonly url: string; readonly name?: string },
  sql: string,
  values: unknown[] = [],
): Promise<R[]> {
  const { rows } = await poolOf(url).query<R & pg.QueryResultRow>(sql, values);
  noteSeen(`${name}: ${sql}`, rows);
  return rows;
}

/** Makes a session tell a running wait what its statements return. */
export function noteResults(client: pg.Client): void {
  const noting = (sql: unknown, ...rest: unknown[]): unknown => {
    // Looks the method up each time, because a test may spy on it for a while.
    const send = pg.Client.prototype.query.bind(client) as (...args: unknown[]) => unknown;
    const sent = send(sql, ...rest);
    if (typeof sql !== 'string' || !(sent instanceof Promise)) return sent;
    return sent.then((result: pg.QueryResult) => {
      noteSeen(sql, result.rows);
      return result;
    });
  };
  client.query = noting as pg.Client['query'];
}

/** Lends one of the same connections to a function that only reads. */
export async function readOn<T>(
  { url }: { readonly url: string },
  read: (client: pg.Client) => Promise<T>,
): Promise<T> {
  const client = await poolOf(url).connect();
  try {
    const result = await read(client);
    client.release();
    return result;
  } catch (cause) {
    client.release(true);
    throw cause;
  }
}

function poolOf(url: string): pg.Pool {
  let pool = pools.get(url);
  if (pool === undefined) {
    pool = new pg.Pool({
      connectionString: url,
      application_name: 'a test',
      // Tests check single nodes, and compare the texts of their values.
      options: '-c pgquorum.scope=node -c timezone=UTC -c bytea_output=hex',
      max: 20,
      idleTimeoutMillis: 5000,
      allowExitOnIdle: true,
    });
    pool.on('error', () => undefined); // an idle connection was lost; the next statement opens a new one
    pool.on('connect', (client) => client.on('error', () => undefined)); // the query that fails rejects
    pool.on('connect', noteResults);
    pools.set(url, pool);
  }
  return pool;
}
