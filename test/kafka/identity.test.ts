/**
 * With Kafka as the change log, a node is restored from a copy, promoted from a standby that was behind, or cloned. It
 * must continue under another number. It gets back what it lost from the other nodes and from its own topic, which some
 * of the others may not have read yet. All tests use the same cluster, one after the other, and all nodes are written
 * to. At the end they must have the same data, no acknowledged write may be lost, and no deleted row may return.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { healthOf, isReplicating } from '../health/health-fixture.ts';
import { baseBackup, cloneOf, copyFolder, identityOf, promote } from '../identity/copies.ts';
import { arrives, goBack, has, settled, Writer, written, type WrittenCluster } from '../identity/writers.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { allReady, finish, happened, readinessOf, showsAndRepairs, startWithKafka } from './gaps.ts';

let writing: WrittenCluster;
let cluster: Cluster;
let servers: TestServer[];
let writers: Writer[];
let replicators: Program[];

describeWithKafka('with Kafka as the change log', () => {
  beforeAll(async () => {
    writing = await startWithKafka();
    ({ cluster, servers, writers } = writing);
    ({ replicators } = cluster);
  });

  afterAll(async () => writing?.[Symbol.asyncDispose]());

  test('a node that was put back takes another number, and gets back what only its topic still has', async () => {
    const first = servers[0]!;
    const copy = join(cluster.folder, 'backup-first');
    await first.stop();
    await copyFolder(first.dataDir, copy);
    await first.start();
    await arrives(servers[1]!, await written(writers[0]!));
    for (const at of [1, 2]) await replicators[at]!.kill();
    const missed = await written(writers[0]!);
    await writers[0]!.pause();
    await fed(first);
    const { spare } = await identityOf(first);
    await showsAndRepairs(writing, { from: 'n1', to: 1, reason: /n1 has a new number/ }, async () => {
      await first.kill9();
      await copyFolder(copy, first.dataDir);
      writers[0]!.resume();
      await first.start();
      await eventually('the spare number', async () => (await identityOf(first)).number === spare);
      // The other nodes have not yet read the writes that the restore lost. The resync of the restored node must either
      // wait until they have, or finish without those writes.
      await eventually(
        'it waits for what the others have not read, or has copied without it',
        async () => /the copy waits until/.test(replicators[0]!.log) || (await allCopied(first)),
      );
      for (const at of [0, 1, 2]) expect(await has(servers[at]!, missed)).toBe(false);
      await Promise.all([1, 2].map((at) => replicators[at]!.start()));
    });
    expect(await happened(servers[0]!, 'renumbered')).toBe(1);
    await settled(writing);
    for (const at of [0, 1, 2]) await arrives(servers[at]!, missed);
    await allReady(writing);
  });

  test('a cold copy is noticed by its WAL position alone, even if it writes much at its start', async () => {
    const server = servers[1]!;
    const peers = [servers[0]!, servers[2]!];
    const copy = join(cluster.folder, 'backup-second');
    const { spare } = await identityOf(server);
    await server.stop();
    await copyFolder(server.dataDir, copy);
    const nonceSql = `select nonce, lsn from pgquorum.remembered where name = 'n2'`;
    const nonces = await Promise.all(
      peers.map((peer) => query<{ nonce: string; lsn: string }>(peer, nonceSql)),
    );
    await server.start();
    const lost = await written(writers[1]!);
    await writers[1]!.pause();
    await fed(server);
    for (const peer of peers) await arrives(peer, lost);
    await replicators[1]!.stop();
    await server.kill9();
    // As if no nonce had reached the peers since the copy was made.
    const resetSql = `update pgquorum.remembered set nonce = $1, lsn = $2 where name = 'n2'`;
    for (const [at, peer] of peers.entries())
      await query(peer, resetSql, [nonces[at]![0]!.nonce, nonces[at]![0]!.lsn]);
    await copyFolder(copy, server.dataDir);
    await server.start();
    await query(server, `select pg_logical_emit_message(false, 'filler', repeat('x', 8000000))`);
    await replicators[1]!.start();
    await eventually('the spare number', async () => (await identityOf(server)).number === spare);
    writers[1]!.resume();
    await settled(writing);
    await arrives(server, lost);
    await allReady(writing);
  });

  if (isLong)
    test('a standby that was behind and is promoted takes another number', async () => {
      const third = servers[2]!;
      const copy = join(cluster.folder, 'backup-third');
      await baseBackup(third, copy, []);
      await written(writers[2]!);
      const promoting = goBack(writing, 2, async () => {
        await copyFolder(copy, third.dataDir);
        writeFileSync(join(third.dataDir, 'standby.signal'), '');
      });
      await eventually('the standby is up', () => isStandby(third));
      await promote(third);
      await promoting;
      expect(await happened(servers[2]!, 'renumbered')).toBe(1);
      const after = await written(writers[2]!);
      for (const at of [0, 1]) await arrives(servers[at]!, after);
      await allReady(writing);
    });

  if (isLong)
    test('a clone stays out while the node lives, and follows it under another number', async () => {
      const first = servers[0]!;
      const { number, spare } = await identityOf(first);
      const clone = await cloneOf(cluster, first);
      const nodes = cluster.addresses().with(0, { ...cluster.address(0), url: clone.url });
      const withClone = { PGQUORUM_NODES: JSON.stringify(nodes) };
      // On a busy machine the original node may not answer for a while. It must not count as dead then.
      const env = { ...withClone, PGQUORUM_FAILURE_TIMEOUT_MS: '30000' };
      const served = cluster.program('replicator', { beside: 0, env });
      const front = cluster.program('gateway', { env: withClone });
      await Promise.all([served.start(), front.start()]);
      const { gateway } = front;
      await showsAsOther(served, gateway);
      await query(clone, `insert into docs values ('a slip', '[1,2,3]', '{}')`);
      const later = await written(writers[0]!);
      for (const at of [1, 2]) {
        await arrives(servers[at]!, later);
        expect(await has(servers[at]!, 'a slip')).toBe(false);
      }
      expect(await identityOf(first)).toMatchObject({ number, confirmed: true, problem: null });
      expect(await identityOf(clone)).toMatchObject({ number, confirmed: false });

      // The original node is lost permanently. Its clone lacks the last writes, and no write on the clone has been
      // replicated.
      await writers[0]!.stop();
      await fed(first);
      await Promise.all([replicators[0]!.kill(), first.kill9()]);
      servers[0] = clone;
      replicators[0] = served;
      // From now on, the address of the clone is the address of the node.
      for (const at of [1, 2]) {
        await replicators[at]!.stop();
        await replicators[at]!.start(withClone);
      }
      await eventually('the spare number', async () => (await identityOf(clone)).number === spare);
      const writer = new Writer(clone, writers[0]!);
      writer.kept.push('a slip');
      writers[0] = writer;
      await settled(writing);
      for (const at of [0, 1, 2]) {
        await arrives(servers[at]!, 'a slip');
        await arrives(servers[at]!, later);
      }
      expect(await happened(servers[0]!, 'renumbered')).toBe(1);
      await eventually('changes move', async () => isReplicating(await healthOf(gateway)));
    });

  test('no slot is left of a number that a node had', async () => {
    for (const server of servers)
      await eventually(`${server.name} has one slot, which is read`, async () => {
        const sql = 'select active from pg_replication_slots where not temporary';
        const slots = await query<{ active: boolean }>(server, sql);
        return slots.length === 1 && slots[0]!.active;
      });
  });

  test('in the end all nodes hold the same, nothing is lost and nothing deleted is back', () =>
    finish(writing));
});

/** Waits until everything that is committed on a node is in its topic. */
async function fed(server: TestServer): Promise<void> {
  const [end] = await query<{ at: string }>(
    server,
    `select (pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::bigint::text as at`,
  );
  await eventually(`the topic of ${server.name} has all`, async () => {
    const rows = await query(
      server,
      `select from pgquorum.progress where log = 'capture' and position >= $1`,
      [end!.at],
    );
    return rows.length > 0;
  });
}

const allCopied = async (server: TestServer): Promise<boolean> =>
  (await query(server, `select from pgquorum.source where log = 'kafka' and state <> 'ready'`)).length === 0;

const isStandby = async (server: TestServer): Promise<boolean> =>
  (await query<{ standby: boolean }>(server, 'select pg_is_in_recovery() as standby'))[0]!.standby;

/** Checks that the processes that connect to the clone report that it is not the node, and give the reason. */
async function showsAsOther(replicator: Program, gateway: TestGateway): Promise<void> {
  const reason = /another database identified itself/;
  await eventually('the gateway shows it', async () => {
    const { edges } = (await gateway.send('GET', '/v1/replication/lag')).body as {
      edges: { from: string; to: string; state: string; problem: string | null }[];
    };
    const outOf = edges.filter(({ from }) => from === 'n1');
    return outOf.every(({ state, problem }) => state === 'down' && reason.test(problem ?? ''));
  });
  expect(JSON.stringify(await healthOf(gateway))).toMatch(reason);
  const { status, waiting } = await eventually('it answers', () => readinessOf(replicator));
  expect({ status, waiting }).toMatchObject({ status: 503, waiting: expect.arrayContaining(['feed n1']) });
}
