/**
 * Missed changes of an edge are copied automatically. Slots are dropped, recreated and invalidated, and a publication
 * is recreated or lacks a table. Meanwhile users write on all nodes, and replicators are killed while they copy. At the
 * end all nodes must have the same data, every acknowledged write must be accounted for, and no deleted row may return.
 */
import { expect, test } from '@jest/globals';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { edgeSlot } from '#core/model/names.ts';
import { definition, startUsers } from '../guarantees/failpoints/killing.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { withUserSession } from '../harness/checkers/states.ts';

const collection = 'docs';

const slotOf = ({ name, numbered }: Cluster, origin: number, target: number): string =>
  edgeSlot(name, numbered[origin]!.number, numbered[target]!.number);

/** Writes rows that a reader misses. A copy leaves out what its target has, so without them it could end at once. */
const missedSql = `insert into ${collection} (id) select gen_random_uuid() from generate_series(1, 120)`;

/** Terminates the reader of the slot and drops the slot before it is read again. */
async function dropSlot(cluster: Cluster, origin: number, target: number): Promise<void> {
  const slot = slotOf(cluster, origin, target);
  await eventually(`slot ${slot} is dropped`, async () => {
    await query(
      cluster.servers[origin]!,
      'select pg_terminate_backend(active_pid, 1000) from pg_replication_slots where slot_name = $1 and active',
      [slot],
    );
    await cluster.query(origin, `${missedSql}; select pg_drop_replication_slot('${slot}')`);
    return true;
  });
}

const resyncs = async (cluster: Cluster, target: number, happened: string): Promise<number> =>
  (
    await query<{ count: number }>(
      cluster.servers[target]!,
      `select count(*)::int as count from pgquorum.event where type = 'resync' and body ->> 'happened' = $1`,
      [happened],
    )
  )[0]!.count;

/** At this rate, a copy does not end before the test has seen it, even on a very busy machine. */
const slow = { resyncKeysPerS: 12 };

/** Kills the slow replicator of a node when one of its edges is copying. A quick one continues. */
async function killWhileCopying(cluster: Cluster, target: number): Promise<void> {
  await eventually(
    'the copying is under way',
    async () =>
      (
        await query(
          cluster.servers[target]!,
          `select from pgquorum.resync r join pgquorum.source s using (origin, log) where s.state = 'resync'
            and r.phase = 'copying' and r.copied > 0`,
        )
      ).length > 0,
    { everyMs: 20 },
  );
  await cluster.replicators[target]!.kill();
  await cluster.replicators[target]!.start();
}

async function loseAndRemake(cluster: Cluster): Promise<void> {
  const [first, second, third] = cluster.servers as [TestServer, TestServer, TestServer];
  // The slot is dropped while the reader is connected, and the reader dies while it copies.
  await dropSlot(cluster, 0, 1);
  await killWhileCopying(cluster, 1);
  await cluster.ready();
  expect(await resyncs(cluster, 1, 'finished')).toBe(1);

  // Someone recreates the slot: it has the same name, but no old changes.
  const slot = slotOf(cluster, 2, 0);
  await dropSlot(cluster, 2, 0);
  await query(third, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]).catch(
    (cause: Error) =>
      // The replicator may have created it first.
      expect(cause.message).toContain('already exists'),
  );
  await eventually('the loss is noticed', async () => (await resyncs(cluster, 0, 'started')) > 0);
  await cluster.ready();

  // All edges from the second node lose the publication, and one table is missing for a moment.
  await query(second, 'drop publication pgquorum');
  await query(second, `create publication pgquorum for table pgquorum.heartbeat with (publish = 'insert')`);
  await eventually('both readers notice', async () => (await resyncs(cluster, 2, 'started')) > 0);
  await cluster.ready();
  await query(first, `alter publication pgquorum drop table pgquorum.version_${collection}`);
  await eventually('what a missing table did not publish is copied', async () => {
    const ended = `select from pgquorum.event where type = 'pause' and body ->> 'happened' = 'ended'`;
    return (await query(second, ended)).length > 0 && (await query(third, ended)).length > 0;
  });
  await cluster.ready();
}

async function invalidate(cluster: Cluster): Promise<void> {
  const [first] = cluster.servers as [TestServer];
  await cluster.replicators[2]!.kill();
  await cluster.query(0, missedSql);
  await withUserSession({ ...first, url: first.superUrl } as TestServer, async (client) => {
    await client.query(`alter system set max_slot_wal_keep_size = '1MB'`);
    await client.query('select pg_reload_conf()');
    const slot = slotOf(cluster, 0, 2);
    await eventually('the server gives the slot up', async () => {
      await client.query(`select pg_logical_emit_message(true, 'test', 'x'), pg_switch_wal()`);
      await client.query('checkpoint');
      const { rows } = await client.query(
        `select from pg_replication_slots where slot_name = $1 and wal_status = 'lost'`,
        [slot],
      );
      return rows.length > 0;
    });
    await client.query('alter system reset max_slot_wal_keep_size');
    await client.query('select pg_reload_conf()');
  });
  await cluster.replicators[2]!.start({}, slow);
  await eventually('the loss is noticed', async () => (await resyncs(cluster, 2, 'started')) > 1);
  await killWhileCopying(cluster, 2);
  await cluster.ready();
}

test('lost, recreated and invalidated slots and publications are repaired under writes and kills', async () => {
  await using cluster = await startCluster({
    servers: true,
    collections: { [collection]: definition },
    replicators: 'each',
    children: 'replicators',
    started: 'nodes',
  });
  const users = startUsers(cluster, collection, { truncates: true, pauseMs: 70, writesMin: 200 });
  await Promise.all(
    cluster.replicators.map((replicator, place) => replicator.start({}, place === 1 ? slow : {})),
  );
  await loseAndRemake(cluster);
  await invalidate(cluster);
  await users.audit();
  for (const replicator of cluster.replicators) await replicator.stop();
});
