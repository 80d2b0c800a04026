/** Reads which changes of other nodes a node has parked. */
import { expect } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';

export const ids = async (cluster: Cluster, place: number, collection: string): Promise<string[]> =>
  (await cluster.query<{ id: string }>(place, `select id from ${collection} order by id`)).map(
    (row) => row.id,
  );
export const pauses = (cluster: Cluster, place = 1) =>
  cluster.query<{ collection: string; code: string; sqlstate: string | null; reason: string }>(
    place,
    'select collection, code, sqlstate, reason from pgquorum.pause',
  );
export const parked = async (cluster: Cluster, place = 1): Promise<number> =>
  (await cluster.query(place, 'select from pgquorum.parked')).length;
export const deadLetters = (cluster: Cluster, place = 1) =>
  cluster.query<{
    collection: string;
    key: string;
    sqlstate: string;
    payload: Buffer;
    position: string;
    message: string;
  }>(
    place,
    'select collection, key, sqlstate, payload, position::text, message from pgquorum.dead_letter order by id',
  );
export const unpaused = (cluster: Cluster) =>
  eventually(
    'nothing waits any more',
    async () => (await pauses(cluster)).length === 0 && (await parked(cluster)) === 0,
  );

export const expectAlike = async (cluster: Cluster, collection: string) => {
  const [first, second] = await cluster.states(collection);
  expect(second).toEqual(first);
};
