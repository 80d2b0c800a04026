/**
 * With Kafka as the change log, a node is restored from a copy, promoted from a standby that was behind, or cloned. It
 * must continue under another number. It gets back what it lost from the other nodes and from its own topic, which some
 * of the others may not have read yet. All tests use the same cluster, one after the other, and all nodes are written
 * to. At the end they must have the same data, no acknowledged write may be lost, and no deleted row may return.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { baseBackup, copyFolder, goBack, identityOf, promote, settled, Writer } from '../identity/scene.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { KafkaScene, patient, type Replicator } from './gaps/scene.ts';
import { healthOf, isReplicating } from '../health/health-fixture.ts';

const availability = await kafkaAvailable();
if (availability.kind === 'unavailable')
  process.stderr.write(`skipped: identity with Kafka (${availability.reason})\n`);
const describeWithKafka = availability.kind === 'available' ? describe : describe.skip;
/** If set, the expensive tests run too. */
const long = process.env['PGQUORUM_TEST_LONG'] === '1';
let scene: KafkaScene;
let clones: Servers | undefined;

describeWithKafka('with Kafka as the change log', () => {
  beforeAll(async () => {
    scene = await KafkaScene.start((await sharedKafka()).brokers);
  });

  afterAll(async () => {
    await scene?.[Symbol.asyncDispose]();
    await clones?.[Symbol.asyncDispose]();
  });

  test('a node that was put back takes another number, and gets back what only its topic still has', async () => {
    const { servers, replicators, writers, fixture } = scene;
    const first = servers[0]!;
    const copy = join(fixture.folder, 'backup-first');
    await first.stop();
    await copyFolder(first.dataDir, copy);
    await first.start();
    await scene.arrived(1, () => writers[0]!.kept.at(-1));
    for (const at of [1, 2]) await replicators[at]!.kill('SIGKILL');
    const missed = await scene.written(0);
    await writers[0]!.pause();
    await fed(first);
    const { spare } = await identityOf(first);
    await scene.showsAndMends({ from: 'n1', to: 1, reason: /n1 has a new number/ }, async () => {
      await first.kill9();
      await copyFolder(copy, first.dataDir);
      writers[0]!.resume();
      await first.start();
      await eventually('the spare number', async () => (await identityOf(first)).number === spare, patient);
      // The other nodes do not have the lost writes yet. The node must either wait for them, or complete this part
      // without them.
      await eventually(
        'it waits for what the others have not read, or has copied without it',
        async () => /the copy waits until/.test(replicators[0]!.told()) || (await allCopied(first)),
        patient,
      );
      for (const at of [0, 1, 2]) expect(await scene.isThere(at, missed)).toBe(false);
      for (const at of [1, 2]) replicators[at]!.start();
    });
    expect(await scene.happened(0, 'renumbered')).toBe(1);
    await settled(scene);
    for (const at of [0, 1, 2]) await scene.arrived(at, () => missed);
    await scene.allReady();
  });

  if (long)
    test('a standby that was behind and is promoted takes another number', async () => {
      const { servers, fixture } = scene;
      const third = servers[2]!;
      const copy = join(fixture.folder, 'backup-third');
      await baseBackup(third, copy, []);
      await scene.written(2);
      const promoting = goBack(scene, 2, async () => {
        await copyFolder(copy, third.dataDir);
        writeFileSync(join(third.dataDir, 'standby.signal'), '');
      });
      await eventually('the standby is up', () => isStandby(third), patient);
      await promote(third);
      await promoting;
      expect(await scene.happened(2, 'renumbered')).toBe(1);
      const after = await scene.written(2);
      for (const at of [0, 1]) await scene.arrived(at, () => after);
      await scene.allReady();
    });

  if (long)
    test('a clone stays out while the node lives, and follows it under another number', async () => {
      const { servers, replicators, writers } = scene;
      const first = servers[0]!;
      const { number, spare } = await identityOf(first);
      const clone = await cloneOf(first);
      const withClone = [clone, ...servers.slice(1)];
      // On a busy machine the node may not answer for a while. That must not count as its end.
      const more = { PGQUORUM_FAILURE_TIMEOUT_MS: '30000' };
      const served = scene.replicator('n1', withClone, { log: 'clone', more });
      served.start();
      await using gateway = await gatewayOf(withClone);
      await showsAsOther(served, gateway);
      await query(clone, `insert into docs values ('a slip', '[1,2,3]', '{}')`);
      const later = await scene.written(0);
      for (const at of [1, 2]) {
        await scene.arrived(at, () => later);
        expect(await scene.isThere(at, 'a slip')).toBe(false);
      }
      expect(await identityOf(first)).toMatchObject({ number, confirmed: true, problem: null });
      expect(await identityOf(clone)).toMatchObject({ number, confirmed: false });

      // The original node is gone for good. Its clone lacks the last writes, and nothing that was written on the clone
      // has left it.
      await writers[0]!.stop();
      await fed(first);
      await Promise.all([replicators[0]!.kill('SIGKILL'), first.kill9()]);
      servers[0] = clone;
      replicators[0] = served;
      // From now on, the address of the clone is the address of the node.
      for (const at of [1, 2]) {
        expect(await replicators[at]!.kill('SIGTERM')).toBe(0);
        replicators[at] = scene.replicator(`n${at + 1}`, withClone, { log: `n${at + 1}-later` });
        replicators[at]!.start();
      }
      await eventually('the spare number', async () => (await identityOf(clone)).number === spare, patient);
      const writer = new Writer(clone, writers[0]!);
      writer.kept.push('a slip');
      writers[0] = writer;
      await settled(scene);
      for (const at of [0, 1, 2]) {
        await scene.arrived(at, () => 'a slip');
        await scene.arrived(at, () => later);
      }
      expect(await scene.happened(0, 'renumbered')).toBe(1);
      await eventually('changes move', async () => isReplicating(await healthOf(gateway)), patient);
    });

  test('no slot is left of a number that a node had', async () => {
    for (const server of scene.servers)
      await eventually(
        `${server.name} has one slot, which is read`,
        async () => {
          const sql = 'select active from pg_replication_slots where not temporary';
          const slots = await query<{ active: boolean }>(server, sql);
          return slots.length === 1 && slots[0]!.active;
        },
        patient,
      );
  });

  test('in the end all nodes hold the same, nothing is lost and nothing deleted is back', () =>
    scene.finish());
});

