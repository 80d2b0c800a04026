/**
 * Builds the state of collections at the moment of a restore, in tables of one node. One set of such tables is called a
 * stage. The server loads the dumps with `copy`, and the archive is replayed on them. If a collection has several
 * dumps, each is brought to its own restore point, and then they are merged (merge-stages.pg.ts). Nothing here is
 * replicated.
 */
import type pg from 'pg';
import { tableNameOf, type CollectionTable } from '#core/tables/definition.ts';
import { versionEpoch } from '#core/tables/epoch.ts';
import { createVersionsSql } from '#core/tables/install.ts';
import { inVersions, keyColumnsSql } from '#core/tables/key-sql.ts';
import { shardSql } from '#core/tables/trigger.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { copyIn } from '#core/postgres/driver/copy-in.pg.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { attempt } from '#core/postgres/transaction.pg.ts';
import type { Tagging } from '#core/replication/index.pg.ts';
import { runAll } from '#core/ddl/index.pg.ts';
import { earlierArchives } from '../archive/earlier.ts';
import { replayArchive } from '../archive/replay.pg.ts';
import { readCopied, readDumpToc } from '../format/backups.ts';
import {
  sharedTables,
  type BackupCollection,
  type Dump,
  type DumpPart,
  type Manifest,
} from '../format/manifest.ts';
import type { Toc } from '#core/postgres/dump-toc.ts';
import type { BackupTarget } from '../targets/target.ts';
import { mergeStage, type Stage } from './merge-stages.pg.ts';
import type { RestorePlan } from './restore-job.ts';
import { copyScript } from './table-script.ts';

export interface StageSource {
  readonly target: BackupTarget;
  readonly manifest: Manifest;
  readonly points: RestorePlan['points'];
  readonly signal: AbortSignal;
  /** Called with the number of rows and versions that were just loaded. */
  readonly onLoaded: (lines: number) => Promise<void>;
  readonly warn: (warning: string) => void;
  /** Needed only for permanent tables. */
  readonly tagging?: Tagging;
}

/** The permanent tables of a collection that the restore creates. The caller has created them, without indexes. */
export interface Destination extends Pick<Stage, 'rows' | 'versions'> {
  /** The statements that add the primary keys of both tables. */
  readonly keys: readonly string[];
}

export interface Wanted {
  readonly collection: BackupCollection;
  /** The tables to load into. Undefined: temporary tables. */
  readonly into?: Destination | undefined;
  /** The shards to keep. Undefined: all. */
  readonly shards?: readonly number[] | undefined;
}

interface Piece {
  readonly collection: BackupCollection;
  readonly dump: Dump;
  readonly stage: Stage;
}

export const usedDumps = ({ dumps }: BackupCollection, points: StageSource['points']): Dump[] =>
  dumps.filter(({ node }) => Object.hasOwn(points, node));

export const tocOf = (
  { target, manifest, points }: StageSource,
  collection: BackupCollection,
): Promise<Toc> => readDumpToc(target, manifest, usedDumps(collection, points)[0]!);

/**
 * Disables timeouts, because a statement may take hours. TCP keepalives let the server notice if this process is gone.
 */
export async function prepareSession(client: pg.Client): Promise<void> {
  await client.query(
    `select set_config(s.name, '0', false) from pg_settings s
     where s.name in ('statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout');
     set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 5; set tcp_keepalives_count = 3; set jit = off`,
  );
}

/** The settings under which pg_restore runs the statements of a dump. */
export const loadSettings = {
  search_path: 'pg_catalog',
  check_function_bodies: 'off',
  standard_conforming_strings: 'on',
  xmloption: 'content',
};

let stages = 0;

