/**
 * Missed changes of an edge are copied automatically. Slots are dropped, recreated and invalidated, and a publication
 * is recreated or lacks a table. Meanwhile users write on all nodes, and replicators are killed while they copy. At the
 * end all nodes must have the same data, every acknowledged write must be accounted for, and no deleted row may return.
 */
import { expect, test } from '@jest/globals';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { testDefinition } from '#testing/definition.ts';
import { withServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { edgeSlot } from '#core/model/names.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { Prng } from '../simulation/prng.ts';
import { convergedServers, readFinal, withClient } from '../harness/checkers/states.ts';
import { Ledger } from '../harness/checkers/ledger.ts';
import { AppProcess } from '../harness/processes.ts';
import { RandomWriter } from '../harness/workloads/writer.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const collection = 'docs';
const cluster = `resync-${Math.random().toString(36).slice(2, 8)}`;

interface Scene {
  readonly servers: readonly TestServer[];
  readonly replicators: AppProcess[];
  /** Creates the replicator of a node that copies this many keys per second. */
  replicator(at: number, keysPerSecond: number): AppProcess;
  readonly numbers: ReadonlyMap<string, number>;
}

const numberOf = ({ numbers, servers }: Scene, at: number): NodeNumber =>
  numbers.get(servers[at]!.name) as NodeNumber;

/** Terminates the reader of the slot and drops the slot before it is read again. */
async function dropSlot(scene: Scene, origin: number, target: number): Promise<void> {
  const slot = edgeSlot(cluster, numberOf(scene, origin), numberOf(scene, target));
  await eventually(`slot ${slot} is dropped`, async () => {
    await query(
      scene.servers[origin]!,
      'select pg_terminate_backend(active_pid, 1000) from pg_replication_slots where slot_name = $1 and active',
      [slot],
    );
    await query(
      scene.servers[origin]!,
      'select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1',
      [slot],
    );
    return true;
  });
}

const resyncs = async (scene: Scene, target: number, happened: string): Promise<number> =>
  (
    await query<{ count: number }>(
      scene.servers[target]!,
      `select count(*)::int as count from pgquorum.event where type = 'resync' and body ->> 'happened' = $1`,
      [happened],
    )
  )[0]!.count;

/**
 * `slow` makes sure that the copy does not end before the test has seen it, even on a very busy machine. All other
 * replicators use `quick`.
 */
const slow = 12;
const quick = 500;

/** Kills the slow replicator of a node when one of its edges is copying. A quick one continues. */
async function killWhileCopying(scene: Scene, target: number): Promise<void> {
  await eventually(
    'the copying is under way',
    async () =>
      (
        await query(
          scene.servers[target]!,
          `select from pgquorum.resync r join pgquorum.source s using (origin, log) where s.state = 'resync'
            and r.phase = 'copying' and r.copied > 0`,
        )
      ).length > 0,
    { everyMs: 2 },
  );
  await scene.replicators[target]!.kill('SIGKILL');
  scene.replicators[target] = scene.replicator(target, quick);
  scene.replicators[target].start();
}

async function repaired(scene: Scene): Promise<void> {
  for (const [at, server] of scene.servers.entries())
    await eventually(
      `all edges into node ${at + 1} are ready`,
      async () => (await query(server, `select from pgquorum.source where state <> 'ready'`)).length === 0,
    );
}

async function loseAndRemake(scene: Scene): Promise<void> {
  const [first, second, third] = scene.servers as [TestServer, TestServer, TestServer];
  // The slot is dropped while the reader is connected, and the reader dies while it copies.
  await dropSlot(scene, 0, 1);
  await killWhileCopying(scene, 1);
  await repaired(scene);
  expect(await resyncs(scene, 1, 'finished')).toBe(1);

  // Someone recreates the slot: it has the same name, but no old changes.
  const slot = edgeSlot(cluster, numberOf(scene, 2), numberOf(scene, 0));
  await dropSlot(scene, 2, 0);
  await query(third, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]).catch(
    (cause: Error) =>
      // The replicator may have created it first.
      expect(cause.message).toContain('already exists'),
  );
  await eventually('the loss is noticed', async () => (await resyncs(scene, 0, 'started')) > 0);
  await repaired(scene);

  // All edges from the second node lose the publication, and one table is missing for a moment.
  await query(second, 'drop publication pgquorum');
  await query(second, `create publication pgquorum for table pgquorum.heartbeat with (publish = 'insert')`);
  await eventually('both readers notice', async () => (await resyncs(scene, 2, 'started')) > 0);
  await repaired(scene);
  await query(first, `alter publication pgquorum drop table pgquorum.version_${collection}`);
  await eventually('what a missing table did not publish is copied', async () => {
    const ended = `select from pgquorum.event where type = 'pause' and body ->> 'happened' = 'ended'`;
    return (await query(second, ended)).length > 0;
  });
  await repaired(scene);
}

