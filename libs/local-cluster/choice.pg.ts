/**
 * Chooses the Postgres of a data folder. A new folder takes the first source (see find-postgres.ts) whose server really
 * starts, and records it in `nodes/postgres.json`. Later starts take the same source, unless the settings name another:
 * builds differ in their versions of pgvector, and a server of another major version cannot read the data at all.
 */
import { existsSync, readFileSync, readdirSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { hasCode, isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { makeTraversableFolder, serverAccount } from './account.ts';
import type { DataFolder } from './data-folder.ts';
import { findPostgres, machineCacheDir, type PostgresSettings } from './find-postgres.ts';
import type { Installation, Origin } from './installation.ts';
import { EmbeddedNode } from './node.pg.ts';
import { testServerSettings } from './server-settings.ts';
import { endServerIn } from './server.ts';

export interface ChoiceOptions extends PostgresSettings {
  readonly folder: DataFolder;
  readonly print: (line: string) => void;
  readonly signal: AbortSignal;
}

const nodesFolderOf = (folder: DataFolder): string => join(folder.serverFolder, 'nodes');
const memoryOf = (folder: DataFolder): string => join(nodesFolderOf(folder), 'postgres.json');

/**
 * The source that `nodes/postgres.json` records. A folder without that file is from an older release, which used the
 * Python wheel.
 */
const originOf = (folder: DataFolder): Origin =>
  existsSync(memoryOf(folder))
    ? (JSON.parse(readFileSync(memoryOf(folder), 'utf8')) as Origin)
    : { pgSource: 'wheel' };

/** Ends the servers that a killed run has left, without looking for a Postgres. Returns how many there were. */
export async function endLeftoverNodes(folder: DataFolder): Promise<number> {
  const nodesFolder = nodesFolderOf(folder);
  const locked = (existsSync(nodesFolder) ? readdirSync(nodesFolder) : [])
    .map((name) => join(nodesFolder, name, 'data'))
    .filter((dataDir) => existsSync(join(dataDir, 'postmaster.pid')));
  const ended = await Promise.all(locked.map(endServerIn));
  return ended.filter(Boolean).length;
}

/**
 * Chooses the Postgres, and records and prints the choice. `majorOfNodes` is the major version of the existing nodes,
 * and undefined if the folder has no nodes yet.
 */
export async function choosePostgres(
  options: ChoiceOptions,
  majorOfNodes: number | undefined,
): Promise<Installation> {
  const { folder, print } = options;
  const installation = await (majorOfNodes === undefined
    ? forNewNodes(options)
    : forNodes(options, majorOfNodes));
  const { version, source, pgvector, origin } = installation;
  makeTraversableFolder(nodesFolderOf(folder), serverAccount());
  writeFileSync(`${memoryOf(folder)}.new`, `${JSON.stringify(origin)}\n`, { flush: true });
  renameSync(`${memoryOf(folder)}.new`, memoryOf(folder));
  print(`Postgres ${version} from ${source}, with pgvector ${pgvector}`);
  return installation;
}

const searchOf = (options: ChoiceOptions) => ({
  ...options,
  account: serverAccount(),
  cacheDirs: [machineCacheDir(), join(options.folder.serverFolder, 'cache')],
});

const forNewNodes = (options: ChoiceOptions): Promise<Installation> =>
  findPostgres({ ...searchOf(options), tryOut: (installation) => tryOut(installation, options.folder) });

async function forNodes(options: ChoiceOptions, major: number): Promise<Installation> {
  const { folder, pgSource, pgBin, pgMajor, print } = options;
  if (pgMajor !== undefined && pgMajor !== major)
    print(`the nodes in ${folder.root} were created with Postgres ${major}`);
  const made = originOf(folder);
  const isNamed = pgSource !== undefined || pgBin !== undefined;
  try {
    const found = await findPostgres({ ...searchOf(options), ...(isNamed ? {} : made), pgMajor: major });
    if (found.major !== major)
      throw new PgquorumError('postgres_missing', `${found.source} is Postgres ${found.major}.`);
    if (found.origin.pgSource !== made.pgSource) {
      print(
        `the nodes change from the source ${made.pgSource} to ${found.origin.pgSource}, and keep that one`,
      );
    }
    return found;
  } catch (cause) {
    if (!hasCode(cause, 'postgres_missing')) throw cause;
    throw new PgquorumError(
      'postgres_missing',
      `the nodes in ${folder.root} need Postgres ${major}, and last ran with the source ${made.pgSource}` +
        `${made.pgBin === undefined ? '' : ` (${made.pgBin})`}. ${cause.detail}\n` +
        `The data is untouched. To run it with another Postgres ${major}, start once with PGQUORUM_PG_SOURCE set ` +
        'to machine, conda or wheel, or with PGQUORUM_PG_BIN set to its folder.',
      { cause },
    );
  }
}

/**
 * Starts a server and loads pgvector into it. Programs may print their version and still fail here, for example if
 * pgvector was built for another server. Returns the reason of a failure.
 */
async function tryOut(installation: Installation, folder: DataFolder): Promise<string | undefined> {
  const nodesFolder = join(folder.serverFolder, 'probe');
  const node = new EmbeddedNode({
    name: 'probe',
    zone: 'probe',
    nodesFolder,
    logFile: join(folder.logs, 'postgres-probe.log'),
    installation,
    account: serverAccount(),
    settings: testServerSettings,
  });
  // A start that was killed may have left its probe server running.
  if (existsSync(node.server.dataDir)) await node.server.endLeftover();
  rmSync(nodesFolder, { recursive: true, force: true });
  try {
    await node.start();
    return undefined;
  } catch (cause) {
    return isPgquorumError(cause) ? cause.detail : (cause as Error).message;
  } finally {
    await node.stop('immediate');
    rmSync(nodesFolder, { recursive: true, force: true });
  }
}
