/**
 * Things that the worker processes of one test run share: a folder, and servers that are started by the first worker
 * that needs them.
 *
 * The run is the Jest process. Its workers find each other by a folder that is named after it. The guards of the
 * servers (guarded-server.ts) remove the content of the folder after the run.
 */
import { mkdirSync, readFileSync, realpathSync, renameSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { makeTraversableFolder, serverAccount } from '#local-cluster/account.ts';
import { waitForLock } from '#local-cluster/lock.ts';
import { identify } from '#local-cluster/process.ts';

/** Returns the pid of the main Jest process. With `--runInBand` that is this process, otherwise its parent. */
export function testRunPid(): number {
  return /jest-worker[\\/]build[\\/]processChild\.js$/.test(process.argv[1] ?? '')
    ? process.ppid
    : process.pid;
}

/**
 * Returns a path in the folder of this run. The name of the folder includes the start time, because the system reuses
 * pids.
 */
export function testRunFolder(...parts: string[]): string {
  const run = identify(testRunPid());
  if (run === undefined) throw new Error('the test run has ended');
  return join(
    realpathSync(tmpdir()),
    `pgquorum-run-${run.pid}-${run.startedAt.replaceAll(/\W/g, '')}`,
    ...parts,
  );
}

export interface Shared<T> {
  /** Unique within the run. It is also the name of the folder. */
  name: string;
  /**
   * Starts the server, with its files in `folder` and with `testRunPid()` as the watched process. The result is stored
   * as JSON.
   */
  start(folder: string): Promise<T>;
  /** Whether the server that another worker started still answers. */
  answers(value: T): Promise<boolean>;
  startMsMax: number;
}

/** Returns the only instance of a server in this test run. The first worker that needs the server starts it. */
export async function sharedInTestRun<T>(shared: Shared<T>): Promise<T> {
  const folder = testRunFolder(shared.name);
  // Postgres may also use the folder of this run. It runs under another account, which must be able to enter the
  // folder.
  makeTraversableFolder(testRunFolder(), serverAccount());
  mkdirSync(folder, { recursive: true });
  const lock = await waitForLock(`${folder}.lock`, 2 * shared.startMsMax);
  try {
    const description = join(folder, 'shared.json');
    const known = readDescription<T>(description);
    if (known !== undefined && (await shared.answers(known))) return known;
    const value = await shared.start(folder);
    writeFileSync(`${description}.new`, JSON.stringify(value));
    renameSync(`${description}.new`, description);
    return value;
  } finally {
    lock.release();
  }
}

function readDescription<T>(path: string): T | undefined {
  try {
    return JSON.parse(readFileSync(path, 'utf8')) as T;
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code === 'ENOENT') return undefined;
    throw cause;
  }
}
