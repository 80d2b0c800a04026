/** Inspects the asynchronous vector indexes of a cluster. */
import { expect } from '@jest/globals';
import { readCollection } from '#core/tables/catalog.pg.ts';
import {
  beginEdition,
  fillBatch,
  listIndexed,
  retireEditions,
} from '#features/search/indexer/editions.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { PgquorumClient, SearchRequest } from '../../../libs/client/index.ts';
import type { Cluster } from '../../harness/cluster.ts';

export interface IndexOnNode {
  readonly edition: number | null;
  readonly quantization: string | null;
  readonly buildProgress: number | null;
  readonly problem: string | null;
}

export async function indexOn(cluster: Cluster, place: number, collection: string): Promise<IndexOnNode> {
  const rows = await cluster.query<IndexOnNode>(
    place,
    `select (select number from pgquorum.serving_edition($1)) as edition, quantization,
       build_progress as "buildProgress", problem
     from pgquorum.vector_index where collection = $1`,
    [collection],
  );
  return rows[0]!;
}

/** Waits until an edition serves searches that is newer than the edition `after`. */
export const indexedOn = (
  cluster: Cluster,
  place: number,
  collection: string,
  after = 0,
): Promise<IndexOnNode> =>
  eventually(
    `the index of ${collection} is complete`,
    async () => {
      const index = await indexOn(cluster, place, collection);
      expect(index).toMatchObject({ buildProgress: null, problem: null });
      return index.edition! > after && index;
    },
    longWait,
  );

/** Does the steps of the indexer at once, on a node of a cluster without a replicator. Returns the edition. */
export async function buildIndex(cluster: Cluster, collection: string, place = 0): Promise<number> {
  await using client = await cluster.session(place);
  // The codes depend on a random sample, and the recall on the codes.
  await client.query('select setseed(0)');
  const read = async () => (await listIndexed(client)).find(({ name }) => name === collection)!;
  const before = await read();
  await eventually('the edition begins', () => beginEdition(client, before));
  const { table } = (await readCollection(client, collection))!;
  let edition = (await read()).editions.find(({ state }) => state === 'filling')!;
  while (edition.state === 'filling') edition = await fillBatch(client, table, edition);
  await eventually('the edition serves', () => retireEditions(client, collection, before.editions, edition));
  return edition.number;
}

/** Searches until the gateway has used the codes in its memory for each of these nodes. Returns all the answers. */
export async function searchUntilInMemory(
  api: PgquorumClient,
  collection: string,
  search: SearchRequest,
  nodes: readonly string[] = ['n1'],
) {
  const ask = () => api.vectors.search(collection, { ...search, explain: true });
  const answers: Awaited<ReturnType<typeof ask>>[] = [];
  const left = new Set(nodes);
  const outcome = await eventually(
    `the codes of ${collection} on ${nodes.join()} are in memory`,
    async () => {
      const answer = await ask().catch((cause: Error) => cause);
      // `eventually` would repeat a search that fails.
      if (answer instanceof Error) return answer;
      answers.push(answer);
      for (const { node, codes } of answer.explain!) if (codes === 'gateway') left.delete(node);
      if (left.size > 0) throw new Error(JSON.stringify(answer.explain));
      return true;
    },
    { everyMs: 20 },
  );
  if (outcome !== true) throw outcome;
  return answers;
}

/** Like `searchUntilInMemory`. Each answer must have the matches of an exact search. Returns the last explanation. */
export async function expectExact(
  ...[api, collection, search, nodes]: Parameters<typeof searchUntilInMemory>
) {
  const answers = await searchUntilInMemory(api, collection, search, nodes);
  const exact = await api.vectors.search(collection, { ...search, exact: true });
  expect(exact.matches).not.toEqual([]);
  for (const { matches } of answers) expect(matches).toEqual(exact.matches);
  return answers.at(-1)!.explain!;
}

/** Searches until the gateway tests a field of the filter in its memory, for each of these nodes. */
export async function untilByFields(
  ...[api, collection, search, nodes = ['n1']]: Parameters<typeof searchUntilInMemory>
) {
  const left = new Set(nodes);
  const usesFields = async (): Promise<boolean> => {
    const { explain } = await api.vectors.search(collection, { ...search, explain: true });
    for (const { node, fields } of explain!) if (fields !== undefined) left.delete(node);
    return left.size === 0;
  };
  await eventually(`the gateway remembers a field of ${JSON.stringify(search.filter)}`, usesFields, {
    everyMs: 10,
  });
}

/** The codes of a collection in the memory of the gateway. */
export const codesInMemory = async (api: PgquorumClient, name: string) =>
  (await api.cluster.health()).searchMemory?.collections.find(({ collection }) => collection === name);

export const untilInCells = (api: PgquorumClient, name: string) =>
  eventually(
    `the codes of ${name} are in cells`,
    async () => (await codesInMemory(api, name))!.cells > 0,
    longWait,
  );

/** SQL for a random vector. It refers to `row`, so that Postgres computes a new vector for each row. */
export const randomVectorSql = (dimension: number, row: string): string =>
  `(select array_agg(random() - 0.5) from generate_series(1, ${dimension}) where ${row} is not null)::vector`;

/** SQL: inserts random rows with the ids `<prefix>1` and so on. Their field `n` has their number. */
export const insertSql = (table: string, prefix: string, count: number, dimension = 8): string =>
  `insert into ${table} select '${prefix}' || n, ${randomVectorSql(dimension, 'n')}, jsonb_build_object('n', n)
   from generate_series(1, ${count}) n`;

/**
 * SQL: a call of pgquorum.search that reads the codes even if the vectors are short. The setting that asks for this is
 * changed in an argument, so that one statement is enough.
 */
export const searchCodesSql = (collection: string, near: string, k = 10, recall = '0.99'): string =>
  `pgquorum.search('${collection}', ${near}, ${k},
    nullif(set_config('enable_seqscan', 'off', true), 'off'), ${recall})`;

/** SQL for those of `rows` that a search for their own vector does not find. Rows and search share one snapshot. */
export const notFoundSql = (collection: string, rows: string): string =>
  `select t.id from (${rows}) t
   where t.id not in (select s.id from ${searchCodesSql(collection, 't.embedding')} s)`;
