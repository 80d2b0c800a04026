/**
 * The databases of `pgquorum rehearse`: a copy of the user's real database, and an empty second database, both on
 * throwaway servers.
 *
 * Invariant: the real database is only read, by one query and by pg_dump. Nothing else gets its address.
 */
import { mkdtempSync } from 'node:fs';
import { rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import type pg from 'pg';
import { listCollections, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { tableNameOf } from '#core/tables/definition.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { randomId } from '#core/platform/runtime.ts';
import { withConnection, type Server } from '#core/postgres/connect.pg.ts';
import { quoteName, quoteTable, quoteText, type TableName } from '#core/postgres/identifier.ts';
import { findProgram, runProgram, usersDumpOptions } from '#core/postgres/programs.ts';
import { reachesSuperuserSql } from '#core/postgres/expressions.ts';
import { dryRun } from '#core/postgres/transaction.pg.ts';
import { recordsMigrations, type ExistingTable } from '#core/ddl/index.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { inspectTable } from '#core/ddl/index.pg.ts';
import { runtimeDatabase, runtimeRole, withClient, withDatabase } from '#local-cluster/database.pg.ts';
import type { PostgresSettings } from '#local-cluster/find-postgres.ts';
import { throwAwayNodes } from '#local-cluster/throw-away.pg.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { columnsAdvice, counterAdvice, type PossibleCounter } from '#core/tables/conflict-rules.ts';

export interface RehearsalOptions {
  /** The address of the real database. */
  readonly from: string;
  readonly schemas: readonly string[];
  readonly withRows: boolean;
  readonly settings: PostgresSettings;
  readonly signal: AbortSignal;
}

export interface Rehearsal extends AsyncDisposable {
  /** The node with the copy of the real database, and then the empty node. */
  readonly nodes: readonly NodeAddress[];
  /** A private folder, which is removed at the end. */
  readonly folder: string;
  readonly pgBin: string;
  /** The URL that logs in to the copy as the owner of the tables. */
  readonly appUrl: string;
  /** Why the copy lacks something. Null if it is complete. */
  readonly problem: string | null;
  /** Runs, as a superuser, a script that the attach plan requires on this node. */
  administer(node: string, script: string): Promise<void>;
}

interface Original {
  readonly major: number;
  readonly roles: readonly { name: string; isSuper: boolean; memberOf: string[] }[];
  readonly tables: readonly TableName[];
  /** The tables and sequences outside `schemas` that the connecting role may not read. */
  readonly hidden: readonly TableName[];
  /** The role that owns the most tables of the schemas. */
  readonly owner: { name: string; reachesSuper: boolean } | null;
}

const originalSql = `select current_setting('server_version_num')::int / 10000 as major,
  (select json_agg(json_build_object('name', r.rolname, 'isSuper', r.rolsuper, 'memberOf', array(
      select distinct pg_get_userbyid(m.roleid) from pg_auth_members m where m.member = r.oid and m.roleid >= 16384)))
    from pg_roles r where r.rolname !~ '^pg_') as roles,
  (select coalesce(json_agg(json_build_object('schema', n.nspname, 'name', c.relname)), '[]')
    from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where c.relkind = 'r' and n.nspname !~ '^(pg_|information_schema$)') as tables,
  (select coalesce(json_agg(json_build_object('schema', n.nspname, 'name', c.relname)), '[]')
    from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where c.relkind in ('r', 'p', 'S') and n.nspname !~ '^(pg_|pgquorum(_ddl)?$)' and n.nspname <> all ($1)
      and not (has_table_privilege(c.oid, 'select') and has_schema_privilege(n.oid, 'usage'))) as hidden,
  (select json_build_object('name', pg_get_userbyid(c.relowner), 'reachesSuper', ${reachesSuperuserSql('c.relowner')})
    from pg_class c join pg_namespace n on n.oid = c.relnamespace where c.relkind in ('r', 'p') and n.nspname = any ($1)
    group by c.relowner order by count(*) desc limit 1) as owner`;

const connection = { application: 'pgquorum rehearse' };

export async function startRehearsal(options: RehearsalOptions): Promise<Rehearsal> {
  const { schemas, settings, signal } = options;
  const real = { name: 'original', url: options.from };
  const original = await withConnection(real, connection, async (client) => {
    return (await client.query<Original>(originalSql, [schemas])).rows[0]!;
  });
  const { owner } = original;
  if (owner === null)
    throw new PgquorumError('invalid_request', `the database has no table in schema ${schemas.join(', ')}`);
  await using stack = new AsyncDisposableStack();
  const password = randomId();
  const servers = [];
  for (const name of ['copy', 'second']) {
    const { address, superUrl, pgBin, folder } = stack.use(await throwAwayNodes(settings)(signal));
    const url = withDatabase(superUrl, runtimeDatabase);
    await withClient(url, (client) => client.query(setupSql(original, password)));
    servers.push({ address: { ...address, name, zone: name }, url, pgBin, folder });
  }
  const { address, url, pgBin } = servers[0]!;
  const folder = mkdtempSync(join(servers[0]!.folder, 'rehearsal-'));
  const problem = await copy({ ...options, original, real, to: { name: address.name, url }, folder, pgBin });
  const app = owner.name === runtimeRole ? {} : { username: encodeURIComponent(owner.name), password };
  const superUrls = new Map(servers.map((server) => [server.address.name, server.url]));
  const kept = stack.move();
  return {
    nodes: servers.map((server) => server.address),
    folder,
    pgBin,
    appUrl: Object.assign(new URL(address.url), app).href,
    problem,
    administer: (node, script) =>
      withClient(
        superUrls.get(node)!,
        async (client) => void (await client.query(script.replaceAll(/^\\.*/gm, ''))),
      ),
    [Symbol.asyncDispose]: () => kept.disposeAsync(),
  };
}

/**
 * SQL that creates the roles of the real server, and does what `pgquorum init --role` does. Of the copied roles, only
 * the owner of the tables can log in.
 */
function setupSql({ roles, owner }: Original, password: string): string {
  const others = roles.filter(({ name }) => name !== runtimeRole && name !== 'postgres');
  const isKnown = (name: string): boolean => others.some((other) => other.name === name);
  const role = quoteName(owner!.name);
  return [
    ...others.map(({ name, isSuper }) => `create role ${quoteName(name)}${isSuper ? ' superuser' : ''}`),
    ...others.flatMap(({ name, memberOf }) =>
      memberOf.filter(isKnown).map((group) => `grant ${quoteName(group)} to ${quoteName(name)}`),
    ),
    ...(isKnown(owner!.name) ? [`alter role ${role} login password ${quoteText(password)}`] : []),
    `grant usage, create on schema public to ${role}`,
    // If the owner is or can become a superuser, skip this script: the attach plan refuses its tables, and says why.
    ...(owner!.reachesSuper
      ? []
      : [schemaChangeScript({ ownRole: runtimeRole, migrationRole: owner!.name })]),
  ].join(';\n');
}

type Copying = RehearsalOptions &
  Pick<Rehearsal, 'folder' | 'pgBin'> & { original: Original; real: Server; to: Server };

/**
 * Copies the real database. The rows of migration history tables are always copied; without them, the migration tool
 * would run all migrations again.
 */
async function copy({
  original,
  real,
  to,
  folder,
  pgBin,
  withRows,
  signal,
}: Copying): Promise<string | null> {
  const { major, tables, hidden } = original;
  const file = join(folder, 'dump');
  const empty = withRows ? [] : tables.filter(({ name }) => !recordsMigrations(name));
  const args = [
    ...usersDumpOptions(hidden, 10_000),
    `--file=${file}`,
    '--no-tablespaces',
    ...(withRows ? [] : ['--no-blobs']),
    ...empty.map((table) => `--exclude-table-data=${quoteTable(table)}`),
  ];
  await runProgram(await findProgram('pg_dump', { pgBin, major }), { server: real, args, signal });
  const restore = await findProgram('pg_restore', { pgBin, major });
  const run = (...more: string[]) => runProgram(restore, { server: to, args: [...more, file], signal });
  // The real database may already be a node. Leave out pgquorum's triggers, because the copy is attached from scratch.
  const list = join(folder, 'list');
  await writeFile(list, String(await run('--list')).replaceAll(/^.* TRIGGER .* !?pgquorum_\w+ .*$/gm, ''));
  try {
    await run('--no-tablespaces', `--use-list=${list}`, `--dbname=${runtimeDatabase}`);
    return null;
  } catch (cause) {
    // pg_restore continues after an error. So the error is only reported, and the incomplete copy is used.
    if (!hasCode(cause, 'pg_dump_failed')) throw cause;
    return cause.detail;
  } finally {
    await rm(file);
  }
}

export interface Risk {
  /** `schema.table`. */
  readonly table: string;
  readonly what: string;
}

const risksOf = ({ uniques, foreignKeys, triggersAll, columns }: ExistingTable): string[] => [
  ...uniques.map(({ name }) => `two nodes can accept the same value of ${name}`),
  ...foreignKeys.map(
    ({ name, to }) => `${name}: one node can delete a row of ${to.name} while another refers to it`,
  ),
  ...(triggersAll === 0 ? [] : ['its triggers see only the rows that have reached their node']),
  ...columns.flatMap(({ name, sequence }) =>
    sequence ? `the numbers of ${name} have gaps, and show no order` : [],
  ),
];

/** Column names that suggest a counter. A rehearsal sees no writes, so it can only guess from the name. */
const countedName =
  /balance|count|total|amount|stock|quantity|qty|views|likes|hits|votes|points|credit|^num/i;
/** A column for the time of the last update suggests that the table gets updates. */
const updatedName = /^(last_?)?(updated|modified|changed)|^(date_)?modified/i;

async function updateRisks(
  client: pg.Client,
  { name, definition: { conflicts } }: CollectionRow,
  table: ExistingTable,
): Promise<string[]> {
  const { rows } = await client.query<{ possible: PossibleCounter[] }>(
    'select pgquorum.possible_counters($1::regclass) as possible',
    [quoteTable(table)],
  );
  const unfit = await client.query<{ name: string; why: string }>(
    `select a.name, why from ${columnsFrom('typeOid', 'generated')} a, pgquorum.why_no_counter(a.relation, a.name) why
     where a.relation = $1::regclass and a."typeOid" = any ('{int2,int4,int8,numeric,float4,float8}'::regtype[])
       and a.name ~* $2 and a.name !~* 'id$' and a.generated = '' and why not like 'it can be null%'
     order by a.number`,
    [quoteTable(table), countedName.source],
  );
  const counted = rows[0]!.possible.filter((column) => countedName.test(column.name));
  const counters = counterAdvice(name, conflicts, counted);
  const columns =
    table.columns.some((column) => updatedName.test(column.name)) && columnsAdvice(name, conflicts);
  return [
    ...(counters ? [`concurrent increments count once: ${counters}`] : []),
    ...unfit.rows.map(
      (column) =>
        `concurrent increments of ${column.name} count once, and it cannot be a counter: ${column.why}`,
    ),
    ...(columns ? [`of two concurrent updates, one whole row wins: ${columns}`] : []),
  ];
}

/** Inspects each collection of the node, and returns the risks that arise when several nodes write to it. */
export const readRisks = (node: NodeAddress): Promise<Risk[]> =>
  withConnection(node, connection, async (client) => {
    const risks: Risk[] = [];
    for (const collection of await listCollections(client)) {
      const name = tableNameOf(collection.table);
      const { table } = await dryRun(client, () => inspectTable(client, node.name, name));
      const all = [...risksOf(table!), ...(await updateRisks(client, collection, table!))];
      risks.push(...all.map((what) => ({ table: `${name.schema}.${name.name}`, what })));
    }
    return risks;
  });
