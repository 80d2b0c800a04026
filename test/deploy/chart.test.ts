/** Checks the objects that the Helm chart renders. running.test.ts starts its containers. */
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { beforeAll, describe, expect, test } from '@jest/globals';
import { parse } from 'yaml';
import { peersWith } from '#core/membership/preflight/preflight.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { needOnPage } from '../postgres/footprint-page.ts';
import {
  alertsIn,
  available,
  chartArguments,
  deployText,
  ofKind,
  outputOf,
  render,
  rules,
  selectedBy,
  type Manifest,
} from './tools.ts';

const urlSecret = { name: 'urls', key: 'url' };
/** Turns on every branch of the templates that the example leaves off. */
const everything = {
  image: { repository: 'example/pgquorum', tag: '1', pullSecrets: [{ name: 'registry' }] },
  nodes: [
    { name: 'a', zone: 'eu', weight: 2, urlSecret, caSecret: { name: 'ca', key: 'ca.crt' } },
    { name: 'b_1', urlSecret, replicator: { replicas: 1, nodeSelector: { zone: 'b' } } },
    { name: 'far', urlSecret, replicator: { replicas: 0 } },
    { name: 'tiebreak', witness: true, replicator: { replicas: 1 } },
  ],
  settings: { PGQUORUM_WAL_BUDGET_BYTES: 8_000_000_000, PGQUORUM_LOG_LEVEL: 'warn' },
  settingsSecret: 'settings',
  volumes: [{ name: 'backups', persistentVolumeClaim: { claimName: 'backups' } }],
  volumeMounts: [{ name: 'backups', mountPath: '/var/backups/pgquorum' }],
  gateway: {
    tlsSecret: 'tls',
    sql: { roles: ['app', 'jobs'], service: { annotations: { a: 'b' } } },
    zone: 'eu',
    settings: { PGQUORUM_LOG_LEVEL: 'debug' },
    service: { type: 'LoadBalancer', annotations: { a: 'b' } },
    podLabels: { a: 'b' },
    podAnnotations: { a: 'b' },
    priorityClassName: 'high',
    tolerations: [{ operator: 'Exists' }],
    affinity: { nodeAffinity: {} },
    topologySpreadConstraints: [{ maxSkew: 1, topologyKey: 'zone', whenUnsatisfiable: 'DoNotSchedule' }],
  },
  serviceAccount: { annotations: { a: 'b' } },
  monitoring: {
    labels: { release: 'prometheus' },
    podMonitors: {
      enabled: true,
      apiKeySecret: { name: 'metrics', key: 'key' },
      tlsConfig: { serverName: 'g' },
    },
    alerts: { enabled: true, repositoryUrl: 'https://example.com/pgquorum/' },
    dashboard: { enabled: true },
  },
};

const namesOf = (manifests: readonly Manifest[]): string[] =>
  manifests.map(({ metadata }) => metadata.name.replace('x-pgquorum-', '')).toSorted();

/** Checks manifests against the API schemas of a version of Kubernetes. Unknown fields are errors. */
async function validate(manifests: readonly object[], version: string): Promise<string> {
  const found = await pythonWith('kubernetes', ['kubernetes-validate==1.37.0']);
  if (found.kind === 'unavailable') throw new Error(found.reason);
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-chart-'));
  try {
    const file = join(folder, 'all.yaml');
    writeFileSync(file, manifests.map((manifest) => JSON.stringify(manifest)).join('\n---\n'));
    return await outputOf(join(dirname(found.python), 'kubernetes-validate'), [
      '--strict',
      '-k',
      version,
      file,
    ]);
  } finally {
    rmSync(folder, { recursive: true });
  }
}

test('the chart has the version of the package', () => {
  const { version } = JSON.parse(readFileSync(join(projectRoot, 'package.json'), 'utf8')) as {
    version: string;
  };
  expect(parse(deployText('helm/Chart.yaml'))).toMatchObject({ version, appVersion: version });
});

