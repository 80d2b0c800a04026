/** A busy cluster remembers many requests. Forgetting the old ones must not read all others. */
import { expect, test } from '@jest/globals';
import { pruneRequests } from '#core/quorum/writes/prune-requests.pg.ts';
import { startCluster } from '../harness/cluster.ts';
import { ClusterClock } from '#core/platform/cluster-clock.ts';
import { followClock } from '#core/platform/runtime.ts';

const dayMs = 86_400_000;

test('requests are forgotten after their time, and only those are read', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  const client = await cluster.session(0);
  await client.query(
    `insert into pgquorum.request (collection, request, key, origin, counter, hlc, at)
     select 'docs', overlay(gen_random_uuid()::text placing '8' from 15 for 1)::uuid, i::text, 1, i, 1,
       clock_timestamp() - case when i <= 10 then interval '2 days' else interval '1 hour' end
     from generate_series(1, 20000) i`,
  );
  await client.query('vacuum analyze pgquorum.request');
  const read = async (): Promise<number> => {
    await client.query('select pg_stat_force_next_flush()');
    const { rows } = await client.query<{ read: number }>(
      `select (seq_tup_read + idx_tup_fetch)::int as read from pg_stat_user_tables
        where schemaname = 'pgquorum' and relname = 'request'`,
    );
    return rows[0]!.read;
  };
  {
    // The clock of this node is ahead of the cluster.
    const clock = new ClusterClock();
    const peer = { offsetMs: -2 * dayMs, roundTripMs: 0 };
    clock.note(new Map([['n2', peer]]), peer, 0);
    using _ = followClock(clock);
    expect(await pruneRequests(client, dayMs)).toBe(0);
  }
  const before = await read();
  expect(await pruneRequests(client, dayMs)).toBe(10);
  expect(await pruneRequests(client, dayMs)).toBe(0);
  expect((await read()) - before).toBeLessThan(100);
});

test('requests without an idempotency key are forgotten when every log is applied beyond them', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const client = await cluster.session(0);
  await client.query(
    `insert into pgquorum.request (collection, request, key, origin, counter, hlc, at)
     select 'docs', gen_random_uuid(), i::text, 1, i, 1, clock_timestamp() - i * interval '5 minutes'
     from generate_series(1, 10) i`,
  );
  await client.query(`update pgquorum.source set state = 'ready'`);
  // Nothing was applied from the other node yet. A repeat may still come from there.
  expect(await pruneRequests(client, dayMs)).toBe(0);
  await client.query(
    `insert into pgquorum.progress (origin, log, position, commit_time)
     select s.origin, s.log, 1, clock_timestamp() - interval '12 minutes' from pgquorum.source s
     on conflict (origin, log) do update set commit_time = excluded.commit_time`,
  );
  // A parked change may be a repeat. A copied state has no commit time, so it may repeat any request.
  await client.query(
    `insert into pgquorum.parked (origin, collection, key, payload) values (2, 'docs', 'k', '')`,
  );
  expect(await pruneRequests(client, dayMs)).toBe(0);
  await client.query(`update pgquorum.parked set commit_time = now() - interval '32 minutes'`);
  expect(await pruneRequests(client, dayMs)).toBe(2);
  await client.query('update pgquorum.parked set commit_time = now()');
  // Deletes the requests that are older than 22 minutes: 12 of replication lag, and 10 in which a repeat may come.
  expect(await pruneRequests(client, dayMs)).toBe(4);
});