/** Must run in a transaction with `loadSettings`. Returns a stage for each wanted collection, in their order. */
export async function loadStages(
  client: pg.Client,
  source: StageSource,
  wanted: readonly Wanted[],
): Promise<Stage[]> {
  const pieces: Piece[][] = [];
  for (const request of wanted) {
    const own: Piece[] = [];
    for (const [at, dump] of usedDumps(request.collection, source.points).entries()) {
      const stage = await loadDump(
        client,
        source,
        { ...request, into: at === 0 ? request.into : undefined },
        dump,
      );
      own.push({ collection: request.collection, dump, stage });
    }
    pieces.push(own);
  }
  const checks = new Map<Piece, string[]>();
  for (const piece of pieces.flat())
    if (hasReplay(source, piece.collection)) checks.set(piece, await dropChecks(client, piece.stage.rows));
  await replayAll(client, source, pieces.flat());
  for (const [at, own] of pieces.entries()) {
    const { collection, shards, into } = wanted[at]!;
    for (const { dump, stage } of own) {
      await dropOthers(client, collection.table, stage, shards);
      if (dump.shards.length < collection.table.shards)
        await dropStale(client, collection.table, stage, dump);
    }
    for (const { stage } of own.slice(1)) {
      await mergeStage(client, collection, { from: stage, into: own[0]!.stage });
      await dropStage(client, stage);
    }
    if (into !== undefined) await runIfRowsAllow(client, checks.get(own[0]!) ?? [], source);
  }
  return pieces.map((own) => own[0]!.stage);
}

export const hasReplay = ({ manifest, points }: StageSource, { dumpedIn }: BackupCollection): boolean =>
  dumpedIn !== undefined ||
  manifest.nodes.some(
    ({ name, position }) =>
      (points[name]?.position ?? position) !== position || points[name]?.later !== undefined,
  );

/**
 * Drops check and not-null constraints, because somebody may have dropped a constraint after the snapshot, and archived
 * rows may then violate it. Returns the statements that add the constraints again.
 */
async function dropChecks(client: pg.Client, table: string): Promise<string[]> {
  const { rows } = await client.query<{ drop: string; add: string }>(
    `select format('drop constraint %I', c.conname) as drop,
       format('add constraint %I %s', c.conname, pg_get_constraintdef(c.oid)) as add
     from pg_constraint c where c.conrelid = $1::regclass and c.contype = 'c'
     union all select format('alter %I drop not null', a.name), format('alter %I set not null', a.name)
     from ${columnsFrom('notNull')} a where a.relation = $1::regclass and a."notNull" and not exists (
       select from pg_index i where i.indrelid = a.relation and i.indisprimary and a.number = any(i.indkey))`,
    [table],
  );
  for (const { drop } of rows) await client.query(`alter table ${table} ${drop}`);
  return rows.map(({ add }) => `alter table ${table} ${add}`);
}

/**
 * Runs the statements, but skips a constraint or a unique index that the rows violate, because restoring the rows
 * matters more than the constraint.
 */
export async function runIfRowsAllow(
  client: pg.Client,
  statements: readonly string[],
  { warn }: StageSource,
): Promise<void> {
  for (const statement of statements) {
    const failure = await attempt(client, () => client.query(statement));
    if (failure === null) continue;
    if (!hasCondition(failure, 'any_integrity_constraint_violation')) throw failure;
    warn(
      `the restored rows do not allow this, so it was left out: ${statement.replaceAll(/\s+/g, ' ').trim()}`,
    );
  }
}

const dropStage = (client: pg.Client, stage: Stage): Promise<unknown> =>
  client.query(`drop table ${Object.values(stage).join(', ')}`);

async function loadDump(client: pg.Client, source: StageSource, wanted: Wanted, dump: Dump): Promise<Stage> {
  const { target, manifest, signal, onLoaded } = source;
  const { collection, into } = wanted;
  const { table } = collection;
  const prefix = `pg_temp.restore_${(stages += 1)}`;
  const stage: Stage = {
    rows: into?.rows ?? `${prefix}_rows`,
    versions: into?.versions ?? `${prefix}_versions`,
    conflicts: `${prefix}_conflicts`,
    requests: `${prefix}_requests`,
    unfolded: `${prefix}_unfolded`,
    horizons: `${prefix}_horizons`,
  };
  if (into === undefined) {
    const toc = await readDumpToc(target, manifest, dump);
    await runAll(client, [
      ...copyScript(toc, stage.rows, []).before,
      createVersionsSql(table, 0, stage.versions),
    ]);
  }
  for (const [part, like] of Object.entries(sharedTables))
    await client.query(`create table ${stage[part as DumpPart]} (like ${like} including defaults)`);
  for (const [part, name] of Object.entries(stage)) {
    const copied = dump[part as DumpPart];
    if (copied.rows === 0) continue;
    const chunks = readCopied(target, manifest, copied, { signal });
    // `freeze` is allowed because the table is new in this transaction. With `freeze`, neither readers nor vacuum
    // rewrite the pages later.
    const freeze = await mayFreeze(client, name);
    const text = `copy ${name} (${copied.columns.map(quoteName).join(', ')}) from stdin (freeze ${freeze})`;
    const copy = () => copyIn(client, text, part in sharedTables ? chunks : counted(chunks, onLoaded));
    await (source.tagging?.(copy) ?? copy());
  }
  const keys = [
    `alter table ${stage.rows} add primary key (${keyColumnsSql(table)})`,
    `alter table ${stage.versions} add primary key (${keyColumnsSql(inVersions(table))})`,
  ];
  await runAll(client, [...(into?.keys ?? keys), `alter table ${stage.conflicts} add primary key (id)`]);
  // Autovacuum does not analyze temporary tables.
  if (into === undefined)
    await client.query(`analyze ${stage.rows} (${keyColumnsSql(table)}), ${stage.versions}`);
  return stage;
}

