/** Reads the files in migrations/ and decides which of them to apply. Pure. */
import { createHash } from 'node:crypto';
import { PgquorumError } from '../platform/errors/error.ts';
import { programVersions, tooOld } from '../platform/config/versions.ts';

export interface Migration {
  readonly number: number;
  readonly name: string;
  readonly sql: string;
  readonly checksum: string;
}

const fileName = /^(\d{6})_([a-z0-9_]+)\.sql$/;

export function readMigration(file: string, sql: string): Migration {
  const match = fileName.exec(file);
  if (match === null) throw new PgquorumError('migration_failed', `${file} must be named NNNNNN_what.sql`);
  return {
    number: Number(match[1]),
    name: match[2]!,
    sql,
    checksum: createHash('sha256').update(sql).digest('hex'),
  };
}

export interface AppliedMigration {
  readonly number: number;
  readonly checksum: string;
  /**
   * The cluster version that a program must support to work with the migrated schema. Null if a development build
   * applied the migration.
   */
  readonly minVersion: number | null;
}

/** Reads the rows as JSON, because the table of a development build may lack the column `min_version`. */
export const appliedSql = `select m.number, m.checksum, to_jsonb(m) -> 'min_version' as "minVersion"
  from pgquorum.migration m order by m.number`;

/**
 * The migrations that are still to apply, in order. The database may have later ones, from the next release. Throws if
 * such a migration needs a newer program, or if a file was edited or is missing.
 */
export function pendingMigrations(
  known: readonly Migration[],
  applied: readonly AppliedMigration[],
): Migration[] {
  const sorted = known.toSorted((a, b) => a.number - b.number);
  sorted.forEach((migration, at) => {
    if (migration.number !== at + 1)
      throw new PgquorumError('migration_failed', `migration ${at + 1} is missing from this program`);
  });
  for (const { number, checksum, minVersion } of applied) {
    if (minVersion !== null && minVersion > programVersions.newest)
      throw tooOld(`migration ${number} of the database needs version ${minVersion}`);
    if (number <= sorted.length && sorted[number - 1]!.checksum !== checksum)
      throw new PgquorumError(
        'migration_changed',
        `migration ${number} of this program differs from the one that was applied to the database, so another ` +
          'build has set it up. With that build, run pgquorum uninstall, which leaves plain tables. Then attach ' +
          'them again with this one',
      );
  }
  return sorted.slice(applied.length);
}
