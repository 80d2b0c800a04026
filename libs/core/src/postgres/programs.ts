/**
 * Finds and runs pg_dump and pg_restore. They get the connection parameters in environment variables, which other users
 * cannot read.
 */
import { execFile } from 'node:child_process';
import { mkdtemp, readdir, rm, writeFile } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { hasCode, PgquorumError } from '../platform/errors/error.ts';
import { libpqVariables, likelyPassword, withConnection, type Server } from './connect.pg.ts';
import { quoteTable, type TableName } from './identifier.ts';
import { systemAuthorities } from './tls.ts';

export interface Program {
  readonly file: string;
  readonly major: number;
}

const application = 'pgquorum backup';
const execute = promisify(execFile);
const outputBytesMax = 256 * 1024 * 1024;

/**
 * The environment for the programs. Variables such as PGSERVICE are removed, because with them a program could connect
 * to another server than the driver does.
 */
const inherited = (): NodeJS.ProcessEnv => ({
  ...Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^(PG|AWS_)/.test(name))),
  LC_ALL: 'C',
});

/** The folders in which Debian, Red Hat and Homebrew install Postgres, one for each version. */
async function usualFolders(): Promise<string[]> {
  const below = async (parent: string, pattern: RegExp) =>
    (await readdir(parent).catch(() => []))
      .filter((name) => pattern.test(name))
      .map((name) => join(parent, name, 'bin'));
  return [
    ...(await below('/usr/lib/postgresql', /^\d+$/)),
    ...(await below('/usr', /^pgsql-\d+$/)),
    ...(await below('/opt/homebrew/opt', /^(postgresql|libpq)/)),
  ];
}

async function probe(file: string): Promise<Program[]> {
  const { stdout } = await execute(file, ['--version'], { env: inherited() }).catch(() => ({ stdout: '' }));
  const major = /\(PostgreSQL\) (\d+)/.exec(stdout)?.[1];
  return major === undefined ? [] : [{ file, major: Number(major) }];
}

type ProgramName = 'pg_dump' | 'pg_restore';

/** Returns all programs of this name, the oldest first. If `pgBin` is set, no other folder is tried. */
export async function findPrograms(name: ProgramName, pgBin: string | undefined): Promise<Program[]> {
  const files =
    pgBin === undefined
      ? [...(await usualFolders()).map((folder) => join(folder, name)), name]
      : [join(pgBin, name)];
  return (await Promise.all(files.map(probe))).flat().toSorted((a, b) => a.major - b.major);
}

/**
 * Returns the oldest program that is at least as new as `major`, because a pg_restore cannot read the archive of a
 * newer pg_dump. Throws `pg_dump_missing`.
 */
export async function findProgram(
  name: ProgramName,
  { pgBin, major }: { readonly pgBin?: string | undefined; readonly major: number },
): Promise<Program> {
  const found = await findPrograms(name, pgBin);
  const fitting = found.find((program) => program.major >= major);
  if (fitting !== undefined) return fitting;
  const newest = found.at(-1);
  const where = pgBin === undefined ? 'in the PATH' : `in PGQUORUM_PG_BIN (${pgBin})`;
  const problem =
    newest === undefined
      ? `there is no ${name} ${where}`
      : `${newest.file} has version ${newest.major}, which is too old for Postgres ${major}`;
  throw new PgquorumError(
    'pg_dump_missing',
    `${problem}. Install ${name} ${major} or newer (Debian: postgresql-client-${major}) where pgquorum runs, ` +
      'or set PGQUORUM_PG_BIN to its folder. Gateways and replicators read that setting when they start',
  );
}

export interface ProgramOptions {
  readonly server: Server;
  readonly args: readonly string[];
  readonly signal?: AbortSignal;
}

const temporaryTrouble = [
  /statement timeout|lock timeout|could not obtain lock|snapshot identifier|requested snapshot/,
  /too many|Connection refused|timeout expired|server closed|terminating connection|database system is/,
  /server is in hot standby mode/,
  // An object was dropped while pg_dump read the catalog.
  /cache lookup failed|could not open relation with OID/,
];

/** Returns the output. Throws `pg_dump_failed`, or `not_ready` if another attempt may succeed. */
export async function runProgram(program: Program, options: ProgramOptions): Promise<Buffer> {
  try {
    return await runOnce(program, options);
  } catch (cause) {
    if (!hasCode(cause, 'pg_dump_failed') || !cause.detail.includes('authentication failed')) throw cause;
    // A program takes only one password. A login of this process finds the one that the server accepts now.
    await withConnection(options.server, { application, plain: true }, () => Promise.resolve());
    return runOnce(program, options);
  }
}

async function runOnce({ file }: Program, { server, args, signal }: ProgramOptions): Promise<Buffer> {
  const env = {
    ...inherited(),
    ...libpqVariables(server),
    PGPASSWORD: await likelyPassword(server),
    PGAPPNAME: application,
    PGCONNECT_TIMEOUT: '30',
  };
  await using trust = await defaultTrust(env);
  try {
    const options = { env: trust.env, signal, encoding: 'buffer', maxBuffer: outputBytesMax } as const;
    return (await execute(file, ['--no-password', ...args], options)).stdout;
  } catch (cause) {
    signal?.throwIfAborted();
    const { stderr, message } = cause as Error & { stderr?: Buffer };
    // Use only one line of the error, because later lines may quote rows.
    const said = /error: (.*)/.exec(String(stderr))?.[1] ?? message.split('\n')[0]!;
    throw new PgquorumError(
      temporaryTrouble.some((pattern) => pattern.test(said)) ? 'not_ready' : 'pg_dump_failed',
      `${file} failed on node ${server.name ?? 'unnamed'}: ${said}`,
    );
  }
}

/** For `sslrootcert=system`, writes the authorities that pgquorum trusts to a temporary file, for libpq. */
async function defaultTrust(env: NodeJS.ProcessEnv): Promise<AsyncDisposable & { env: NodeJS.ProcessEnv }> {
  if (env['PGSSLROOTCERT'] !== 'system') return { env, [Symbol.asyncDispose]: () => Promise.resolve() };
  const folder = await mkdtemp(join(tmpdir(), 'pgquorum-trust-'));
  await writeFile(join(folder, 'root.crt'), systemAuthorities().join('\n'));
  return {
    env: { ...env, PGSSLROOTCERT: join(folder, 'root.crt') },
    [Symbol.asyncDispose]: () => rm(folder, { recursive: true, force: true }),
  };
}

/**
 * The options with which pg_dump dumps the users' objects, except publications, subscriptions and the tables in
 * `without`.
 */
export const usersDumpOptions = (without: readonly TableName[], lockWaitMs: number): string[] => [
  '--format=custom',
  '--no-publications',
  '--no-subscriptions',
  '--exclude-schema=pgquorum',
  '--exclude-schema=pgquorum_ddl',
  `--lock-wait-timeout=${lockWaitMs}`,
  ...without.map((table) => `--exclude-table=${quoteTable(table)}`),
];
