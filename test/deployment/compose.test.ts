/** Checks docker-compose.yml, as Docker Compose reads it, and the Dockerfile. This needs no Docker daemon. */
import { existsSync, readFileSync, readdirSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { beforeAll, describe, expect, test } from '@jest/globals';
import { parse } from 'yaml';
import { originTrials } from '#core/postgres/rights.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { loadSettings } from '#testing/settings.ts';
import { transactionsAtOnce } from '#core/postgres/connection-shares.ts';
import { embeddedServerSettings } from '#local-cluster/server-settings.ts';
import { officialImages } from '#testing/docker-images.ts';
import { compose, composeProblem, type Variables } from '../containers/compose-program.ts';

interface Service {
  readonly image: string;
  readonly build?: { readonly args: Variables };
  readonly pull_policy?: string;
  readonly profiles?: readonly string[];
  readonly command: readonly string[] | null;
  readonly environment: Variables;
  readonly ports?: readonly { readonly host_ip: string; readonly published: string }[];
  readonly volumes: readonly { readonly type: string; readonly source: string; readonly target: string }[];
}

async function readServices(variables: Variables): Promise<Record<string, Service>> {
  const text = await compose(['--profile', 'monitoring', 'config', '--format', 'json'], variables);
  return (JSON.parse(text) as { services: Record<string, Service> }).services;
}

const textOf = (path: string): string => readFileSync(join(projectRoot, path), 'utf8');
const nodes = ['n1', 'n2', 'n3', 'n4'];

if (composeProblem !== undefined) process.stderr.write(`skipped: docker-compose.yml (${composeProblem})\n`);

(composeProblem === undefined ? describe : describe.skip)('docker-compose.yml', () => {
  let services: Record<string, Service>;
  beforeAll(async () => {
    services = await readServices({});
  });

  const settingsOf = (name: string) => loadSettings(services[name]!.environment);
  const namesWith = (has: (service: Service) => boolean): string[] =>
    Object.keys(services).filter((name) => has(services[name]!));
  /** The file or the volume that a service has at a path. */
  const sourceOf = (name: string, target: string): string | undefined =>
    services[name]!.volumes.find((volume) => volume.target === target)?.source;

  test('takes the official images, and others where variables name them', async () => {
    const images = ({ n1, kafka, secrets }: typeof services) => ({
      postgres: n1?.image,
      kafka: kafka?.image,
      node: secrets?.build?.args['NODE_IMAGE'],
    });
    expect(images(services)).toEqual(officialImages);
    expect(images(await readServices({ POSTGRES_IMAGE: 'a', KAFKA_IMAGE: 'b', NODE_IMAGE: 'c' }))).toEqual({
      postgres: 'a',
      kafka: 'b',
      node: 'c',
    });
  });

  test('builds its own image once, and no other service asks a registry for it', () => {
    const { image } = services['gateway']!;
    expect(namesWith(({ build }) => build !== undefined)).toEqual(['secrets']);
    expect(namesWith((own) => own.image === image && own.pull_policy !== 'never')).toEqual(['secrets']);
  });

  test('keeps the data of the nodes in their volumes, whatever image they have', () => {
    for (const name of nodes) {
      expect(services[name]!.environment['PGDATA']).toMatch(/^\/var\/lib\/postgresql\/\w/);
      expect(sourceOf(name, '/var/lib/postgresql')).toBe(name);
    }
  });

  test('gives each node one replicator in its zone', () => {
    for (const { name, zone } of settingsOf('gateway').nodes!)
      expect(settingsOf(`replicator-${name}`)).toMatchObject({ replicatorNodes: [name], zone });
  });

  test('shards new collections, unless the replication factor is empty', async () => {
    expect(settingsOf('gateway')).toMatchObject({ replicationFactor: 3, zone: undefined });
    const { gateway } = await readServices({ PGQUORUM_REPLICATION_FACTOR: '' });
    expect(loadSettings(gateway!.environment).replicationFactor).toBeUndefined();
  });

  test('publishes ports only on loopback, and has no default for a key or password', () => {
    const ports = Object.values(services).flatMap((service) => service.ports ?? []);
    expect(ports.map((port) => `${port.host_ip}:${port.published}`).toSorted()).toEqual(
      ['3000', '50051', '6432', '8080', '9090', '9092'].map((port) => `127.0.0.1:${port}`),
    );
    const variables = Object.values(services).flatMap(({ environment }) => Object.entries(environment ?? {}));
    expect(variables.filter(([name, value]) => /(PASSWORD|KEYS?)$/.test(name) && value !== '')).toEqual([]);
  });

  test('mounts only files that exist', () => {
    const mounts = Object.values(services).flatMap(({ volumes }) => volumes);
    expect(mounts.filter(({ type, source }) => type === 'bind' && !existsSync(source))).toEqual([]);
  });

  test('gives the alerts and the dashboard of the chart to Prometheus and Grafana, in a profile', () => {
    expect(namesWith(({ profiles }) => profiles?.[0] === 'monitoring')).toEqual(['grafana', 'prometheus']);
    const ofChart = (file: string): string => join(projectRoot, 'deploy/helm/monitoring', file);
    const { rule_files: rules } = parse(textOf('docker/prometheus.yml')) as { rule_files: [string] };
    expect(sourceOf('prometheus', `/etc/prometheus/${rules[0]}`)).toBe(ofChart('alerts.yaml'));
    const home = services['grafana']!.environment['GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH']!;
    expect(sourceOf('grafana', home)).toBe(ofChart('dashboard.json'));
    expect(parse(textOf('docker/grafana/dashboards/pgquorum.yml'))).toMatchObject({
      providers: [{ options: { path: dirname(home) } }],
    });
  });

  test('lets the role use replication origins', () => {
    for (const signature of Object.keys(originTrials))
      expect(textOf('docker/bootstrap.sql')).toContain(signature);
  });

  test('starts nodes with the replication settings of the embedded ones', () => {
    const wanted = [
      'wal_level',
      'max_wal_senders',
      'max_replication_slots',
      'max_prepared_transactions',
      'track_commit_timestamp',
      'max_slot_wal_keep_size',
    ];
    for (const node of nodes)
      expect(services[node]!.command).toEqual(
        expect.arrayContaining(wanted.map((name) => `${name}=${embeddedServerSettings[name]}`)),
      );
  });

  test('has room for all transactions that its gateway may prepare at once, like the embedded cluster', () => {
    for (const settings of [settingsOf('gateway'), loadSettings({})])
      expect(Number(embeddedServerSettings['max_prepared_transactions'])).toBeGreaterThanOrEqual(
        transactionsAtOnce(settings),
      );
  });
});

describe('the Dockerfile', () => {
  const lines = readFileSync(join(projectRoot, 'Dockerfile'), 'utf8').split('\n');
  const words = (instruction: string) =>
    lines.filter((line) => line.startsWith(`${instruction} `)).map((line) => line.split(' ').slice(1));

  test('names no base image except through an argument', () => {
    const stages = words('FROM').map(([, , name]) => name);
    const bases = words('FROM').map(([base]) => base);
    expect(bases.filter((base) => !/^\$\{\w+_IMAGE}$/.test(base!) && !stages.includes(base))).toEqual([]);
    expect(words('ARG')).toEqual([
      [`NODE_IMAGE=${officialImages.node}`],
      [`POSTGRES_IMAGE=${officialImages.postgres}`],
    ]);
  });

  test('ends as a plain user that is told to stop by SIGTERM', () => {
    const last = lines.slice(lines.findLastIndex((line) => line.startsWith('FROM ')));
    expect(last).toEqual(expect.arrayContaining(['USER node', 'STOPSIGNAL SIGTERM']));
  });

  test('copies what is there and what the daemon is sent', () => {
    const sources = words('COPY')
      .filter(([first]) => !first?.startsWith('--'))
      .flatMap((args) => args.slice(0, -1));
    expect(sources.filter((path) => !existsSync(join(projectRoot, path)))).toEqual([]);
    const sent = readFileSync(join(projectRoot, '.dockerignore'), 'utf8')
      .split('\n')
      .filter((line) => line.startsWith('!'))
      .map((line) => line.slice(1));
    expect(sources.filter((path) => !sent.includes(path.split('/')[0] ?? ''))).toEqual([]);
  });

  test('takes along every file beside the code that is read at run time', () => {
    const copied = words('COPY').map((args) => args.at(-1)?.replace(/\/$/, ''));
    expect(copied).toEqual(
      expect.arrayContaining(['migrations', 'libs/core/proto', 'libs/core/src/ddl/changes/script']),
    );
    const assets = readdirSync(join(projectRoot, 'apps'), { recursive: true, withFileTypes: true }).filter(
      // The files of the console are built into dist.
      (entry) => entry.isFile() && !entry.name.endsWith('.ts') && !entry.parentPath.includes('apps/console'),
    );
    const folders = new Set(assets.map((entry) => entry.parentPath.slice(projectRoot.length + 1)));
    expect(
      [...folders].filter(
        (folder) => !copied.some((path) => folder === path || folder.startsWith(`${path}/`)),
      ),
    ).toEqual([]);
  });
});
