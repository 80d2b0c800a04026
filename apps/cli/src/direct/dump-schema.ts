import { chmodSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { serverAccount } from '#local-cluster/account.ts';
import { findPostgres, machineCacheDir } from '#local-cluster/find-postgres.ts';
import { serverEnvironment } from '#local-cluster/installation.ts';
import { EmbeddedNode } from '#local-cluster/node.pg.ts';
import { run } from '#local-cluster/process.ts';
import { testServerSettings } from '#local-cluster/server-settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { migrate } from '#core/postgres/migrate.pg.ts';
import { readSettings } from '../settings.ts';

/** The dump needs a fixed major version, because each version of pg_dump writes the same schema differently. */
const major = 18;

export async function dumpMigratedSchema(): Promise<string> {
  const { pgBin } = readSettings();
  const account = serverAccount();
  const print = (line: string) => process.stderr.write(`${line}\n`);
  const installation = await findPostgres({
    // The text of a dump depends on the Postgres build, so by default all developers use the build from the wheel.
    pgSource: pgBin === undefined ? 'wheel' : 'machine',
    pgBin,
    pgMajor: major,
    cacheDirs: [machineCacheDir()],
    account,
    print,
  });
  if (installation.major !== major)
    throw new PgquorumError(
      'postgres_missing',
      `the dump needs Postgres ${major}, but ${installation.source} is ${installation.major}`,
    );
  const folder = mkdtempSync(join(tmpdir(), 'pgquorum-dump-'));
  chmodSync(folder, 0o711);
  const server = new EmbeddedNode({
    name: 'n1',
    zone: 'z1',
    nodesFolder: folder,
    logFile: join(folder, 'log'),
    installation,
    account,
    settings: testServerSettings,
  });
  try {
    await server.start();
    const client = await connect({ name: 'n1', url: server.url }, { application: 'pgquorum dump' });
    try {
      await migrate(client);
    } finally {
      await client.end();
    }
    const flags = [
      '--schema-only',
      '--schema=pgquorum',
      '--no-owner',
      '--no-privileges',
      '--restrict-key=pgquorum',
      `--dbname=${server.superUrl}`,
    ];
    const answer = await run(join(installation.folder, 'pg_dump'), flags, { env: serverEnvironment() });
    if (answer.code !== 0) throw new PgquorumError('embedded_failed', `pg_dump: ${answer.stderr.trim()}`);
    return withoutVersions(answer.stdout);
  } finally {
    await server.stop('immediate');
    rmSync(folder, { recursive: true, force: true });
  }
}

/** Removes the lines with the versions of Postgres and pg_dump, which may differ although the schema is the same. */
function withoutVersions(dump: string): string {
  const kept = dump.split('\n').filter((line) => !/^-- Dumped (from|by) /.test(line));
  return `${kept
    .join('\n')
    .replaceAll(/\n{3,}/g, '\n\n')
    .trim()}\n`;
}
