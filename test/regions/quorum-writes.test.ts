/** Upserts and deletes at QUORUM and ALL between regions: what they cost, and in which order they take effect. */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { latestRequestsMax } from '#core/changelog/wal/reread.pg.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { startRegions, roundTrips, scale, type RegionalCluster } from './distances.ts';

describe('the cost, from the gateway beside the coordinator', () => {
  const dimension = 768;
  const embedding = Array.from({ length: dimension }, (_, at) => Math.sin(at));
  const rows = (name: string, count = 1) =>
    Array.from({ length: count }, (_, at) => ({ id: `${name} ${at}`, embedding }));
  const quorum = { consistency: 'quorum', coordinator: 'nearest' } as const;
  let cluster: RegionalCluster;
  const client = () => cluster.sites[0].client;

  beforeAll(async () => {
    cluster = await startRegions({ collections: { docs: { dimension } } });
  });
  afterAll(async () => cluster?.[Symbol.asyncDispose]());

  async function expectTrips(atMost: number, call: (turn: number) => Promise<unknown>): Promise<void> {
    expect(await roundTrips(cluster, call, { atMost })).toBeLessThanOrEqual(atMost);
  }

  test('an upsert at QUORUM takes one round trip, and so does a delete', async () => {
    await expectTrips(1.25, (turn) => client().vectors.upsert('docs', rows(`one ${turn}`), quorum));
    await client().vectors.upsert('docs', rows('gone', 42), quorum);
    await expectTrips(1.25, (turn) => client().vectors.delete('docs', `gone ${turn}`, quorum));
  });

  test('a hundred rows take at most two', () =>
    expectTrips(2, (turn) => client().vectors.upsert('docs', rows(`many ${turn}`, 100), quorum)));

  test('an upsert at ALL takes one round trip to the farthest replica', () =>
    expectTrips(2.5, (turn) =>
      client().vectors.upsert('docs', rows(`all ${turn}`), { ...quorum, consistency: 'all' }),
    ));

  test('a transaction takes one round trip to compare versions, and one for its commit', () =>
    expectTrips(2.5, (turn) =>
      client().transaction((tx) => tx.upsert('docs', rows(`whole ${turn}`)), { consistency: 'quorum' }),
    ));

  test('requests do not wait for the round trips of others, and share one connection', async () => {
    let leastOpened = Infinity;
    // The last request begins after 50 ms, long before the first one has its answer.
    await expectTrips(1.6, async (turn) => {
      const link = cluster.regions.link('n1', 'n2');
      const before = link.opened;
      await Promise.all(
        rows(`together ${turn}`, 11).map((row, at) =>
          sleep(5 * at).then(() => client().vectors.upsert('docs', [row], quorum)),
        ),
      );
      leastOpened = Math.min(leastOpened, link.opened - before);
    });
    // Other work may open a connection meanwhile.
    expect(leastOpened).toBeLessThan(5);
  });

  test('the gateway asks once, in few bytes, and does not send the row', async () => {
    scale(cluster, 3);
    const asked: number[] = [];
    await eventually('a write meets no other traffic of the gateway', async () => {
      cluster.regions.clearTraffic();
      await client().vectors.upsert('docs', rows(`counted ${asked.length}`), quorum);
      const sent = cluster.regions.traffic({ from: 'n1', application: /^pgquorum gateway( replication)?$/ });
      asked.push(sent.roundTrips);
      return sent.roundTrips <= 1 && sent.bytesToServer + sent.bytesToClient <= 250;
    });
    expect(asked.at(-1)).toBe(1);
  });
});

