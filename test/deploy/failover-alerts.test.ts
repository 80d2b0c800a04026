/** Servers fail and lose their slots, and a real Prometheus evaluates the rules on the metrics of four processes. */
import { renameSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { freePorts } from '#local-cluster/ports.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { untilHealthy, untilProblem } from '../health/health-fixture.ts';
import { baseBackup, promote } from '../identity/copies.ts';
import { configure } from '../servers/stage.ts';
import { metricsPortIn } from '../support/metric-lines.ts';
import { jobFor, Prometheus } from './prometheus.ts';
import { available } from './tools.ts';

(available('prometheus') ? describe : describe.skip)('alerts about nodes', () => {
  let cluster: Cluster;
  let prometheus: Prometheus;

  beforeAll(async () => {
    cluster = await startCluster({
      servers: true,
      collections: ['docs'],
      replicators: 'each',
      children: 'replicators',
      // A replicator that is slow on a busy machine must not raise an alert of its own.
      env: { PGQUORUM_FAILURE_TIMEOUT_MS: '20000', PGQUORUM_VERIFY_ROWS_PER_S: '0' },
      tuning: { loginCheckMs: 3000 },
      replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
    });
    const ports = await Promise.all(
      cluster.replicators.map((one) => eventually('it serves metrics', () => metricsPortIn(one.log))),
    );
    const [port] = await freePorts(1);
    const jobs = [jobFor('gateway', [cluster.gateway.gateway.httpPort]), jobFor('replicator', ports)];
    prometheus = cluster.use(await Prometheus.start(join(cluster.folder, 'prometheus'), port!, jobs));
    await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
    await cluster.converged('docs');
  });

  afterAll(() => cluster[Symbol.asyncDispose]());

  /** Makes the earlier failovers and resyncs ten minutes older, and waits until their alerts have ended. */
  async function later(): Promise<number> {
    await untilHealthy(cluster.gateway);
    await cluster.everywhere(`update pgquorum.event set at = at - interval '10 minutes'`);
    return prometheus.quiet(4);
  }

  test('a node that loses all its slots raises one alert, which outlasts the resync', async () => {
    const since = await later();
    await eventually('the slots are dropped', async () => {
      await cluster.asSuper(
        1,
        'select pg_terminate_backend(active_pid, 1000), pg_drop_replication_slot(slot_name) from pg_replication_slots',
      );
      return true;
    });
    const finished = `select from pgquorum.event where type = 'resync' and body ->> 'happened' = 'finished'`;
    await eventually('both resyncs end', async () => (await cluster.everywhere(finished)).flat().length >= 2);
    await untilHealthy(cluster.gateway);
    expect((await cluster.gateway.send('GET', '/metrics')).body).toContain('node="n2",cause="slot_lost"');
    await prometheus.fires('Resync', {
      node: 'n2',
      cause: 'slot_lost',
      summary: `Node n2 of cluster ${cluster.name} has caused a resync (slot_lost).`,
    });
    expect(await prometheus.firedSince(since, ['n1', 'n2', 'n3'])).toEqual(['PgquorumResync n2 slot_lost']);
  });

  test('a failover raises one alert, from the crash to the end of the resyncs', async () => {
    const server = cluster.servers[0]!;
    const standby = `${server.dataDir}-standby`;
    await baseBackup(server, standby, ['-R']);
    const since = await later();
    await server.kill9();
    await prometheus.fires('NodeFailed', {
      node: 'n1',
      summary: /^Node n1 .* node_unreachable \(connection\)/,
    });
    rmSync(server.dataDir, { recursive: true });
    renameSync(standby, server.dataDir);
    await server.start();
    await promote(server);
    await prometheus.fires('NodeFailed', { node: 'n1', summary: /has failed: failover \(went_back\)\.$/ });
    await later();
    expect(await prometheus.firedSince(since, ['n2', 'n3'])).toEqual(['PgquorumNodeFailed n1']);
  });

  test('a changed password raises one alert, which names the processes and the nodes', async () => {
    const change = (place: number, password: string) =>
      cluster.asSuper(
        place,
        `alter role ${new URL(cluster.nodes[place]!.url).username} password '${password}'`,
      );
    for (const place of [0, 1]) await change(place, 'unknown');
    try {
      await prometheus.fires('LoginFails', {
        severity: 'critical',
        summary: /127\S+ to node n1\..* to node n2\.$/,
      });
    } finally {
      for (const place of [0, 1])
        await change(place, decodeURIComponent(new URL(cluster.nodes[place]!.url).password));
    }
    await untilHealthy(cluster.gateway);
  });

  test('WAL that is kept for an absent node raises an alert, and so does the loss of its slot', async () => {
    const fill = async (segments: number) => {
      for (let count = 0; count < segments; count++)
        await cluster.asSuper(
          1,
          `select pg_logical_emit_message(true, 'filler', ''); select pg_switch_wal()`,
        );
    };
    const [{ megabytes }] = (await cluster.asSuper(
      1,
      `select (pg_size_bytes(current_setting('wal_segment_size')) >> 20)::int as megabytes`,
    )) as [{ megabytes: number }];
    await configure(cluster.servers[1]!, { max_slot_wal_keep_size: `${6 * megabytes}MB` });
    await cluster.servers[2]!.stop('immediate');
    await fill(4);
    await prometheus.fires('WalGrows', {
      node: 'n2',
      summary: /^Node n2 keeps .+iB of WAL for slot pgquorum_\w+\.$/,
    });
    // The slot of n1 must not be lost too, so it gets the time to follow.
    const kept = 'select from pg_replication_slots where active and pg_current_wal_lsn() - restart_lsn > $1';
    await eventually('the slot of n3 is invalidated', async () => {
      await cluster.asSuper(1, 'checkpoint');
      if ((await cluster.query(1, kept, [3 * megabytes * 2 ** 20])).length === 0) await fill(1);
      return (
        (await cluster.query(1, `select from pg_replication_slots where wal_status = 'lost'`)).length > 0
      );
    });
    await prometheus.fires('Resync', { node: 'n2', cause: 'slot_lost' });
    const { what } = await untilProblem(cluster.gateway, { code: 'node_unreachable', node: 'n3' });
    expect(what).toContain('its slot on n2 is lost, so it will be resynced');
  });

  test('an outage raises one critical alert, which names the nodes', async () => {
    await cluster.servers[1]!.stop('immediate');
    await prometheus.fires('Unavailable', {
      severity: 'critical',
      summary: / n2: node_unreachable \(connection\)\. n3: node_unreachable \(connection\)\./,
      description: /In 8 shards of docs, writes fail/,
    });
    expect(
      await prometheus.query('ALERTS{severity="critical", alertname!="PgquorumNoMetrics"}'),
    ).toHaveLength(1);
  });
});
