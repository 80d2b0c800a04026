/** The record of a request with an idempotency key reaches the nodes that its consistency level needs, and then all. */
import { expect, test } from '@jest/globals';
import { copyRecords } from '#core/changelog/request-records.pg.ts';
import { beginResync } from '#core/changelog/resync-state.pg.ts';
import { batchRows } from '#core/rows/changer.pg.ts';
import { pruneRequests } from '#core/quorum/writes/prune-requests.pg.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

const recordsOf = (cluster: Cluster) =>
  Promise.all(
    cluster.nodes.map(async (_, place) =>
      (
        await cluster.query(
          place,
          `select request || kind || name || content as one from pgquorum.request_record order by 1`,
        )
      ).map(({ one }) => one),
    ),
  );

const remove = (gateway: TestGateway, body: object, level: string, retry = 'false') =>
  gateway.send('POST', `/v1/collections/docs/vectors/delete?consistency=${level}`, {
    body,
    headers: { 'idempotency-key': JSON.stringify(body), 'idempotency-retry': retry },
  });

test('without the change log, the gateway brings a record to as many nodes as the level needs', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  await using gateway = await cluster.startGateway();
  for (const [level, least] of [
    ['one', 1],
    ['quorum', 2],
    ['all', 3],
  ] as const)
    for (const body of [{ ids: [level] }, { filter: { level } }]) {
      const before = (await recordsOf(cluster)).flat();
      await remove(gateway, body, level);
      const added = (await recordsOf(cluster)).flat().filter((record) => !before.includes(record));
      expect(added.length).toBeGreaterThanOrEqual(least);
    }
  // A repeated request that says `idempotency-retry: false` is looked up only on its coordinator.
  await cluster.everywhere(`insert into docs values ('all', '[1,2,3]')`);
  expect((await remove(gateway, { ids: ['all'] }, 'one')).body).toMatchObject({
    results: [{ error: { code: 'vector_not_found' } }],
  });
});

test('of different plans under one key, only one that a majority has is executed', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  await using gateway = await cluster.startGateway();
  const body = { filter: { a: 1 } };
  const first = await remove(gateway, body, 'all');
  await cluster.everywhere(`insert into docs values ('x', '[1,2,3]', '{"a": 1}')`);
  const setPlans = async (...plans: string[][]): Promise<void> => {
    for (const [place, ids] of plans.entries())
      await cluster.query(
        place,
        `with old as (delete from pgquorum.request_record where kind = 'plan' returning *)
         insert into pgquorum.request_record select request, kind, name, body_hash, $1 from old`,
        [JSON.stringify({ ids })],
      );
  };
  for (const odd of [0, 1, 2]) {
    await setPlans(...[0, 1, 2].map((place) => (place === odd ? ['x'] : [])));
    expect((await remove(gateway, body, 'quorum')).body).toEqual(
      expect.objectContaining({ count: (first.body as { count: number }).count }),
    );
  }
  await setPlans(['x'], ['x', 'y'], ['x', 'z']);
  expect((await remove(gateway, body, 'quorum')).body).toMatchObject({
    code: 'consistency_not_met',
    detail: expect.stringContaining('another try'),
  });
  for (const place of [0, 1, 2]) expect(await cluster.query(place, 'select from docs')).toHaveLength(1);
});

test('the job of a write by filter starts after its record has reached the level, and only once', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using gateway = await cluster.startGateway();
  await cluster.everywhere(`insert into docs select n, '[1,2,3]' from generate_series(0, ${batchRows}) n`);
  const jobs = async () =>
    (await Promise.all([0, 1].map((place) => cluster.query(place, 'select id from pgquorum.job')))).flat();
  const blocker = await cluster.session(1);
  await blocker.query('begin; lock table pgquorum.request_record in share mode');
  const body = { all: true };
  expect((await remove(gateway, body, 'quorum&timeoutMs=1500')).status).toBeGreaterThan(500);
  expect(await jobs()).toEqual([]);

  await blocker.query('rollback');
  const answers = await Promise.all([remove(gateway, body, 'quorum'), remove(gateway, body, 'quorum')]);
  const started = await jobs();
  expect(started).toHaveLength(1);
  for (const answer of answers) expect(answer.body).toMatchObject({ job: started[0]! });

  await cluster.everywhere('delete from pgquorum.job');
  expect((await remove(gateway, body, 'quorum')).body).toMatchObject({ code: 'job_not_found' });
  expect(await jobs()).toEqual([]);
});

test('a node that may have lost records does not count for the majority of a repeat', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using gateway = await cluster.startGateway();
  await cluster.query(1, 'update pgquorum.node set started = null');
  const operations = [{ op: 'delete', collection: 'docs', ids: ['a'] }];
  const run = { body: { operations }, headers: { 'idempotency-key': 'a' } };
  for (const answer of [
    await gateway.send('POST', '/v1/transactions/run?consistency=quorum', run),
    await remove(gateway, { filter: { a: 1 } }, 'quorum'),
    await remove(gateway, { ids: ['a'] }, 'quorum', 'true'),
  ])
    expect(answer.body).toMatchObject({
      code: 'replicas_unavailable',
      detail: expect.stringContaining('idempotency key'),
    });
});

test.each(await changeLogs())(
  'the %s log brings records to all nodes, and a resync those that it lacks',
  async (log) => {
    await using cluster = await startCluster({ count: 2, collections: ['docs'], log });
    const { gateway } = cluster;
    const allHave = (count: number) =>
      eventually(`each node has ${count} records`, async () => {
        const [first, second] = await recordsOf(cluster);
        return first!.length === count && first!.join() === second!.join();
      });
    await remove(gateway, { ids: ['a'] }, 'one');
    await remove(gateway, { filter: { a: 1 } }, 'one');
    const operations = [{ op: 'upsert', collection: 'docs', vectors: [{ id: 'b', embedding: [1, 2, 3] }] }];
    await gateway.send('POST', '/v1/transactions/run?consistency=one', {
      body: { operations },
      headers: { 'idempotency-key': 'b' },
    });
    await allHave(3);

    const target = await cluster.session(1);
    await target.query('delete from pgquorum.request_record');
    const origin = cluster.numbered[0]!.number;
    await beginResync(target, { origin, log, reason: 'a test', phase: 'copying', synced: null });
    await allHave(3);
  },
);

test('records are copied in pages with their age, and expire with the other requests', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const source = await cluster.session(0);
  const target = await cluster.session(1);
  await source.query(`insert into pgquorum.request_record (request, kind, name, body_hash, content, at)
    select gen_random_uuid(), 'commit', n, '', repeat('x', case when n <= 3 then 3000000 else 1 end),
      now() - n % 2 * interval '2 days' from generate_series(1, 4500) n`);
  await copyRecords(source, target, new AbortController().signal);
  expect(await pruneRequests(target, 86_400_000)).toBe(2250);
  expect((await target.query('select from pgquorum.request_record')).rowCount).toBe(2250);
});
