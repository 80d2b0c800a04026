/**
 * The operating system account that runs Postgres. Postgres refuses to run as root, so root starts its servers under an
 * unprivileged account. All other users run the servers themselves. The account must be able to reach the data folder
 * and the programs. For example, it cannot enter root's home.
 */
import { execFileSync } from 'node:child_process';
import { chownSync, lstatSync, mkdirSync, readdirSync, realpathSync, statSync } from 'node:fs';
import { dirname, join } from 'node:path';
import type { ProcessAccount } from './process.ts';

export interface ServerAccount extends ProcessAccount {
  readonly name: string;
}

/** The accounts to try, in order of preference. */
const candidates = ['postgres', 'nobody'];

/**
 * The account that runs a server: the owner of `existingDataDir`, or an unprivileged account if that folder is missing
 * or belongs to root. Undefined if this process is not root, and so runs the server under its own account.
 */
export function serverAccount(existingDataDir?: string): ServerAccount | undefined {
  if (process.getuid?.() !== 0) return undefined;
  const owner = existingDataDir === undefined ? undefined : ownerOf(existingDataDir);
  if (owner !== undefined && owner.uid !== 0) return owner;
  unprivileged ??= findUnprivileged();
  return unprivileged;
}

/** The account is cached, because the lookup starts a program, which takes long in a large process. */
let unprivileged: ServerAccount | undefined;

function findUnprivileged(): ServerAccount {
  for (const name of candidates) {
    try {
      const id = (flag: string) =>
        Number(execFileSync('id', [flag, name], { encoding: 'utf8', stdio: ['ignore', 'pipe', 'ignore'] }));
      return { name, uid: id('-u'), gid: id('-g') };
    } catch {
      continue; // the machine has no such account
    }
  }
  return { name: '65534', uid: 65534, gid: 65534 };
}

function ownerOf(path: string): ServerAccount | undefined {
  try {
    const { uid, gid } = statSync(path);
    return { name: String(uid), uid, gid };
  } catch {
    return undefined;
  }
}

/** The first folder on the path to `path` that the account may not enter. Undefined if there is none. */
export function firstClosedFolder(path: string, account: ServerAccount | undefined): string | undefined {
  if (account === undefined) return undefined;
  const folders: string[] = [];
  for (let folder = nearestExisting(path); ; folder = dirname(folder)) {
    folders.unshift(folder);
    if (folder === dirname(folder)) break;
  }
  return folders.find((folder) => !mayEnter(folder, account));
}

function nearestExisting(path: string): string {
  try {
    return realpathSync(path);
  } catch {
    return nearestExisting(dirname(path));
  }
}

function mayEnter(folder: string, account: ServerAccount): boolean {
  const { mode, uid, gid } = statSync(folder);
  if (uid === account.uid) return (mode & 0o100) !== 0;
  if (gid === account.gid) return (mode & 0o010) !== 0;
  return (mode & 0o001) !== 0;
}

/** Creates a folder that the account can pass through, but that others cannot list. */
export function makeTraversableFolder(folder: string, account: ServerAccount | undefined): void {
  mkdirSync(folder, { recursive: true, mode: account === undefined ? 0o700 : 0o711 });
}

/** Makes the account the owner of a file or a whole folder. */
export function chownTo(path: string, account: ServerAccount | undefined): void {
  if (account === undefined) return;
  chownSync(path, account.uid, account.gid);
  if (!lstatSync(path).isDirectory()) return;
  for (const name of readdirSync(path)) {
    const inside = join(path, name);
    if (lstatSync(inside).isSymbolicLink()) continue; // a link may lead out of the folder
    chownTo(inside, account);
  }
}
