/**
 * Only a replicator builds the default vector index. A benchmark that has none runs the same loop in its own process.
 * The work is done in the servers either way.
 */
import type pg from 'pg';
import { until } from '#core/platform/loops.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { readIndexProgress } from '#core/schema/indexes/editions.pg.ts';
import { runIndexer } from '#core/schema/indexes/indexer.pg.ts';
import { withClient } from '#embedded/database.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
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

/** A row of pgquorum.vector_index. */
export interface IndexState {
  readonly quantization: string | null;
  readonly waiting: number;
  readonly waitingMax: number | null;
  readonly isBuilding: boolean;
  readonly problem: string | null;
}

/** Null if the collection has another index. */
export async function readIndexState(client: pg.Client, name: string): Promise<IndexState | null> {
  const { rows } = await client.query<IndexState>(
    `select quantization, waiting::float8, waiting_max::float8 as "waitingMax",
       build_progress is not null as "isBuilding", problem from pgquorum.vector_index where collection = $1`,
    [name],
  );
  return rows[0] ?? null;
}

const completeWithinMs = 1_800_000;
const pollMs = 400;
/** A build may begin in the next round of the indexer. So a graph must stay complete for so many polls. */
const calmPolls = 5;

/** Waits until all rows of the collection are in the graph of each node, and nothing is being built. */
export async function awaitGraphs(nodes: readonly { readonly url: string }[], name: string): Promise<void> {
  const awaitOne = async (client: pg.Client): Promise<void> => {
    let calm = 0;
    const isComplete = async (): Promise<boolean> => {
      const state = await readIndexState(client, name);
      if (state === null) return true;
      if (state.problem !== null) throw new Error(`the index of ${name} has a problem: ${state.problem}`);
      // A small collection gets no graph.
      const isIdle = !state.isBuilding && (state.waiting === 0 || state.quantization === null);
      calm = isIdle && (await readIndexProgress(client, name)).isBuilt ? calm + 1 : 0;
      return calm >= calmPolls;
    };
    if (!(await until(isComplete, { everyMs: pollMs, withinMs: completeWithinMs })))
      throw new Error(
        `the index of ${name} is incomplete: ${JSON.stringify(await readIndexState(client, name))}`,
      );
  };
  await Promise.all(nodes.map(({ url }) => withClient(url, awaitOne)));
}

/** Builds the graphs of these collections for the rows that they have now. */
export async function buildGraphs(nodes: readonly TestServer[], ...names: readonly string[]): Promise<void> {
  await using _indexers = startIndexers(nodes);
  await Promise.all(names.map((name) => awaitGraphs(nodes, name)));
}
