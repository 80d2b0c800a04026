/**
 * Ends the child processes of a supervisor (`pgquorum up`) that was killed. A small shell script outlives the
 * supervisor: when the pipe between them closes, the script ends the processes in order. If the script is killed too,
 * the next start finds the processes in the file that records their pids.
 */
import { spawn, type ChildProcess } from 'node:child_process';
import { existsSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { identify, isRunning, signal, waitForExit, type ProcessIdentity } from '#local-cluster/process.ts';

const drainMs = 15_000;

/**
 * The shell script that outlives the supervisor. It remembers only its last input line, which contains the pids of the
 * child processes, then `--`, then the pids of the nodes. When the input ends, the script gives the children up to 15 s
 * to finish, and then stops the nodes. The pids are current, because the supervisor sends a new line whenever a process
 * starts or ends.
 */
const watch = `
trap '' INT TERM HUP
line=
while IFS= read -r next; do line=$next; done
children=\${line%%--*}; nodes=\${line#*--}
[ "$line" = "$nodes" ] && nodes=
for pid in $children; do kill -TERM "$pid" 2>/dev/null; done
for pid in $children; do
  n=0; while kill -0 "$pid" 2>/dev/null && [ $n -lt 150 ]; do sleep 0.1; n=$((n+1)); done
  kill -KILL "$pid" 2>/dev/null
done
for pid in $nodes; do kill -INT "$pid" 2>/dev/null; done
exit 0`;

/** Reports the pids of the running processes to the shell script, and records them in a file. */
export class ProcessRecord {
  readonly #file: string;
  #shell: ChildProcess | undefined;
  #children: readonly ProcessIdentity[] = [];

  constructor(file: string) {
    this.#file = file;
  }

  /**
   * Ends child processes that an earlier supervisor has left. Only processes with the recorded pid and start time are
   * touched.
   */
  async endLeftovers(): Promise<string[]> {
    if (!existsSync(this.#file)) return [];
    const left = readRecord(this.#file).filter(isRunning);
    for (const leftover of left) signal(leftover.pid, 'SIGTERM');
    for (const leftover of left) {
      if (!(await waitForExit(leftover, drainMs))) signal(leftover.pid, 'SIGKILL');
    }
    rmSync(this.#file, { force: true });
    return left.map((leftover) => String(leftover.pid));
  }

  /** Records the processes that run now. */
  update(running: { children: readonly number[]; servers: readonly number[] }): void {
    this.#children = running.children.map(identify).filter((child) => child !== undefined);
    try {
      writeFileSync(`${this.#file}.new`, JSON.stringify(this.#children), { mode: 0o600 });
      renameSync(`${this.#file}.new`, this.#file);
    } catch {
      // The disk may be full. That is not fatal: the shell script still gets the pids below.
    }
    if (this.#shell === undefined) {
      this.#shell = spawn('sh', ['-c', watch], { stdio: ['pipe', 'ignore', 'ignore'], detached: true });
      this.#shell.stdin?.on('error', () => undefined); // if the shell was killed, the file still has the pids
    }
    this.#shell.stdin?.write(
      `${[...this.#children.map((child) => child.pid), '--', ...running.servers].join(' ')}\n`,
    );
  }

  /** Call this after all processes have ended in the normal way. */
  async close(): Promise<void> {
    rmSync(this.#file, { force: true });
    const shell = this.#shell;
    if (shell === undefined) return;
    this.#shell = undefined;
    await new Promise((resolve) => {
      if (shell.exitCode !== null || shell.signalCode !== null) resolve(undefined);
      shell.once('exit', resolve);
      shell.stdin?.end('--\n');
    });
  }
}

function readRecord(file: string): ProcessIdentity[] {
  try {
    return JSON.parse(readFileSync(file, 'utf8')) as ProcessIdentity[];
  } catch {
    return []; // the file is written atomically, so something else has damaged it
  }
}
