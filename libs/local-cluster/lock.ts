/**
 * A lock file that names its owner by pid and start time. So a lock is not valid any more after a crash, even if
 * another process has the same pid now. The lock is taken by creating a hard link to a complete file, so nobody ever
 * reads half a lock.
 */
import { linkSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { randomUUID } from 'node:crypto';
import { until } from '#core/platform/loops.ts';
import { identify, isRunning, type ProcessIdentity } from './process.ts';

export interface HeldLock {
  release(): void;
}

/** Returns the lock, or the process that holds it. */
export function tryLock(path: string): HeldLock | ProcessIdentity {
  const me = identify(process.pid);
  if (me === undefined) throw new Error('this process does not find itself in the process list');
  const mine = `${path}.${randomUUID()}`;
  writeFileSync(mine, JSON.stringify(me), { mode: 0o600 });
  try {
    for (;;) {
      try {
        linkSync(mine, path);
        return { release: () => releaseOwn(path, me) };
      } catch (cause) {
        if ((cause as NodeJS.ErrnoException).code !== 'EEXIST') throw cause;
      }
      const owner = readOwner(path);
      if (owner !== undefined && isRunning(owner)) return owner;
      removeStale(path, owner);
    }
  } finally {
    rmSync(mine, { force: true });
  }
}

export const isHeld = (answer: HeldLock | ProcessIdentity): answer is HeldLock => 'release' in answer;

/** Waits for the lock. Throws after `timeoutMs`. */
export async function waitForLock(path: string, timeoutMs: number): Promise<HeldLock> {
  const deadline = performance.now() + timeoutMs;
  const take = (): HeldLock | null => {
    const answer = tryLock(path);
    if (isHeld(answer)) return answer;
    if (performance.now() >= deadline)
      throw new Error(`process ${answer.pid} has held ${path} for longer than ${timeoutMs} ms`);
    return null;
  };
  return (await until(take, { everyMs: 20 }))!;
}

/** The process that is named in a lock file. Undefined if the file does not exist or cannot be read. */
export function readOwner(path: string): ProcessIdentity | undefined {
  try {
    const { pid, startedAt } = JSON.parse(readFileSync(path, 'utf8')) as ProcessIdentity;
    return { pid, startedAt };
  } catch {
    return undefined; // missing or damaged: a lock that names nobody is stale
  }
}

/**
 * Renames the stale lock before it deletes it. If another process has replaced the lock meanwhile, the renamed file is
 * that process's valid lock, and is put back.
 */
function removeStale(path: string, seen: ProcessIdentity | undefined): void {
  const aside = `${path}.stale.${randomUUID()}`;
  try {
    renameSync(path, aside);
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code === 'ENOENT') return;
    throw cause;
  }
  const moved = readOwner(aside);
  if (moved !== undefined && moved.pid !== seen?.pid && isRunning(moved)) {
    try {
      linkSync(aside, path);
    } catch (cause) {
      if ((cause as NodeJS.ErrnoException).code !== 'EEXIST') throw cause;
    }
  }
  rmSync(aside, { force: true });
}

function releaseOwn(path: string, me: ProcessIdentity): void {
  const owner = readOwner(path);
  if (owner?.pid === me.pid && owner.startedAt === me.startedAt) rmSync(path, { force: true });
}
