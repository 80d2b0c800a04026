/**
 * Starts server processes that never outlive the tests that need them.
 *
 * Jest may be killed at any time, and a worker process ends before the run does, so neither can reliably stop its
 * servers. So each server is the child of a small shell process in its own session. Every two seconds, the shell checks
 * whether the watched process (the run or the worker of one test) still exists. If not, it ends the server and removes
 * its folder, and also the folder of the run if it is empty. Postgres consists of several processes and has its own
 * guards (guard.ts).
 */
import { type ChildProcess, spawn } from 'node:child_process';
import { existsSync, mkdirSync, readFileSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import {
  identify,
  isRunning,
  signal,
  waitForExit,
  type ProcessAccount,
  type ProcessIdentity,
} from '#local-cluster/process.ts';

/**
 * The shell script of the guard. Its arguments are the watched pid, the folder, and then the command. `/proc` is better
 * than `kill -0`, because it shows whether a process is a zombie. When the guard ends the server, nobody needs the data
 * any more, so the guard does not wait for a clean shutdown.
 */
const GUARD = `
watched=$1 folder=$2; shift 2
alive() {
  if [ -r /proc/self/status ]; then
    [ -r "/proc/$1/status" ] || return 1
    while read -r key value rest; do
      if [ "$key" = State: ]; then [ "$value" != Z ] && return 0; return 1; fi
    done < "/proc/$1/status"
    return 1
  fi
  kill -0 "$1" 2>/dev/null
}
"$@" </dev/null >>"$folder/log" 2>&1 &
child=$!
echo "$child" > "$folder/pid.new" && mv "$folder/pid.new" "$folder/pid"
while alive "$watched" && alive "$child"; do sleep 2; done
alive "$watched" && exit
kill -s KILL "$child" 2>/dev/null
sleep 0.2
rm -rf "$folder"
case "$(basename "$(dirname "$folder")")" in pgquorum-run-*) rmdir "$(dirname "$folder")" 2>/dev/null ;; esac
`;

export interface GuardedOptions {
  /** The folder of the server. It contains `log` and `pid`, and is removed when the watched process ends. */
  folder: string;
  command: string;
  args: readonly string[];
  env?: NodeJS.ProcessEnv;
  cwd?: string;
  /** Default: the account of this process. Another one must own the folder. */
  account?: ProcessAccount | undefined;
  /** The server ends when the process with this pid ends. Default: the current process. */
  watchedPid?: number;
}

export class GuardedServer {
  readonly identity: ProcessIdentity;
  readonly folder: string;

  constructor(identity: ProcessIdentity, folder: string) {
    this.identity = identity;
    this.folder = folder;
  }

  running(): boolean {
    return isRunning(this.identity);
  }

  /** Sends a signal and waits until the server has ended. Returns false if it still runs after `waitMsMax`. */
  async end(signalName: NodeJS.Signals, waitMsMax: number): Promise<boolean> {
    if (this.running()) signal(this.identity.pid, signalName);
    return waitForExit(this.identity, waitMsMax);
  }

  log(): string {
    return readFileSync(join(this.folder, 'log'), 'utf8');
  }
}

/** Starts a server under a guard. Resolves when its process exists, which does not mean that the server is ready. */
export async function startGuarded(options: GuardedOptions): Promise<GuardedServer> {
  const { folder, command, args, env, cwd, account, watchedPid = process.pid } = options;
  mkdirSync(folder, { recursive: true });
  rmSync(join(folder, 'pid'), { force: true });
  const guard = spawn('sh', ['-c', GUARD, 'guard', String(watchedPid), folder, command, ...args], {
    detached: true,
    stdio: 'ignore',
    env: env ?? process.env,
    cwd,
    ...(account && { uid: account.uid, gid: account.gid, cwd: folder }),
  });
  guard.unref();
  const pid = await readPid(folder, guard);
  const identity = identify(pid);
  if (identity === undefined)
    throw new Error(`${command} ended at once:\n${readFileSync(join(folder, 'log'), 'utf8')}`);
  return new GuardedServer(identity, folder);
}

/** The guard writes the pid of the server right after its start. */
async function readPid(folder: string, guard: ChildProcess): Promise<number> {
  let failure: string | undefined;
  guard.once('error', (cause) => (failure = cause.message));
  guard.once('exit', (code) => (failure = `it ended with code ${code}`));
  for (;;) {
    if (existsSync(join(folder, 'pid'))) return Number(readFileSync(join(folder, 'pid'), 'utf8'));
    if (failure !== undefined) throw new Error(`the guard of ${folder} did not start its server: ${failure}`);
    await delay(5);
  }
}
