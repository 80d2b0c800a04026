/** The round trips of the control plane: changes of collections, the locks that they take, and leases. */
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { RenewedLeases } from '#core/leases/renewals.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { PgquorumClient } from '../../libs/client/client.ts';
import { startRegions, roundTrips, scale, type RegionalCluster } from './distances.ts';

const farthestMs = 150;
let cluster: RegionalCluster;
let client: PgquorumClient;

/** A trigger that records for each Raft proposal whether a session blocks the readers of a table. */
const watchProposalsSql = `create table proposed (kind text, blocks_readers boolean);
  create function note_proposal() returns trigger language plpgsql as $$ begin
    insert into public.proposed select new.body -> 'command' ->> 'kind', exists (
      select from pg_locks l join pg_class c on c.oid = l.relation and c.relnamespace = 'public'::regnamespace
      where l.mode = 'AccessExclusiveLock' and l.granted
        and l.database = (select d.oid from pg_database d where d.datname = current_database()));
    return new;
  end $$;
  create trigger note before insert on pgquorum.proposal for each row execute function note_proposal()`;

beforeAll(async () => {
  // The election timeout is so long that no latency in these tests causes an election.
  const env = { PGQUORUM_ELECTION_TIMEOUT_MS: '5000' };
  cluster = await startRegions({ env, collections: { dropped: {} } }, 0.5);
  ({ client } = cluster.sites[0]);
  await cluster.everywhere(watchProposalsSql);
});
afterEach(() => {
  scale(cluster, 0);
  for (const from of ['n1', 'n2']) cluster.regions.link(from, 'n3').toServer.swallowFrom = null;
});
afterAll(async () => cluster[Symbol.asyncDispose]());

const farTrips = (application: RegExp): number =>
  cluster.regions.traffic({ to: 'n3', application }).roundTrips;

const onAll = async (sql: string): Promise<object[]> =>
  (await Promise.all([0, 1, 2].map((place) => cluster.query(place, sql)))).flat();

interface Pipeline {
  readonly text: string;
}

/** Returns what the other regions send to the farthest node during `work`, and the proposals of that time. */
async function watch(application: RegExp, work: () => Promise<unknown>) {
  const pipelines: Pipeline[] = [];
  await cluster.everywhere('delete from proposed');
  for (const from of ['n1', 'n2'])
    cluster.regions.link(from, 'n3').toServer.swallowFrom = (piece) => {
      pipelines.push({ text: piece.toString('latin1') });
      return false;
    };
  scale(cluster, 0.1);
  cluster.regions.clearTraffic();
  await work();
  const trips = farTrips(application);
  const sql = `select distinct * from proposed where kind like '%-collection'`;
  const proposed = await onAll(sql);
  return { trips, proposed, sent: (pattern: RegExp) => pipelines.filter(({ text }) => pattern.test(text)) };
}

/** Transfers the Raft leadership to a node. Retries until that succeeds. */
const lead = (to: string): Promise<unknown> =>
  eventually(`${to} leads`, () =>
    client.cluster.transferLeader({ to }).then(
      () => true,
      () => false,
    ),
  );

// This test must run first. A gateway reuses its pooled connections for this work only for distant nodes, and a node
// that it has once measured as near stays near.
test('creating a collection takes three round trips to the farthest node, and the decision', async () => {
  let made = 0;
  const create = () => client.collections.put(`made_${++made}`, { dimension: 3 });
  let opened = 0;
  cluster.regions.link('n1', 'n3').toServer.swallowFrom = (piece) => {
    if (/application_name\0pgquorum (change|control)/.test(piece.toString('latin1'))) opened += 1;
    return false;
  };
  // This retries, because the gateway must first measure that the node is far, and other work may add to the counts.
  await eventually(
    'a creation opens no connection',
    async () => {
      opened = 0;
      cluster.regions.clearTraffic();
      await create();
      const { roundTrips } = cluster.regions.traffic({
        from: 'n1',
        to: 'n3',
        application: /^pgquorum gateway$/,
      });
      expect({ opened, roundTrips }).toEqual({ opened: 0, roundTrips: 3 });
      return true;
    },
    longWait,
  );
  await cluster.everywhere(`select from made_${made}`);
  const row = { id: 'first', embedding: [1, 2, 3] };
  for (const place of cluster.sites)
    await place.client.vectors.upsert(`made_${made}`, [row], { consistency: 'all' });

  // Network latency alone accounts for 7.4 round trips to the nearest node. One more round trip to the farthest node
  // would exceed the limit.
  await lead('n1');
  expect(await roundTrips(cluster, create, { atMost: 9.5, scale: 2 })).toBeLessThanOrEqual(9.5);
});