(available('helm') ? describe : describe.skip)('the chart', () => {
  let example: Manifest[];
  let full: Manifest[];
  beforeAll(async () => {
    example = await render({});
    full = await render(everything);
  });
  const podOf = (name: string) =>
    ofKind(full, 'Deployment').find(({ metadata }) => metadata.name === `x-pgquorum-${name}`)!.spec.template
      .spec;

  test('has a Service for the SQL port if roles may use it', () => {
    expect(namesOf(ofKind(example, 'Service'))).not.toContain('sql');
    expect(ofKind(full, 'Service').at(-1)).toMatchObject({
      metadata: { name: 'x-pgquorum-sql' },
      spec: { ports: [{ port: 6432, targetPort: 'sql' }] },
    });
    expect(podOf('gateway').containers[0]).toMatchObject({
      env: expect.arrayContaining([{ name: 'PGQUORUM_SQL_ROLES', value: 'app,jobs' }]),
      ports: expect.arrayContaining([{ name: 'sql', containerPort: 6432 }]),
    });
  });

  test('passes helm lint', async () => {
    const input = JSON.stringify(everything);
    expect(await outputOf('helm', ['lint', '--strict', ...chartArguments], { input })).toContain(
      '0 chart(s) failed',
    );
  });

  test.each(['1.27', '1.37'])('fits the schemas of Kubernetes %s', async (version) => {
    // The schemas of the Prometheus Operator are not part of Kubernetes.
    const builtIn = [...example, ...full].filter(({ apiVersion }) => !apiVersion.startsWith('monitoring.'));
    expect((await validate(builtIn, version)).match(/^INFO .* passed/gm)).toHaveLength(builtIn.length);
  });

  test('would not fit them with a misspelled field', async () => {
    const misspelled = JSON.stringify(ofKind(example, 'Deployment')[0]).replace(
      'livenessProbe',
      'livenesProbe',
    );
    await expect(validate([JSON.parse(misspelled) as object], '1.37')).rejects.toThrow('livenesProbe');
  });

  test.each([3, 'all'] as const)('says what each of 12 nodes needs with the factor %s', async (factor) => {
    const nodes = Array.from({ length: 12 }, (_, at) => ({
      name: `n${at}`,
      urlSecret: { name: 's', key: 'k' },
    }));
    const settings = factor === 'all' ? {} : { PGQUORUM_REPLICATION_FACTOR: factor };
    const input = JSON.stringify({ image: { repository: 'example/pgquorum' }, nodes, settings });
    const notes = await outputOf('helm', ['install', 'x', '--dry-run=client', ...chartArguments], { input });
    const need = (words: string) => needOnPage(words, peersWith(12, factor) + 1);
    expect([...notes.matchAll(/^ {2}max_\w+ +(\d+)$/gm)].map(([, figure]) => Number(figure))).toEqual([
      need('replication slots'),
      need('replication origins'),
      need('connections of all') + 2 * need('connections of each'),
    ]);
  });

  test('has replicators for each node, and a budget for each pair', () => {
    const names = ['gateway', 'replicator-n1', 'replicator-n2', 'replicator-n3'];
    expect(namesOf(ofKind(example, 'Deployment'))).toEqual(names);
    expect(ofKind(example, 'Deployment').map(({ spec }) => spec.replicas)).toEqual([2, 2, 2, 2]);
    const budgets = ofKind(example, 'PodDisruptionBudget');
    expect(budgets.map((budget) => namesOf(selectedBy(example, budget)))).toEqual(
      names.map((name) => [name]),
    );
  });

  test('gives replicators without a standby one budget together, and no pod two', () => {
    expect(ofKind(full, 'PodDisruptionBudget').map((budget) => namesOf(selectedBy(full, budget)))).toEqual([
      ['gateway'],
      ['replicator-a'],
      [expect.stringMatching(/^replicator-b-1-\w{6}$/), 'replicator-tiebreak'],
    ]);
  });

  test('sends requests only to gateways, and scrapes every pod that stays', () => {
    expect(namesOf(selectedBy(full, ofKind(full, 'Service')[0]!))).toEqual(['gateway']);
    const scraped = ofKind(full, 'PodMonitor').flatMap((monitor) => selectedBy(full, monitor));
    expect(namesOf(scraped)).toEqual(namesOf(ofKind(full, 'Deployment')));
  });

  test('mounts each volume of a pod', () => {
    for (const { spec } of [...ofKind(full, 'Deployment'), ...ofKind(full, 'Job')]) {
      const { containers, volumes } = spec.template.spec;
      expect(containers[0]!.volumeMounts.map(({ name }) => name)).toEqual(volumes.map(({ name }) => name));
    }
  });

  test('gives the keys only to gateways, and probes them with TLS if they have it', () => {
    const gateway = podOf('gateway').containers[0]!;
    const replicator = podOf('replicator-a').containers[0]!;
    const secretsIn = (pod: string) =>
      podOf(pod).volumes.flatMap(
        ({ projected }) => projected?.sources.map(({ secret }) => secret.name) ?? [],
      );
    expect(secretsIn('gateway')).toEqual(['settings', 'pgquorum-access', 'urls', 'urls', 'urls']);
    expect(secretsIn('replicator-a')).toEqual(['settings', 'urls', 'urls', 'urls']);
    expect(replicator.envFrom).toEqual([{ secretRef: { name: 'settings' } }]);
    expect([gateway, replicator].map((container) => container.readinessProbe.httpGet.scheme)).toEqual([
      'HTTPS',
      'HTTP',
    ]);
  });

  test('writes large numbers in full, prefers the settings of a component, and lists no witness', () => {
    const { env } = podOf('gateway').containers[0]!;
    const values = (wanted: string) => env.filter(({ name }) => name === wanted).map(({ value }) => value!);
    expect(values('PGQUORUM_WAL_BUDGET_BYTES')).toEqual(['8000000000']);
    expect(values('PGQUORUM_LOG_LEVEL')).toEqual(['debug']);
    expect(JSON.parse(values('PGQUORUM_NODES')[0]!)).toEqual([
      { name: 'a', zone: 'eu', weight: 2, url: '$(NODE_URL_0)' },
      { name: 'b_1', url: '$(NODE_URL_1)' },
      { name: 'far', url: '$(NODE_URL_2)' },
    ]);
  });

  test('has the alerts with whole links, and the dashboard', () => {
    expect(alertsIn(ofKind(full, 'PrometheusRule')[0]!.spec)).toEqual(
      alertsIn(rules).map(({ annotations, ...rest }) => ({
        ...rest,
        annotations: {
          ...annotations,
          runbook_url: `https://example.com/pgquorum/${annotations.runbook_url}`,
        },
      })),
    );
    expect(ofKind(full, 'ConfigMap')[0]!.data['pgquorum.json']).toBe(
      deployText('helm/monitoring/dashboard.json'),
    );
  });

  test('keeps long names valid and distinct', async () => {
    const nodes = ['1', '2'].map((end) => ({ name: 'n'.repeat(31) + end, urlSecret }));
    const manifests = await render({ nodes }, `--name-template=${'r'.repeat(53)}`);
    const names = manifests.map(({ metadata }) => metadata.name);
    expect(names.filter((name) => !/^[a-z][a-z0-9-]{0,61}[a-z0-9]$/.test(name))).toEqual([]);
    expect(new Set(namesOf(ofKind(manifests, 'Deployment'))).size).toBe(3);
  });

  test.each([
    ['no image', { image: { repository: '' } }, 'repository'],
    ['a tag in the repository', { image: { repository: 'registry:5000/pgquorum:0.1.0' } }, 'image.tag'],
    ['one port for HTTP and gRPC', { gateway: { httpPort: 8080, grpcPort: 8080 } }, 'must differ'],
    ['the SQL port without TLS', { gateway: { sql: { roles: ['app'] } } }, 'needs gateway.tlsSecret'],
    ['no keys', { gateway: { accessSecret: '' } }, 'accessSecret'],
    ['a node without a URL', { nodes: [{ name: 'a' }] }, 'urlSecret'],
    ['a node twice', { nodes: [1, 2].map(() => ({ name: 'a', urlSecret })) }, 'a is listed twice'],
    ['a secret among the settings', { settings: { PGQUORUM_JWT_SECRET: 'x' } }, 'PGQUORUM_JWT_SECRET'],
    ['a misspelled value', { gateway: { replica: 3 } }, 'replica'],
    [
      'scraping without a key',
      { monitoring: { podMonitors: { enabled: true } } },
      'apiKeySecret is required',
    ],
  ])('refuses %s', async (_, values, named) => {
    await expect(render(values)).rejects.toThrow(named);
  });
});
