/** Health says what callers cannot do now. The tests compare that with the answers to real requests. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { Health } from '#core/health/problems/problem.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { metricIn } from '../support/metric-lines.ts';
import { healthOf, untilHealthy } from './health-fixture.ts';

const shards = 8;
const collections = {
  everywhere: {},
  leased: { writes: 'leased', consistency: 'one' },
  one_copy: { replicationFactor: 1 },
  relaxed: { consistency: 'one' },
  strict: { consistency: 'all' },
  two_copies: { replicationFactor: 2 },
};
const names = Object.keys(collections);
let cluster: Cluster;
let gateway: TestGateway;
/** A key of each shard. */
let keys: string[];

beforeAll(async () => {
  cluster = await startCluster({ servers: true });
  ({ gateway } = cluster);
  for (const [name, more] of Object.entries(collections)) {
    const body = { dimension: 1, shards, ...more };
    expect(await gateway.send('PUT', `/v1/collections/${name}`, { body })).toMatchObject({ status: 201 });
  }
  const found = await gateway.sql<{ key: string }>(
    0,
    `select min(i::text) as key from generate_series(1, 200) i
      group by pgquorum.shard_of(i::text, ${shards}, '{}') order by pgquorum.shard_of(i::text, ${shards}, '{}')`,
  );
  keys = found.map(({ key }) => key);
  await untilHealthy(gateway);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

const all = Array.from({ length: shards }, (_, shard) => shard);

/** The shards for which health says that these requests fail. */
const said = ({ unavailable = [] }: Health, collection: string, requests: string): number[] =>
  all.filter((shard) =>
    unavailable.some(
      (outage) =>
        outage.fails.some((kind) => kind === requests) &&
        outage.collections.includes(collection) &&
        outage.shards?.includes(shard),
    ),
  );

async function tried(collection: string) {
  const path = `/v1/collections/${collection}`;
  const failing = async (works: (id: string) => Promise<boolean>): Promise<number[]> => {
    const answers = await Promise.all(keys.map(works));
    return all.filter((shard) => !answers[shard]);
  };
  const search = await gateway.send('POST', `${path}/search`, { body: { embedding: [1] } });
  const reads = await failing(async (id) =>
    [200, 404].includes((await gateway.send('GET', `${path}/vectors/${id}`)).status),
  );
  const writes = await failing(async (id) => {
    const body = { vectors: [{ id, embedding: [1] }] };
    const answer = await gateway.send('POST', `${path}/vectors?timeoutMs=2000`, { body });
    return (answer.body as { results?: { version?: object }[] }).results?.[0]!.version !== undefined;
  });
  return { collection, reads, searches: search.status !== 200, writes };
}

/** Waits until `holds` passes, and what health reports for these collections matches the results of real requests. */
const untilTrue = (collectionNames: readonly string[], holds: (health: Health) => void): Promise<Health> =>
  eventually(
    'health says what requests find',
    async () => {
      const health = await healthOf(gateway);
      holds(health);
      expect(
        collectionNames.map((collection) => ({
          collection,
          reads: said(health, collection, 'reads'),
          searches: said(health, collection, 'searches').length > 0,
          writes: said(health, collection, 'writes'),
        })),
      ).toEqual(await Promise.all(collectionNames.map(tried)));
      return health;
    },
    { ...longWait, everyMs: 500 },
  );

const failsFor = (health: Health, requests: string): string[] =>
  names.filter((name) => said(health, name, requests).length > 0);

test('a table that was renamed on one node takes no writes', async () => {
  expect((await healthOf(gateway)).unavailable).toBeUndefined();
  await gateway.sql(1, 'alter table relaxed rename to renamed');
  try {
    await eventually('health says it', async () => {
      expect((await healthOf(gateway)).unavailable).toContainEqual(
        expect.objectContaining({ fails: ['writes'], collections: ['relaxed'] }),
      );
      expect((await tried('relaxed')).writes).toEqual(all);
      return true;
    });
  } finally {
    await gateway.sql(1, 'alter table renamed rename to relaxed');
  }
  await untilHealthy(gateway);
});

test('a node that cannot write stops the writes that need it, and no read', async () => {
  const asSuper = (sql: string) => query({ url: cluster.servers[2]!.superUrl }, sql);
  await asSuper('alter system set default_transaction_read_only = on');
  await asSuper('select pg_reload_conf()');
  await untilTrue(['everywhere', 'one_copy', 'strict', 'two_copies'], (health) => {
    expect(failsFor(health, 'reads')).toEqual([]);
    expect(failsFor(health, 'writes')).toEqual(expect.arrayContaining(['one_copy', 'strict', 'two_copies']));
  });
});

test('a node that is down stops its only copies, and the writes whose level needs it', async () => {
  await cluster.servers[2]!.stop('immediate');
  const health = await untilTrue(names, (report) => {
    expect(failsFor(report, 'reads')).toEqual(['one_copy']);
    expect(failsFor(report, 'writes')).toEqual(['one_copy', 'strict', 'two_copies']);
  });
  const lost = said(health, 'one_copy', 'reads');
  expect(health.unavailable).toMatchObject([
    {
      fails: ['reads', 'searches', 'writes'],
      what:
        `searches of one_copy fail, and so do reads and writes in ${lost.length} of 8 shards ` +
        `(${lost.join(', ')}): no replica is up`,
    },
    { collections: ['strict'], consistency: 'all', what: expect.stringMatching(/^writes at all to strict /) },
    { collections: ['two_copies'], consistency: 'quorum' },
  ]);
  const metrics = (await gateway.send('GET', '/metrics')).body as string;
  const labels = { collection: 'one_copy', requests: 'reads' };
  expect(metricIn(metrics, 'pgquorum_unavailable_shards', labels)).toBe(lost.length);
  expect(metricIn(metrics, 'pgquorum_unavailable', { requests: 'writes' })).toBe(1);
  expect(metricIn(metrics, 'pgquorum_unavailable', { requests: 'decisions' })).toBe(0);
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  expect(await grpc.call('Cluster', 'GetHealth', {})).toMatchObject({
    unavailable: expect.arrayContaining([
      expect.objectContaining({ collections: ['one_copy'], shards: lost }),
    ]),
  });
});

test('without a majority there are no decisions, no writes at quorum and no writers of leased shards', async () => {
  await cluster.servers[1]!.stop('immediate');
  await untilTrue(names, (health) => {
    expect(failsFor(health, 'writes')).toEqual(names.filter((name) => name !== 'relaxed'));
    expect(health.unavailable).toContainEqual(expect.objectContaining({ fails: ['decisions'] }));
  });
});

test('without any node, all requests fail', async () => {
  await cluster.servers[0]!.stop('immediate');
  await eventually('health says it', async () => {
    expect((await healthOf(gateway)).unavailable).toMatchObject([
      { fails: ['reads', 'searches', 'writes', 'decisions'], what: 'all requests fail: no node answers' },
    ]);
    return true;
  });
});
