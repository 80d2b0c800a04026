/**
 * Copies the objects of some schemas from one database to another: types, functions, tables, indexes, constraints,
 * views, triggers, policies, comments and grants. Attaching a schema calls this, and so does adding a node. All objects
 * of a database are created in one transaction, each by its owner. `dumpTable` reads a single table.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { isLockConflict, isStatementError } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { readToc, type TocEntry } from '../../postgres/dump-toc.ts';
import { quoteName, quoteTable, quoteText, type TableName } from '../../postgres/identifier.ts';
import { findProgram, runProgram, usersDumpOptions } from '../../postgres/programs.ts';
import { mayRunEach } from '../../postgres/rights.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { reachesSuperuserSql } from '../../postgres/expressions.ts';
import { dryRun, transactionWith } from '../../postgres/transaction.pg.ts';
import { recordsMigrations, type Refusal } from './attach-refusals.ts';
import { parseTableName } from './attach-request.ts';
import { runAll } from '../tables/own-tables.pg.ts';
import { runAsOwners, type OwnedStatement } from './as-owner.pg.ts';
import type { PresentIndex } from '../indexes/wanted.ts';
import {
  dumpedSql,
  grantSql,
  isOurs,
  lackOf,
  statementOf,
  tableOf,
  type Database,
  type Lack,
  type Missing,
} from './objects.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';

export interface Place {
  readonly node: NodeAddress;
  readonly client: pg.Client;
}

export interface DumpOptions {
  readonly schemas: readonly string[];
  /**
   * The tables of the collections that pgquorum has created. They are not dumped: pgquorum creates them on each node.
   */
  readonly own: readonly TableName[];
  readonly pgBin: string | undefined;
  readonly signal?: AbortSignal | undefined;
}

const lockWithinMs = 3000;
const rowsSql = (select: string): string => `(select coalesce(json_agg(found), '[]') from (${select}) found)`;
const majorSql = `current_setting('server_version_num')::int / 10000`;
const usersSchema = `n.nspname !~ '^(pg_|information_schema$|pgquorum(_ddl)?$)'`;
const tablesSql = `select n.nspname as schema, c.relname as name from pg_class c
  join pg_namespace n on n.oid = c.relnamespace where ${usersSchema}`;

const databaseSql = `select current_database() as name, current_user::text as role,
  ${majorSql} as major,
  ${rowsSql(`select r.rolname as name, quote_ident(r.rolname) as quoted, r.rolsuper as "isSuper",
      ${reachesSuperuserSql('r.oid')} as "reachesSuper", pg_has_role(r.oid, current_user, 'member') as "isOurMember",
      r.rolcanlogin as "canLogIn", pg_has_role(r.oid, 'usage') as "isOurs", used.oid is not null as "isUsed",
      coalesce(used.owns, false) as "ownsTables"
    from pg_roles r left join (
      select d.refobjid as oid, bool_or(d.deptype = 'o') as owns from pg_shdepend d
      join pg_class c on d.classid = 'pg_class'::regclass and c.oid = d.objid
      join pg_namespace n on n.oid = c.relnamespace
      where d.dbid = (select oid from pg_database where datname = current_database()) and n.nspname = any ($1)
      group by 1) used on used.oid = r.oid
    where r.rolname !~ '^pg_' order by r.rolname`)} as roles,
  ${rowsSql(`select n.nspname as name, has_schema_privilege(n.oid, 'create with grant option') as "mayGrant",
      array(select r.rolname from pg_roles r where has_schema_privilege(r.oid, n.oid, 'create')
        and has_schema_privilege(r.oid, n.oid, 'usage')) as creators
    from pg_namespace n`)} as schemas,
  array(select name::text from pg_available_extensions) as extensions,
  ${rowsSql(`${tablesSql} and c.relkind in ('r', 'p')
    and not (has_table_privilege(c.oid, 'select') and has_schema_privilege(n.oid, 'usage'))`)} as hidden,
  ${rowsSql(`${tablesSql} and c.relkind = 'f'`)} as "foreign"`;

const tocOptions = ['--schema-only', '--compress=0', '--encoding=UTF8', '--no-security-labels'];

