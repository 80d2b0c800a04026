/**
 * Starts what the chart renders, on servers that are set up as in the example for CloudNativePG. A real Prometheus
 * scrapes these processes, evaluates the alert rules, and answers the queries of the dashboard.
 */
import { createHash } from 'node:crypto';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { parse } from 'yaml';
import { freePorts } from '#local-cluster/ports.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type Servers, type TestServer } from '#testing/servers.pg.ts';
import { templateFor } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/client.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { Pods } from './pods.ts';
import { Prometheus } from './prometheus.ts';
import { available, deployText, render, rules } from './tools.ts';

interface Example {
  readonly bootstrap: { initdb: { database: string; owner: string; postInitApplicationSQL: string[] } };
  readonly postgresql: { parameters: Record<string, string> };
}

interface Dashboard {
  readonly templating: { list: { name: string; query: string }[] };
  readonly panels: { title: string; targets?: { expr: string; legendFormat?: string }[] }[];
}

const { bootstrap, postgresql } = (
  parse(deployText('cloudnative-pg/nodes.yaml')) as { items: { spec: Example }[] }
).items[0]!.spec;
const example = parse(deployText('cloudnative-pg/values.yaml')) as { nodes: object[] };
const dashboard = JSON.parse(deployText('helm/monitoring/dashboard.json')) as Dashboard;
const adminKey = 'a'.repeat(48);
const metricsKey = 'm'.repeat(48);
const forScrapes = { ...longWait, everyMs: 1000 };
const metricsDigest = createHash('sha256').update(metricsKey).digest('hex');

/** Does what the operator does for `bootstrap.initdb`, and returns the URL that it would put into a Secret. */
async function initdb(server: TestServer): Promise<string> {
  const { database, owner, postInitApplicationSQL } = bootstrap.initdb;
  const maintenance = { url: new URL('/postgres', server.superUrl).href };
  for (const statement of [
    `drop database ${database}`,
    `drop role ${owner}`,
    `create role ${owner} login password 'secret'`,
    `create database ${database} owner ${owner}`,
  ])
    await query(maintenance, statement);
  for (const statement of postInitApplicationSQL) await query({ url: server.superUrl }, statement);
  return `postgresql://${owner}:secret@127.0.0.1:${server.port}/${database}`;
}

async function podsFor(servers: Servers, [httpPort, grpcPort, ...metricsPorts]: number[]): Promise<Pods> {
  const manifests = await render({
    // These servers have no certificates.
    nodes: example.nodes.map((node, place) => ({
      ...node,
      urlSuffix: '?sslmode=disable',
      replicator: { metricsPort: metricsPorts[place] },
    })),
    settings: {
      PGQUORUM_BACKUP_TARGET: join(servers.folder, 'backups'),
      PGQUORUM_PG_BIN: (await templateFor(18, 0)).installation.folder,
    },
    gateway: { httpPort, grpcPort },
    monitoring: { podMonitors: { enabled: true, apiKeySecret: { name: 'metrics', key: 'key' } } },
  });
  const secrets: Record<string, Record<string, string>> = {
    'pgquorum-access': {
      PGQUORUM_API_KEYS: `${adminKey},prometheus=sha256:${metricsDigest}:cluster:read+topology:read`,
    },
    metrics: { key: metricsKey },
  };
  for (const server of servers.nodes) secrets[`${server.name}-app`] = { uri: await initdb(server) };
  return new Pods(manifests, secrets, servers.folder);
}

