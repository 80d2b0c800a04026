/**
 * Restores a backup into a throw-away node, and compares the result with what the backup has read from the cluster. The
 * backup's SQL statements run as an ordinary role, not as a superuser, because somebody may have tampered with the
 * backup files.
 */
import { finished } from 'node:stream/promises';
import type pg from 'pg';
import type { ThrowAwayNode } from '#local-cluster/throw-away.pg.ts';
import { tableNameOf } from '#core/tables/definition.ts';
import { inVersions, isVersionOfSql, keyColumnsSql } from '#core/tables/key-sql.ts';
import { keyPartTextsSql, versionTable } from '#core/tables/trigger.ts';
import type { JobNode } from '#core/jobs/job.ts';
import { initCluster } from '#core/membership/index.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { copyIn } from '#core/postgres/driver/copy-in.pg.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { readCopied, readDumpToc, readManifest } from '../format/backups.ts';
import type { BackupCollection, CopiedTable, Manifest } from '../format/manifest.ts';
import { keyOf } from '../restore/complete.ts';
import type { RestoreResult } from '../restore/restore-job.ts';
import { restore } from '../restore/restore.pg.ts';
import { countOpenConflicts, prepareReading, readPart, Tally } from '../take/copy-table.pg.ts';
import type { BackupTarget } from '../targets/target.ts';
import type { BackupVerified } from './verify-job.ts';

export type StartThrowAwayNode = (signal: AbortSignal) => Promise<ThrowAwayNode>;

