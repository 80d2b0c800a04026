/** Counts the bytes and round trips that a row costs between regions: in the change log, and in a copy. */
import { describe, expect, test } from '@jest/globals';
import { parsePgoutput } from '#core/changelog/wal/pgoutput.ts';
import { SlotStream } from '#core/changelog/wal/slot.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { NodeCopy } from '#core/replication/copy/copy.pg.ts';
import { Regions, type TrafficFilter } from '#embedded/regions.ts';
import { listeningLogger } from '#testing/logger.ts';
import { startServers, type TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/embedded.ts';
import { Cluster, startCluster } from '../harness/cluster.ts';
import { settingsFor, startGateway } from '../support/gateway-fixture.ts';

/** The most bytes that a row of 3,072 bytes may cost on one link. Native logical replication needs 3,460. */
const bytesMax = 3700;
/** Matches the connections that carry rows. The traffic of the other connections is the same in an idle cluster. */
const ofRows = /^pgquorum (pgquorum_\w+$|copy )/;
const ofStreams = /^pgquorum pgquorum_\w+$/;
const streamBytesPerSecond = 1000;

const insertSql = (prefix: string, count: number): string =>
  `insert into docs (id, embedding)
   select '${prefix}' || n, (select array_agg(random()) from generate_series(n, n + 767))::vector
   from generate_series(1, ${count}) n`;

function bytesOf(regions: Regions<TestNode>, filter: TrafficFilter): number {
  const { bytesToClient, bytesToServer } = regions.traffic(filter);
  return bytesToClient + bytesToServer;
}

/** Three nodes in their regions, and a fourth that may join. */
class Scene implements AsyncDisposable {
  readonly cluster: Cluster;
  readonly regions: Regions<TestNode>;
  members = 3;
  readonly #replicators: { close(): Promise<void> }[] = [];

  constructor(cluster: Cluster, regions: Regions<TestNode>) {
    this.cluster = cluster;
    this.regions = regions;
  }

  get places(): number[] {
    return [...Array(this.members).keys()];
  }

  nodesFrom(region: string): TestNode[] {
    return this.regions.seenFrom(region).slice(0, this.members);
  }

  async replicate(places = this.places): Promise<void> {
    for (const name of places.map((place) => `n${place + 1}`)) {
      const settings = settingsFor(this.nodesFrom(name), 'bytes', { PGQUORUM_REPLICATOR_NODES: name });
      this.#replicators.push(await startReplicator(settings, listeningLogger().logger));
    }
  }

  async count(place: number, prefix: string): Promise<number> {
    const sql = 'select count(*)::int as n from docs where starts_with(id, $1)';
    return (await this.cluster.query<{ n: number }>(place, sql, [prefix]))[0]!.n;
  }

  /** Waits until each node's change log has been read past all changes that the node has applied so far. */
  async drain(): Promise<void> {
    const prefix = `mark ${performance.now()} `;
    for (const place of this.places)
      await this.cluster.query(place, 'insert into docs (id) values ($1)', [`${prefix}${place}`]);
    await this.arrived(prefix, this.members);
  }

  async arrived(prefix: string, rows: number): Promise<void> {
    for (const place of this.places)
      await eventually(`n${place + 1} has ${prefix}`, async () => (await this.count(place, prefix)) === rows);
  }

  /** Writes rows, and returns the average bytes for one row on one of the links that it has to cross. */
  async bytesPerLink(prefix: string, rows: number, write: (id: string) => Promise<unknown>): Promise<number> {
    await this.drain();
    this.regions.clearTraffic();
    const beganMs = performance.now();
    for (let row = 0; row < rows; row++) await write(`${prefix}${row}-`);
    await this.arrived(prefix, rows);
    await this.drain();
    const all = bytesOf(this.regions, { application: ofStreams });
    // A stream also carries heartbeats and positions. They must not count if a busy machine makes this take long.
    const lateSeconds = Math.max(0, (performance.now() - beganMs) / 1000 - 3);
    const idle = this.members * (this.members - 1) * streamBytesPerSecond * lateSeconds;
    return (all - Math.min(idle, all / 4)) / rows / (this.members - 1);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#replicators.splice(0).map((one) => one.close()));
  }
}

async function expectOncePerLink(scene: Scene, prefix: string): Promise<void> {
  const bytes = await scene.bytesPerLink(prefix, 150, (id) => scene.cluster.query(0, insertSql(id, 1)));
  expect(bytes).toBeGreaterThan(2000);
  expect(bytes).toBeLessThanOrEqual(bytesMax);
}

async function expectGatewayWritesOncePerLink(scene: Scene): Promise<void> {
  const env = { PGQUORUM_ZONE: scene.cluster.nodes[0]!.zone };
  await using gateway = await startGateway({ nodes: scene.nodesFrom('n1'), cluster: 'bytes', env });
  const embedding = Array.from({ length: 768 }, () => Math.random());
  const upsert = (id: string) =>
    gateway.send('POST', '/v1/collections/docs/vectors', { body: { vectors: [{ id, embedding }] } });
  await upsert('warm');
  const bytes = await scene.bytesPerLink('by gateway', 100, upsert);
  expect(bytes).toBeGreaterThan(2000);
  expect(bytes).toBeLessThanOrEqual(bytesMax);
}

/**
 * No replicator runs at first, so a write at ALL reaches the other nodes only through the gateway. When replication
 * starts, those nodes must not send the rows on to their peers.
 */
async function expectDeliveriesNotSentOn(scene: Scene): Promise<void> {
  const rows = 50;
  {
    await using gateway = await startGateway({ nodes: scene.nodesFrom('n1'), cluster: 'bytes' });
    const embedding = Array.from({ length: 768 }, () => Math.random());
    const vectors = Array.from({ length: rows }, (_, at) => ({ id: `delivered${at}`, embedding }));
    const path = '/v1/collections/docs/vectors?consistency=all';
    const headers = { 'idempotency-key': 'delivered' };
    // On a busy machine the first try may take too long.
    const { status } = await eventually('the write has an outcome', async () => {
      const answer = await gateway.send('POST', path, { body: { vectors }, headers });
      return answer.status < 500 && answer;
    });
    expect(status).toBe(200);
  }
  for (const place of scene.places) expect(await scene.count(place, 'delivered')).toBe(rows);
  scene.regions.clearTraffic();
  await scene.replicate();
  await scene.drain();
  const { bytesToClient } = scene.regions.traffic({ application: ofStreams });
  // The limit is higher here, because the bytes include the start of six replication streams.
  expect(bytesToClient / rows / 2).toBeLessThan(1.3 * bytesMax);
}

/** A new node must receive each row once. Replication between its peers is stopped, so no peer has all rows. */
async function expectJoinSendsEachRowOnce(scene: Scene): Promise<void> {
  const { cluster, regions } = scene;
  await cluster.query(0, insertSql('everywhere', 800));
  await scene.arrived('everywhere', 800);
  await scene[Symbol.asyncDispose]();
  for (const place of scene.places) await cluster.query(place, insertSql(`only on ${place} `, 20));
  await cluster.query(1, `delete from docs where id = 'everywhere1'`);
  await cluster.query(2, `update docs set metadata = '{"new": true}' where id = 'everywhere2'`);
  const nodes = cluster.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  await initCluster({ nodes, cluster: 'bytes', log: 'wal' });
  scene.members = 4;
  regions.clearTraffic();
  await scene.replicate([3]);
  await eventually('the new node has copied from all peers', async () => {
    return (await cluster.query(3, `select from pgquorum.source where state = 'ready'`)).length === 3;
  });
  const { bytesToClient } = regions.traffic({ from: 'n4', application: ofRows });
  expect([await scene.count(3, 'everywhere'), await scene.count(3, 'only on')]).toEqual([799, 60]);
  expect(await cluster.query(3, `select id from docs where metadata ? 'new'`)).toEqual([
    { id: 'everywhere2' },
  ]);
  const rows = (await cluster.query(3, 'select from docs where embedding is not null')).length;
  expect(bytesToClient / rows).toBeGreaterThan(3072);
  expect(bytesToClient / rows).toBeLessThanOrEqual(bytesMax);
  await scene.replicate([0, 1, 2]);
}

test('a row crosses each link once with three nodes and with four, and a new node receives it once', async () => {
  await using servers = await startServers({ major: [18, 16, 18, 18], originPrivileges: true });
  {
    await using three = await startCluster({
      nodes: servers.nodes.slice(0, 3),
      name: 'bytes',
      started: 'nodes',
    });
    await three.create('docs', { dimension: 768 });
  }
  await using cluster = await startCluster({ nodes: servers.nodes, name: 'bytes', started: false });
  await using regions = await Regions.of(servers.nodes);
  await using scene = new Scene(cluster, regions);
  await expectDeliveriesNotSentOn(scene);
  await expectOncePerLink(scene, 'of three');
  await expectGatewayWritesOncePerLink(scene);
  await expectJoinSendsEachRowOnce(scene);
  await expectOncePerLink(scene, 'of four');
});

test('a copy asks for the next batches before the first one has arrived', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs select 'k' || n, '[1,2,3]' from generate_series(1, 190) n`);
  await using regions = await Regions.of(cluster.numbered.map(({ address }) => address));
  const [source, target] = [
    { ...cluster.numbered[0]!, address: regions.seenFrom('n2')[0]! },
    cluster.numbered[1]!,
  ];
  const [{ logger }, { signal }, limit] = [
    listeningLogger(),
    new AbortController(),
    { rows: 10, bytes: 1e6 },
  ];
  await using copy = await NodeCopy.open({ cluster: cluster.name, source, target, logger, signal, limit });
  const { toServer, toClient } = regions.link('n2', 'n1');
  let asked = 0;
  toServer.swallowFrom = (piece) => {
    asked += piece.toString('latin1').split('to stdout').length - 1;
    // After the first request for states, the link drops all responses.
    toClient.swallow = asked > 0;
    return false;
  };
  regions.clearTraffic();
  const first = copy.from('docs', { shard: 0, after: null }).next();
  first.catch(() => undefined); // rejects when the connection is reset
  await eventually('all 19 batches are asked for', () => asked === 19, { withinMs: 60_000 });
  // One round trip reads the catalog, and one lists the keys.
  expect(regions.traffic().roundTrips).toBe(2);
  regions.link('n2', 'n1').reset();
  await expect(first).rejects.toThrow();
});

describe('the WAL', () => {
  async function openStream(cluster: Cluster, place: number, url?: string): Promise<SlotStream> {
    const [found] = await cluster.query<{ slot: string; from: string }>(
      place,
      `select slot_name as slot, (confirmed_flush_lsn - '0/0')::text as from from pg_replication_slots
        where database = current_database()`,
    );
    const { address } = cluster.numbered[place]!;
    const node = { ...address, url: url ?? address.url };
    const options = { node, slot: found!.slot, from: BigInt(found!.from), publication: null };
    const stream = new SlotStream({ ...options, withApplied: true });
    await stream.open();
    return stream;
  }

  test('has the time of each commit that replication applied, which the archive needs', async () => {
    await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
    await using stack = new AsyncDisposableStack();
    const stream = stack.adopt(await openStream(cluster, 1), (one) => one.close());
    cluster.edges.start(0, 1);
    for (const statement of [
      `insert into docs values ('a', '[1,2,3]')`,
      `update docs set metadata = '{"short": "way"}'`,
      // The target has another version of this key, so the change takes the slow path.
      `insert into docs values ('b', '[1,2,3]')`,
    ]) {
      const commitTimeMs = async (): Promise<number> => {
        for (const signal = AbortSignal.timeout(120_000); ;) {
          const sent = await stream.next(signal);
          if (sent === null) throw new Error('no commit has arrived');
          const message = sent.kind === 'data' ? parsePgoutput(sent.message) : null;
          if (message?.kind === 'commit') return message.commitTimeMs;
        }
      };
      if (statement.includes(`'b'`)) await cluster.query(1, statement).then(commitTimeMs);
      const beforeMs = Date.now();
      await cluster.query(0, statement);
      expect(await commitTimeMs()).toBeGreaterThanOrEqual(beforeMs);
    }
    const origins = `select from pg_replication_origin where starts_with(roname, 'pgquorum_${cluster.name}/n2/')`;
    expect(await cluster.query(1, origins)).not.toEqual([]);
  });

  test('has no more origins than doctor counts on, however many gateways deliver at once', async () => {
    await using cluster = await startCluster({ count: 1, started: 'nodes' });
    await using stack = new AsyncDisposableStack();
    const options = { node: cluster.numbered[0]!.address, application: 'pgquorum test', originName: null };
    const deliver = async (left: number): Promise<boolean[]> => {
      if (left === 0) return [];
      const session = stack.adopt(await ApplySession.open(options), (one) => one.close());
      return session.withReplicationOrigin(async () => {
        await session.client.query('select');
        return [session.hasOrigin, ...(await deliver(left - 1))];
      });
    };
    expect(await deliver(4)).toEqual([true, true, false, false]);
  });

  test('of tables that are not replicated costs a reader a few messages a second, however many commits', async () => {
    await using cluster = await startCluster({ count: 2, started: 'nodes' });
    await using regions = await Regions.of(cluster.numbered.map(({ address }) => address));
    await using stack = new AsyncDisposableStack();
    const stream = stack.adopt(await openStream(cluster, 0, regions.seenFrom('n2')[0]!.url), (one) =>
      one.close(),
    );
    const confirmed = () =>
      cluster.query(
        0,
        'select confirmed_flush_lsn from pg_replication_slots where database = current_database()',
      );
    await cluster.query(0, 'create table other (n integer)');
    const before = await confirmed();
    regions.clearTraffic();
    const beganMs = performance.now();
    for (let n = 0; n < 1000; n++) await cluster.query(0, 'insert into other values ($1)', [n]);
    const keepalives = regions.traffic().bytesToClient / 23;
    expect(keepalives).toBeLessThanOrEqual(60 + (80 * (performance.now() - beganMs)) / 1000);
    const [end] = await cluster.query<{ lsn: string }>(
      0,
      `select (pg_current_wal_flush_lsn() - '0/0')::text as lsn`,
    );
    await eventually('the reader knows the position', () => {
      const sent = stream.poll();
      return sent?.kind === 'keepalive' && sent.lsn >= BigInt(end!.lsn);
    });
    expect(await confirmed()).toEqual(before);
  });
});
