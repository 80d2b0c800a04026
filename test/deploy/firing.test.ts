/**
 * Causes the alerts that need no server of their own, and sees them fire in a real Prometheus. An alert takes about ten
 * seconds, so each test causes several at once. failover-alerts.test.ts causes the others.
 */
import { randomUUID } from 'node:crypto';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { freePorts } from '#local-cluster/ports.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { createResolved, race } from '../conflicts/resolving.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { Authority } from '../security/authority.ts';
import { metricsPortIn } from '../support/metric-lines.ts';
import { buildNextRelease } from '../upgrade/next-release.ts';
import { attachSchema } from '../writer/writer.ts';
import { jobFor, Prometheus } from './prometheus.ts';
import { available } from './tools.ts';

(available('prometheus') ? describe : describe.skip)('alerts', () => {
  let cluster: Cluster;
  let prometheus: Prometheus;
  /** A gateway of the next release, with an old certificate. Prometheus scrapes it, but it does not run at first. */
  let next: Program;
  let nextPort: number;

  beforeAll(async () => {
    cluster = await startCluster({
      collections: ['docs', 'differing', 'locked'],
      children: 'replicators',
      started: 'gateways',
      env: {
        PGQUORUM_PG_BIN: (await testInstallation(18)).folder,
        PGQUORUM_LOST_WRITES_MAX: '0',
        PGQUORUM_FAILURE_TIMEOUT_MS: '20000',
      },
      replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
      tuning: { verifyIntervalMs: 3000, transactionInDoubtMaxMs: 1000 },
    });
    // The housekeeping of n3 needs this table.
    await cluster.query(2, 'alter table pgquorum.gateway_request rename to misplaced');
    await cluster.replicator.start();
    const ports = await freePorts(2);
    nextPort = ports[1]!;
    const { cert, key } = new Authority(cluster.folder, 'ca').issueExpiring('gateway');
    const env = {
      PGQUORUM_HTTP_PORT: String(nextPort),
      PGQUORUM_TLS_CERT_FILE: cert,
      PGQUORUM_TLS_KEY_FILE: key,
    };
    next = cluster.program('gateway', { root: buildNextRelease(cluster.folder), isChild: true, env });
    prometheus = cluster.use(
      await Prometheus.start(join(cluster.folder, 'prometheus'), ports[0]!, [
        jobFor('gateway', [cluster.gateway.gateway.httpPort]),
        jobFor('next-gateway', [nextPort], {
          scheme: 'https',
          tls_config: { ca_file: join(cluster.folder, 'ca.crt') },
        }),
        jobFor('replicator', [
          await eventually('it serves metrics', () => metricsPortIn(cluster.replicator.log)),
        ]),
      ]),
    );
    await cluster.healthy();
  });

  afterAll(() => cluster[Symbol.asyncDispose]());

  test('name the collection whose data is in trouble, the loop that fails, and the process that is down', async () => {
    await cluster.everywhere(`create function failing(ours jsonb, theirs jsonb, context jsonb) returns jsonb
      language plpgsql as $$ begin raise 'no way'; end $$`);
    await createResolved(cluster, 'resolved', 'sql:public.failing');
    await cluster.query(0, `insert into differing values ('k', '[1,2,3]')`);
    await cluster.converged('differing');

    await cluster.query(0, 'create schema shop; create table shop.item (id int primary key)');
    await attachSchema(cluster, 'shop');
    await cluster.query(0, 'create table shop.log as select 1');
    await cluster.query(1, 'create table child () inherits (locked)');
    for (const name of ['docs', 'resolved']) await race(cluster, name, 'k', ['n1', 'n2']);
    await cluster.query(
      2,
      `begin; set local pgquorum.apply = 'on'; delete from differing; delete from pgquorum.version_differing; commit`,
    );
    await Promise.all([
      prometheus.fires('WritesLost', { collection: 'docs', summary: /^Table docs loses [\d.]+ writes/ }),
      prometheus.fires('ResolverFails', { collection: 'resolved' }),
      prometheus.fires('DifferencesFound', { collection: 'differing' }),
      prometheus.fires('Problem', {
        node: 'n2',
        code: 'table_inherited',
        summary: `Node n2 of cluster ${cluster.name} has the problem table_inherited (other).`,
        description: /^Collection locked\. Reported by 127\S+ 127\S+\.$/,
      }),
      prometheus.fires('LocalData', {
        code: 'local_rows',
        summary: /has rows in tables that are not replicated/,
      }),
      prometheus.fires('LoopFails', { summary: /"housekeeping n3" at 127/ }),
      prometheus.fires('ProcessDown', { instance: `127.0.0.1:${nextPort}` }),
    ]);
    await cluster.query(0, 'drop table shop.log');
    await cluster.query(1, 'drop table child');
    await cluster.query(2, 'alter table pgquorum.misplaced rename to gateway_request');
  });

  test('fire for requests that wait and fail, an unfinished upgrade, and an old certificate', async () => {
    await next.start();
    const locks = await Promise.all(cluster.places.map((place) => cluster.session(place)));
    for (const session of locks) await session.query('begin; lock table locked');
    await locks[0]!.query('lock table pgquorum.job');
    const stop = new AbortController();
    const callers = Array.from({ length: 40 }, async (_, at) => {
      const path = at < 4 ? '/v1/collections/locked/vectors/k' : '/v1/jobs';
      while (!stop.signal.aborted) await cluster.gateway.send('GET', path);
    });
    try {
      await Promise.all([
        prometheus.fires('ConnectionsExhausted', { summary: /wait for a connection to node n1\.$/ }),
        prometheus.fires('RequestsFail', {
          severity: 'critical',
          summary: /% of the HTTP or gRPC requests fail/,
        }),
        prometheus.fires('CertificateExpires', {
          certificate: 'PGQUORUM_TLS_CERT_FILE',
          summary: /is valid only until \d{4}-/,
          description: `Used by 127.0.0.1:${nextPort}.`,
        }),
        prometheus.fires('UpgradeUnfinished', { cluster: cluster.name }),
      ]);
    } finally {
      stop.abort();
      for (const session of locks) await session.query('rollback');
      await Promise.all(callers);
    }
  });

  test('fire for a transaction in doubt, and when no process is left', async () => {
    await cluster.replicator.stop();
    const name = `pgquorum:${randomUUID()}:n1`;
    await cluster.query(0, `begin; insert into docs (id) values ('in doubt'); prepare transaction '${name}'`);
    try {
      await prometheus.fires('UrgentProblem', {
        code: 'transaction_in_doubt',
        severity: 'critical',
        summary: /^Cluster \w+ has the problem transaction_in_doubt \(\w+\)/,
      });
    } finally {
      await cluster.query(0, `rollback prepared '${name}'`);
    }
    await Promise.all([cluster.gateways[0]!.stop(), next.stop()]);
    await prometheus.fires('NoMetrics', { severity: 'critical' });
    expect(await prometheus.get('rules')).not.toMatchObject({
      groups: [{ rules: expect.arrayContaining([expect.objectContaining({ health: 'err' })]) }],
    });
  });
});
