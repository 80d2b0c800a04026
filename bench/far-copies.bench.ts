/**
 * Measures how well large amounts of rows use a link of 150 ms and 100 Mbit/s. The rows have 768 dimensions.
 *
 * - Joining: a new node copies the rows of its peer.
 * - Catching up: its replicator was stopped while as many rows were written, and now reads them from the change log.
 *
 * The time runs from the first megabyte on the link until the far node has stored the last row. So it leaves out the
 * start of the replicator.
 *
 * Sizes: BENCH_ROWS (5,000, or 20,000 without an index), BENCH_ROUND_TRIP_MS (150), BENCH_MBIT (100).
 *
 *     npx node dist/bench/far-copies.bench.js
 */
import { setTimeout as delay } from 'node:timers/promises';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { withClient } from '#embedded/database.pg.ts';
import { Regions } from '#embedded/regions.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { processCpuMs } from './setup/cpu.ts';
import { finish, full, rate, show, size, title, whole } from './setup/figures.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { RowSource, upsertMany } from './setup/rows.ts';
import { addresses, clusterName, makeCollection, startBenchServers } from './setup/servers.ts';
import { byIndex, index } from './setup/vector-index.ts';

const rows = size('ROWS', full ? 200_000 : byIndex(5000, 20_000));
const roundTripMs = size('ROUND_TRIP_MS', 150);
const bytesPerSecond = (size('MBIT', 100) * 1e6) / 8;
const bytesMax = 3700;

const write = (node: TestServer, prefix: string): Promise<void> =>
  withClient(node.url, async (client) => {
    const source = await RowSource.of(client);
    for (const batch of source.batches(prefix, rows, 100)) await upsertMany(client, 'docs', batch);
  });

/** Runs the replicator of the far node until that node has `total` rows. */
async function measure(name: string, servers: Servers, regions: Regions, total: number): Promise<void> {
  const far = servers.nodes[1]!;
  const settings = { PGQUORUM_NODES: JSON.stringify(regions.seenFrom(far.name)) };
  regions.clearTraffic();
  await using replicator = await ReplicatorProcess.start({ pair: { servers }, serves: [far.name], settings });
  await withClient(far.url, async (client) => {
    const received = (): number => regions.traffic({ from: far.name }).bytesToClient;
    const sample = () => ({ bytes: received(), ms: performance.now(), cpuMs: processCpuMs(replicator.pid) });
    await eventually('the first rows are under way', () => received() > 1e6, { everyMs: 10 });
    const first = sample();
    const isFilled = `select from docs having count(*) = ${total}`;
    while ((await client.query(isFilled)).rows.length === 0) await delay(100);
    const last = sample();
    const bytes = last.bytes / rows;
    const perSecond = rate((last.bytes - first.bytes) / bytes, last.ms - first.ms);
    const [ofLink, ofCore] = [
      (perSecond * bytes) / bytesPerSecond,
      (last.cpuMs - first.cpuMs) / (last.ms - first.ms),
    ];
    show({
      name,
      value: `${whole(perSecond)} rows/s, ${ofCore.toFixed(2)} core`,
      ratio: ofLink,
      against: 'the link',
      goal: { text: 'half of the link, or a core', met: ofLink >= 0.5 || ofCore >= 0.9 },
    });
    show({
      name: `${name}: received for a row`,
      value: `${whole(bytes)} bytes`,
      goal: { text: `at most ${whole(bytesMax)}`, met: bytes <= bytesMax },
    });
    const isReady = `select from pgquorum.source where state = 'ready'`;
    await eventually('the copy has ended', async () => (await client.query(isReady)).rows.length > 0);
  });
}

title(`${whole(rows)} rows over ${roundTripMs} ms and ${whole(bytesPerSecond / 125_000)} Mbit/s`);
{
  await using servers = await startBenchServers(2);
  const near = servers.nodes[0]!;
  await initCluster({ nodes: addresses([near]), cluster: clusterName, log: 'wal' });
  await makeCollection([near], 'docs', index);
  await write(near, 'before');
  await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
  await using regions = await Regions.of(addresses(servers.nodes));
  regions.shape({ roundTripMs, bytesPerSecond });
  await measure('joining', servers, regions, rows);
  await write(near, 'later');
  await measure('catching up', servers, regions, 2 * rows);
}
finish();
