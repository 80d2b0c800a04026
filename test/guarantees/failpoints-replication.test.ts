/**
 * Replicators and gateways are killed with SIGKILL at each step that makes a change durable on its way, and are
 * restarted. Nothing may be lost or duplicated: all nodes have the same rows, versions and open conflicts, and every
 * acknowledged write is accounted for.
 */
import { describe, expect, test } from '@jest/globals';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { withUserSession } from '../harness/checkers/states.ts';
import { failpointsOf } from './failpoints/places.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { definition, startUsers } from './failpoints/killing.ts';

const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: Kafka (${kafka.reason})\n`);

const collection = 'docs';

async function put(gateway: Program): Promise<number> {
  const answer = await fetch(`${gateway.url}/v1/collections/${collection}`, {
    method: 'PUT',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ dimension: definition.dimension, shards: definition.shards }),
  });
  return answer.status;
}

/** The gateway dies when only one of the nodes has the collection. Repeating the call completes it. */
async function makeCollection(cluster: Cluster): Promise<void> {
  const gateway = cluster.gateways[0]!;
  await gateway.dies('collections-committed', {
    during: () => expect(put(gateway)).rejects.toThrow('fetch failed'),
  });
  const made = async (place: number): Promise<number> =>
    (await cluster.query(place, 'select from pgquorum.collection')).length;
  // The cluster has decided to create the collection, so the second node may already have it too.
  expect(await made(0)).toBe(1);
  await cluster.query(
    0,
    `insert into ${collection} (id, embedding) values ('early', array_fill(1, array[8])::vector)`,
  );
  await gateway.start();
  expect(await put(gateway)).toBe(200);
  await gateway.stop();
}

/** A user locks a row for so long that its changes are parked. */
async function setAside(cluster: Cluster, replicator: Program): Promise<void> {
  await eventually('the row is on both', async () =>
    (await cluster.query(1, `select from ${collection} where id = 'held'`)).length === 1 ? true : null,
  );
  await withUserSession(cluster.nodes[1]!, async (user) => {
    await user.query(`begin; select from ${collection} where id = 'held' for update`);
    await replicator.dies('apply-kept-aside', {
      during: () => cluster.query(0, `update ${collection} set metadata = '{"w":"later"}' where id = 'held'`),
    });
    await user.query('commit');
  });
}

async function dropSlot(cluster: Cluster): Promise<void> {
  await eventually('nobody reads the slot, and it is dropped', async () => {
    const dropped = await cluster.query(
      0,
      `select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()
        and not active and slot_name like '%' || $1 || '%'`,
      [cluster.name],
    );
    return dropped.length === 1;
  });
}

describe('a process that dies and comes back', () => {
  test('loses and doubles nothing on its way from slot to slot, through the WAL', async () => {
    await using cluster = await startCluster({ count: 2, replicators: 'each', started: false });
    const first = cluster.replicators[0]!;
    const second = cluster.replicators[1]!;
    await first.dies('source-announced');
    await second.dies('source-slot-made');
    await second.dies('source-slot-made');
    await Promise.all([first, second].map((replicator) => replicator.start()));
    await cluster.ready();
    await makeCollection(cluster);
    await cluster.query(
      0,
      `insert into ${collection} (id, embedding) values ('held', array_fill(1, array[8])::vector)`,
    );
    const users = startUsers(cluster, collection);
    await setAside(cluster, second);
    await Promise.all([
      first.dies('apply-rows-written', { time: 2 }),
      second.dies('apply-versions-written', { time: 2 }),
    ]);
    await Promise.all([
      first.dies('apply-commit-sent', { time: 3 }),
      second.dies('apply-committed', { time: 3 }),
    ]);
    await first.start();
    // More rows than one batch of the copier.
    await cluster.query(
      0,
      `insert into ${collection} (id, embedding) select 'more' || i, array_fill(1, array[8])::vector
        from generate_series(1, 700) i`,
    );
    await dropSlot(cluster);
    await second.dies('resync-slot-noted');
    await second.dies('resync-position-kept');
    await second.dies('resync-chunk-merged', { time: 2 });
    await second.dies('resync-cursor-saved');
    await second.dies('resync-copied');
    await second.start();
    await cluster.ready();
    await users.audit();
    expect(cluster.reached).toEqual(failpointsOf('wal').toSorted());
  });

  const throughKafka = kafka.kind === 'available' ? test : test.skip;
  throughKafka('loses and doubles nothing between slot and topic, and between topic and node', async () => {
    await using cluster = await startCluster({
      count: 2,
      replicators: 'each',
      log: 'kafka',
      started: 'nodes',
    });
    await cluster.create(collection, definition);
    const users = startUsers(cluster, collection);
    const first = cluster.replicators[0]!;
    const second = cluster.replicators[1]!;
    await Promise.all([
      first.dies('feed-appended', { time: 3 }),
      second.dies('feed-position-saved', { time: 2 }),
    ]);
    await Promise.all([first, second].map((replicator) => replicator.start()));
    await users.audit();
    expect(cluster.reached).toEqual(failpointsOf('kafka').toSorted());
  });
});
