/**
 * Finds and initializes a cluster through a real DNS server. The tests follow one cluster, and depend on their order.
 */
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { listedNodes } from '#core/membership/discovery/discover.pg.ts';
import { openCluster } from '#core/membership/startup/open-cluster.pg.ts';
import { loadSettings } from '#testing/settings.ts';
import { type DnsServer, startDnsServer, useAsSystemDns, type TestRecord } from '#testing/dns-server.ts';
import { Guard } from '#local-cluster/guard.ts';
import { query } from '#testing/query.pg.ts';
import { type Servers, startServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { LeaseStore } from '../../apps/library/src/lease-store.ts';
import { Replicator } from '../../apps/library/src/replicator.ts';
import { AppProcess } from '../harness/processes.ts';

const password = 'one:for@all';
const login = `pgquorum:${encodeURIComponent(password)}`;
const srv = `postgres+srv://${login}@_pg._tcp.test/pgquorum`;
const hosts = ['berlin', 'tokyo', 'lima'];
let servers: Servers;
let dns: DnsServer;
let systemDns: Disposable;

beforeAll(async () => {
  [servers, dns] = await Promise.all([startServers({ count: 3 }), startDnsServer()]);
  systemDns = useAsSystemDns(dns.address);
  for (const { superUrl } of servers.nodes)
    await query({ url: superUrl }, `alter role pgquorum password '${password}'`);
});

afterAll(async () => {
  systemDns[Symbol.dispose]();
  dns[Symbol.dispose]();
  await servers[Symbol.asyncDispose]();
});

/** The cluster stores the names of the hosts, so they resolve also while no SRV record names them. */
const hostRecords = hosts.map((host): TestRecord => ({
  name: `${host}.test`,
  type: 'A',
  address: '127.0.0.1',
}));

function announce(...places: number[]): void {
  const services = places.map((at): TestRecord => ({
    name: '_pg._tcp.test',
    type: 'SRV',
    target: `${hosts[at]}.test`,
    port: servers.nodes[at]!.port,
  }));
  dns.records = [...services, ...hostRecords];
}

const sql = <T extends object>(at: number, text: string): Promise<T[]> =>
  query<T>({ url: servers.nodes[at]!.superUrl }, text);
const environment = (more: Record<string, string> = {}): Record<string, string> => ({
  PGQUORUM_DISCOVERY: srv,
  ...more,
});

/** Discovers the nodes and opens the cluster, as the programs do at their start. */
async function open(more: Record<string, string> = {}) {
  const said: string[] = [];
  const settings = loadSettings(environment(more));
  const listed = await listedNodes(settings, (line) => said.push(line));
  const { nodes, unreachable, waiting } = await openCluster({ ...settings, nodes: listed, log: 'wal' });
  const namesOf = (nodeList: readonly { name: string }[]): string[] =>
    nodeList.map(({ name }) => name).toSorted();
  return {
    listed: namesOf(listed),
    nodes: namesOf(nodes),
    missing: namesOf([...unreachable, ...waiting]),
    said,
  };
}

const refusal = (code: string, text: string) => ({ code, detail: expect.stringContaining(text) });

test('no records, no answer and a wrong password each have their own message', async () => {
  await expect(open()).rejects.toMatchObject(refusal('discovery_failed', 'no SRV records for _pg._tcp.test'));
  await expect(open({ PGQUORUM_DISCOVERY: 'postgres+dns://u@all.test/d' })).rejects.toMatchObject(
    refusal('discovery_failed', 'no A or AAAA records for all.test'),
  );
  dns.records = null;
  await expect(open()).rejects.toMatchObject(refusal('discovery_failed', 'no answer for _pg._tcp.test'));
  announce(0);
  await expect(open({ PGQUORUM_DISCOVERY: srv.replace('one', 'two') })).rejects.toMatchObject(
    refusal('discovery_failed', `berlin.test port ${servers.nodes[0]!.port}: password authentication failed`),
  );
});

test('an incomplete answer initializes nothing', async () => {
  announce(0);
  await expect(open()).rejects.toMatchObject(
    refusal('discovery_failed', 'set PGQUORUM_DISCOVERY_INITIAL_NODES'),
  );
  await expect(open({ PGQUORUM_DISCOVERY_INITIAL_NODES: '2' })).rejects.toMatchObject(
    refusal('discovery_failed', 'DNS names 1 databases'),
  );
  expect(await sql(0, 'select from pgquorum.node')).toEqual([]);
});

test('programs that start together initialize one cluster from SRV records, and replicate in it', async () => {
  announce(1, 0);
  const config = { discovery: { url: srv, initialNodes: 2 } };
  const programs = ['berlin', 'tokyo'].map((name) => new Replicator({ ...config, serves: [name] }));
  try {
    await Promise.all(programs.map((program) => program.start()));
    await programs[0]!.createCollection('docs', { dimension: 1 });
    await sql(0, `insert into docs (id) values ('a')`);
    await eventually('tokyo has the row', async () => (await sql(1, 'select from docs')).length === 1);
    await using store = await LeaseStore.discover(config);
    // This refusal shows that the store has reached the cluster: it knows that there are two nodes.
    await expect(store.tryAcquire('a')).rejects.toMatchObject(refusal('lease_unsupported', 'two nodes'));
  } finally {
    await Promise.all(programs.map((program) => program.stop()));
  }
  expect(await sql(1, 'select name, number from pgquorum.topology_node order by number')).toEqual([
    { name: 'berlin', number: 1 },
    { name: 'tokyo', number: 2 },
  ]);
});

test('A and AAAA records of one node are enough: it says its name, and its password opens the others', async () => {
  dns.records = [
    ...hostRecords,
    { name: 'all.test', type: 'A', address: '127.0.0.1' },
    { name: 'all.test', type: 'AAAA', address: '0:0:0:0:0:ffff:7f00:1' },
  ];
  const url = `postgres+dns://${login}@all.test:${servers.nodes[1]!.port}/pgquorum`;
  expect(await open({ PGQUORUM_DISCOVERY: url })).toMatchObject({
    listed: ['tokyo'],
    nodes: ['berlin', 'tokyo'],
    missing: [],
  });
});

test('a database that appears in DNS later does not join, whatever number of initial nodes is set', async () => {
  announce(0, 1, 2);
  expect(await open({ PGQUORUM_DISCOVERY_INITIAL_NODES: '3' })).toMatchObject({
    nodes: ['berlin', 'tokyo'],
    missing: [],
    said: [expect.stringMatching(/lima\.test port \d+, which is left out/)],
  });
  expect(await sql(2, 'select from pgquorum.node')).toEqual([]);
});

test('npm start finds the cluster in DNS, and so do its gateway and its replicators', async () => {
  announce(0);
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-discovery-'));
  const dataDir = join(folder, 'data');
  const logFile = join(folder, 'said');
  const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' };
  const helper = new URL('../../dist/libs/testing/dns-server.js', import.meta.url);
  const preload = `import { useAsSystemDns } from "${helper.href}"; useAsSystemDns("${dns.address}")`;
  const NODE_OPTIONS = `--import=data:text/javascript,${encodeURIComponent(preload)}`;
  const up = new AppProcess(
    'cli',
    environment({ ...ports, NODE_OPTIONS, PGQUORUM_DATA_DIR: dataDir }),
    logFile,
  );
  const guard = new Guard();
  up.start();
  guard.add(up.pid!, dataDir);
  try {
    await eventually('it is ready', () => readFileSync(logFile, 'utf8').includes('pgquorum ready'));
    await sql(1, `insert into docs (id) values ('b')`);
    await eventually('berlin has the row', async () => (await sql(0, 'select from docs')).length === 2);
  } finally {
    await up.kill('SIGTERM');
    guard.remove(up.pid!);
    rmSync(folder, { recursive: true, force: true });
  }
});

test('a process starts while a node that DNS names is down', async () => {
  announce(0, 1);
  await servers.nodes[0]!.stop();
  expect(await open()).toMatchObject({ listed: ['tokyo'], nodes: ['berlin', 'tokyo'], missing: ['berlin'] });
});

test('databases of two clusters are refused, also if the clusters have the same id', async () => {
  announce(2);
  expect(await open({ PGQUORUM_DISCOVERY_INITIAL_NODES: '1' })).toMatchObject({ nodes: ['lima'] });
  announce(1, 2);
  await expect(open()).rejects.toMatchObject(refusal('node_misfit', 'two clusters with the id default'));
  await expect(open({ PGQUORUM_CLUSTER: 'shop' })).rejects.toMatchObject(
    refusal('node_misfit', 'belongs to cluster default, but PGQUORUM_CLUSTER is shop'),
  );
});