async function invalidate(scene: Scene): Promise<void> {
  const [first] = scene.servers as [TestServer];
  await scene.replicators[2]!.kill('SIGKILL');
  await withClient({ ...first, url: first.superUrl } as TestServer, async (client) => {
    await client.query(`alter system set max_slot_wal_keep_size = '1MB'`);
    await client.query('select pg_reload_conf()');
    const slot = edgeSlot(cluster, numberOf(scene, 0), numberOf(scene, 2));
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
  scene.replicators[2] = scene.replicator(2, slow);
  scene.replicators[2].start();
  await eventually('the loss is noticed', async () => (await resyncs(scene, 2, 'started')) > 1);
  await killWhileCopying(scene, 2);
  await repaired(scene);
}

test('lost, recreated and invalidated slots and publications are repaired under writes and kills', async () => {
  await withServers({ count: 3 }, async (servers: Servers) => {
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    const found = await initCluster({ nodes, cluster, log: 'wal' });
    const numbers = new Map(found.map((node) => [node.name, node.number as number]));
    await createCollection({
      nodes,
      name: collection,
      definition: {
        ...testDefinition,
        dimension: 8,
        metric: 'cosine',
        vectorType: 'vector',
        shards: 4,
        writes: 'any',
        conflicts: { strategy: 'lww' },
      },
    });
    const replicator = (at: number, keysPerSecond: number): AppProcess =>
      new AppProcess(
        'replicator',
        {
          PGQUORUM_NODES: JSON.stringify(nodes),
          PGQUORUM_CLUSTER: cluster,
          PGQUORUM_REPLICATOR_NODES: nodes[at]!.name,
          PGQUORUM_RESYNC_KEYS_PER_S: String(keysPerSecond),
        },
        join(servers.folder, `replicator-${nodes[at]!.name}.log`),
      );
    const replicators = nodes.map((_node, at) => replicator(at, at === 1 ? slow : quick));
    const ledger = new Ledger();
    const prng = new Prng(Math.floor(Math.random() * 2 ** 31));
    const writer = new RandomWriter({
      servers: servers.nodes,
      ledger,
      random: () => prng.next() / 2 ** 32,
      collection,
      keys: 100,
      dimension: 8,
      gateway: null,
      numbers,
    });
    let writing = true;
    try {
      for (const app of replicators) app.start();
      const work = async (): Promise<void> => {
        while (writing) {
          await writer.one();
          await sleep(15);
        }
      };
      const writes = Promise.all([work(), work()]);
      const scene: Scene = { servers: servers.nodes, replicators, replicator, numbers };
      try {
        await loseAndRemake(scene);
        await invalidate(scene);
      } finally {
        writing = false;
        await writes;
      }
      await convergedServers(servers.nodes, collection);
      for (const server of servers.nodes)
        expect(ledger.audit(await readFinal(server, collection)).slice(0, 10)).toEqual([]);
      expect(writer.counts.acknowledged).toBeGreaterThan(200);
      for (const app of replicators) expect(await app.kill('SIGTERM')).toBe(0);
    } finally {
      await writer.close();
      await Promise.all(replicators.map((app) => app.kill('SIGKILL')));
    }
  });
});
