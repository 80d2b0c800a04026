/** Inspects the asynchronous vector indexes of a cluster. */
import { expect } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';

export interface IndexOnNode {
  readonly edition: number | null;
  readonly quantization: string | null;
  readonly waiting: number;
  readonly waitingMax: number | null;
  readonly buildProgress: number | null;
  readonly buildWaits: boolean;
  readonly problem: string | null;
}

export async function indexOn(cluster: Cluster, place: number, collection: string): Promise<IndexOnNode> {
  const rows = await cluster.query<IndexOnNode>(
    place,
    `select (select number from pgquorum.serving_edition($1)) as edition, quantization, waiting::int,
       waiting_max::int as "waitingMax", build_progress as "buildProgress", build_waits as "buildWaits", problem
     from pgquorum.vector_index where collection = $1`,
    [collection],
  );
  return rows[0]!;
}

/** Waits until all rows are in a graph that is newer than the edition `after`. */
export const linkedOn = (
  cluster: Cluster,
  place: number,
  collection: string,
  after = 0,
): Promise<IndexOnNode> =>
  eventually(
    `the graph of ${collection} is complete`,
    async () => {
      const index = await indexOn(cluster, place, collection);
      expect(index).toMatchObject({
        waiting: 0,
        waitingMax: expect.any(Number),
        buildProgress: null,
        problem: null,
      });
      return index.edition! > after && index;
    },
    longWait,
  );

/** SQL for a random vector. It refers to `row`, so that Postgres computes a new vector for each row. */
export const randomVectorSql = (dimension: number, row: string): string =>
  `(select array_agg(random() - 0.5) from generate_series(1, ${dimension}) where ${row} is not null)::vector`;

/** SQL for those of `rows` that a search for their own vector does not find. Rows and search share one snapshot. */
export const notFoundSql = (collection: string, rows: string): string =>
  `select t.id from (${rows}) t
   where t.id not in (select s.id from pgquorum.search('${collection}', t.embedding, 10) s)`;
