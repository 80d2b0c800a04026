/**
 * The data folder of an embedded cluster, `.pgquorum/`. It contains the lock, cluster.json, children.json and the logs.
 * It also contains the nodes and the cached Postgres, unless they must be somewhere else (see `serverFolder`). Only one
 * cluster can run in a data folder.
 */
import { randomUUID } from 'node:crypto';
import { existsSync, mkdirSync, readFileSync, readdirSync, statSync, writeFileSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { firstClosedFolder, makeTraversableFolder, type ServerAccount } from './account.ts';

/**
 * When root starts the servers, their account may be unable to enter the data folder. The servers then use
 * `systemFolder` instead.
 */
const systemFolder = '/var/lib/pgquorum';

export interface DataFolder {
  /** An absolute path. */
  readonly root: string;
  /** Contains the nodes and the cached Postgres. This is `root`, unless the account of the servers cannot enter it. */
  readonly serverFolder: string;
  readonly logs: string;
  readonly backups: string;
  /** The folder of the broker of `up --kafka`. */
  readonly kafka: string;
  readonly lockFile: string;
  readonly clusterFile: string;
  readonly childrenFile: string;
}

export function dataFolderPaths(path: string): Omit<DataFolder, 'serverFolder'> {
  const root = resolve(path);
  return {
    root,
    logs: join(root, 'logs'),
    backups: join(root, 'backups'),
    kafka: join(root, 'kafka'),
    lockFile: join(root, 'lock'),
    clusterFile: join(root, 'cluster.json'),
    childrenFile: join(root, 'children.json'),
  };
}

/** Creates what is missing in the folder. `print` reports if the servers must live somewhere else. */
export function openDataFolder(
  path: string,
  account: ServerAccount | undefined,
  print: (line: string) => void,
): DataFolder {
  const paths = dataFolderPaths(path);
  try {
    const isNew = !existsSync(paths.root);
    makeTraversableFolder(paths.root, account);
    // Keeps the folder out of git: it may be inside a repository of the user, and contains passwords.
    if (isNew) writeFileSync(join(paths.root, '.gitignore'), '*\n');
    mkdirSync(paths.logs, { recursive: true, mode: 0o700 });
  } catch (cause) {
    throw new PgquorumError(
      'embedded_failed',
      `the data folder ${paths.root} cannot be written: ${(cause as Error).message}`,
      { cause },
    );
  }
  const me = process.getuid?.();
  const owner = statSync(paths.root).uid;
  if (me !== undefined && me !== 0 && owner !== me) {
    throw new PgquorumError(
      'embedded_failed',
      `the data folder ${paths.root} belongs to another account (uid ${owner}): start pgquorum with that ` +
        'account, or set PGQUORUM_DATA_DIR',
    );
  }
  return { ...paths, serverFolder: serverFolder(paths.root, account, print) };
}

/**
 * The folder for the servers. If it is not the data folder, the data folder stores its path, which contains a random
 * id. So if a data folder is deleted and created again, it does not find the nodes of the old one. Those nodes are
 * never deleted here, because the data folder may only have been moved. A message names them instead.
 */
function serverFolder(
  root: string,
  account: ServerAccount | undefined,
  print: (line: string) => void,
): string {
  const memory = join(root, 'elsewhere.json');
  if (existsSync(memory))
    return (JSON.parse(readFileSync(memory, 'utf8')) as { serverFolder: string }).serverFolder;
  const closed = firstClosedFolder(root, account);
  if (closed === undefined || existsSync(join(root, 'nodes'))) return root;
  const earlier = foldersOf(root);
  const elsewhere = join(systemFolder, randomUUID().slice(0, 13));
  mkdirSync(elsewhere, { recursive: true, mode: 0o755 });
  if (firstClosedFolder(elsewhere, account) !== undefined) {
    throw new PgquorumError(
      'embedded_failed',
      `the account ${account?.name} that runs Postgres cannot enter ${closed}: set PGQUORUM_DATA_DIR to a ` +
        'folder that this account can enter',
    );
  }
  writeFileSync(join(elsewhere, ownerFile), root);
  writeFileSync(memory, JSON.stringify({ serverFolder: elsewhere }), { mode: 0o600 });
  print(
    `Postgres does not run as root, and the account ${account?.name} cannot enter ${closed}: storing the nodes ` +
      `in ${elsewhere}`,
  );
  for (const folder of earlier)
    print(`${folder} contains the nodes of an earlier ${root}: remove the folder if you no longer need them`);
  return elsewhere;
}

const ownerFile = 'data-folder';

function foldersOf(root: string): string[] {
  if (!existsSync(systemFolder)) return [];
  const folders = readdirSync(systemFolder).map((name) => join(systemFolder, name));
  return folders.filter(
    (folder) => existsSync(join(folder, ownerFile)) && readFileSync(join(folder, ownerFile), 'utf8') === root,
  );
}
