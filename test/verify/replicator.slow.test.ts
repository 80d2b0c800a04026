/** Replicators verify continuously and run requested verifications, with both change logs. */
import { randomUUID } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import pg from 'pg';
import { describe, expect, test } from '@jest/globals';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { testDefinition } from '#testing/definition.ts';
import { withServers, type Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { AppProcess } from '../harness/processes.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const logs = await changeLogs(['wal']);

describe.each(logs)('through %s', (log) => {
  test('what a node lost comes back by itself, tombstones go, and a job finds nothing left', async () => {
    await withServers({ count: 3 }, (servers) => run(servers, log));
  });
});

async function run(servers: Servers, log: LogName): Promise<void> {
  const cluster = `verify-${randomUUID().slice(0, 8)}`;
  const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  const brokers = log === 'kafka' ? (await sharedKafka()).brokers : null;
  await initCluster({ nodes, cluster, log });
  await createCollection({ nodes, name: 'docs', definition: testDefinition });
  const logFile = join(servers.folder, 'replicator.log');
  const replicator = new AppProcess(
    'replicator',
    {
      PGQUORUM_NODES: JSON.stringify(nodes),
      PGQUORUM_CLUSTER: cluster,
      PGQUORUM_VERIFY_INTERVAL_MS: '500',
      PGQUORUM_TOMBSTONE_GRACE_MS: '0',
      PGQUORUM_METRICS_PORT: '0',
      ...(brokers === null ? {} : { PGQUORUM_KAFKA_BROKERS: brokers.join(',') }),
    },
    logFile,
  );
  const metric = async (name: string, labels = {}): Promise<number | null> =>
    metricIn(await metricsAt(metricsPortIn(readFileSync(logFile, 'utf8'))), `pgquorum_${name}`, {
      collection: 'docs',
      ...labels,
    });
  const clients: pg.Client[] = [];
  for (const { url } of nodes) {
    const client = new pg.Client({ connectionString: url });
    await client.connect();
    clients.push(client);
  }
  const everywhere = (text: string, expected: number) =>
    eventually(
      `${text} is ${expected} everywhere`,
      async () => {
        const found = await Promise.all(clients.map((client) => client.query<{ n: number }>(text)));
        return found.every(({ rows }) => rows[0]!.n === expected);
      },
      { everyMs: 200 },
    );
  const [first, , third] = clients;
  try {
    replicator.start();
    await first!.query(`insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 40) i`);
    await everywhere('select count(*)::int as n from docs', 40);
    await third!.query(`delete from docs where id <= 'k2'`);
    await everywhere('select count(*)::int as n from pgquorum.version_docs where deleted', 0);
    const [left] = (await first!.query<{ n: number }>('select count(*)::int as n from docs')).rows;
    expect(left!.n).toBeLessThan(40);
    await eventually(
      'what is purged is counted',
      async () => (await metric('tombstones_purged_total')) === 40 - left!.n,
    );
    expect(await metric('verify_differences_total')).toBe(0);
    const before = Date.now() / 1000;
    await third!.query(
      `begin; set local pgquorum.apply = 'on'; delete from docs; delete from pgquorum.version_docs; commit`,
    );
    await everywhere('select count(*)::int as n from docs', left!.n);
    for (const name of ['differences', 'repaired'])
      await eventually(`${name} are counted`, async () => (await metric(`verify_${name}_total`)) === left!.n);
    for (const node of ['n1', 'n2', 'n3'])
      await eventually(
        `the share of ${node} was compared since`,
        async () => (await metric('verified_timestamp_seconds', { node }))! > before,
      );
    const { id } = await startJob(first!, { kind: 'verify', arguments: { deep: true } });
    const job = await eventually('the job is done', async () => {
      const found = (await readJob(first!, id))!;
      return found.state === 'done' ? found : null;
    });
    expect(job.result).toMatchObject({ shards: 8, keys: left!.n, differences: 0, inFlight: 0, behind: [] });
  } finally {
    await Promise.all(clients.map((client) => client.end().catch(() => undefined))); // a node may have failed the test
    await replicator.kill('SIGKILL');
  }
}
