/**
 * Follows docs/operating/deploying.md on local servers that imitate the rights of each provider, and compares the
 * page's tables with what happens. No real provider is used.
 */
import { expect, test } from '@jest/globals';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { inspectNodes } from '#core/membership/preflight/preflight.pg.ts';
import { preflightReport } from '#core/membership/preflight/preflight.ts';
import { settingsScript } from '#core/membership/preflight/settings-script.ts';
import { psqlText, setupOf } from '#core/membership/preflight/setup-script.ts';
import { whyNoSchemaChanges } from '#core/ddl/changes/place.pg.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { withClient, withDatabase } from '#local-cluster/database.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { ManagedServer, providerNames, type ProviderName } from './managed/providers.ts';
import { manual } from '../documents/manual.ts';

const page = manual('docs/operating/deploying.md#managed-postgres');

function claimsOf(provider: ProviderName) {
  const [setup, works] = page
    .split('\n')
    .filter((line) => line.startsWith(`| ${provider} |`))
    .map((line) => line.split('|').map((cell) => cell.trim()));
  const [, , replicaRole, schemaChanges, origins] = works!;
  return {
    switchOn: setup![2]!,
    replicaRole: replicaRole!,
    schemaChanges: schemaChanges!,
    origins: origins!,
  };
}

const needs = {
  cluster: 'shop',
  log: 'wal',
  clockDriftMaxMs: 10_000,
  connectionsPerNode: 16,
  openTransactionsMax: 24,
} as const;

/** Returns the output of `pgquorum init` and `pgquorum doctor`. */
async function check({ node }: ManagedServer) {
  const inspections = await inspectNodes({ nodes: [node], ...needs });
  const { ok, findings } = preflightReport(inspections, needs);
  const { script, isRefused } = setupOf(node, inspections[0]!, findings);
  const settings = isRefused ? settingsScript('shop', 2, needs) : '';
  return { ok, findings, script: script.length === 0 ? null : `${psqlText(script)}\n${settings}` };
}

