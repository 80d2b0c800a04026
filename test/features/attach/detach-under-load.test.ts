/** Detaches while applications go on working, and with Kafka as the change log. */
import { expect, test } from '@jest/globals';
import { detachCollection } from '#features/attach/table/detach.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, rowsOf } from './attaching.ts';

/**
 * Runs transactions that read and then write, as an ORM does. The returned function stops them, and rejects if one of
 * them has failed.
 */
async function keepWriting(cluster: Cluster, place: number): Promise<() => Promise<void>> {
  const user = await cluster.session(place);
  let written = 0;
  let isOver = false;
  const writing = (async () => {
    for (; !isOver; written += 1) {
      await user.query('begin; select from orders limit 1; select pg_sleep(0.005)');
      await user.query(
        `insert into orders select '${place}-${written}', exists (select from pgquorum.collection); commit`,
      );
    }
  })();
  writing.catch(() => undefined); // the caller awaits it later
  await eventually('the writer runs', () => written > 5);
  return () => {
    isOver = true;
    return writing;
  };
}

test('writers on several nodes refuse a detach, a writer on one node does not, and none gets an error', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  cluster.edges.startAll();
  await cluster.everywhere('create table orders (id text primary key, is_attached boolean)');
  await attach(cluster, 'orders', { table: 'public.orders' });
  const nodes = cluster.numbered.map(({ address }) => address);
  const detach = () => detachCollection({ nodes, name: 'orders', waitMs: 120_000 });
  const stopFirst = await keepWriting(cluster, 0);
  const stopSecond = await keepWriting(cluster, 1);
  await expect(detach()).rejects.toMatchObject({ code: 'detach_refused', extra: { reason: 'writes' } });
  await stopFirst();
  await detach();
  await stopSecond();
  const attached = '(select id from orders where is_attached)';
  expect(await rowsOf(cluster, 0, attached)).toEqual(await rowsOf(cluster, 1, attached));
});

test('with Kafka, a detach is refused without a replicator, and waits for the rows with one', async () => {
  await using cluster = await startCluster({ count: 2, log: 'kafka', started: 'gateways' });
  const { gateway } = cluster;
  const post = (verb: string, body: object) =>
    gateway.send('POST', `/v1/collections/notes/${verb}`, { body });
  await gateway.sql(0, 'create table notes (id integer primary key)');
  expect((await post('attach', { table: 'public.notes' })).status).toBe(202);
  await gateway.sql(0, 'insert into notes select generate_series(1, 5000)');
  expect(await post('detach', { waitMs: 100 })).toMatchObject({
    status: 409,
    body: { code: 'detach_refused', reason: 'behind' },
  });

  await cluster.replicator.start();
  await gateway.sql(1, 'insert into notes values (0)');
  expect(await post('detach', { waitMs: 200_000 })).toMatchObject({ status: 204 });
  for (const node of [0, 1]) expect(await gateway.sql(node, 'select from notes')).toHaveLength(5001);
});
