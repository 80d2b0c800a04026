/**
 * The WAL that is kept for a peer whose replicator is gone. It is either kept, or its slot is dropped and the peer
 * resyncs when it is back.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { followAdvice } from '../health/health-fixture.ts';

const budget = 2_000_000;

test('WAL beyond the budget for a dead peer is a problem, or is released; the peer resyncs without loss', async () => {
  const env = { PGQUORUM_WAL_BUDGET_BYTES: String(budget) };
  await using cluster = await startCluster({ count: 2, collections: ['docs'], env, started: 'gateways' });
  const { gateway } = cluster;
  const start = async (nodes: string, policy: string) => {
    const replicator = cluster.program('replicator');
    await replicator.start({ PGQUORUM_WAL_BUDGET_POLICY: policy, PGQUORUM_REPLICATOR_NODES: nodes });
    return replicator;
  };
  const slots = () =>
    gateway.sql<{ slot_name: string; active: boolean }>(
      0,
      `select slot_name, active from pg_replication_slots where slot_name like 'pgquorum_%\\_1\\_2'
        and database = current_database()`,
    );
  const write = (rows: string) =>
    gateway.sql(
      0,
      `insert into docs (id, metadata)
        select i::text, jsonb_build_object('text', (select string_agg(md5(i::text || n), '')
        from generate_series(1, 60) n)) from generate_series(${rows}) i`,
    );
  const health = async (): Promise<string[]> =>
    ((await gateway.send('GET', '/v1/cluster/health')).body as Health).problems.map(({ what }) => what);
  const replica = async () =>
    ((await gateway.send('GET', '/v1/replication/replicas')).body as { items: { status: string }[] })
      .items[1];
  {
    await using both = await start('n1,n2', 'release');
    await write('1, 5');
    await eventually('it is replicated', async () => (await gateway.sql(1, 'select from docs')).length === 5);
    // The slot of a peer that reads is never dropped, however far it is behind.
    await write('6, 2000');
    await eventually(
      'it is replicated',
      async () => (await gateway.sql(1, 'select from docs')).length === 2000,
    );
    expect(both.log).not.toContain('released the WAL');
    expect(await slots()).toMatchObject([{ active: true }]);
  }
  {
    await using _one = await start('n1', 'keep');
    await write('2001, 4000');
    await eventually('it is a problem', async () =>
      (await health()).some((problem) =>
        /^node n1 keeps \d+ bytes of WAL for slot .*_1_2, more than/.test(problem),
      ),
    );
    expect(await slots()).toMatchObject([{ active: false }]);
    await followAdvice(gateway, { code: 'wal_over_budget', node: 'n1' }, ({ says }) =>
      gateway.sql(0, says(/select pg_drop_replication_slot\('\w+'\)/)),
    );
  }
  {
    await using _both = await start('n1,n2', 'keep');
    await eventually(
      'the peer is resynced',
      async () => (await gateway.sql(1, 'select from docs')).length === 4000,
    );
    await eventually('the replica is active', async () => (await replica())?.status === 'active');
  }
  await write('4001, 6000');
  await using releasing = await start('n1', 'release');
  await eventually('the slot is let go', async () => (await slots()).length === 0);
  await eventually('it is logged', () => releasing.log.includes('released the WAL'));
  await eventually('the replica is to be resynced', async () => (await replica())?.status === 'resync');
  const reported = await gateway.sql<{ body: Record<string, unknown> }>(
    0,
    `select body from pgquorum.event where type = 'resync' and body ->> 'happened' = 'released'`,
  );
  expect(reported.map(({ body }) => body)).toEqual([
    {
      happened: 'released',
      from: 1,
      to: 2,
      slot: expect.any(String),
      bytes: expect.any(Number),
      budgetBytes: budget,
    },
  ]);
  expect(reported[0]!.body['bytes']).toBeGreaterThan(budget);
  await gateway.sql(0, `delete from docs where id = '1'`);
  await using _two = await start('n2', 'release');
  await eventually(
    'all of it is there',
    async () => (await gateway.sql(1, 'select from docs')).length === 5999,
  );
  await eventually('the replica is active again', async () => (await replica())?.status === 'active');
  const rows = (node: number) =>
    gateway.sql(node, `select md5(string_agg(d::text, ',' order by id)) from docs d`);
  expect(await rows(1)).toEqual(await rows(0));
});