(available('helm', 'prometheus') ? describe : describe.skip)('a cluster from the chart', () => {
  const started: AsyncDisposable[] = [];
  let servers: Servers;
  let prometheus: Prometheus;
  let client: PgquorumClient;
  let grpcPort: number;
  let job: Record<string, string>;

  beforeAll(async () => {
    servers = await startServers({
      count: 3,
      major: 18,
      settings: postgresql.parameters,
      originPrivileges: false,
      fsync: true,
    });
    started.push(servers);
    const [prometheusPort, ...ports] = await freePorts(6);
    const pods = await podsFor(servers, ports);
    started.push(pods);
    prometheus = await Prometheus.start(
      join(servers.folder, 'prometheus'),
      prometheusPort!,
      pods.scrapeJobs(),
    );
    started.push(prometheus);
    job = await pods.runJob();
    await pods.start();
    client = new PgquorumClient({ url: `http://127.0.0.1:${ports[0]}`, apiKey: adminKey });
    grpcPort = ports[1]!;
    await client.collections.put('docs', { dimension: 2 });
    await client.backups.setSchedule({ everyMs: 86_400_000, keep: { count: 1 } });
  });

  afterAll(async () => {
    for (const resource of started.toReversed()) await resource[Symbol.asyncDispose]();
  });

  /** Runs a query as Grafana would. */
  const ask = (expr: string) =>
    prometheus.query(expr.replaceAll('$cluster', 'example').replaceAll('$__rate_interval', '5m'));
  const shown = async (title: string) =>
    (await ask(dashboard.panels.find((panel) => panel.title === title)!.targets![0]!.expr))[0]?.value[1];

  /** The queries of the dashboard that return no number, or lack a label that their legend shows. */
  async function emptyQueries(): Promise<string[]> {
    const empty = [];
    for (const { title, targets = [] } of dashboard.panels)
      for (const { expr, legendFormat = '' } of targets) {
        const labels = legendFormat.match(/(?<=\{\{)\w+/g) ?? [];
        const samples = (await ask(expr)).filter(({ value }) => Number.isFinite(Number(value[1])));
        const isLabelled = samples.every(({ metric }) => labels.every((label) => label in metric));
        if (samples.length === 0 || !isLabelled) empty.push(`${title}: ${expr}`);
      }
    return empty;
  }

  test('passes the Job, whose doctor misses no setting and no right', () => {
    expect(job['migrate']).toMatch(/^n1: applied .+\nn2: applied .+\nn3: applied .+\n$/);
    expect(job['doctor']).toContain('found no errors');
    // Findings about the disk and the clock are ignored, because they depend on this machine.
    const findings = job['doctor']!.match(/^[A-Z]+ .*/gm) ?? [];
    expect(findings.filter((line) => !/^\w+ \w+ (disk|clock)/.test(line))).toEqual([]);
  });

  test('fills every panel of the dashboard under load, but that of problems', async () => {
    using grpc = new GrpcClient(grpcPort, adminKey);
    let round = 0;
    const work = async () => {
      const vectors = [{ id: `k${round++}`, embedding: [1, round] }];
      await client.transactions.run([{ op: 'upsert', collection: 'docs', vectors }]);
      await grpc.call('Vectors', 'Get', { collection: 'docs', ids: ['k0'] });
      expect(await emptyQueries()).toEqual(Array(2).fill(expect.stringMatching(/^Problems: /)));
    };
    await eventually('the panels are filled', () => work().then(() => true), forScrapes);
    const variable = dashboard.templating.list.find(({ name }) => name === 'cluster')!;
    const [, metric, label] = /^label_values\((\w+), (\w+)\)$/.exec(variable.query)!;
    expect(await prometheus.get(`label/${label}/values?match[]=${metric}`)).toEqual(['example']);
  });

  test('raises no alert while it is healthy', async () => {
    const isQuiet = async () => {
      expect(await ask('count(up{job=~"pgquorum-.+"} == 1) == 4')).toHaveLength(1);
      expect(await ask('cluster_code:pgquorum_problems:min')).not.toEqual([]);
      expect(await ask('ALERTS')).toEqual([]);
      expect([await shown('Cluster'), await shown('Nodes down')]).toEqual(['0', '0']);
      return true;
    };
    await eventually('all are scraped, and no alert is even pending', isQuiet, forScrapes);
  });

  test('has every metric that a rule names', async () => {
    // A counter that was never incremented has no series. So check the metadata, in which its process declares it.
    const declared = await prometheus.get<object>('metadata');
    const named = rules.groups.flatMap((group) =>
      group.rules.flatMap(({ expr }) => expr.match(/(?<![:\w])pgquorum_\w+/g) ?? []),
    );
    expect(named.filter((name) => !(name.replace(/_count$/, '') in declared))).toEqual([]);
  });

  test('shows a server that has stopped, and raises its alert', async () => {
    await servers.nodes[2]!.stop('immediate');
    const isShown = async () => {
      expect([await shown('Cluster'), await shown('Nodes down'), await shown('Problems')]).toEqual([
        '1',
        '1',
        '1',
      ]);
      // The alert on retained WAL matters most while the target node is down, so its metric must exist then.
      const unread = `select slot_name from pg_replication_slots where not active and restart_lsn is not null`;
      const slots = await query<{ slot_name: string }>({ url: servers.nodes[0]!.superUrl }, unread);
      expect(slots).not.toEqual([]);
      for (const { slot_name: slot } of slots)
        expect(await ask(`pgquorum_wal_kept_bytes{node="n1", slot="${slot}"} > 0`)).toHaveLength(1);
      return true;
    };
    await eventually('the dashboard shows it', isShown, forScrapes);
    await prometheus.fires('NodeFailed', { cluster: 'example', node: 'n3', severity: 'warning' });
    const { groups } = await prometheus.get<{ groups: { rules: { health: string }[] }[] }>('rules');
    expect(groups.flatMap((group) => group.rules).filter(({ health }) => health !== 'ok')).toEqual([]);
  });
});
