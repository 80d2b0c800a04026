/**
 * Copies of rows keep the speed limit of edges, like change logs do. So a resync or a shard move cannot fill a limited
 * connection.
 */
import { expect, test } from '@jest/globals';
import { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { pretendCaughtUp, runVerify } from '../verify/run-verify.ts';

const rows = 80;
const rowBytes = 8000;
const limit = 250_000;

const filled = `select 'k' || i, jsonb_build_object('text', repeat(md5(i::text), ${rowBytes / 32}))
  from generate_series(1, ${rows}) i`;
/**
 * The minimum time between the first and the last batch. It is less than size / limit, because a batch has up to a
 * quarter of a second's bytes, and the limiter may have saved up as many bytes while it was idle.
 */
const leastSeconds = ((rows * rowBytes) / limit) * 0.6;

interface Shard {
  readonly replicas: readonly string[];
}

test('a resync and a moving shard take the time of their bytes, and speed up when the limit is lifted', async () => {
  await using cluster = await startCluster({
    collections: { docs: { shards: 1, replicationFactor: 2 } },
    // Turn anti-entropy off, because it would repair the rows that the test removes.
    env: { PGQUORUM_VERIFY_ROWS_PER_S: '0' },
  });
  const { gateway } = cluster;
  const throttle = async (bytesPerSecond: number | null): Promise<void> => {
    await cluster.insist('PUT', '/v1/replication/throttle', { bytesPerSecond });
    await eventually('the limit has reached the replicator', () => {
      const line = cluster.log.match(/^.*the bandwidth limits of edges have changed.*$/gm)?.at(-1) ?? '{}';
      return (JSON.parse(line) as { bytesPerSecond?: unknown }).bytesPerSecond === bytesPerSecond;
    });
  };
  const replicas = async (): Promise<readonly string[]> =>
    ((await gateway.send('GET', '/v1/cluster/shards/docs')).body as { items: Shard[] }).items[0]!.replicas;
  const at = (name: string): number => cluster.nodes.findIndex((node) => node.name === name);
  const arrived = async (name: string): Promise<number> =>
    (await gateway.sql<{ n: number }>(at(name), 'select count(*)::int as n from docs'))[0]!.n;
  const run = async (path: string, meanwhile: () => Promise<void>, body?: unknown): Promise<void> => {
    const { job } = (await gateway.send('POST', path, { body })).body as { job: { id: string } };
    await meanwhile();
    expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
  };
  const move = (from: string, to: string, meanwhile: () => Promise<void>): Promise<void> =>
    run('/v1/cluster/shards/docs/0/move', meanwhile, { from, to });
  /** Measures from the first row on, so that other steps of the job do not count. */
  const arrivesSlowly = (name: string) => async (): Promise<void> => {
    await eventually('some is copied', async () => (await arrived(name)) > 0, { everyMs: 50 });
    const begun = performance.now();
    await eventually('all is copied', async () => (await arrived(name)) === rows, { everyMs: 50 });
    expect((performance.now() - begun) / 1000).toBeGreaterThan(leastSeconds);
  };
  const [kept, other] = (await replicas()) as [string, string];
  const third = cluster.nodes.find(({ name }) => name !== kept && name !== other)!.name;
  await gateway.sql(at(kept), `insert into docs (id, metadata) ${filled}`);
  await eventually('the rows are on both', async () => (await arrived(other)) === rows);
  await throttle(limit);

  await gateway.sql(
    at(other),
    `set pgquorum.apply = 'on'; delete from docs; delete from pgquorum.version_docs; reset pgquorum.apply`,
  );
  await run(`/v1/replication/replicas/${other}/sync`, arrivesSlowly(other));
  await move(other, third, arrivesSlowly(third));

  await throttle(20_000);
  await move(third, other, async () => {
    await eventually('some is copied', async () => (await arrived(other)) > 0);
    expect(await arrived(other)).toBeLessThan(rows);
    await throttle(null);
  });
  expect(await arrived(other)).toBe(rows);
});

test('what a verification copies keeps to the limit too', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(1, `insert into docs (id, metadata) ${filled}`);
  await pretendCaughtUp(cluster);
  const limiters = new Limiters({ bytesPerSecond: limit, totalBytesPerSecond: null }, () =>
    performance.now(),
  );
  const begun = performance.now();
  expect(await runVerify(cluster, { repair: 'merge' }, { limiters })).toMatchObject({
    byOutcome: { repaired: rows },
  });
  expect((performance.now() - begun) / 1000).toBeGreaterThan(leastSeconds);
  const [first, second] = cluster.numbered.map((node) => node.number) as [number, number];
  expect(limiters.of(second, first).spent).toBeGreaterThan(rows * rowBytes);
});
