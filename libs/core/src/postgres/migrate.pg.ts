/**
 * Migrates one database to the newest schema. Any number of processes may run this at the same time: an advisory lock
 * lets one of them do the work, and the others find it done. Everything runs in one transaction, so a failing migration
 * changes nothing.
 */
import { readFile, readdir } from 'node:fs/promises';
import { join } from 'node:path';
import type { ClientBase } from 'pg';
import { projectRoot } from '../platform/config/project-root.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { locks } from './locks.ts';
import { pendingMigrations, readMigration, type AppliedMigration, type Migration } from './migrations.ts';
import { isConnectionError } from './sqlstate.ts';
import { transaction } from './transaction.pg.ts';
import { refuseUninstalled } from './uninstalled.pg.ts';

export async function loadMigrations(folder = join(projectRoot, 'migrations')): Promise<Migration[]> {
  const files = (await readdir(folder)).filter((file) => file.endsWith('.sql')).sort();
  return Promise.all(
    files.map(async (file) => readMigration(file, await readFile(join(folder, file), 'utf8'))),
  );
}

/** Returns the numbers of the migrations that this call applied. */
export async function migrate(client: ClientBase, known?: readonly Migration[]): Promise<number[]> {
  const migrations = known ?? (await loadMigrations());
  return transaction(client, async () => {
    await client.query(`select pg_advisory_xact_lock(${locks.migration})`);
    const applied = await appliedMigrations(client);
    const pending = pendingMigrations(migrations, applied);
    for (const migration of pending) await runOne(client, migration);
    return pending.map((migration) => migration.number);
  });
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
  applied_at timestamptz not null default clock_timestamp(),
  constraint migration_pkey primary key (number)
)`);
    await client.query(
      `comment on table pgquorum.migration is 'The files of the schema that were run in this database.'`,
    );
    return [];
  }
  const rows = await client.query<AppliedMigration>(
    'select number, checksum from pgquorum.migration order by number',
  );
  return rows.rows;
}

async function runOne(client: ClientBase, migration: Migration): Promise<void> {
  try {
    await client.query(migration.sql);
    await client.query('insert into pgquorum.migration (number, name, checksum) values ($1, $2, $3)', [
      migration.number,
      migration.name,
      migration.checksum,
    ]);
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    throw new PgquorumError(
      'migration_failed',
      `migration ${migration.number} (${migration.name}): ${(cause as Error).message}`,
      { cause },
    );
  }
}
