import { expect, test } from '@jest/globals';
import type { Inspection, ServerFacts } from './facts.ts';
import { compareVersions, preflightReport } from './preflight.ts';
import { psqlText, setupOf } from './setup-script.ts';

type Reached = Extract<Inspection, { reached: true }>;

const facts: ServerFacts = {
  version: 180004,
  settings: {
    wal_level: { value: 'logical', source: 'default' },
    max_replication_slots: { value: '10', source: 'default' },
    max_wal_senders: { value: '10', source: 'default' },
    max_connections: { value: '200', source: 'default' },
    max_slot_wal_keep_size: { value: '1024', source: 'default' },
  },
  inRecovery: false,
  encoding: 'UTF8',
  locale: 'en_US.UTF-8',
  systemIdentifier: '1',
  databaseOid: '1',
  database: 'db',
  databaseOwner: 'pgquorum',
  publicOwner: 'owner',
  provider: null,
  manager: null,
  managedCluster: 'main',
  vectorSchema: 'public',
  role: { name: 'pgquorum', superuser: false, connectionLimit: -1 },
  may: {
    replicate: true,
    createTemporary: true,
    createInDatabase: true,
    createInPublic: true,
    replicaRole: true,
    readSettings: true,
    originsRefused: [],
  },
  foreignObjects: [],
  foreignTables: [],
  others: { grants: [], publicMayCreate: false, lockers: [] },
  vector: { installed: '0.8.4', available: '0.8.4' },
  slots: { used: 0, ours: 0 },
  walSenders: { used: 0, ours: 0 },
  standbys: { count: 0, withSlot: 0, withFeedback: 0, synchronizing: 0, absent: [] },
  origins: { others: 0, areForeign: false },
  connections: 5,
  initialized: null,
  collections: [],
  inDoubt: [],
  disk: null,
};

const node = (
  at: number,
  changed: Partial<ServerFacts> = {},
  inspection: Partial<Reached> = {},
): Reached => ({
  name: `n${at}`,
  reached: true,
  facts: { ...facts, systemIdentifier: String(at), ...changed },
  pooler: 'none',
  lostSettings: [],
  replicationRefused: null,
  clock: null,
  ...inspection,
});

const report = (inspections: readonly Inspection[], log: 'wal' | 'kafka' = 'wal') =>
  preflightReport(inspections, {
    cluster: 'c',
    log,
    clockDriftMaxMs: 500,
    connectionsPerNode: 16,
    openTransactionsMax: 24,
  });
const said = (inspections: readonly Inspection[], log: 'wal' | 'kafka' = 'wal') =>
  report(inspections, log).findings.map(({ node: name, check, severity }) => `${severity} ${name} ${check}`);

test('on a managed server, a setting is changed at the provider, and fsync counts unless its storage does that', () => {
  const off = { value: 'off', source: 'configuration file' };
  const settings = { ...facts.settings, fsync: off, max_wal_senders: { ...off, value: '0' } };
  const rds = node(1, { provider: 'rds', settings });
  const neon = node(2, { provider: 'neon', settings });
  expect(said([rds, neon])).toEqual([
    'error n1 fsync',
    'error n1 max_wal_senders',
    'error n2 max_wal_senders',
    'advice n2 fsync',
  ]);
  expect(report([rds, neon]).findings[1]).toMatchObject({
    why: expect.stringContaining('on RDS, set max_wal_senders to 6 in the parameter group, then restart'),
    fix: null,
  });
});

