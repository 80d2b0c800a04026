/**
 * Provides separate databases for a test, on servers that all tests of a Jest worker share. The first test that asks
 * starts the server, and a guard ends it with the run. Workers do not share servers, because a new slot has to wait
 * until all running transactions on its server have ended, also those of other tests.
 *
 * Slots, roles and settings belong to the whole server. So give the cluster of each test a unique name (`cluster`).
 */
import { randomBytes } from 'node:crypto';
import { join } from 'node:path';
import pg from 'pg';
import { chownTo, makeTraversableFolder } from '#local-cluster/account.ts';
import {
  grantOrigins,
  prepareDatabase,
  runtimeDatabase,
  runtimeRole,
  serverUrl,
  withClient,
  withDatabase,
} from '#local-cluster/database.pg.ts';
import { freePorts, isPortFree } from '#local-cluster/ports.ts';
import { PostgresServer } from '#local-cluster/server.ts';
import { guardWhileAlive } from '#local-cluster/guard.ts';
import { query } from './query.pg.ts';
import { isPortTaken, majorsOf, type TestNode } from './servers.pg.ts';
import { copyTemplate, templateFor, templateSettings, type TestMajor } from './template.pg.ts';
import { sharedInTestRun, testRunPid } from './test-run.ts';

export interface FreshNodesOptions {
  readonly count?: number;
  readonly major?: TestMajor | readonly TestMajor[];
  /**
   * True: the role of pgquorum may use replication origins, and may set session_replication_role. False: it may do
   * neither. By default it may use origins, unless the databases are `bare`.
   */
  readonly originPrivileges?: boolean;
  /**
   * Creates the databases without pgquorum's schema, like those of a new user. Creating the cluster then creates the
   * schema, which takes a third of a second for each database.
   */
  readonly bare?: boolean;
}

export interface FreshNodes extends AsyncDisposable {
  readonly nodes: readonly TestNode[];
  /** A unique name for the cluster of the test. */
  readonly cluster: string;
}

interface SharedServer {
  readonly port: number;
  readonly superPassword: string;
  readonly rolePassword: string;
}

export async function freshNodes(options: FreshNodesOptions = {}): Promise<FreshNodes> {
  const cluster = `t${randomBytes(5).toString('hex')}`;
  const nodes: TestNode[] = [];
  const dispose = async () => {
    for (const node of nodes) await dropDatabase(node.superUrl);
    if (options.originPrivileges !== true) for (const node of nodes) await assertNoGrant(node.superUrl);
  };
  try {
    for (const [place, major] of majorsOf(options).entries()) {
      const server = await sharedServer(major, options.originPrivileges ?? false);
      const name = `n${place + 1}`;
      const database = `${cluster}_${name}`;
      const url = (role: string, password: string, into: string) =>
        serverUrl({ role, password, port: server.port, database: into });
      await copyDatabase(url('postgres', server.superPassword, database), templateOf(options));
      nodes.push({
        name,
        zone: `z${place + 1}`,
        major,
        url: url(runtimeRole, server.rolePassword, database),
        superUrl: url('postgres', server.superPassword, database),
      });
    }
  } catch (cause) {
    await dispose();
    throw cause;
  }
  return { nodes, cluster, [Symbol.asyncDispose]: dispose };
}

/**
 * Template databases on each shared server. Each is a copy of the runtime database, changed by its function here. Tests
 * copy a template, so they need not prepare their own databases.
 */
const templates = {
  with_origins: (client: pg.Client) => grantOrigins(client, runtimeRole),
  bare: (client: pg.Client) =>
    client.query('drop publication pgquorum, pgquorum_thin; drop schema pgquorum cascade'),
};

function templateOf({ bare, originPrivileges }: FreshNodesOptions): string {
  if (bare === true) return 'bare';
  return originPrivileges === undefined ? 'with_origins' : runtimeDatabase;
}

const databaseOf = (url: string): string => decodeURIComponent(new URL(url).pathname.slice(1));

/** Runs a statement in the database `postgres` of the same server, on a pooled connection. */
const onServer = <R extends object>(superUrl: string, sql: string, values?: unknown[]): Promise<R[]> =>
  query<R>({ url: withDatabase(superUrl, 'postgres') }, sql, values);