test('a drop locks out readers for no round trip', async () => {
  const { proposed, sent, trips } = await watch(/^pgquorum change/, () => client.collections.drop('dropped'));
  expect(proposed).toContainEqual({ kind: 'drop-collection', blocks_readers: false });
  const ends = sent(/drop table if exists "public"."dropped"/).map(
    ({ text }) => /rollback to|;commit/.exec(text)?.[0],
  );
  expect(ends).toEqual(['rollback to', ';commit']);
  expect(trips).toBeLessThanOrEqual(7);
  await expect(cluster.query(2, 'select from dropped')).rejects.toMatchObject({ code: '42P01' });
});

test('attach needs few round trips, and the wait for other changes grows with the distance', async () => {
  await cluster.everywhere('create table items (id text primary key, embedding vector(3))');
  const attach = await watch(/^pgquorum change/, () =>
    client.collections.attach('items', { table: 'public.items' }),
  );
  expect(attach.proposed).toContainEqual({ kind: 'create-collection', blocks_readers: false });
  expect(attach.trips).toBeLessThanOrEqual(28);
  const waits = attach
    .sent(/advisory_xact_lock/)
    .map(({ text }) => Number(/lock_timeout = '(\d+)'/.exec(text)?.[1]));
  // `watch` scales the latencies to a tenth.
  expect(Math.max(...waits.filter(Number.isFinite))).toBeGreaterThanOrEqual(10_000 + (200 * farthestMs) / 10);
});

const untilAttached = (): Promise<unknown> =>
  eventually('the attach is done', async () =>
    (await client.jobs.list({ kind: 'attach' })).items.every(({ state }) => state === 'done'),
  );
const triggersSql = `select from pg_trigger where tgrelid = 'items'::regclass`;

test('a detach locks out readers for no round trip', async () => {
  await untilAttached();
  const { proposed, sent } = await watch(/^pgquorum change/, () => client.collections.detach('items'));
  expect(proposed).toContainEqual({ kind: 'drop-collection', blocks_readers: false });
  expect(proposed).not.toContainEqual({ kind: 'drop-collection', blocks_readers: true });
  expect(sent(/access exclusive/)).toEqual([]);
  expect(await onAll(triggersSql)).toEqual([]);
});

test('an attach that keeps the rows of one node admits the readers of that node', async () => {
  await cluster.everywhere(`insert into items values (current_database(), '[1,2,3]')`);
  const { sent } = await watch(/^pgquorum change/, () =>
    client.collections.attach('items', { table: 'public.items', merge: 'only:n3' }),
  );
  expect(sent(/"items" in share row exclusive/)).toHaveLength(1);
  expect(sent(/access exclusive/)).toEqual([]);
});

test('a forced detach does not wait for a reader, and the triggers are dropped after it', async () => {
  await untilAttached();
  const reader = new pg.Client(cluster.nodes[2]!.url);
  await reader.connect();
  try {
    await reader.query('begin; select from items');
    const { proposed } = await watch(/^pgquorum change/, () =>
      client.collections.detach('items', { force: true }),
    );
    expect(proposed).toContainEqual({ kind: 'drop-collection', blocks_readers: false });
    expect(proposed).not.toContainEqual({ kind: 'drop-collection', blocks_readers: true });
    expect(await cluster.query(2, triggersSql)).not.toEqual([]);
    await reader.query(`insert into items values ('own', '[1,2,3]'); commit`);
  } finally {
    await reader.end();
  }
  await eventually('the triggers are gone', async () => (await onAll(triggersSql)).length === 0);
  expect(await onAll(`select from items where id = 'own'`)).toHaveLength(1);
});

// Network latency alone accounts for 3.1 round trips if n1 leads, and for 3.5 if n3 leads.
test.each(['n1', 'n3'])('acquiring a lease takes at most four round trips if %s leads', async (to) => {
  const atMost = 4;
  await lead(to);
  const acquire = async (turn: number): Promise<void> => {
    const headers = { 'idempotency-key': `the key of request ${to} ${turn}` };
    const options = { body: { holder: 'one', ttlMs: 60_000 }, headers };
    expect(
      (await cluster.sites[0].gateway.send('POST', `/v1/leases/${to}-${turn}`, options)).body,
    ).toMatchObject({
      holder: 'one',
    });
  };
  await acquire(1000);
  expect(await roundTrips(cluster, acquire, { atMost })).toBeLessThanOrEqual(atMost);
});

test('the first lease of a process takes four round trips more, of which two open the connections', async () => {
  await lead('n1');
  const nodes = cluster.addresses(0);
  await using stack = new AsyncDisposableStack();
  const acquire = async (turn: number): Promise<void> => {
    const leases = new RenewedLeases(new PostgresLeaseNetwork(cluster.name, nodes));
    stack.defer(() => leases.close());
    const options = { holder: 'one', ttlMs: 60_000, waitMs: 0, request: `request ${turn}` };
    expect(await leases.acquire(`first-${turn}`, options)).toMatchObject({ kind: 'granted' });
  };
  // Network latency alone accounts for 6 round trips, because the farthest node does not take part yet.
  expect(await roundTrips(cluster, acquire, { atMost: 6.9 })).toBeLessThanOrEqual(6.9);
});