test('Patroni and CloudNativePG get their own configuration, and no alter system', () => {
  const settings = {
    ...facts.settings,
    wal_level: { value: 'replica', source: 'command line' },
    max_slot_wal_keep_size: { value: '-1', source: 'default' },
    statement_timeout: { value: '1000', source: 'configuration file' },
  };
  // Both the slots and the origins ask for a higher max_replication_slots.
  const full = { version: 160004, slots: { used: 7, ours: 0 }, origins: { others: 3, areForeign: false } };
  const managed = report([
    node(1, { manager: 'patroni', settings, database: `it's`, ...full }),
    node(2, { manager: 'cloudnativepg', settings }),
    node(3, { manager: 'cloudnativepg' }),
  ]);
  expect(JSON.stringify(managed)).not.toContain('alter system');
  expect(managed.nodes.map(({ manager }) => manager!.configuration)).toEqual([
    'patronictl edit-config main --set ' +
      String.raw`'ignore_slots=[{type: logical, plugin: pgoutput, database: "it\u0027s"}]'` +
      ' --pg max_replication_slots=20 --pg max_slot_wal_keep_size=16GB --pg wal_level=logical',
    'spec:\n  postgresql:\n    parameters:\n      max_slot_wal_keep_size: "16GB"\n      wal_level: "logical"',
    null,
  ]);
  expect(report([node(1, { manager: 'patroni' })])).toMatchObject({
    nodes: [{ manager: { configuration: expect.stringMatching(/ignore_slots=.*'$/), restart: null } }],
    findings: [{ check: 'ignore_slots', severity: 'advice' }],
  });
});

test('good nodes have no findings', () => {
  expect(report([node(1), node(2), node(3)])).toMatchObject({ ok: true, findings: [] });
});

test('a clock beyond the bound is found against the median of the others', () => {
  const clock = (offsetMs: number) => ({ clock: { offsetMs, roundTripMs: 1 } });
  const inspections = [node(1, {}, clock(10)), node(2, {}, clock(0)), node(3, {}, clock(2010))];
  expect(said(inspections)).toEqual(['warning n3 clock']);
  expect(report(inspections).findings[0]!.seen).toContain('2000 ms ahead');
  expect(report(inspections).ok).toBe(true);
});

test('finds a pgvector that is too old or behind, with the statement if that helps', () => {
  const old = node(2, { vector: { installed: '0.7.4', available: '0.8.4' } });
  const stuck = node(3, { vector: { installed: '0.7.4', available: '0.7.4' } });
  const { findings } = report([
    node(1),
    old,
    stuck,
    node(4, { vector: { installed: null, available: null } }),
  ]);
  expect(findings.map(({ node: name, severity, fix }) => [name, severity, fix?.statements])).toEqual([
    ['n3', 'error', undefined],
    ['n4', 'error', undefined],
    ['n2', 'warning', ['alter extension vector update']],
  ]);
  expect(compareVersions('0.10.0', '0.9.9')).toBeGreaterThan(0);
  expect(compareVersions('1.0', '1.0.0')).toBe(0);
});

test('warns if the server has a pgvector before 0.8.4, and an HNSW index that it can damage', () => {
  const withVector = (installed: string | null, available: string, hnswIndex: string | null = 'near') => [
    node(1, { vector: { installed, available, hnswIndex } }),
  ];
  for (const version of ['0.8.0', '0.8.3'])
    expect(report(withVector(version, version))).toMatchObject({
      ok: true,
      findings: [{ check: 'pgvector_faults', severity: 'warning', why: expect.stringContaining('0.8.4') }],
    });
  expect(said(withVector(null, '0.8.1'))).toEqual(['error n1 pgvector', 'warning n1 pgvector_faults']);
  expect(said(withVector('0.8.1', '0.8.1', null))).toEqual([]);
  expect(said(withVector('0.8.10', '0.8.10'))).toEqual([]);
  // No warning: the bugs are in pgvector's shared library, and the server already has the newer one.
  expect(said(withVector('0.8.1', '0.8.4'))).toEqual(['advice n1 pgvector']);
});

test('servers that can not be nodes are found: old ones, standbys, other encodings', () => {
  expect(said([node(1, { version: 150010, inRecovery: true, encoding: 'LATIN1' })])).toEqual([
    'error n1 version',
    'error n1 standby',
    'error n1 encoding',
  ]);
  expect(said([node(1, { version: 160004 }), node(2)])).toEqual(['advice n1 versions']);
});

test('a node with another locale is a warning, and another spelling is not', () => {
  const nodes = [node(1), node(2, { locale: 'en_US.utf8' }), node(3, { locale: 'tr_TR.UTF-8' })];
  expect(said(nodes)).toEqual(['warning n3 locale']);
});

test('with the WAL each other node needs a slot and a sender, with Kafka the feed alone; our own count as free', () => {
  const full = { slots: { used: 9, ours: 0 }, walSenders: { used: 9, ours: 0 } };
  const inspections = [node(1, full), node(2), node(3)];
  expect(said(inspections)).toEqual(['error n1 max_replication_slots', 'error n1 max_wal_senders']);
  expect(report(inspections).findings[0]!.fix).toEqual({
    statements: [`alter system set max_replication_slots = '16'`],
    as: 'superuser',
    restart: true,
  });
  const ours = (count: number) => ({ slots: { used: 9, ours: count }, walSenders: { used: 9, ours: count } });
  expect(said([node(1, ours(2)), node(2), node(3)], 'kafka')).toEqual([]);
  expect(said([node(1, ours(3)), node(2), node(3)])).toEqual([]);
});

test('a node without two more slots and senders for the archive of backups gets a warning', () => {
  const used = (count: number) => ({ slots: { used: count, ours: 0 }, walSenders: { used: count, ours: 0 } });
  const warnings = ['warning n1 max_replication_slots', 'warning n1 max_wal_senders'];
  expect(said([node(1, used(7)), node(2), node(3)])).toEqual(warnings);
  expect(said([node(1, used(9)), node(2), node(3)], 'kafka')).toEqual(warnings);
  expect(said([node(1, used(6)), node(2), node(3)])).toEqual([]);
});

test('a node that sends on the rows that it has received gets advice, with the cost and the cause', () => {
  const subscribed = [node(1, { origins: { others: 1, areForeign: true } }), node(2)];
  expect(said([subscribed[0]!])).toEqual([]);
  expect(report(subscribed).findings).toMatchObject([
    { check: 'rows_sent_again', why: expect.stringContaining('n times as many bytes') },
  ]);
  const settings = { ...facts.settings, max_active_replication_origins: { value: '10', source: 'default' } };
  const nodes = (count: number) => Array.from({ length: count }, (_, at) => node(at + 1, { settings }));
  expect(said(nodes(4))).toEqual([]);
  expect(report(nodes(5)).findings[0]).toMatchObject({
    check: 'max_replication_origins',
    why: expect.stringContaining('standbys'),
    fix: { statements: [`alter system set max_active_replication_origins = '17'`], restart: true },
  });
});

test('a large table that is read as a whole again and again gets advice to index its metadata', () => {
  const docs = {
    name: 'docs',
    schema: 'public',
    table: 'docs',
    identity: 'd',
    owned: true,
    rows: 20_000,
    scans: 500,
    metadata: 'metadata',
    isAttached: false,
    isMetadataIndexed: false,
    hasTwoPhases: false,
    unpreparableTriggers: [],
  };
  const findings = (changed: Partial<typeof docs>) =>
    report([node(1, { collections: [{ ...docs, ...changed }] })]).findings;
  expect(findings({})).toMatchObject([
    { check: 'metadata_index', severity: 'advice', why: expect.stringContaining('metadataIndex') },
  ]);
  expect(findings({ isAttached: true })[0]!.fix!.statements).toEqual([
    'create index concurrently on "public"."docs" using gin ("metadata" jsonb_path_ops)',
  ]);
  for (const fine of [{ rows: 500 }, { scans: 3 }, { isMetadataIndexed: true }])
    expect(findings(fine)).toEqual([]);
});

test('connections have to be enough for the replicators and a gateway', () => {
  const taken = (connections: number) => said([node(1, { connections }), node(2), node(3)]);
  expect(taken(200 - 42 - 16 - 33)).toEqual([]);
  expect(taken(200 - 42 - 16 - 33 + 1)).toEqual(['advice n1 max_connections']);
  expect(taken(200 - 42 - 16)).toEqual(['advice n1 max_connections']);
  expect(taken(200 - 42 - 16 + 1)).toEqual(['warning n1 max_connections']);
});

test('the setup script allows prepared transactions only if the server must be restarted anyway', () => {
  const setup = (walLevel: string) => {
    const settings = {
      ...facts.settings,
      wal_level: { value: walLevel, source: 'default' },
      max_prepared_transactions: { value: '0', source: 'default' },
    };
    const inspection = node(1, { settings });
    return setupOf(
      { name: 'n1', url: 'postgres://a@b/c', zone: 'z', weight: 1 },
      inspection,
      report([inspection]).findings,
    );
  };
  expect(setup('logical')).toMatchObject({ script: [], afterRestart: [] });
  expect(psqlText(setup('replica').script)).toMatch(
    /standbys.*\nalter system set max_prepared_transactions = '64'/,
  );
});

test('a disk that can not hold what slots may keep is found', () => {
  const disk = (freeGib: number) => ({ disk: { freeBytes: freeGib * 2 ** 30, totalBytes: 5 * 2 ** 30 } });
  expect(said([node(1, disk(0.9))])).toEqual(['warning n1 disk']);
  expect(said([node(1, disk(1.1))])).toEqual([]);
});

test('a setting is corrected where it was set', () => {
  const statements = (source: string) =>
    report([node(1, { settings: { ...facts.settings, fsync: { value: 'off', source } } })]).findings[0]!.fix!
      .statements;
  expect(statements('configuration file')).toEqual([
    `alter system set fsync = 'on'`,
    'select pg_reload_conf()',
  ]);
  expect(statements('user')).toEqual([`alter role "pgquorum" set fsync = 'on'`]);
  expect(statements('database')).toEqual([`alter database "db" set fsync = 'on'`]);
  expect(statements('database user')).toEqual([`alter role "pgquorum" in database "db" set fsync = 'on'`]);
});

test('a setting from the command line of the server gets no alter system, which it would override', () => {
  const settings = { ...facts.settings, wal_level: { value: 'replica', source: 'command line' } };
  expect(report([node(1, { settings })]).findings).toMatchObject([
    { why: expect.stringContaining('Set wal_level = logical on the command line'), fix: null },
  ]);
});

test('a database that is a node of another cluster, or under another name or log, is refused', () => {
  for (const initialized of [
    { cluster: 'other', name: 'n1', log: 'wal' },
    { cluster: 'c', name: 'n9', log: 'wal' },
    { cluster: 'c', name: 'n1', log: 'kafka' },
  ])
    expect(said([node(1, { initialized: { ...initialized, peers: 0, factor: null } })])).toEqual([
      'error n1 identity',
    ]);
  expect(
    said([node(1, { initialized: { cluster: 'c', name: 'n1', log: 'wal', peers: 0, factor: null } })]),
  ).toEqual([]);
});
