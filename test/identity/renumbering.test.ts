/**
 * A restored node takes another number. Its earlier writes keep their dots (node number and counter) if other nodes
 * know them. Only writes that other nodes cannot know get new dots.
 */
import { randomUUID } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, jest, test } from '@jest/globals';
import { WalBudget } from '#core/changelog/wal/wal-budget.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { rememberSql } from '#core/membership/identity/identity.pg.ts';
import { finishRenumbering, startRenumbering } from '#core/membership/identity/renumber.pg.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { copying } from '#testing/copier.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { confirming } from './confirming.ts';
import { cloneOf, copyFolder, identityOf, promote } from './copies.ts';
import { followAdvice } from '../health/health-fixture.ts';

const logger = createLogger({ app: 'test', level: 'silent' });

/** Two nodes with a collection that has counters. */
const withCounters = {
  count: 2,
  servers: true,
  started: 'nodes',
  collections: { docs: { shards: 1, conflicts: { strategy: 'crdt', crdt: { hits: 'g-counter' } } } },
} as const;

const insert = (server: TestServer, id: string) =>
  query(server, `insert into docs (id, embedding) values ($1, '[1,2,3]')`, [id]);
const count = (server: TestServer, id: string) =>
  query(server, `select from pgquorum.crdt_change('docs', $1, '{"hits": {"increment": 1}}', null)`, [id]);
const counted = (server: TestServer) =>
  query(
    server,
    `select v.id, pgquorum.crdt_value(v.crdt, 'hits', 'g-counter') as hits from pgquorum.version_docs v order by v.id`,
  );

/** Copies everything from one node, as a resync does. */
async function copyAll({ name: cluster }: Cluster, source: ClusterNode, target: ClusterNode): Promise<void> {
  const signal = new AbortController().signal;
  for await (const _ of copying({ cluster, source, target, logger, signal }, (copy) =>
    copy.from('docs', { shard: 0, after: null }),
  ));
}

/** Lets a node switch to its spare number. */
async function renumber(
  cluster: Cluster,
  place: number,
  meanwhile: () => Promise<unknown> = () => Promise.resolve(),
): Promise<void> {
  const { name, number, spare, address } = cluster.numbered[place]!;
  const client = await cluster.session(place);
  const own = { name, number, spare, zone: address.zone };
  await startRenumbering(client, own, { number: spare!, former: [], reason: 'a test' });
  await meanwhile();
  await finishRenumbering(client, AbortSignal.timeout(20_000), () => Promise.resolve());
}

const renumbered = (server: TestServer, number: number) =>
  eventually(`it is confirmed as ${number}`, async () => {
    const identity = await identityOf(server);
    return identity.confirmed && identity.number === number;
  });

test('a standby that followed for long is promoted: what it was sent keeps its names, and counts once', async () => {
  await using cluster = await startCluster(withCounters);
  const [first, second] = cluster.numbered as [ClusterNode, ClusterNode];
  const [before, other] = cluster.servers as [TestServer, TestServer];
  const standby = await cloneOf(cluster, before, ['-R']);

  for (const id of ['a', 'b']) {
    await insert(before, id);
    await count(before, id);
  }
  await copyAll(cluster, first, second);
  await eventually('the standby has it', async () => {
    const rows = await counted(standby);
    return rows.length === 2 && JSON.stringify(rows) === JSON.stringify(await counted(before));
  });
  const { spare } = await identityOf(before);
  await before.stop('immediate');
  await promote(standby);
  await eventually('it is promoted', async () => {
    await insert(standby, 'promoted');
    return true;
  });
  await count(standby, 'a');

  const promoted: ClusterNode = { ...first, address: { ...first.address, url: standby.url } };
  await using _ = confirming(promoted, [second]);
  await renumbered(standby, spare!);
  await copyAll(cluster, { ...promoted, number: spare as NodeNumber }, second);
  expect(await query(other, 'select key, kind from pgquorum.conflict')).toEqual([]);
  expect(await counted(other)).toEqual([
    { id: 'a', hits: 2 },
    { id: 'b', hits: 1 },
    { id: 'promoted', hits: 0 },
  ]);
});

test('writes of a confirmed node keep their dots, and later writes have others, whatever their snapshot', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const node = cluster.numbered[0]!;
  const insert = `insert into docs (id, embedding) values ($1, '[1,2,3]')`;
  const write = (id: string) => cluster.query(0, insert, [id]);
  await write('before');
  const older = await cluster.session(0);
  await older.query('begin isolation level repeatable read');
  await older.query('select from docs');
  await renumber(cluster, 0, () => write('meanwhile'));
  await older.query(insert, ['older snapshot']);
  expect((await older.query('select number from pgquorum.identity')).rows).toEqual([{ number: node.spare }]);
  await older.query('commit');
  expect(await cluster.query(0, 'select id, origin from pgquorum.version_docs order by id')).toEqual([
    { id: 'before', origin: node.number },
    { id: 'meanwhile', origin: node.spare },
    { id: 'older snapshot', origin: node.spare },
  ]);
});