/** On servers without fsync, copying files takes a third of the time of copying through the WAL. */
const copyDatabase = (superUrl: string, template: string): Promise<unknown> =>
  onServer(
    superUrl,
    `create database ${databaseOf(superUrl)} template ${template} owner ${runtimeRole} strategy file_copy`,
  );

/**
 * Fails if the test has granted session_replication_role. A privilege on a parameter is not dropped with the database,
 * so it would make later tests on this server fail.
 */
async function assertNoGrant(superUrl: string): Promise<void> {
  const sql = `select where has_parameter_privilege($1, 'session_replication_role', 'set')`;
  if ((await onServer(superUrl, sql, [runtimeRole])).length === 0) return;
  await onServer(superUrl, `revoke set on parameter session_replication_role from ${runtimeRole}`);
  throw new Error(
    'this test granted session_replication_role on a shared server: set originPrivileges: true',
  );
}

/** Removes everything that prevents dropping the database: prepared transactions, sessions, slots. */
async function dropDatabase(superUrl: string): Promise<void> {
  const database = databaseOf(superUrl);
  const ask = <R extends object>(sql: string) => onServer<R>(superUrl, sql, [database]);
  for (const { gid } of await ask<{ gid: string }>('select gid from pg_prepared_xacts where database = $1'))
    await withClient(superUrl, (client) => client.query(`rollback prepared ${pg.escapeLiteral(gid)}`));
  // With a timeout, pg_terminate_backend takes 100 ms for each session. So first signal all sessions without waiting.
  await ask('select pg_terminate_backend(pid) from pg_stat_activity where datname = $1');
  await ask('select pg_terminate_backend(pid, 5000) from pg_stat_activity where datname = $1');
  await ask('select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = $1');
  await onServer(superUrl, `drop database ${database} with (force)`);
  // The number of replication origins on a server is limited, so drop the unused ones. The origins of nodes that still
  // run are in use, and dropping them fails.
  await onServer(
    superUrl,
    `do $$ declare origin text; begin
      for origin in select roname from pg_catalog.pg_replication_origin where starts_with(roname, 'pgquorum_') loop
        begin perform pg_replication_origin_drop(origin); exception when others then null; end;
      end loop;
    end $$`,
  );
}

function sharedServer(major: TestMajor, originPrivileges: boolean): Promise<SharedServer> {
  return sharedInTestRun({
    name: `pg${major}${originPrivileges ? '-origins' : ''}-${process.env['JEST_WORKER_ID'] ?? '1'}`,
    start: (folder) => startShared(folder, { major, originPrivileges }),
    answers: ({ port }) => isPortFree(port).then((free) => !free),
    startMsMax: 120_000,
  });
}

async function startShared(
  folder: string,
  options: { major: TestMajor; originPrivileges: boolean },
): Promise<SharedServer> {
  const template = await templateFor(options.major, 0);
  makeTraversableFolder(folder, template.account);
  chownTo(folder, template.account);
  const dataDir = join(folder, 'data');
  const settings = {
    ...templateSettings,
    max_connections: '400',
    max_replication_slots: '100',
    max_wal_senders: '100',
  };
  const server = new PostgresServer({
    installation: template.installation,
    account: template.account,
    dataDir,
    logFile: join(folder, 'log'),
    settings,
  });
  await copyTemplate(template, dataDir);
  server.onSpawn((pid) => guardWhileAlive({ owner: testRunPid(), pid, dataDir }));
  for (let tries = 1; !server.isRunning; tries++) {
    const [port] = await freePorts(1);
    try {
      await server.start(port!);
    } catch (cause) {
      if (!isPortTaken(cause) || tries === 10) throw cause;
    }
  }
  const { superPassword, rolePassword } = template;
  const superUrl = serverUrl({
    role: 'postgres',
    password: superPassword,
    port: server.port,
    database: 'postgres',
  });
  if (options.originPrivileges) await prepareDatabase({ superUrl, rolePassword, originPrivileges: true });
  for (const [name, prepare] of Object.entries(templates)) {
    await copyDatabase(withDatabase(superUrl, name), runtimeDatabase);
    await withClient(withDatabase(superUrl, name), async (client) => void (await prepare(client)));
  }
  return { port: server.port, superPassword, rolePassword };
}