/** Waits until everything that is committed on a node is in its topic. */
async function fed(server: TestServer): Promise<void> {
  const [end] = await query<{ at: string }>(
    server,
    `select (pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::bigint::text as at`,
  );
  await eventually(
    `the topic of ${server.name} has all`,
    async () => {
      const rows = await query(
        server,
        `select from pgquorum.progress where log = 'capture' and position >= $1`,
        [end!.at],
      );
      return rows.length > 0;
    },
    patient,
  );
}

const allCopied = async (server: TestServer): Promise<boolean> =>
  (await query(server, `select from pgquorum.source where log = 'kafka' and state <> 'ready'`)).length === 0;

const isStandby = async (server: TestServer): Promise<boolean> =>
  (await query<{ standby: boolean }>(server, 'select pg_is_in_recovery() as standby'))[0]!.standby;

const gatewayOf = (servers: readonly TestServer[]): Promise<TestGateway> =>
  startGateway({
    nodes: servers.map(({ name, url, zone }) => ({ name, url, zone })),
    cluster: scene.cluster,
    env: { PGQUORUM_KAFKA_BROKERS: scene.brokers.join(',') },
  });

/** Starts a copy of a node under the same name, as after a mistake in an address. */
async function cloneOf(server: TestServer): Promise<TestServer> {
  clones = await startServers({ count: 1 });
  const [clone] = clones.nodes as [TestServer];
  await clone.stop('immediate');
  const copy = join(clones.folder, 'copy');
  await baseBackup(server, copy, []);
  rmSync(clone.dataDir, { recursive: true, force: true });
  await copyFolder(copy, clone.dataDir);
  await clone.start();
  return clone;
}

/** Checks that everyone who connects to the clone is told that it is not the node, and how this is known. */
async function showsAsOther(replicator: Replicator, gateway: TestGateway): Promise<void> {
  const reason = /another database identified itself/;
  await eventually(
    'the gateway shows it',
    async () => {
      const { edges } = (await gateway.send('GET', '/v1/replication/lag')).body as {
        edges: { from: string; to: string; state: string; problem: string | null }[];
      };
      const outOf = edges.filter(({ from }) => from === 'n1');
      return outOf.every(({ state, problem }) => state === 'down' && reason.test(problem ?? ''));
    },
    patient,
  );
  expect(JSON.stringify(await healthOf(gateway))).toMatch(reason);
  const { status, waiting } = await eventually('it answers', () => replicator.ready(), patient);
  expect({ status, waiting }).toMatchObject({ status: 503, waiting: expect.arrayContaining(['feed n1']) });
}
