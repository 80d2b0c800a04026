/** Checks that rows have the embeddings of their texts. */
import { expect } from '@jest/globals';
import { vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually, type WaitOptions } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';

interface Expected extends WaitOptions {
  /** Default: the name of the collection. */
  readonly table?: string;
  /** The SQL expression for the text of a row. */
  readonly text?: string;
  readonly column?: string;
  readonly model?: string;
  readonly where?: string;
}

/** Waits until every row on every node has an embedding. Fails at once if a row has a wrong embedding. */
export async function embedded(cluster: Cluster, name: string, expected: Expected = {}): Promise<void> {
  const { text = `metadata ->> 'text'`, column = 'embedding', model = 'first-4', where = 'true' } = expected;
  const { table = name } = expected;
  const sql = `select ${text} as text, ${column}::real[] as vector from ${table} where ${where} and ${text} <> ''`;
  await cluster.caughtUp();
  const wrong = await eventually(
    `all rows of ${table} have an embedding`,
    async () => {
      const rows = (await cluster.everywhere<{ text: string; vector: number[] | null }>(sql)).flat();
      const found = rows.filter(
        (row) => row.vector !== null && row.vector.join() !== vectorOf(row.text, model).join(),
      );
      const waiting = rows.filter(({ vector }) => vector === null);
      if (found.length === 0 && waiting.length > 0) throw new Error(JSON.stringify(waiting.slice(0, 5)));
      return rows.length > 0 && found;
    },
    expected,
  );
  expect(wrong).toEqual([]);
  await cluster.converged(name);
}

export const queuesAreEmpty = (cluster: Cluster): Promise<true> =>
  eventually('no node has an entry in its queue', async () => {
    expect((await cluster.everywhere('select * from pgquorum.embedding_queue')).flat()).toEqual([]);
    return true as const;
  });