/** Reads the objects of all databases with the same version of pg_dump, so that equal objects have equal texts. */
export async function readDatabases(places: readonly Place[], options: DumpOptions): Promise<Database[]> {
  type Found = Omit<Database, 'node' | 'entries'> & { major: number; foreign: TableName[] };
  const found = await awaitAll(
    places.map(async ({ client }) => (await client.query<Found>(databaseSql, [options.schemas])).rows[0]!),
  );
  const major = Math.max(...found.map((database) => database.major));
  const program = await findProgram('pg_dump', { pgBin: options.pgBin, major });
  return awaitAll(
    places.map(async ({ node }, at) => {
      const { hidden, foreign } = found[at]!;
      const args = [
        ...tocOptions,
        ...usersDumpOptions([...hidden, ...foreign, ...options.own], lockWithinMs),
      ];
      const dump = await runProgram(program, { server: node, args, signal: options.signal });
      return { ...found[at]!, node: node.name, entries: readToc(dump).entries };
    }),
  );
}

export interface DumpedTable {
  /** They create the table with all that belongs to it, but without its schema, owners and grants. */
  readonly statements: readonly string[];
  /** The vector indexes that are left out of `statements`, because they are built when the rows are there. */
  readonly deferred: readonly PresentIndex[];
}

/** Reads one table with its partitions, and locks no other table. Throws `pg_dump_missing`. */
export async function dumpTable(
  server: NodeAddress,
  table: TableName,
  { pgBin, signal }: Partial<Pick<DumpOptions, 'pgBin' | 'signal'>>,
): Promise<DumpedTable> {
  const { rows } = await withConnection(server, { application: 'pgquorum attach', signal }, (client) =>
    client.query<{ major: number }>(`select ${majorSql} as major`),
  );
  const program = await findProgram('pg_dump', { pgBin, major: rows[0]!.major });
  const args = [
    ...tocOptions,
    ...usersDumpOptions([], lockWithinMs),
    `--table-and-children=${quoteTable(table)}`,
  ];
  const { entries } = readToc(await runProgram(program, { server, args, signal }));
  // The entries without a schema set up the session, or create the database.
  const objects = entries.filter(
    (entry) => entry.schema && entry.create && entry.kind !== 'ACL' && !isOurs(entry),
  );
  const later = vectorIndexes(objects, [table]);
  return {
    statements: objects.filter((object) => !later.has(object)).map(dumpedSql),
    deferred: [...later.keys()].map((index) => ({
      kind: 'present',
      name: index.tag,
      statement: dumpedSql(index),
    })),
  };
}

export async function findLack(
  source: Database,
  target: Database & Pick<Place, 'client'>,
  schemas: readonly string[],
): Promise<Lack> {
  const extensionsOf = ({ entries }: Database): string[] =>
    entries.flatMap(({ kind, tag }) => (kind === 'EXTENSION' ? tag : []));
  const wanted = extensionsOf(source).filter(
    (name) => target.extensions.includes(name) && !extensionsOf(target).includes(name),
  );
  const may = await mayRunEach(
    target.client,
    wanted.map((name) => `create extension ${quoteName(name)} cascade`),
  );
  return lackOf(source, target, { schemas, mayInstall: wanted.filter((_, at) => may[at]) });
}

export interface Creation {
  readonly node: NodeAddress;
  readonly lack: Lack;
  /** A session on the node from which the objects are copied. */
  readonly source: pg.Client;
  /** The tables that are collections, or will be. Their vector indexes are built once the rows are there. */
  readonly replicated: readonly TableName[];
  /**
   * True for a joining node, which later reads the vector indexes from a peer. Otherwise their definitions are stored
   * for a later build (indexes/deferred.pg.ts).
   */
  readonly isJoining?: boolean;
  readonly signal?: AbortSignal | undefined;
}

/** Throws `attach_refused` if a statement fails. Then nothing is created. */
export async function createMissing(creation: Creation): Promise<void> {
  const [refusal] = await create(creation, (client, work) => transactionWith(client, briefly, work));
  if (refusal !== undefined)
    throw new PgquorumError('attach_refused', `${refusal.reason} (node ${refusal.node}); ${refusal.wayOut}`);
}

/** Tries `createMissing` and rolls back. Skips the trial if it would lock an existing table of the node. */
export async function tryMissing(creation: Creation, source: Database): Promise<Refusal[]> {
  const { missing, script, refusals } = creation.lack;
  const ids = new Set(missing.map(({ id }) => id));
  const present = source.entries.filter(({ kind, id }) => kind === 'TABLE' && !ids.has(id));
  const isHeld = missing.some(({ needs }) => present.some(({ id }) => needs.includes(id)));
  if (isHeld || script.length > 0 || refusals.length > 0) return [];
  return create(creation, (client, work) => dryRun(client, work, briefly));
}

const briefly = { settings: { lock_timeout: lockWithinMs } };