async function prepare(managed: ManagedServer): Promise<void> {
  const first = await check(managed);
  expect(first.ok).toBe(false);
  await managed.asAdministrator(first.script!);
  const { findings, script } = await check(managed);
  const errors = findings.filter(({ severity }) => severity === 'error');
  if (managed.rights.group !== null) {
    expect(JSON.stringify(findings)).not.toMatch(/alter system|"as":"superuser"/);
    // The second script tries again to grant the rights that the provider refuses, and must not fail on them.
    await managed.asAdministrator(script!);
  }
  const { switchOn } = claimsOf(managed.provider);
  if (switchOn.startsWith('nothing')) expect(errors).toEqual([]);
  else {
    const words = /`([\w.]+)/.exec(switchOn)?.[1] ?? switchOn;
    const said = expect.stringContaining(words);
    expect(errors.map((finding) => `${finding.seen} ${finding.why}`)).toEqual([said]);
    await expect(initCluster({ nodes: [managed.node], ...needs })).rejects.toMatchObject({ detail: said });
    await managed.switchOnLogicalReplication();
  }
  expect(await check(managed)).toMatchObject({ ok: true });
}

/**
 * The setup script must let pgquorum use a table of the administrator. The administrator has created pgquorum's role,
 * so granting the administrator's role to pgquorum would make the membership circular.
 */
async function handsOverTable(managed: ManagedServer): Promise<void> {
  await managed.asAdministrator(
    '\\connect shop\ncreate table papers (id int primary key, embedding vector(3))',
  );
  const { script } = await check(managed);
  if (script !== null) await managed.asAdministrator(script);
  await query(managed.node, 'drop table papers');
}

/** Compares the role's rights with the page. `granted` lists the cell texts that mean "has the right" at this step. */
async function expectRights(managed: ManagedServer, granted: readonly string[]): Promise<void> {
  const { provider } = managed;
  const lacking = (await check(managed)).findings.map((finding) => finding.check);
  const { replicaRole, origins } = claimsOf(provider);
  expect({
    provider,
    replicaRole: !lacking.includes('session_replication_role'),
    origins: !lacking.includes('replication_origins'),
  }).toEqual({ provider, replicaRole: granted.includes(replicaRole), origins: granted.includes(origins) });
}

function clusterOf(all: readonly ManagedServer[]): Promise<Cluster> {
  const nodes = all.map(({ node, server }) => ({
    ...node,
    major: server.major,
    superUrl: withDatabase(server.superUrl, 'shop'),
  }));
  return startCluster({ nodes });
}

async function expectRows(all: readonly ManagedServer[], table: string): Promise<void> {
  const wanted = all.map(({ node }) => ({ id: node.name })).toSorted((a, b) => a.id.localeCompare(b.id));
  for (const { node } of all)
    await eventually(`${node.name} has all rows of ${table}`, async () => {
      expect(await query(node, `select id from ${table} order by id`)).toEqual(wanted);
      return true;
    });
}

async function replicatesVectors(cluster: Cluster, all: readonly ManagedServer[]): Promise<void> {
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3 });
  for (const [at, { node }] of all.entries())
    await eventually(`${node.name} takes a write`, () =>
      query(node, `insert into docs (id, embedding) values ($1, '[${at},1,1]')`, [node.name]),
    );
  await expectRows(all, 'docs');
  const search = { embedding: [1, 1, 1], k: 1 };
  expect(await cluster.call('POST', '/v1/collections/docs/search', search)).toMatchObject({
    matches: [{ id: all[1]!.node.name }],
  });
}

const installTriggers = (managed: ManagedServer): Promise<void> =>
  managed.asAdministrator(
    `\\connect shop\n${schemaChangeScript({ ownRole: managed.role, migrationRole: 'app' })}`,
  );

const createApplication = (managed: ManagedServer): Promise<void> =>
  managed.asAdministrator(`\\connect shop
    create role app login password 'secret'; grant usage, create on schema public to app;
    create schema sale; grant all on schema sale to app, ${managed.role}`);

async function becomeMember(managed: ManagedServer): Promise<void> {
  const { group, oneRole } = managed.rights;
  if (group !== null && !oneRole) await managed.asAdministrator(`grant ${group} to ${managed.role}`);
  await expectRights(managed, ['yes', 'as a member']);
}

const switchOn = (cluster: Cluster) =>
  cluster.gateway.send('POST', '/v1/schema-changes', { body: { schemas: ['sale'] } });
const lacksRight = {
  body: { code: 'schema_change_refused', detail: expect.stringContaining('session_replication_role') },
};

async function replicatesSchema(cluster: Cluster, all: readonly ManagedServer[]): Promise<void> {
  for (const managed of all) await installTriggers(managed);
  expect(await switchOn(cluster)).toMatchObject(lacksRight);
  await cluster.replicator.stop();
  for (const managed of all) await becomeMember(managed);
  await installTriggers(all[0]!); // a second installation must work too
  await cluster.replicator.start();
  expect(await switchOn(cluster)).toMatchObject({ status: 200 });
  const asApp = (managed: ManagedServer, sql: string) => query({ url: managed.urlOf('app') }, sql);
  await asApp(all[0]!, 'create table sale.item (id text primary key); alter table sale.item add note text');
  for (const managed of all)
    await eventually(`${managed.provider} has the column`, () =>
      asApp(managed, `insert into sale.item (id, note) values ('${managed.node.name}', '')`),
    );
  await expectRows(all, 'sale.item');
  await asApp(all[1]!, 'create table sale.other ()');
  await expect(asApp(all[0]!, 'create table pgquorum_ddl.other ()')).rejects.toThrow('permission denied');
}

async function refusesSchema(cluster: Cluster, all: readonly ManagedServer[]): Promise<void> {
  for (const managed of all) {
    await becomeMember(managed);
    const hasTriggers = managed.rights.may!.includes('event triggers');
    if (hasTriggers) await installTriggers(managed);
    else await expect(installTriggers(managed)).rejects.toThrow(/denied to create event trigger/);
    const { url, name } = managed.node;
    expect((await withClient(url, (client) => whyNoSchemaChanges(client, name)))?.detail).toMatch(
      hasTriggers ? /session_replication_role/ : /lacks the event triggers/,
    );
  }
  expect(await switchOn(cluster)).toMatchObject({ body: { code: 'schema_change_refused' } });
}

const clusters: ProviderName[][] = [
  ['Supabase', 'RDS'],
  ['Aurora', 'Crunchy Bridge'],
  ['Cloud SQL', 'AlloyDB'],
  ['Azure', 'Neon'],
];

test('the page, the simulation and the clusters below have the same providers', () => {
  const rows = [...page.matchAll(/^\| ([A-Z][^|]*) \|/gm)].map(([, name]) => name);
  expect(rows).toEqual([...providerNames, ...providerNames]);
  expect(clusters.flat().toSorted()).toEqual(providerNames.toSorted());
});

test.each(clusters.map((names) => [names.join(', '), names] as const))(
  'a cluster with the rights of %s does what the page says',
  async (_, names) => {
    await using stack = new AsyncDisposableStack();
    const all: ManagedServer[] = [];
    for (const name of names) all.push(stack.use(await ManagedServer.start(name)));
    for (const managed of all) {
      await prepare(managed);
      await handsOverTable(managed);
      await expectRights(managed, ['yes']);
      await createApplication(managed);
    }
    await using cluster = await clusterOf(all);
    await replicatesVectors(cluster, all);
    const claims = names.map((name) => ['yes', 'as a member'].includes(claimsOf(name).schemaChanges));
    expect(new Set(claims).size).toBe(1);
    await (claims[0] ? replicatesSchema : refusesSchema)(cluster, all);
  },
);
