/**
 * Migrates one database to the newest schema. Any number of processes may run this at the same time: an advisory lock
 * lets one of them do the work, and the others find it done. Everything runs in one transaction, so a failing migration
 * changes nothing.
 *
 * Processes of the previous release keep working meanwhile and afterwards (docs/internals/compatibility.md).
 */
import { readFile, readdir } from 'node:fs/promises';
import { join } from 'node:path';
import type { ClientBase } from 'pg';
import { projectRoot } from '../platform/config/project-root.ts';
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import { retry } from '../platform/loops.ts';
import { jittered } from '../platform/runtime.ts';
import { programVersions } from '../platform/config/versions.ts';
import { isConnectionError, isLockConflict } from './classify.ts';
import { locks } from './locks.ts';
import {
  appliedSql,
  pendingMigrations,
  readMigration,
  type AppliedMigration,
  type Migration,
} from './migrations.ts';
import { transaction } from './transaction.pg.ts';
import { refuseUninstalled } from './uninstalled.pg.ts';

export async function loadMigrations(folder = join(projectRoot, 'migrations')): Promise<Migration[]> {
  const files = (await readdir(folder)).filter((file) => file.endsWith('.sql')).sort();
  return Promise.all(
    files.map(async (file) => readMigration(file, await readFile(join(folder, file), 'utf8'))),
  );
}

/**
 * Requests queue behind a migration that waits for a table, so a migration waits for a lock only this long. That is far
 * less than `deadlock_timeout`, so the migration gives way before Postgres would abort a request.
 */
const lockTimeoutMs = 100;
const retryAfterMs = 300;

/** Returns the numbers of the migrations that this call applied. While tables are locked, it tries for `withinMs`. */
export async function migrate(
  client: ClientBase,
  known?: readonly Migration[],
  withinMs = 60_000,
): Promise<number[]> {
  const migrations = known ?? (await loadMigrations());
  return retry(() => transaction(client, () => runPending(client, migrations)), {
    on: (error) => isPgquorumError(error) && isLockConflict(error.cause),
    everyMs: () => jittered(retryAfterMs),
    withinMs,
  });
}

async function runPending(client: ClientBase, known: readonly Migration[]): Promise<number[]> {
  await client.query(`select pg_advisory_xact_lock(${locks.migration})`);
  const applied = await appliedMigrations(client);
  const pending = pendingMigrations(known, applied);
  if (applied.length > 0 && pending.length > 0)
    await client.query(`set local lock_timeout = ${lockTimeoutMs}`);
  for (const migration of pending) await runOne(client, migration);
  return pending.map((migration) => migration.number);
}

/** Changes nothing. The database must have been migrated before. Throws as `pendingMigrations` does. */
export async function missingMigrations(
  client: Pick<ClientBase, 'query'>,
  known?: readonly Migration[],
): Promise<Migration[]> {
  const { rows } = await client.query<AppliedMigration>(appliedSql);
  return pendingMigrations(known ?? (await loadMigrations()), rows);
}

async function appliedMigrations(client: ClientBase): Promise<AppliedMigration[]> {
  // This does not use to_regclass. The session may have cached that the schema is missing, although another session
  // created it while this one waited for the lock.
  const found = await client.query<{ there: boolean }>(
    `select exists (select from pg_class c join pg_namespace n on n.oid = c.relnamespace
       where n.nspname = 'pgquorum' and c.relname = 'migration') as there`,
  );
  if (!found.rows[0]!.there) {
    await refuseUninstalled(client);
    await client.query('create schema if not exists pgquorum');
    await client.query(`create table pgquorum.migration (
  number integer not null,
  name text collate "C" not null,
  checksum text collate "C" not null,
  min_version integer not null,
  applied_at timestamptz not null default clock_timestamp(),
  constraint migration_pkey primary key (number)
)`);
    await client.query(
      `comment on table pgquorum.migration is 'The files of the schema that were run in this database.';
       comment on column pgquorum.migration.min_version is
         'A program that does not know this cluster version cannot work with the schema.'`,
    );
    return [];
  }
  return (await client.query<AppliedMigration>(appliedSql)).rows;
}

async function runOne(client: ClientBase, migration: Migration): Promise<void> {
  try {
    await client.query(
      'insert into pgquorum.migration (number, name, checksum, min_version) values ($1, $2, $3, $4)',
      [migration.number, migration.name, migration.checksum, programVersions.oldest],
    );
    // The migration's own SQL runs last, because requests wait for its locks until the commit.
    await client.query(migration.sql);
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    const why = isLockConflict(cause)
      ? 'a long transaction, such as a dump, holds a table that it changes. Try again when that has ended'
      : (cause as Error).message;
    throw new PgquorumError('migration_failed', `migration ${migration.number} (${migration.name}): ${why}`, {
      cause,
    });
  }
}