describe('the order, if the coordinator has a slow clock and lacks the earlier write', () => {
  let cluster: Cluster;
  /** `late` is the gateway beside n1. `early` is beside n2, and cannot reach n1. Nothing replicates to n1. */
  let late: TestGateway;
  let early: TestGateway;

  beforeAll(async () => {
    cluster = await startCluster({ collections: ['docs'], started: 'nodes' });
    await cluster.create('siblings', { conflicts: { strategy: 'vector-clock' } });
    await cluster.create('fields', { conflicts: { strategy: 'crdt', crdt: { n: 'pn-counter' } } });
    await cluster.create('resolved', { conflicts: { strategy: 'custom', resolver: 'sql:public.resolve' } });
    await cluster.query(0, 'create table papers (id text primary key, embedding vector(3), metadata jsonb)');
    await attachAll(cluster, 'papers', { table: 'public.papers' });
    const [first, ...others] = cluster.addresses();
    const held = cluster.outlasting(await FaultProxy.beforeUrl(first!.url));
    const nodes = JSON.stringify([{ ...first, url: held.through(first!.url) }, ...others]);
    late = await cluster.startGateway({ PGQUORUM_ZONE: 'z1' });
    early = await cluster.startGateway({ PGQUORUM_ZONE: 'z2', PGQUORUM_NODES: nodes });
    held.refuse = true;
    held.reset();
  });
  afterEach(() => cluster.edges.stop());
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  interface Call {
    readonly collection?: string;
    readonly level?: string;
    readonly key?: string;
    readonly isRetry?: boolean;
  }
  interface Written {
    readonly version: { readonly text: string };
  }

  const pathOf = (rest: string, { collection = 'docs', level = 'quorum' }: Call): string =>
    `/v1/collections/${collection}/vectors${rest}?consistency=${level}&coordinator=nearest`;

  /** Upserts a row, and returns the version in the response. */
  async function put(gateway: TestGateway, id: string, by: string, call: Call = {}): Promise<string> {
    const answer = await gateway.send('POST', pathOf('', call), {
      body: { vectors: [{ id, embedding: [1, 2, 3], metadata: { by } }] },
      headers:
        call.key === undefined
          ? {}
          : { 'idempotency-key': call.key, 'idempotency-retry': String(call.isRetry ?? false) },
    });
    expect(answer).toMatchObject({ status: 200 });
    return (answer.body as { results: Written[] }).results[0]!.version.text;
  }

  const remove = async (gateway: TestGateway, id: string, call: Call = {}): Promise<number> =>
    (await gateway.send('DELETE', pathOf(`/${id}`, call))).status;

  /** While `work` runs, the node's writes get timestamps that are an hour ahead. */
  async function ahead<T>(place: number, work: () => Promise<T>): Promise<T> {
    const hlc = BigInt(Date.now() + 3_600_000) << 16n;
    const set = (floors: string, floor: bigint) =>
      cluster.query(
        place,
        `update pgquorum.node set floors = '${floors}'; select setval('pgquorum.floor', ${floor})`,
      );
    await set(`{"docs": ${hlc}, "siblings": ${hlc}, "fields": ${hlc}}`, hlc);
    try {
      return await work();
    } finally {
      await set('{}', 1n);
    }
  }

  /** The row and the open conflicts that all nodes have in the end. */
  async function outcome(id: string, collection = 'docs'): Promise<unknown> {
    await cluster.edges.stop();
    cluster.edges.startAll({ lanes: 1 });
    await cluster.edges.caughtUp();
    const sql = `select t.metadata ->> 'by' as by, v.origin || '.' || v.counter as version,
        (select count(*)::int from pgquorum.conflict c
          where c.collection = $2 and c.key = $1 and c.state = 'open') as open
      from pgquorum.version_${collection} v left join ${collection} t using (id) where v.id = $1`;
    const found = await Promise.all([0, 1, 2].map((place) => cluster.query(place, sql, [id, collection])));
    expect(found).toEqual([found[0], found[0], found[0]]);
    await cluster.edges.stop();
    return found[0]![0];
  }

  test('an upsert wins if the change log brings it', async () => {
    await ahead(1, () => put(early, 'by-log', 'first'));
    for (const to of [1, 2]) cluster.edges.start(0, to);
    await cluster.edges.caughtUp();
    const version = await put(late, 'by-log', 'second');
    expect(await outcome('by-log')).toEqual({ by: 'second', version, open: 0 });
  });

  test.each(['docs', 'siblings', 'fields'])(
    'an upsert of %s wins if the gateway sends it',
    async (collection) => {
      const call = { collection, key: 'sent' };
      await ahead(1, () => put(early, 'sent', 'first', { collection }));
      const version = await put(late, 'sent', 'second', call);
      expect(await outcome('sent', collection)).toEqual({ by: 'second', version, open: 0 });
      await put(early, 'sent', 'third', { collection });
      expect(await put(late, 'sent', 'second', call)).toBe(version);
      expect(await outcome('sent', collection)).toMatchObject({ by: 'third' });
    },
  );

  test('a delete wins, also if its coordinator has never had the row', async () => {
    await put(late, 'known', 'old', { level: 'all' });
    for (const id of ['known', 'unknown']) {
      await ahead(1, () => put(early, id, 'first'));
      expect(await remove(late, id)).toBe(200);
      expect(await outcome(id)).toMatchObject({ by: null, open: 0 });
    }
  });

  test('an upsert wins against a delete, and a second delete changes nothing', async () => {
    for (const id of ['back', 'twice']) {
      await put(late, id, 'old', { level: 'all' });
      expect(await ahead(1, () => remove(early, id))).toBe(200);
    }
    await put(late, 'back', 'second');
    expect(await remove(late, 'twice')).toBe(200);
    expect(await outcome('back')).toMatchObject({ by: 'second', open: 0 });
    expect(await outcome('twice')).toMatchObject({ by: null });
  });

  test('a repeat wins if its first try has never reached a majority', async () => {
    await ahead(1, () => put(early, 'repeated', 'first'));
    await put(late, 'repeated', 'second', { key: 'repeated', level: 'one' });
    const version = await put(late, 'repeated', 'second', { key: 'repeated' });
    expect(await outcome('repeated')).toEqual({ by: 'second', version, open: 0 });
  });

  test('a retry finds a first try that has left its coordinator only inside a later write', async () => {
    const version = await put(late, 'inside', 'first', { key: 'inside', level: 'one' });
    await put(late, 'inside', 'second');
    expect(await put(early, 'inside', 'first', { key: 'inside', isRetry: true })).toBe(version);
    expect(await outcome('inside')).toMatchObject({ by: 'second', open: 0 });
  });

  test('a retry finds an acknowledged try, however many writes had replaced it before', async () => {
    const version = await put(late, 'busy', 'first', { key: 'busy', level: 'one' });
    for (let n = 0; n <= latestRequestsMax; n++)
      await put(late, 'busy', 'second', { key: `busy ${n}`, level: 'one' });
    await put(late, 'busy', 'third', { level: 'all' });
    expect(await put(late, 'busy', 'first', { key: 'busy' })).toBe(version);
    expect(await put(early, 'busy', 'first', { key: 'busy', isRetry: true })).toBe(version);
    expect(await outcome('busy')).toMatchObject({ by: 'third', open: 0 });
  });

  test('an upsert of an attached table keeps the columns that were acknowledged before', async () => {
    const call = { collection: 'papers' };
    await put(late, 'kept', 'old', { ...call, level: 'all' });
    await put(early, 'kept', 'first', call);
    const body = { vectors: [{ id: 'kept', embedding: [3, 2, 1] }] };
    expect(await late.send('POST', pathOf('', call), { body })).toMatchObject({ status: 200 });
    expect(await outcome('kept', 'papers')).toMatchObject({ by: 'first', open: 0 });
  });

  test('the CRDT fields of a deleted row do not return with the next upsert', async () => {
    const call = { collection: 'fields' };
    await put(late, 'anew', 'old', { ...call, level: 'all' });
    const body = { crdt: { n: { increment: 5 } } };
    await late.send('PATCH', pathOf('/anew', { ...call, level: 'all' }), { body });
    const fields = () => cluster.query(0, `select pgquorum.crdt_get('fields', 'anew') as fields`);
    expect(await fields()).toEqual([{ fields: { n: 5 } }]);
    expect(await remove(early, 'anew', call)).toBe(200);
    await put(late, 'anew', 'second', call);
    await outcome('anew', 'fields');
    expect(await fields()).toEqual([{ fields: { n: 0 } }]);
  });

  test('no resolver gets the chance to prefer a write that was acknowledged before', async () => {
    const call = { collection: 'resolved' };
    for (const id of ['written', 'deleted']) {
      await put(late, id, 'old', { ...call, level: 'all' });
      await put(early, id, 'first', call);
    }
    await put(late, 'written', 'second', call);
    expect(await remove(late, 'deleted', call)).toBe(200);
    expect([await outcome('written', 'resolved'), await outcome('deleted', 'resolved')]).toMatchObject([
      { by: 'second', open: 0 },
      { by: null, open: 0 },
    ]);
  });

  test('imported values of CRDT fields replace those that were acknowledged before', async () => {
    for (const [gateway, n] of [
      [early, 5],
      [late, 7],
    ] as const) {
      const line = { id: 'assigned', embedding: [1, 2, 3], crdt: { n } };
      const url = `http://127.0.0.1:${gateway.gateway.httpPort}`;
      const options = { consistency: 'quorum', coordinator: 'nearest' } as const;
      for await (const report of new PgquorumClient({ url }).vectors.import('fields', [line], options))
        expect(report).toMatchObject({ failed: 0 });
    }
    await outcome('assigned', 'fields');
    expect(await cluster.query(0, `select pgquorum.crdt_get('fields', 'assigned') as fields`)).toEqual([
      { fields: { n: 7 } },
    ]);
  });
});