interface Trial {
  readonly target: BackupTarget;
  readonly startNode: StartThrowAwayNode;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

const application = 'pgquorum trial restore';

/** Throws `backup_damaged` if a collection differs. */
export async function restoreOnTrial(
  manifest: Manifest,
  trial: Trial,
): Promise<Pick<BackupVerified, 'restored' | 'completedTransactions' | 'warnings'>> {
  const { target, signal } = trial;
  // Read one encrypted file first, so that a missing private key fails before a server is started.
  const [first] = manifest.collections;
  if (first === undefined) return { restored: [], completedTransactions: [], warnings: [] };
  await readDumpToc(target, manifest, first.dumps[0]!);
  await using node = await trial.startNode(signal);
  await createExtensions(node, manifest, trial);
  const nodes = await initCluster({ nodes: [node.address], cluster: 'trial', log: 'wal' });
  // Each dump is restored from the backup that has made it, because only that snapshot can be compared with it.
  const results: RestoreResult[] = [];
  for (const [id, its] of Map.groupBy(manifest.collections, ({ dumpedIn }) => dumpedIn ?? manifest.id)) {
    const names = its.map(({ name }) => name);
    const maker = await readManifest(target, id);
    const isWhole = names.length === maker.collections.length;
    results.push(await restoreAndCompare(maker, isWhole ? undefined : names, nodes, trial));
  }
  // No dump has the rows to compare with, but this shows that the earlier archives fit their dumps.
  if (manifest.collections.some(({ dumpedIn }) => dumpedIn !== undefined))
    await restore({ backup: manifest.id, to: 'snapshot', dryRun: true }, { ...trial, nodes });
  return {
    restored: results.flatMap(({ collections }) => collections.map(({ name, rows }) => ({ name, rows }))),
    completedTransactions: results.flatMap(({ completedTransactions }) => completedTransactions),
    warnings: results.flatMap(({ warnings }) => warnings),
  };
}

async function restoreAndCompare(
  manifest: Manifest,
  collections: readonly string[] | undefined,
  nodes: readonly JobNode[],
  { target, logger, signal }: Trial,
): Promise<RestoreResult> {
  let completedKeys: ReadonlySet<string> = new Set();
  const result = await restore(
    { backup: manifest.id, to: 'snapshot', collections },
    { target, nodes, logger, signal, onCompletion: ({ keys }) => (completedKeys = keys) },
  );
  await withConnection(nodes[0]!.address, { application, signal }, async (client) => {
    await prepareReading(client);
    for (const collection of manifest.collections) {
      if (collections?.includes(collection.name) === false) continue;
      const differing =
        collection.dumps.length === 1
          ? await compareWithDump(client, collection)
          : await compareWithParts(client, collection, completedKeys, (table) =>
              readCopied(target, manifest, table, { signal }),
            );
      if (differing.length > 0)
        throw new PgquorumError(
          'backup_damaged',
          `after a restore of ${target.place}/${manifest.id}, collection ${collection.name} differs from the ` +
            `backup in its ${differing.join(', ')}. Make a new backup, and report this`,
        );
    }
  });
  return result;
}

/** Creates the extensions of the dumps as a superuser, because an ordinary role may not create most of them. */
async function createExtensions(node: ThrowAwayNode, manifest: Manifest, { target }: Trial): Promise<void> {
  await withConnection({ url: node.superUrl }, { application }, async (client) => {
    for (const { dumps } of manifest.collections)
      for (const { kind, tag, create } of (await readDumpToc(target, manifest, dumps[0]!)).entries) {
        if (kind !== 'EXTENSION') continue;
        const named = / WITH SCHEMA (?:(\w+)|"(.+)");/.exec(create ?? '');
        const schema = quoteName(named?.[1] ?? named?.[2]?.replaceAll('""', '"') ?? 'public');
        try {
          if (schema !== '"pg_catalog"')
            await client.query(
              `create schema if not exists ${schema}; grant all on schema ${schema} to public`,
            );
          await client.query(
            `create extension if not exists ${quoteName(tag)} with schema ${schema} cascade`,
          );
        } catch (cause) {
          if (sqlStateOf(cause) === null) throw cause;
          throw new PgquorumError(
            'postgres_missing',
            `the Postgres for trial restores lacks the extension ${tag}: set PGQUORUM_PG_BIN to one that has it`,
            { cause },
          );
        }
      }
  });
}

async function compareWithDump(
  client: pg.Client,
  { name, table, dumps }: BackupCollection,
): Promise<string[]> {
  const dump = dumps[0]!;
  const differing: string[] = [];
  for (const part of ['rows', 'versions'] as const) {
    const tally = new Tally();
    await finished(readPart(client, { table, part, shape: dump[part], tally }).resume());
    if (tally.rows !== dump[part].rows || tally.digest !== dump[part].digest) differing.push(part);
  }
  if ((await countOpenConflicts(client, name)) !== dump.openConflicts) differing.push('open conflicts');
  return differing;
}

/**
 * Compares a restored collection with the dumps of several nodes. These dumps are from different moments, so the
 * restored state need not equal any single dump. The clock of each restored key must cover that key's version in every
 * dump. The key must also have the version and the row of one dump, unless the restore has taken it from the archive to
 * complete a transaction.
 */
async function compareWithParts(
  client: pg.Client,
  { table, dumps }: BackupCollection,
  completedKeys: ReadonlySet<string>,
  read: (copied: CopiedTable) => AsyncIterable<Buffer>,
): Promise<string[]> {
  const rows = quoteTable(tableNameOf(table));
  const versions = versionTable(table);
  const listOf = (columns: readonly string[], prefix = ''): string =>
    columns.map((column) => prefix + quoteName(column)).join(', ');
  const key = keyColumnsSql(inVersions(table));
  const load = async (name: string, like: string, copied: CopiedTable): Promise<void> => {
    await client.query(
      `create temporary table ${name} as select ${listOf(copied.columns)} from ${like} limit 0`,
    );
    await copyIn(client, `copy pg_temp.${name} from stdin`, read(copied));
    await client.query(`analyze pg_temp.${name}`);
  };
  const exists = async (sql: string): Promise<boolean> =>
    (await client.query(`${sql} limit 1`)).rows.length > 0;
  const differing = new Set<string>();
  await client.query(`create temporary table found as select ${key} from ${versions} limit 0`);
  for (const dump of dumps) {
    await load('dumped_rows', rows, dump.rows);
    await load('dumped_versions', versions, dump.versions);
    const isBehind = await exists(
      `select from pg_temp.dumped_versions d left join ${versions} v using (${key})
       where not coalesce(pgquorum.clock_includes(coalesce(v.seen, v.clock), d.clock), false)`,
    );
    if (isBehind) differing.add('versions');
    const textOf = (alias: string): string => `row(${listOf(dump.rows.columns, `${alias}.`)})::text`;
    await client.query(
      `insert into pg_temp.found select ${keyColumnsSql(inVersions(table), 'v.')} from ${versions} v
       join pg_temp.dumped_versions d using (${key}, origin, counter)
       left join ${rows} t on ${isVersionOfSql(table, 'v', 't')}
       left join pg_temp.dumped_rows r on ${isVersionOfSql(table, 'v', 'r')}
       where ${textOf('t')} = ${textOf('r')};
       drop table pg_temp.dumped_rows, pg_temp.dumped_versions`,
    );
  }
  const others = await client.query<{ key: string[] }>(
    `select array[${keyPartTextsSql(inVersions(table), '')}] as key
     from (select ${key} from ${versions} except select ${key} from pg_temp.found) k limit ${completedKeys.size + 1}`,
  );
  if (others.rows.some((row) => !completedKeys.has(keyOf(table.collection, row.key)))) differing.add('rows');
  await client.query('drop table pg_temp.found');
  return [...differing];
}
