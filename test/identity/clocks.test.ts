/** A node keeps its writes and goes on working after its clock was set back. */
import { expect, test } from '@jest/globals';
import { resetFutureTimes } from '#core/nodes/future-times.pg.ts';
import { positionSince, readEvents } from '#core/jobs/events/log.pg.ts';
import { finishRenumbering, startRenumbering } from '#core/membership/identity/renumber.pg.ts';
import { ClusterClock } from '#core/platform/cluster-clock.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { followClock } from '#core/platform/runtime.ts';
import { eventually } from '#testing/wait.ts';
import { copying } from '#testing/copier.pg.ts';
import { startCluster } from '../harness/cluster.ts';

test('a restored node tells its new writes from its lost ones without a clock', async () => {
  await using cluster = await startCluster({
    count: 2,
    collections: { docs: { shards: 1 } },
    started: 'nodes',
  });
  const signal = AbortSignal.timeout(60_000);
  const copy = async (from: number, to: number): Promise<void> => {
    const logger = createLogger({ app: 'test', level: 'silent' });
    const nodes = { source: cluster.numbered[from]!, target: cluster.numbered[to]! };
    const between = { ...nodes, cluster: cluster.name, logger, signal };
    for await (const _ of copying(between, (copier) => copier.from('docs', { shard: 0, after: null })));
  };
  const client = await cluster.session(0);
  await client.query(`insert into docs (id) values ('kept'); insert into docs (id) values ('lost')`);
  await copy(0, 1);
  // A node that has only restarted accepts its own writes.
  await client.query('update pgquorum.node set started = null');
  await client.query(`select setval('pgquorum.unconfirmed_us', 0)`);
  await cluster.query(1, `update docs set metadata = '{"n": 1}' where id = 'kept'`);
  await copy(1, 0);

  // The node loses its last write. Its server has started an hour later than its clock shows now.
  await client.query(`delete from docs where id = 'lost'; delete from pgquorum.version_docs where id = 'lost';
    select setval('pgquorum.unconfirmed_dot', setval('pgquorum.dot', (v.clock ->> n.number::text)::bigint)),
      setval('pgquorum.unconfirmed_us', pgquorum.server_start_us() + 3600000000)
    from pgquorum.version_docs v, pgquorum.node n;
    insert into docs (id) values ('new')`);
  await expect(copy(1, 0)).rejects.toMatchObject({ code: 'node_unreachable' });
  const { name, number, spare, address } = cluster.numbered[0]!;
  await startRenumbering(
    client,
    { name, number, spare, zone: address.zone },
    { number: spare!, former: [], reason: 'a test' },
  );
  await finishRenumbering(client, signal, () => Promise.resolve());
  await copy(1, 0);
  expect(await cluster.query(0, 'select id, origin from pgquorum.version_docs order by id')).toEqual([
    { id: 'kept', origin: cluster.numbered[1]!.number },
    { id: 'lost', origin: number },
    { id: 'new', origin: spare },
  ]);
});

test('a pause that began while the clock was ahead ends, and other pauses go on', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  const client = await cluster.session(0);
  await client.query(`insert into pgquorum.job (id, kind, arguments, progress, updated_at, due_at)
    select gen_random_uuid(), ahead, '{}', '{}', now() + ahead::interval, now() + ahead::interval + '1 minute'
    from unnest(array['0', '1 year']) ahead`);
  expect(await resetFutureTimes(client)).toEqual(['job']);
  expect(await cluster.query(0, 'select kind from pgquorum.job where due_at <= now()')).toEqual([
    { kind: '1 year' },
  ]);
  expect(await resetFutureTimes(client)).toEqual([]);

  await client.query(`insert into pgquorum.transaction_decision
      (id, index, is_committed, is_finished, stored_at) values (gen_random_uuid(), 1, true, false, now() + '1 year')`);
  await resetFutureTimes(client);
  expect(await cluster.query(0, 'select from pgquorum.transaction_decision where stored_at > now()')).toEqual(
    [],
  );
});

test('an event stream that moves to another node skips nothing because of a wrong clock', async () => {
  const hourMs = 3_600_000;
  const clock = new ClusterClock();
  using _ = followClock(clock);
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  const client = await cluster.session(0);
  await client.query(
    `insert into pgquorum.event (at, type, body) values (now() - interval '1 hour', 'index', '{}')`,
  );
  const countSince = async (atMs: number) => {
    const after = await positionSince(client, atMs);
    return (await readEvents(client, { after, types: ['index'], limit: 10 }))!.events.length;
  };
  await eventually('the event can be read', async () => (await countSince(0)) === 1);
  expect(await countSince(Date.now())).toBe(0);
  expect(await countSince(Date.now() + hourMs)).toBe(1);
  for (const offsetMs of [-hourMs, 0]) clock.note(new Map(), { offsetMs, roundTripMs: 0 }, 0);
  expect(await countSince(Date.now())).toBe(1);
});
