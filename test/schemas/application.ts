/** A cluster of three nodes whose schema `public` is replicated, and an application that owns that schema. */
import { expect } from '@jest/globals';
import type pg from 'pg';
import { whileQuiesced, type QuiesceOptions } from '#core/ddl/changes/quiesce.pg.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { dumpSchemas } from '../features/attach/schema-dump.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import { healthOf } from '../health/health-fixture.ts';

export const migrationRole = 'shop';

/** What the administrator does once in each database. */
export async function prepareForMigrations({ url, superUrl }: TestNode): Promise<void> {
  await query(
    { url: superUrl },
    `do $$ begin create role ${migrationRole} login password '${migrationRole}';
      exception when duplicate_object then null; end $$;
    grant usage, create on schema public to ${migrationRole};
    alter database ${new URL(url).pathname.slice(1)} set pgquorum.schema_wait_ms = 120000`,
  );
  await query({ url: superUrl }, schemaChangeScript({ ownRole: new URL(url).username, migrationRole }));
}

/** SQL that builds a query for the row count and the hash of each table. */
const rowsSql = `select string_agg(format(
    'select %L as name, count(*), md5(string_agg(t::text, %L order by t::text)) from %s t',
    r.relname, '', r.oid::regclass), ' union all ') || ' order by 1' as sql
  from pg_class r where r.relnamespace = 'public'::regnamespace and r.relkind = 'r'`;

/** One short line that says why a node may differ from the others. */
const troubleSql = `select concat_ws(', ',
    n.name || ': change ' || coalesce((select max(number) from pgquorum.schema_change), 0),
    (select 'schema changes are off' where not exists (select from pgquorum_ddl.replicated_schema)),
    (select string_agg(concat_ws(' ', log, origin, state, left(problem, 100)), ', ') from pgquorum.source
      where state <> 'ready' or problem is not null),
    (select 'paused ' || string_agg(collection || ' ' || left(reason, 100), ', ') from pgquorum.pause),
    (select 'parked ' || string_agg(distinct collection, ' ') from pgquorum.parked)) as line
  from pgquorum.node n`;

/** Removes the sequence options from a dump. They differ between nodes, because each node draws other numbers. */
const withoutSteps = (dump: string): string =>
  dump.replaceAll(/^\s+((START WITH|INCREMENT BY|M..VALUE) \d+|NO M..VALUE)\n/gm, '');

/**
 * Normalizes the casts in a dump. For `x in (…)`, Postgres casts the whole array. On a node that got its tables from
 * pg_dump, it casts each element.
 */
