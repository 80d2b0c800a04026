/** An edge keeps its speed limit, with both change logs. */
import { describe, expect, test } from '@jest/globals';
import { freePorts } from '#local-cluster/ports.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { metricIn, metricsAt } from '../support/metric-lines.ts';

const logs = await changeLogs();
const path = '/v1/replication/throttle';
const rowBytes = 8000;
const limit = 400_000;

const put = (gateway: TestGateway, body: unknown, headers: Record<string, string> = {}) =>
  gateway.send('PUT', path, { body, headers });
const arrived = async (gateway: TestGateway): Promise<number> =>
  (await gateway.sql<{ n: number }>(1, 'select count(*)::int as n from docs'))[0]!.n;
const write = (gateway: TestGateway, prefix: string, rows: number) =>
  gateway.sql(
    0,
    `insert into docs (id, metadata)
      select '${prefix}' || i, jsonb_build_object('text', repeat(md5(i::text), ${rowBytes / 32}))
      from generate_series(1, ${rows}) i`,
  );
const happened = async (gateway: TestGateway): Promise<string[]> =>
  (
    await gateway.sql<{ happened: string }>(
      1,
      `select body ->> 'happened' as happened from pgquorum.event where type = 'throttled' order by xid, arrival`,
    )
  ).map((row) => row.happened);

describe.each(logs)('through %s', (log) => {
  test('an edge reads no faster than its limit, which can be changed while it runs and survives restarts', async () => {
    const [port] = await freePorts(1);
    await using cluster = await startCluster({
      count: 2,
      log,
      collections: ['docs'],
      replicatorEnv: { PGQUORUM_METRICS_PORT: String(port) },
    });
    const { gateway, replicator } = cluster;
    const metric = async (name: string, labels: Record<string, string>): Promise<number | null> =>
      metricIn(await metricsAt(port!), `pgquorum_${name}`, labels);
    const edge = { origin: 'n1', target: 'n2' };
    const limited = () =>
      eventually(
        'the limit has reached the replicator',
        async () => (await metric('bandwidth_limit_bytes_per_second', { of: 'edge' })) === limit,
      );
    await write(gateway, 'free', 1);
    await eventually('the edge moves', async () => (await arrived(gateway)) === 1);
    expect((await put(gateway, { bytesPerSecond: limit })).status).toBe(200);
    await limited();
    // A broker returns complete batches. This can be one batch more than requested.
    const ahead = log === 'kafka' ? 512 * 1024 : 0;
    const rows = 130 + 2 * Math.ceil(ahead / rowBytes);
    const started = performance.now();
    await write(gateway, 'a', rows);
    await eventually('all have arrived', async () => (await arrived(gateway)) === rows + 1);
    const seconds = (performance.now() - started) / 1000;
    // Allows 10 % more, plus the bytes that may be saved up from the idle time before.
    expect((rows * rowBytes - ahead) / seconds).toBeLessThan(limit * 1.1 + (limit * 0.25) / seconds);
    await eventually(
      'what was read is counted',
      async () => (await metric('edge_read_bytes_total', edge))! > rows * rowBytes,
    );
    if (log === 'kafka') {
      const beats = (await metric('changes_fed_total', { origin: 'n1' }))! - (rows + 1);
      expect(beats).toBeGreaterThanOrEqual(0);
      // The feed adds one heartbeat per second. Verification causes a few more, to see that nodes have caught up.
      expect(beats).toBeLessThan(rows / 4);
    }
    await eventually('it is reported', async () => {
      const reported = await happened(gateway);
      return reported.includes('began') && reported.at(-1) === 'ended';
    });
    expect(await happened(gateway)).toEqual(['limit-set', 'began', 'ended']);
    const held = await eventually('it is counted', async () => {
      const counted = (await metric('edge_throttled_seconds_total', edge))!;
      return counted > 1 && counted;
    });
    // The edge also waits for its last batch, after the rows have arrived.
    expect(held).toBeLessThan((performance.now() - started) / 1000);
    // The limit survives a restart. When it is removed, a reader that waits continues immediately.
    await replicator.stop();
    await replicator.start();
    await limited();
    // Only the Raft leader can change the limit. Both members have just restarted, so retry until one is elected.
    await eventually(
      'the cluster decides again',
      async () => (await put(gateway, { bytesPerSecond: limit })).status === 200,
    );
    await write(gateway, 'b', 6 * rows);
    expect(await put(gateway, { bytesPerSecond: null })).toMatchObject({ status: 200 });
    const lifted = performance.now();
    await eventually('the rest has arrived', async () => (await arrived(gateway)) === 7 * rows + 1);
    expect((performance.now() - lifted) / 1000).toBeLessThan((6 * rows * rowBytes) / limit);
  });
});