/** Postgres refuses `freeze` for a partitioned table. */
async function mayFreeze(client: pg.Client, table: string): Promise<boolean> {
  const sql = 'select from pg_partitioned_table p where p.partrelid = $1::regclass';
  return (await client.query(sql, [table])).rows.length === 0;
}

const newline = 10;

async function* counted(
  chunks: AsyncIterable<Buffer>,
  onLoaded: StageSource['onLoaded'],
): AsyncGenerator<Buffer> {
  for await (const chunk of chunks) {
    yield chunk;
    let lines = 0;
    for (let at = chunk.indexOf(newline); at !== -1; at = chunk.indexOf(newline, at + 1)) lines += 1;
    await onLoaded(lines);
  }
}

/** Reads the archive of each node once, for all collections. */
async function replayAll(client: pg.Client, source: StageSource, pieces: readonly Piece[]): Promise<void> {
  const { target, manifest, points, signal } = source;
  for (const node of manifest.nodes) {
    const tables = pieces
      .filter(({ dump }) => dump.node === node.name)
      .map(({ collection: { name, table, dumpedIn }, stage }) => ({
        ...stage,
        dumpedIn,
        collection: name,
        keyColumns: table.key.map((column) => column.name),
      }));
    if (tables.length === 0) continue;
    const point = { ...points[node.name]!, position: BigInt(points[node.name]!.position) };
    const earlier = earlierArchives(source, node.name, tables);
    await replayArchive(client, { target, backup: manifest.id, node, signal }, point, tables, earlier);
  }
  // All collections share the table of conflicts, so the archive may have those of a later collection of this name.
  for (const { collection, stage } of pieces)
    await client.query(
      `delete from ${stage.conflicts} where loser_epoch >= ${versionEpoch(collection.epoch + 1)}`,
    );
}

async function dropOthers(
  client: pg.Client,
  table: CollectionTable,
  { rows, versions, conflicts }: Stage,
  shards: readonly number[] | undefined,
): Promise<void> {
  if (shards === undefined || shards.length === table.shards) return;
  await client.query(`delete from ${rows} r where (${shardSql(table, 'r.')}) <> all($1::integer[])`, [
    shards,
  ]);
  for (const name of [versions, conflicts])
    await client.query(`delete from ${name} s where s.shard <> all($1::integer[])`, [shards]);
}

/**
 * Drops outdated states of shards that the dumped node did not hold. A state below the purge horizon is outdated: the
 * replicas have merged it, and may have purged its tombstone. A newer state is kept, because it is a write that the
 * node had not yet sent to the replicas.
 */
async function dropStale(
  client: pg.Client,
  table: CollectionTable,
  stage: Stage,
  { shards }: Dump,
): Promise<void> {
  await client.query(
    `with stale as (
       delete from ${stage.versions} v using ${stage.horizons} h where v.shard <> all($1::integer[])
         and h.shard = v.shard and pgquorum.clock_includes(h.clock, coalesce(v.seen, v.clock))
       returning ${keyColumnsSql(inVersions(table), 'v.')})
     delete from ${stage.rows} r where (${keyColumnsSql(table, 'r.')}) in (select * from stale)`,
    [shards],
  );
}

export async function countRows(client: pg.Client, { rows }: Stage): Promise<number> {
  return (await client.query<{ rows: number }>(`select count(*)::float8 as rows from ${rows}`)).rows[0]!.rows;
}

export const tableSql = (table: CollectionTable): string => quoteTable(tableNameOf(table));