async function create(
  creation: Creation,
  within: (client: pg.Client, work: () => Promise<void>) => Promise<void>,
): Promise<Refusal[]> {
  const { node, lack, signal } = creation;
  if (lack.missing.length === 0) return [];
  const records = await migrationRecords(creation);
  try {
    await withConnection(node, { application: 'pgquorum attach', signal }, (client) =>
      within(client, () => run(client, creation, records)),
    );
    return [];
  } catch (cause) {
    if (!isStatementError(cause)) throw cause;
    if (isLockConflict(cause))
      throw new PgquorumError('table_busy', `on node ${node.name}: ${(cause as Error).message}`, { cause });
    const reason = `an object cannot be created: ${(cause as Error).message}`;
    return [{ node: node.name, reason, wayOut: 'remove the cause, or create the object there yourself' }];
  }
}

async function run(client: pg.Client, creation: Creation, records: readonly OwnedStatement[]): Promise<void> {
  const { missing, grants } = creation.lack;
  const later = vectorIndexes(missing, creation.replicated);
  const isFirst = ({ kind }: Missing): boolean => kind === 'SCHEMA' || kind === 'EXTENSION';
  await runAll(client, [...missing.filter(isFirst).map(statementOf), ...grants.map(grantSql)]);
  const owned = missing
    .filter((object) => !isFirst(object) && !later.has(object))
    .map((object) => ({ owner: object.maker!, sql: statementOf(object) }));
  await runAsOwners(client, [...owned, ...records]);
  const deferred = [...(creation.isJoining === true ? [] : later)].map(
    ([index, table]) => `insert into pgquorum.deferred_index (relation, name, definition)
      values (${quoteText(table)}::regclass, ${quoteText(index.tag)}, ${quoteText(dumpedSql(index))})
      on conflict (relation, name) do update set definition = excluded.definition`,
  );
  const revoked = grants
    .filter(({ stays }) => !stays)
    .map(({ role, schema }) => `revoke create on schema ${quoteName(schema)} from ${quoteName(role)}`);
  await runAll(client, [...revoked, ...deferred]);
}

const namePart = String.raw`(?:"(?:[^"]|"")+"|[^\s."]+)`;
const vectorIndex = new RegExp(
  String.raw`^CREATE INDEX ${namePart} ON (${namePart}\.${namePart}) USING (?:hnsw|ivfflat) [^\n]*;\n$`,
);

/**
 * Returns the vector indexes that can be built after the rows, each with its table. An index with a comment is left
 * out, because the comment needs the index at once.
 */
function vectorIndexes(
  missing: readonly TocEntry[],
  replicated: readonly TableName[],
): Map<TocEntry, string> {
  const tables = new Set(replicated.map(quoteTable));
  return new Map(
    missing.flatMap((object) => {
      const table = object.kind === 'INDEX' ? vectorIndex.exec(object.create!)?.[1] : undefined;
      const canWait =
        table !== undefined &&
        tables.has(quoteTable(parseTableName(table))) &&
        !missing.some(({ needs }) => needs.includes(object.id));
      return canWait ? [[object, table] as const] : [];
    }),
  );
}

/**
 * Returns the statements that copy the rows of a migration tool's history table, unless that table is replicated. If
 * the table were empty, the tool would run all its migrations again.
 */
async function migrationRecords({ lack, source, replicated }: Creation): Promise<OwnedStatement[]> {
  const statements: OwnedStatement[] = [];
  for (const object of lack.missing) {
    if (object.kind !== 'TABLE' || !recordsMigrations(object.tag)) continue;
    const table = quoteTable(tableOf(object));
    if (replicated.some((other) => quoteTable(other) === table)) continue;
    const { rows } = await source.query<{ texts: string }>(
      `select array(select pg_catalog.record_out(t.*)::text from ${table} t)::text as texts`,
    );
    const numbered = `select pg_get_serial_sequence(${quoteText(table)}, a.name) as sequence, a.name
      from ${columnsFrom()} a where a.relation = ${quoteText(table)}::regclass`;
    const body = `declare one record; begin
      insert into ${table} overriding system value select * from unnest(${quoteText(rows[0]!.texts)}::${table}[]);
      for one in select * from (${numbered}) c where c.sequence is not null loop
        execute format('select setval(%L, max(%I)) from %s', one.sequence, one.name, ${quoteText(table)});
      end loop;
    end`;
    statements.push({ owner: object.maker!, sql: `do\n${quoteText(body)}` });
  }
  return statements;
}

export const sessionsOn = (nodes: readonly NodeAddress[]): Sessions<NodeAddress> =>
  new Sessions(nodes, { application: 'pgquorum attach', pipeline: true });
