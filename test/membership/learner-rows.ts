/** Writes and reads the rows of the collection `docs`, for the tests of learners. */
import type { WrittenItem } from '../../libs/client/index.ts';
import type { Cluster } from '../harness/cluster.ts';

export const row = (id: string) => ({ id, embedding: [1, 2, 3] });
export const insertSql = (id: string): string =>
  `insert into docs (id, embedding) values ('${id}', '[1,2,3]')`;

export const idsOn = async (cluster: Cluster, place: number): Promise<string[]> =>
  (await cluster.query<{ id: string }>(place, 'select id from docs order by id')).map(({ id }) => id);

export async function acksAtAll(cluster: Cluster, id: string, gateway = 0): Promise<string[]> {
  const { results } = await cluster.client(gateway).vectors.upsert('docs', [row(id)], { consistency: 'all' });
  return (results[0] as WrittenItem).acks.toSorted();
}
