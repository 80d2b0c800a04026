/**
 * Processes of the operating system: runs a program to its end, and identifies a process. A pid alone does not identify
 * a process, because pids are reused, in a container even quickly. So a stored pid always comes with the start time of
 * the process.
 */
import { execFileSync, spawn, type StdioOptions } from 'node:child_process';
import { readFileSync, readdirSync, readlinkSync } from 'node:fs';
import { until } from '#core/platform/loops.ts';

export interface ProcessIdentity {
  readonly pid: number;
  /** The start time, in a format that depends on the platform. Compare it only for equality. */
  readonly startedAt: string;
}

/** The account under which a child runs. */
export interface ProcessAccount {
  readonly uid: number;
  readonly gid: number;
}

export interface RunOptions {
  readonly account?: ProcessAccount | undefined;
  readonly env?: NodeJS.ProcessEnv;
  readonly cwd?: string;
  readonly input?: string;
  /**
   * If true, the output of the child goes directly to our standard error, and not into the result. This shows progress
   * bars, for example.
   */
  readonly showOutput?: boolean;
  readonly timeoutMs?: number;
  /** Aborting this signal kills the program. */
  readonly signal?: AbortSignal | undefined;
}

export interface RunResult {
  readonly code: number;
  readonly stdout: string;
  readonly stderr: string;
}

/** Runs a program to its end. If it cannot be started, the result has code 127, as in a shell. */
export function run(file: string, args: readonly string[], options: RunOptions = {}): Promise<RunResult> {
  const outputs: StdioOptions = options.showOutput ? ['pipe', 2, 2] : ['pipe', 'pipe', 'pipe'];
  return new Promise((resolve) => {
    const child = spawn(file, [...args], {
      stdio: outputs,
      env: options.env ?? process.env,
      ...(options.cwd === undefined ? {} : { cwd: options.cwd }),
      ...(options.timeoutMs === undefined ? {} : { timeout: options.timeoutMs }),
      ...(options.signal === undefined ? {} : { signal: options.signal, killSignal: 'SIGKILL' }),
      ...(options.account === undefined ? {} : { uid: options.account.uid, gid: options.account.gid }),
    });
    const stdout: Buffer[] = [];
    const stderr: Buffer[] = [];
    child.stdout?.on('data', (chunk: Buffer) => stdout.push(chunk));
    child.stderr?.on('data', (chunk: Buffer) => stderr.push(chunk));
    const text = (chunks: Buffer[]) => Buffer.concat(chunks).toString('utf8');
    child.once('error', (cause) => {
      // Children of a killed program may keep its pipes open.
      for (const pipe of [child.stdout, child.stderr]) pipe?.destroy();
      resolve({ code: 127, stdout: text(stdout), stderr: cause.message });
    });
    child.once('close', (code, signal) => {
      resolve({
        code: code ?? 128,
        stdout: text(stdout),
        stderr: signal === null ? text(stderr) : `${text(stderr)}ended by ${signal}`,
      });
    });
    child.stdin?.on('error', () => undefined); // the child may end without reading its input
    child.stdin?.end(options.input ?? '');
  });
}

/**
 * The process that has this pid now. Undefined if there is none. A zombie does not count, since it has already ended.
 */
export function identify(pid: number): ProcessIdentity | undefined {
  if (process.platform === 'linux') {
    try {
      const stat = readFileSync(`/proc/${pid}/stat`, 'utf8');
      const fields = stat.slice(stat.lastIndexOf(')') + 2).split(' ');
      return fields[0] === 'Z' || fields[0] === 'X' ? undefined : { pid, startedAt: fields[19] ?? '' };
    } catch {
      return undefined;
    }
  }
  try {
    const line = execFileSync('ps', ['-o', 'stat=,lstart=', '-p', String(pid)], {
      encoding: 'utf8',
      env: { ...process.env, LC_ALL: 'C' },
    }).trim();
    const [state = '', ...started] = line.split(/\s+/);
    return line === '' || state.startsWith('Z') ? undefined : { pid, startedAt: started.join(' ') };
  } catch {
    return undefined;
  }
}

export function isRunning(identity: ProcessIdentity): boolean {
  return identify(identity.pid)?.startedAt === identity.startedAt;
}

/** Sends a signal. Returns false if the process no longer exists. */
export function signal(pid: number, name: NodeJS.Signals): boolean {
  try {
    process.kill(pid, name);
    return true;
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code === 'ESRCH') return false;
    throw cause;
  }
}

/** Waits until the process has ended. Returns false if it still runs after `timeoutMs`. */
export const waitForExit = (identity: ProcessIdentity, timeoutMs: number): Promise<boolean> =>
  until(() => !isRunning(identity), { everyMs: 10, withinMs: timeoutMs });

/**
 * The processes whose working folder is `folder`. The working folder of Postgres is its data folder, so this finds the
 * postmaster and its backends.
 */
export function processesIn(folder: string): ProcessIdentity[] {
  const pids = process.platform === 'linux' ? pidsInProc(folder) : pidsByLsof(folder);
  return pids.map(identify).filter((found) => found !== undefined);
}

function pidsInProc(folder: string): number[] {
  const pids = readdirSync('/proc')
    .filter((name) => /^\d+$/.test(name))
    .map(Number);
  return pids.filter((pid) => {
    try {
      return readlinkSync(`/proc/${pid}/cwd`) === folder;
    } catch {
      return false; // the process has ended, or belongs to another user, so it is not ours
    }
  });
}

function pidsByLsof(folder: string): number[] {
  try {
    const text = execFileSync('lsof', ['-a', '-d', 'cwd', '-t', folder], {
      encoding: 'utf8',
      stdio: ['ignore', 'pipe', 'ignore'],
    });
    return text.split('\n').filter(Boolean).map(Number);
  } catch {
    return []; // lsof exits with 1 if it finds nothing
  }
}
