/**
 * Counts what three regions cost while nobody does anything. Each node has a server of its own, because the streams of
 * a shared server would report the WAL of all its databases.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, jest, test } from '@jest/globals';
import pg from 'pg';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { needOnPage } from '../postgres/footprint-page.ts';
import { startRegions, type RegionalCluster } from './distances.ts';

/** Limits per second, summed over all links and processes. The limit for bytes equals 0.3 GB a day. */
const idleMax = { bytes: 0.3e9 / 86_400, statements: 64, tableChecks: 5 };
/** The length of a measurement. All periodic work happens at least once in this time. */
const windowMs = 10_000;

let cluster: RegionalCluster;

// Anti-entropy is off. It compares each collection once an hour, and would begin during a measurement.
const startIdle = (count: number): Promise<RegionalCluster> =>
  startRegions(
    { count, servers: true, collections: { docs: {} }, env: { PGQUORUM_VERIFY_ROWS_PER_S: '0' } },
    0.4,
  );

beforeAll(async () => {
  cluster = await startIdle(3);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const sessionsOn = (place: number, pattern: string, of: Cluster = cluster) =>
  of.query<{ pid: number; name: string }>(
    place,
    'select pid, application_name as name from pg_stat_activity where application_name ~ $1 order by 2, 1',
    [pattern],
  );

/** The cluster needs some seconds to become idle, so this measures until the figures are within their limits. */
async function expectIdle(): Promise<void> {
  await eventually(
    'the cluster is idle',
    async () => {
      using query = jest.spyOn(pg.Client.prototype, 'query');
      cluster.regions.clearTraffic();
      const beganMs = performance.now();
      await sleep(windowMs);
      const perSecond = (count: number): number => (1000 * count) / (performance.now() - beganMs);
      const bytes = [...cluster.regions.wireBytes().values()].reduce((sum, linkBytes) => sum + linkBytes, 0);
      expect(perSecond(bytes)).toBeLessThanOrEqual(idleMax.bytes);
      expect(perSecond(query.mock.calls.length)).toBeLessThanOrEqual(idleMax.statements);
      // These statements look up each table in the catalog. Only the probes of the gateways need that.
      const checks = query.mock.calls.filter(([statement]) =>
        (statement as unknown as pg.QueryConfig).text?.includes('changed_table'),
      );
      expect(perSecond(checks.length)).toBeLessThanOrEqual(idleMax.tableChecks);
      // The rare probes of far nodes must still show that the near node is fresh.
      expect(await cluster.sites[0].client.vectors.count('docs')).toEqual({ count: 0 });
      return true;
    },
    longWait,
  );
}

/** Waits until every node has stayed within the documented number of idle connections for a while. */
async function expectFewConnections(cluster: Cluster): Promise<void> {
  const connectionsMax = needOnPage('connections while idle', cluster.nodes.length);
  // A gateway closes unused connections after 30 s. The test closes them earlier, to save time.
  const unused = `select pg_terminate_backend(pid) from pg_stat_activity where state = 'idle'
    and application_name ~ '^pgquorum gateway' and state_change < clock_timestamp() - interval '5 seconds'`;
  const check = (place: number) => {
    let fewSinceMs = performance.now();
    return eventually(
      'no more sessions are open than needed',
      async () => {
        await cluster.query(place, unused);
        const names = (await sessionsOn(place, '^pgquorum', cluster)).map(({ name }) => name);
        if (names.length <= connectionsMax) return performance.now() - fewSinceMs > windowMs / 2;
        fewSinceMs = performance.now();
        throw new Error(names.join(', '));
      },
      { ...longWait, everyMs: 250 },
    );
  };
  await Promise.all(cluster.nodes.map((_, place) => check(place)));
}

test('an idle node has few connections', () => expectFewConnections(cluster));

test('a statement for status that waits for a lock does not hold up the messages of Raft', async () => {
  await eventually(
    'peers ask on the connections of Raft',
    async () => (await sessionsOn(1, 'watch status')).length === 1,
    longWait,
  );
  const before = await sessionsOn(1, 'control');
  const user = await cluster.session(1);
  await user.query('begin; lock pgquorum.dead_letter');
  try {
    const waiting = `select from pg_stat_activity where application_name ~ 'watch status' and wait_event = 'relation'`;
    await eventually(
      'peers ask on sessions of their own',
      async () => (await cluster.query(1, waiting)).length >= 3,
    );
    const received = async (): Promise<number> => {
      const sql =
        'select sum(max)::integer from (select max(number) from pgquorum.raft_message group by sender) m';
      return (await cluster.query<{ sum: number }>(1, sql))[0]!.sum;
    };
    // A Raft connection may wait for the lock only briefly. Without a timeout, it would wait until the peer gives up
    // the connection.
    const isFree = async () =>
      (await cluster.query(1, waiting.replace('watch status', 'control'))).length === 0;
    await eventually('no connection of Raft waits', isFree);
    const first = await received();
    await eventually('messages arrive', async () => (await received()) > first);
    expect(await sessionsOn(1, 'control')).toEqual(before);
  } finally {
    await user.query('rollback');
  }
});

test('an idle cluster sends few bytes and statements, also with many collections', async () => {
  for (let at = 0; at < 12; at++) await cluster.create(`many_${at}`, { shards: 1 });
  await expectIdle();
});

/** Collects what the processes of the first region send to n2. */
function listen(): Disposable & { readonly pieces: Buffer[] } {
  const { toServer } = cluster.regions.link('n1', 'n2');
  const pieces: Buffer[] = [];
  toServer.swallowFrom = (piece) => pieces.push(piece) < 0;
  return { pieces, [Symbol.dispose]: () => void (toServer.swallowFrom = null) };
}

test('the first change after a pause does not wait for a new connection to its origin', async () => {
  await eventually('the readers rest', async () => (await sessionsOn(1, 're-read')).length === 0, longWait);
  using sent = listen();
  await cluster.query(1, `insert into many_0 (id) values ('first')`);
  await eventually('n1 has the row', async () => (await cluster.query(0, 'select from many_0')).length === 1);
  const placeOf = (text: string): number => sent.pieces.findIndex((piece) => piece.includes(text));
  await eventually('the session is opened for later changes', () => placeOf('re-read') >= 0);
  expect(sent.pieces.slice(0, placeOf('re-read')).join()).toContain('columns_fingerprint');
});

test('the first request after a pause finds a connection to a far node', async () => {
  const link = cluster.regions.link('n1', 'n2');
  // On a busy machine a probe may fail, and its connection is closed then.
  await eventually('a request opens no connection', async () => {
    link.clearTraffic();
    await eventually(
      'a probe keeps it open',
      () => link.traffic.get('pgquorum gateway')?.roundTrips !== undefined,
    );
    using sent = listen();
    const path = '/v1/collections/many_0/vectors/first?consistency=all';
    expect(await cluster.sites[0].gateway.send('GET', path)).toMatchObject({ status: 200 });
    return !sent.pieces.some((piece) => piece.includes('application_name\0pgquorum gateway\0'));
  });
});

test('a process whose far nodes rest still sees that a node has caught up', async () => {
  const seen = cluster.regions.seenFrom('n1');
  const far = cluster.numbered.map((node, at) => ({
    ...node,
    address: { ...node.address, url: seen[at]!.url },
  }));
  const nodes = new Nodes(far, { poolMax: 1, application: 'test' });
  try {
    await eventually('the far nodes are idle', () => nodes.all.slice(1).every((node) => node.isIdle));
    await eventually('n1 has caught up', () => nodes.hasCaughtUp('n1', 'its return'));
  } finally {
    await nodes.close();
  }
});

test('no silent gap: a reader that rests notices that a table of pgquorum has left the publication', async () => {
  await eventually('the readers rest', async () => (await sessionsOn(2, 're-read')).length === 0, longWait);
  await cluster.query(2, 'alter publication pgquorum drop table pgquorum.gap');
  const problem = /does not get the changes of pgquorum.gap|did not get the changes of pgquorum.gap/;
  await eventually('a reader reports it', () => problem.test(cluster.log), longWait);
});

test('a peer that has the nonce of another database is noticed, although the rounds are short', async () => {
  await eventually(
    'peers keep no sessions for it',
    async () => (await sessionsOn(1, 'identity')).length === 1,
    longWait,
  );
  const problem = /another database identified itself as this node/;
  await eventually(
    'n1 doubts that it is alone',
    async () => {
      await cluster.query(
        1,
        `update pgquorum.remembered set nonce = gen_random_uuid(), at = clock_timestamp() where name = 'n1'`,
      );
      return problem.test(cluster.replicator.log);
    },
    longWait,
  );
});

test('a far node that falls silent is noticed without a request', async () => {
  const link = cluster.regions.link('n2', 'n3');
  link.clearTraffic();
  await eventually('a probe uses the connection for requests', () => link.traffic.has('pgquorum gateway'));
  link.blackHole();
  try {
    await eventually('its breaker is open', async () => {
      const { body } = await cluster.sites[1].gateway.send('GET', '/v1/cluster/nodes');
      const { items } = body as { items: { id: string; breaker: string }[] };
      return items.find(({ id }) => id === 'n3')!.breaker === 'open';
    });
  } finally {
    link.heal();
    link.reset();
  }
});

test('a fourth region adds few connections', async () => {
  // This is the last test, so the shared cluster can leave the processor to the larger one.
  await cluster[Symbol.asyncDispose]();
  await using larger = await startIdle(4);
  await expectFewConnections(larger);
});
