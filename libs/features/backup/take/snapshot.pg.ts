/**
 * The snapshot of one node, with locks on the tables that are dumped.
 *
 * `truncate` and some forms of `alter table` ignore snapshots: afterwards, an older snapshot sees an empty table. The
 * locks prevent these statements, but must be taken after the snapshot: creating the replication slot would otherwise
 * wait for a statement that waits for these locks. So once the tables are locked, the backup checks that they have not
 * changed since the snapshot.
 *
 * All locks are taken at the beginning, including the locks of pg_dump. A session that asked for a lock later could
 * wait behind an `alter table` that waits for this backup, and the server would not see that deadlock.
 */
import type pg from 'pg';
import { listCollections, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { tableNameOf } from '#core/tables/definition.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { jobWaits, type JobNode } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import { quoteTable, quoteText } from '#core/postgres/identifier.ts';
import { locks } from '#core/postgres/locks.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { msSql } from '#core/postgres/expressions.ts';
import { begin, rollBack } from '#core/postgres/transaction.pg.ts';
import type { BackupNode } from '../format/manifest.ts';
import { readToc, sections, type Toc, type TocEntry } from '#core/postgres/dump-toc.ts';
import { prepareReading } from './copy-table.pg.ts';
import { findProgram, runProgram } from '#core/postgres/programs.ts';
import { wallClockMs } from '#core/platform/runtime.ts';
import { boundedMs } from '#core/platform/cluster-clock.ts';

export interface Exported {
  readonly snapshot: string;
  readonly position: bigint;
  readonly at: Date;
}

export interface SnapshotOptions {
  readonly node: JobNode;
  /** Undefined: all collections that the node has in the snapshot. */
  readonly collections: readonly string[] | undefined;
  /** Returns a snapshot that another session has exported. If this is not set, an ordinary transaction exports one. */
  readonly exportSnapshot?: (() => Promise<Exported>) | undefined;
  readonly pgBin: string | undefined;
  readonly signal: AbortSignal;
}

export interface NodeSnapshot extends AsyncDisposable {
  readonly node: BackupNode;
  readonly collections: readonly CollectionRow[];
  /** The definitions of the tables, and of all types and functions of the database. */
  readonly toc: Toc;
  /** Two sessions in the snapshot, so that rows and versions are read side by side. */
  readonly sessions: readonly [pg.Client, pg.Client];
}

const lockWithinMs = 10_000;
const snapshotOptions = {
  isolation: 'repeatable read',
  access: 'read only',
  settings: { lock_timeout: lockWithinMs },
} as const;

/** The sessions are closed when the signal aborts. Throws `not_ready` if a table has changed meanwhile. */
export async function openSnapshot(options: SnapshotOptions): Promise<NodeSnapshot> {
  const { node, signal, pgBin } = options;
  const clients: pg.Client[] = [];
  const close = async (): Promise<void> => void (await Promise.all(clients.splice(0).map(closeClient)));
  const open = async (): Promise<pg.Client> => {
    const client = await connect(node.address, { application: 'pgquorum backup' });
    clients.push(client);
    signal.throwIfAborted();
    await prepareReading(client);
    return client;
  };
  signal.addEventListener('abort', () => void close(), { once: true });
  try {
    const control = await open();
    const sessions = [await open(), await open()] as const;
    const { rows } = await sessions[0].query<{ version: string }>(
      `select current_setting('server_version') as version where pg_try_advisory_lock_shared(${locks.snapshots})`,
    );
    if (rows.length === 0) throw jobWaits('pgquorum migrate is running: the backup begins when it has ended');
    const postgres = rows[0]!.version;
    const program = await findProgram('pg_dump', { pgBin, major: parseInt(postgres) });
    const { snapshot, position, at } = await (options.exportSnapshot?.() ?? exportFrom(control));
    failpoint('backup-snapshot-taken');
    for (const client of sessions) {
      await begin(client, snapshotOptions);
      await client.query(`set transaction snapshot ${quoteText(snapshot)}`);
    }
    const collections = (await listCollections(sessions[0])).filter(
      ({ name }) => options.collections?.includes(name) ?? true,
    );
    if (options.exportSnapshot === undefined) await rollBack(control);
    await lockTables(node, { control, sessions }, collections);
    await closeClient(control);
    const args = await dumpArguments(sessions[0], collections);
    const toc = readToc(await runProgram(program, { server: node.address, args, signal }));
    return {
      node: {
        name: node.name,
        number: node.number,
        position: String(position),
        at: at.toISOString(),
        postgres,
      },
      collections,
      toc: await withUnbuiltIndexes(sessions[0], toc),
      sessions,
      [Symbol.asyncDispose]: close,
    };
  } catch (cause) {
    await close();
    throw cause;
  }
}

export async function exportFrom(client: pg.Client): Promise<Exported> {
  await begin(client, snapshotOptions);
  const fromMs = wallClockMs();
  const { rows } = await client.query<{ snapshot: string; position: string; atMs: number }>(
    `select pg_export_snapshot() as snapshot, (pg_current_wal_insert_lsn() - '0/0')::text as position,
      ${msSql('clock_timestamp()')} as "atMs"`,
  );
  const { snapshot, position, atMs } = rows[0]!;
  return {
    snapshot,
    position: BigInt(position),
    at: new Date(boundedMs(atMs, { fromMs, toMs: wallClockMs() })),
  };
}

const tablesOf = (collections: readonly CollectionRow[]): string[] =>
  collections.flatMap(({ table }) => [quoteTable(tableNameOf(table)), versionTable(table)]);

const storageSql = `select c.oid, c.relname, c.relnamespace, c.relfilenode,
  array(select concat_ws(' ', a.attname, a.atttypid, a.atttypmod, a.attgenerated) from pg_attribute a
    where a.attrelid = c.oid order by a.attnum) as columns
  from unnest($1::regclass[]) t, unnest(pgquorum.tree_of(t)) p join pg_class c on c.oid = p order by c.oid`;

async function lockTables(
  { name }: JobNode,
  { control, sessions }: Pick<NodeSnapshot, 'sessions'> & { readonly control: pg.Client },
  collections: readonly CollectionRow[],
): Promise<void> {
  if (collections.length === 0) return;
  const tables = tablesOf(collections);
  const again = (cause?: unknown) =>
    new PgquorumError('not_ready', `a table was being changed on node ${name}: the backup begins again`, {
      cause,
    });
  try {
    for (const client of sessions)
      await client.query(`lock table ${tables.join(', ')} in access share mode; set local lock_timeout = 0`);
  } catch (cause) {
    throw hasCondition(cause, 'lock_not_available', 'undefined_table', 'invalid_schema_name')
      ? again(cause)
      : cause;
  }
  const storageBy = async (client: pg.Client) =>
    JSON.stringify((await client.query(storageSql, [tables])).rows);
  if ((await storageBy(sessions[0])) !== (await storageBy(control))) throw again();
}

/**
 * SQL: the relations that do not belong to the dumped tables $1. pg_dump must exclude them, because pgquorum's role may
 * have no right to read them. Selecting the dumped tables with `--table` is no alternative: pg_dump would then leave
 * out the types and functions that a table needs.
 */
const otherRelationsSql = `with dumped as (select unnest(pgquorum.tree_of(t)) as oid from unnest($1::regclass[]) t)
  select n.nspname as schema, c.relname as name from pg_class c join pg_namespace n on n.oid = c.relnamespace
  where c.relkind in ('r', 'p', 'v', 'm', 'f', 'S') and n.nspname !~ '^(pg_|information_schema$|pgquorum$)'
  and c.oid not in (
    select d.oid from dumped d
    union select p.objid from pg_depend p join dumped d on d.oid = p.refobjid
    where p.classid = 'pg_class'::regclass and p.refclassid = 'pg_class'::regclass
    union select p.refobjid from pg_depend p join pg_attrdef f on f.oid = p.objid join dumped d on d.oid = f.adrelid
    where p.classid = 'pg_attrdef'::regclass and p.refclassid = 'pg_class'::regclass)`;

async function dumpArguments(client: pg.Client, collections: readonly CollectionRow[]): Promise<string[]> {
  const tables = collections.map(({ table }) => quoteTable(tableNameOf(table)));
  const others = await client.query<{ schema: string; name: string }>(otherRelationsSql, [tables]);
  const dumped = await client.query<{ schema: string; name: string }>(
    `select n.nspname as schema, c.relname as name from unnest($1::regclass[]) t, unnest(pgquorum.tree_of(t)) p
     join pg_class c on c.oid = p join pg_namespace n on n.oid = c.relnamespace`,
    [tables],
  );
  const { rows } = await client.query<{ snapshot: string }>('select pg_export_snapshot() as snapshot');
  return [
    '--format=custom',
    '--compress=0',
    '--encoding=UTF8',
    `--snapshot=${rows[0]!.snapshot}`,
    `--lock-wait-timeout=${lockWithinMs}`,
    '--exclude-schema=pgquorum',
    '--no-blobs',
    '--no-publications',
    '--no-subscriptions',
    '--no-security-labels',
    ...others.rows.map((other) => `--exclude-table=${quoteTable(other)}`),
    ...dumped.rows.map((table) => `--exclude-table-data=${quoteTable(table)}`),
  ];
}

/** `needs` has the OIDs of the objects that the index uses, and of the extensions or types to which they belong. */
const unbuiltSql = `select u.index::text as oid, u.relation::text, u.name, pg_get_indexdef(u.index) as definition,
    array(select unnest(array[d.refobjid, o.refobjid])::text from pg_depend d
      left join pg_depend o on o.classid = d.refclassid and o.objid = d.refobjid and o.deptype in ('e', 'i')
      where d.classid = 'pg_class'::regclass and d.objid = u.index) as needs
  from pgquorum.unbuilt_index u where u.problem is null and u.relation = any ($1::oid[]) order by u.index`;

/**
 * Adds the indexes that this node has still to build, which pg_dump leaves out because they are invalid. An index whose
 * build has failed stays out, because it might make the restore fail too.
 */
async function withUnbuiltIndexes(client: pg.Client, toc: Toc): Promise<Toc> {
  const tables = new Map(
    toc.entries.filter(({ kind }) => kind === 'TABLE').map((table) => [table.oid, table]),
  );
  type Unbuilt = Record<'oid' | 'relation' | 'name' | 'definition', string> & { needs: string[] };
  const { rows } = await client.query<Unbuilt>(unbuiltSql, [[...tables.keys()]]);
  const lastId = toc.entries.reduce((most, { id }) => Math.max(most, id), 0);
  const earlier = toc.entries.filter(({ section }) => section === sections.beforeRows);
  const indexes = rows.map(({ oid, relation, name, definition, needs }, at): TocEntry => {
    const table = tables.get(relation)!;
    return {
      ...table,
      id: lastId + 1 + at,
      oid,
      tag: name,
      kind: 'INDEX',
      section: sections.afterRows,
      create: `${definition};\n`,
      drop: `DROP INDEX ${quoteTable({ schema: table.schema!, name })};\n`,
      accessMethod: null,
      relationKind: 0,
      needs: earlier.filter((entry) => needs.includes(entry.oid ?? '')).map(({ id }) => id),
    };
  });
  return { ...toc, entries: [...toc.entries, ...indexes] };
}