test('health names the open transaction for which a new number waits', async () => {
  const env = { PGQUORUM_FAILURE_TIMEOUT_MS: '600000' }; // no replicator runs
  await using cluster = await startCluster({ ...withCounters, env, started: 'gateways' });
  const { gateway } = cluster;
  const user = await cluster.session(1);
  const worker = await cluster.session(1);
  await user.query('begin; select pg_current_xact_id()');
  const { name, number, spare, address } = cluster.numbered[1]!;
  const next = { number: spare!, former: [], reason: 'it was restored' };
  await startRenumbering(worker, { name, number, spare, zone: address.zone }, next);
  const finished = finishRenumbering(worker, new AbortController().signal, () => Promise.resolve());
  await followAdvice(gateway, { code: 'edge_down', node: 'n2', cause: 'lock' }, async ({ says, why }) => {
    expect(why).toContain('on node n2');
    await gateway.sql(1, says(/select pg_terminate_backend\(\d+\)/));
    await finished;
  });
  expect(await gateway.sql(1, 'select reason from pgquorum.resync')).toEqual([{ reason: next.reason }]);
});

test('a node that is put back to one copy again and again takes a number that nobody has had each time', async () => {
  await using cluster = await startCluster(withCounters);
  const [first, second] = cluster.numbered as [ClusterNode, ClusterNode];
  const [server, other] = cluster.servers as [TestServer, TestServer];
  const copy = `${server.dataDir}-copy`;
  await server.stop();
  await copyFolder(server.dataDir, copy);
  await server.start();
  await using _ = confirming(second, [first]);
  {
    await using __ = confirming(first, [second]);
    const remembered = () => query(other, 'select from pgquorum.remembered');
    await eventually('the other one remembers it', async () => (await remembered()).length > 0);
  }
  await server.kill9();
  const known = async (on = other) => {
    const sql = 'select number from pgquorum.member where name = $1 and not spare order by number';
    return (await query<{ number: number }>(on, sql, [server.name])).map(({ number }) => number);
  };
  for (const writesUnder of ['its number', 'its spare number, which is used', 'its number']) {
    await copyFolder(copy, server.dataDir);
    const isPromoted = writesUnder !== 'its number';
    if (isPromoted) writeFileSync(join(server.dataDir, 'standby.signal'), '');
    await server.start();
    if (isPromoted) await promote(server);
    const { number, spare } = await identityOf(server);
    await eventually('it takes writes', () => insert(server, 'unconfirmed'));
    const origin = async () =>
      (await query<{ origin: number }>(server, 'select origin from pgquorum.version_docs'))[0]!.origin;
    expect(await origin()).toBe(isPromoted ? spare : number);

    const before = await known();
    {
      await using __ = confirming(first, [second], { aliveMs: 1 });
      await eventually('it goes on', async () => {
        const now = await identityOf(server);
        return now.confirmed && now.number !== number;
      });
      await eventually('the other one knows', async () => (await known()).length > before.length);
    }
    const taken = (await identityOf(server)).number;
    expect(before).not.toContain(taken);
    expect(await origin()).toBe(taken);
    expect(await known(server)).toEqual(await known());
    await server.kill9();
  }
});

test('a nonce that reaches another node late does not take the place of a newer one', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const [first, second] = cluster.numbered as [ClusterNode, ClusterNode];
  const remembered = async () =>
    (await cluster.query<{ nonce: string }>(1, 'select nonce from pgquorum.remembered'))[0];
  await using _ = confirming(first, [second], { aliveMs: 1 });
  const before = await eventually('it is remembered', remembered);
  const late = randomUUID();
  await cluster.query(1, rememberSql, [first.name, first.number, late, '1']);
  expect((await remembered())!.nonce).not.toBe(late);
  await eventually('it is remembered anew', async () => (await remembered())!.nonce !== before.nonce);
  expect(await cluster.query(0, 'select number from pgquorum.node')).toEqual([{ number: first.number }]);
});

test('what feeds the topic of a node keeps its slot, and no other one is made', async () => {
  await using cluster = await startCluster({ count: 2, log: 'kafka', started: 'nodes' });
  const slots = () =>
    cluster.query(
      0,
      'select slot_name as slot from pg_replication_slots where database = current_database() order by 1',
    );
  const before = await slots();
  await renumber(cluster, 0);
  await cluster.initialize('kafka');
  expect(cluster.numbered[0]!.number).not.toBe(1);
  expect(await slots()).toEqual(before);
  expect(await cluster.query(0, `select slot from pgquorum.source where log = 'capture'`)).toEqual(before);
});

test('the slot of a peer that has another number is let go beyond the budget as well', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await renumber(cluster, 1);
  await cluster.initialize();
  const [origin, target] = cluster.numbered as [ClusterNode, ClusterNode];
  const budget = new WalBudget({
    cluster: cluster.name,
    origin,
    nodes: cluster.numbered,
    budgetOf: () => 1000,
  });
  const client = await cluster.session(0);
  await client.query(`select pg_logical_emit_message(false, 'test', repeat('x', 100000))`);
  expect(await budget.release(client)).toEqual([]);
  const later = performance.now() + 60_000;
  const clock = jest.spyOn(performance, 'now').mockReturnValue(later);
  try {
    expect(await budget.release(client)).toMatchObject([
      { target: target.number, slot: expect.stringMatching(/_1_2$/) },
    ]);
  } finally {
    clock.mockRestore();
  }
});
