/** Counts the bytes and round trips that a row costs between regions: in the change log, and in a copy. */
import { describe, expect, test } from '@jest/globals';
import { parsePgoutput } from '#core/changelog/wal/pgoutput.ts';
import { SlotStream } from '#core/changelog/wal/slot.pg.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { NodeCopy } from '#core/replication/copy/copy.pg.ts';
import { Regions } from '#local-cluster/regions.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

/** The most bytes that a row of 3,072 bytes may cost on one link. Native logical replication needs 3,460. */
const bytesMax = 3700;
/** Matches the connections that carry rows. The traffic of the other connections is the same in an idle cluster. */
const ofRows = /^pgquorum (pgquorum_\w+$|copy )/;
const ofStreams = /^pgquorum pgquorum_\w+$/;
const streamBytesPerSecond = 1000;

const insertSql = (prefix: string, rows: number): string =>
  `insert into docs (id, embedding)
   select '${prefix}' || n, (select array_agg(random()) from generate_series(n, n + 767))::vector
   from generate_series(1, ${rows}) n`;

async function count(cluster: Cluster, place: number, prefix: string): Promise<number> {
  const sql = 'select count(*)::int as n from docs where starts_with(id, $1)';
  return (await cluster.query<{ n: number }>(place, sql, [prefix]))[0]!.n;
}

async function arrived(cluster: Cluster, prefix: string, rows: number): Promise<void> {
  for (const place of cluster.places)
    await eventually(
      `n${place + 1} has ${prefix}`,
      async () => (await count(cluster, place, prefix)) === rows,
    );
}

/** Waits until each node's change log has been read past all changes that the node has applied so far. */
async function drain(cluster: Cluster): Promise<void> {
  const prefix = `mark ${performance.now()} `;
  for (const place of cluster.places)
    await cluster.query(place, 'insert into docs (id) values ($1)', [`${prefix}${place}`]);
  await arrived(cluster, prefix, cluster.places.length);
}

/** Writes rows, and checks the average bytes for one row on one of the links that it has to cross. */
async function expectOncePerLink(
  cluster: Cluster,
  prefix: string,
  write = (id: string): Promise<unknown> => cluster.query(0, insertSql(id, 1)),
): Promise<void> {
  const rows = 150;
  const members = cluster.places.length;
  await drain(cluster);
  cluster.regions.clearTraffic();
  const beganMs = performance.now();
  for (let row = 0; row < rows; row++) await write(`${prefix}${row}-`);
  await arrived(cluster, prefix, rows);
  await drain(cluster);
  const { bytesToClient, bytesToServer } = cluster.regions.traffic({ application: ofStreams });
  const all = bytesToClient + bytesToServer;
  // A stream also carries heartbeats and positions. They must not count if a busy machine makes this take long.
  const lateSeconds = Math.max(0, (performance.now() - beganMs) / 1000 - 3);
  const idle = members * (members - 1) * streamBytesPerSecond * lateSeconds;
  const bytes = (all - Math.min(idle, all / 4)) / rows / (members - 1);
  expect(bytes).toBeGreaterThan(2000);
  expect(bytes).toBeLessThanOrEqual(bytesMax);
}

async function expectGatewayWritesOncePerLink(cluster: Cluster): Promise<void> {
  await using gateway = await cluster.startGateway({ PGQUORUM_CONSISTENCY_LEVEL: 'one' }, 0);
  const embedding = Array.from({ length: 768 }, () => Math.random());
  const upsert = (id: string) =>
    gateway.send('POST', '/v1/collections/docs/vectors', { body: { vectors: [{ id, embedding }] } });
  await upsert('warm');
  await expectOncePerLink(cluster, 'by gateway', upsert);
}

/**
 * No replicator runs at first, so a write at ALL reaches the other nodes only through the gateway. When replication
 * starts, those nodes must not send the rows on to their peers.
 */
async function expectDeliveriesNotSentOn(cluster: Cluster): Promise<void> {
  const rows = 50;
  {
    await using gateway = await cluster.startGateway({}, 0);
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
  for (const place of cluster.places) expect(await count(cluster, place, 'delivered')).toBe(rows);
  cluster.regions.clearTraffic();
  await Promise.all(cluster.replicators.map((replicator) => replicator.start()));
  await drain(cluster);
  const { bytesToClient } = cluster.regions.traffic({ application: ofStreams });
  // The limit is higher here, because the bytes include the start of six replication streams.
  expect(bytesToClient / rows / 2).toBeLessThan(1.3 * bytesMax);
}

/** A new node must receive each row once. Replication between its peers is stopped, so no peer has all rows. */
async function expectJoinSendsEachRowOnce(cluster: Cluster): Promise<void> {
  const { regions } = cluster;
  await cluster.query(0, insertSql('everywhere', 800));
  await arrived(cluster, 'everywhere', 800);
  await Promise.all(cluster.replicators.map((replicator) => replicator.stop()));
  for (const place of cluster.places) await cluster.query(place, insertSql(`only on ${place} `, 20));
  await cluster.query(1, `delete from docs where id = 'everywhere1'`);
  await cluster.query(2, `update docs set metadata = '{"new": true}' where id = 'everywhere2'`);
  cluster.places = [0, 1, 2, 3];
  await cluster.initialize();
  regions.clearTraffic();
  await cluster.program('replicator', { beside: 3 }).start();
  await eventually('the new node has copied from all peers', async () => {
    return (await cluster.query(3, `select from pgquorum.source where state = 'ready'`)).length === 3;
  });
  const { bytesToClient } = regions.traffic({ from: 'n4', application: ofRows });
  expect([await count(cluster, 3, 'everywhere'), await count(cluster, 3, 'only on')]).toEqual([799, 60]);
  expect(await cluster.query(3, `select id from docs where metadata ? 'new'`)).toEqual([
    { id: 'everywhere2' },
  ]);
  const rows = (await cluster.query(3, 'select from docs where embedding is not null')).length;
  expect(bytesToClient / rows).toBeGreaterThan(3072);
  expect(bytesToClient / rows).toBeLessThanOrEqual(bytesMax);
  await Promise.all(cluster.replicators.map((replicator) => replicator.start()));
}

test('a row crosses each link once with three nodes and with four, and a new node receives it once', async () => {
  await using cluster = await startCluster({
    spare: 1,
    servers: true,
    major: [18, 16, 18, 18],
    originPrivileges: true,
    regions: true,
    started: 'nodes',
    // The index is local to each node, and would take most of the time.
    collections: { docs: { dimension: 768, index: { type: 'none' } } },
  });
  await expectDeliveriesNotSentOn(cluster);
  await expectOncePerLink(cluster, 'of three');
  await expectGatewayWritesOncePerLink(cluster);
  await expectJoinSendsEachRowOnce(cluster);
  await expectOncePerLink(cluster, 'of four');
});

test('a copy asks for the next batches before the first one has arrived', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs select 'k' || n, '[1,2,3]' from generate_series(1, 190) n`);
  await using regions = await Regions.of(cluster.numbered.map(({ address }) => address));
  const source = { ...cluster.numbered[0]!, address: regions.seenFrom('n2')[0]! };
  const target = cluster.numbered[1]!;
  const { logger } = listeningLogger();
  const { signal } = new AbortController();
  const limit = { rows: 10, bytes: 1e6 };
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
    const stream = stack.adopt(await openStream(cluster, 1), (opened) => opened.close());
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
      const session = stack.adopt(await ApplySession.open(options), (opened) => opened.close());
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
    const stream = stack.adopt(await openStream(cluster, 0, regions.seenFrom('n2')[0]!.url), (opened) =>
      opened.close(),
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
