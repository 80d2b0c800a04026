/** For tests of imports that are large enough to remove the vector index. */
import { expect } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { pause } from '#core/platform/runtime.ts';
import { linesOf, openImport, type Report } from './line-client.ts';
import type { ShardedCluster } from '../shards/sharded.ts';

export async function createIndexed(
  { gateway }: ShardedCluster,
  name: string,
  more: object = {},
): Promise<void> {
  const body = { dimension: 3, index: { type: 'hnsw' }, ...more };
  expect((await gateway.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
}

/** The vectors point in all directions, so that the index finds the nearest. Only `a0` is [1, 0, 1]. */
export const lines = (prefix: string, count: number): string =>
  Array.from({ length: count }, (_, at) => {
    const id = `${prefix}${at}`;
    const embedding = id === 'a0' ? [1, 0, 1] : Array.from({ length: 3 }, () => Math.random() - 0.5);
    return `${JSON.stringify({ id, embedding })}\n`;
  }).join('');

/** For each node, the names of its valid vector indexes, joined by commas. */
export const indexNames = ({ clients }: ShardedCluster, table: string): Promise<string[]> =>
  Promise.all(
    clients.map(async (client) => {
      const { rows } = await client.query<{ name: string }>(
        `select c.relname as name from pg_index i join pg_class c on c.oid = i.indexrelid
           join pg_am a on a.oid = c.relam
         where i.indrelid = $1::regclass and i.indisvalid and a.amname = 'hnsw'`,
        [table],
      );
      return rows.map(({ name }) => name).join();
    }),
  );

export interface EndlessImport extends AsyncDisposable {
  /** The job that builds the index. */
  readonly job: string;
  /** All reports so far. */
  readonly reports: readonly (Report & { readonly indexJob?: string; readonly hint?: string })[];
  /** Closes the connection. */
  cutOff(): Promise<void>;
}

/**
 * Imports 2,000 rows. Then it writes the same 500 further rows again and again, or else the import would count as slow
 * and get its index. It is at most two blocks ahead of the reports. So a slow machine has no more work than a fast one.
 */
export async function endlessImport({ gateway }: ShardedCluster, name: string): Promise<EndlessImport> {
  const stop = new AbortController();
  const { signal } = stop;
  const reports: EndlessImport['reports'][number][] = [];
  async function* body(): AsyncGenerator<string> {
    yield lines('a', 2000);
    for (let sent = 2000; !signal.aborted;)
      if (sent - (reports.at(-1)?.written ?? 0) >= 1000) await pause(50, signal);
      else {
        sent += 500;
        yield lines('b', 500);
      }
  }
  const answer = await openImport(gateway, name, body(), { signal });
  const read = async (): Promise<void> => {
    for await (const report of linesOf<Report>(answer)) reports.push(report);
  };
  const failure = read().catch((cause: unknown) => (signal.aborted ? undefined : cause));
  const cutOff = async (): Promise<void> => {
    stop.abort();
    expect(await failure).toBeUndefined();
  };
  const job = await eventually('a report names the job', () => reports.at(-1)?.indexJob);
  return { job, reports, cutOff, [Symbol.asyncDispose]: cutOff };
}
