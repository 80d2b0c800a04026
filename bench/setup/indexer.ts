/**
 * Only a replicator builds the default vector index. A benchmark that has none runs the same loop in its own process.
 * The work is done in the servers either way.
 */
import type pg from 'pg';
import { until } from '#core/platform/loops.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { hasIndexWorkSql } from '#features/search/indexer/editions.pg.ts';
import { readIndexProgress } from '#core/ddl/indexes/progress.pg.ts';
import { runIndexer } from '#features/search/indexer/indexer.pg.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { say } from './figures.ts';
import type { HttpSender } from './http-sender.ts';
import { addresses } from './servers.ts';

/** If an indexer fails, the process ends: all later figures would be those of a table without an index. */
export function startIndexers(nodes: readonly TestServer[]): AsyncDisposable {
  const end = new AbortController();
  const logger = createLogger({ app: 'bench', level: 'warn' });
  const running = addresses(nodes).map((node) =>
    runIndexer({ node, logger }, { signal: end.signal, everyMs: 1000 }),
  );
  return {
    [Symbol.asyncDispose]: async () => {
      end.abort();
      await Promise.all(running);
    },
  };
}

/** Waits until the collection has its index on each node, and the indexers have nothing to do. */
export async function awaitIndexes(nodes: readonly { readonly url: string }[], name: string): Promise<void> {
  const awaitOne = async (client: pg.Client): Promise<void> => {
    const isComplete = async (): Promise<boolean> => {
      const { isBuilt, problem } = await readIndexProgress(client, name);
      if (problem !== null) throw new Error(`the index of ${name} has a problem: ${problem}`);
      return isBuilt && (await client.query(`select where ${hasIndexWorkSql}`)).rowCount === 0;
    };
    if (!(await until(isComplete, { everyMs: 400, withinMs: 600_000 })))
      throw new Error(`the index of ${name} is incomplete`);
  };
  await Promise.all(nodes.map(({ url }) => withClient(url, awaitOne)));
}

/** Searches until the gateway compares the codes itself. It may then still be building its cells. */
export async function awaitCodes(
  sender: HttpSender,
  name: string,
  embedding: readonly number[],
): Promise<void> {
  const body = JSON.stringify({ embedding, k: 1, explain: true });
  let answer = '';
  const hasCodes = async (): Promise<boolean> => {
    const { status, text } = await sender.ask('POST', `/v1/collections/${name}/search`, body);
    if (status !== 200) say(`  A SEARCH FAILED WHILE THE GATEWAY LACKED THE CODES: ${text}`);
    answer = text;
    return text.includes('"codes":"gateway"');
  };
  if (!(await until(hasCodes, { everyMs: 250, withinMs: 120_000 })))
    throw new Error(`the gateway does not load the codes of ${name}: ${answer}`);
}