const withoutCasts = (dump: string): string =>
  dump.replaceAll(/(?:ANY|ALL) \(+ARRAY\[.*/g, (list) => list.replaceAll(/[()]|::text(\[\])?/g, ''));

/** Starts a cluster that replicates schema changes. Node 0 is the first schema node. */
export async function startApplication(options: ClusterOptions = {}): Promise<Cluster> {
  await using stack = new AsyncDisposableStack();
  const env = { PGQUORUM_PG_BIN: (await testInstallation(18)).folder, ...options.env };
  const cluster = stack.use(await startCluster({ originPrivileges: true, ...options, env }));
  for (const node of cluster.nodes) await prepareForMigrations(node);
  // Turns on the replication of schema changes. This retries, because the new cluster may have no leader yet.
  await cluster.insist('POST', '/v1/schema-changes', { schemas: ['public'], node: cluster.nodes[0]!.name });
  stack.move();
  return cluster;
}

/** The address with which the application connects to a node. */
export const appUrl = (cluster: Cluster, place: number): string =>
  Object.assign(new URL(cluster.nodes[place]!.url), { username: migrationRole, password: migrationRole })
    .href;

export const asApp = <R extends object>(cluster: Cluster, place: number, sql: string): Promise<R[]> =>
  query<R>({ url: appUrl(cluster, place) }, sql);

/** Makes a statement that needs the permit fail with PQ064 and its reason, because this level cannot ask for it. */
export const withoutAsking = (sql: string): string =>
  `set transaction isolation level repeatable read; ${sql}`;

/** How often statements on this node have asked for the role or the permit. */
export const asksOn = async (cluster: Cluster, place: number): Promise<number> =>
  (
    await cluster.query<{ n: number }>(
      place,
      `select coalesce(pg_sequence_last_value('pgquorum_ddl.asked'), 0)::int as n`,
    )
  )[0]!.n;

/** Returns `done`, or the SQLSTATE and the message of the error. */
export const outcome = (running: Promise<unknown>): Promise<string> =>
  running.then(
    () => 'done',
    ({ code, message }: pg.DatabaseError) => `${code} ${message}`,
  );

/** Runs one statement on each node, and commits when all have run. So no statement sees the writes of another. */
export async function atOnce(cluster: Cluster, ...statements: string[]): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const sessions = [];
  for (const [place, sql] of statements.entries()) {
    const session = stack.use(await cluster.session(appUrl(cluster, place)));
    await session.query(`begin; ${sql}`);
    sessions.push(session);
  }
  for (const session of sessions) await session.query('commit');
}

/** Runs `work` while the other nodes are quiesced, as under `pgquorum migrate`. */
export async function quietly(
  cluster: Cluster,
  work: () => Promise<unknown>,
  options: Partial<QuiesceOptions> = {},
): Promise<void> {
  const { stillClosed } = await whileQuiesced(
    cluster.addresses(),
    { node: cluster.nodes[cluster.places[0]!]!.name, without: [], waitMs: 120_000, ...options },
    work,
  );
  expect(stillClosed).toEqual([]);
}

/** Waits until all nodes have the same schema changes and rows, and expects no dead letters. */
export async function rowsConverged(cluster: Cluster): Promise<void> {
  const stateOf = async (node: TestNode) => {
    const { sql } = (await query<{ sql: string | null }>(node, rowsSql))[0]!;
    return {
      waiting: await query(
        node,
        'select collection from pgquorum.parked union select collection from pgquorum.pause',
      ),
      tables: sql === null ? 'none' : await query(node, sql),
    };
  };
  await eventually(
    'the nodes are equal',
    async () => {
      // Reading all tables is costly, so it waits for the schema changes.
      const lasts = await cluster.everywhere('select max(number) from pgquorum.schema_change');
      expect(lasts).toEqual(lasts.map(() => lasts[0]));
      const states = await Promise.all(cluster.members.map(stateOf));
      expect(states).toEqual(states.map(() => ({ ...states[0], waiting: [] })));
      expect(states[0]!.tables).not.toBe('none');
      return true;
    },
    { ...longWait, everyMs: 250 },
  ).catch(async (error: Error) => {
    const lineOf = async (node: TestNode) => (await query<{ line: string }>(node, troubleSql))[0]?.line;
    const lines = await Promise.all(cluster.members.map((node) => lineOf(node).catch(String)));
    throw new Error(`${error.message}; ${lines.join('; ')}`, { cause: error.cause });
  });
  expect((await cluster.everywhere('table pgquorum.dead_letter')).flat()).toEqual([]);
}

/** Like `rowsConverged`, and compares what pg_dump prints. */
export async function schemasConverged(cluster: Cluster): Promise<void> {
  await rowsConverged(cluster);
  const buildsSql = 'select index::regclass, problem from pgquorum.index_build';
  await eventually('the concurrent indexes are built', async () => {
    expect((await cluster.everywhere(buildsSql)).flat()).toEqual([]);
    return true;
  });
  // A node's reconciler creates this trigger a moment after the table of a new collection.
  const waitsSql = `select tgrelid::regclass::text from pg_trigger where tgname = 'pgquorum_wait' order by 1`;
  await eventually('all nodes have the same triggers for waiting', async () => {
    const tables = await cluster.everywhere(waitsSql);
    expect(tables).toEqual(tables.map(() => tables[0]));
    return true;
  });
  const dumps = (await dumpSchemas({ nodes: cluster.members })).map(withoutSteps).map(withoutCasts);
  for (const dump of dumps) expect(dump).toBe(dumps[0]);
}

/** Waits until health has a problem whose text matches, and returns that text. */
export const healthSays = (cluster: Cluster, pattern: RegExp): Promise<string> =>
  eventually(
    `health says ${pattern}`,
    async () => {
      const text = JSON.stringify(await healthOf(cluster.gateway));
      return pattern.test(text) && text;
    },
    { everyMs: 250 },
  );

export const frameworkPackages = [
  'django==6.1.4',
  'wagtail==8.1.1',
  'alembic==1.21.0',
  'sqlalchemy==2.1.11',
  'psycopg[binary]==3.3.11',
];
