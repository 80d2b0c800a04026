/**
 * Sends signals to all processes of a command. The command's first process is the leader of a session and of a process
 * group, but its children may leave the group or the session, as `timeout` and daemons do. On Linux, the children are
 * found in /proc by their session, or by an environment variable that they inherit. Other systems have no /proc, so
 * only the group gets the signal there.
 */
import { existsSync, readdirSync, readFileSync } from 'node:fs';

export const runIdVariable = 'LEASE_RUN_ID';

export interface CommandProcesses {
  /** The pid of the command's first process. It is also the id of the process group and of the session. */
  readonly leader: number;
  /** The value of `runIdVariable` in the environment of the command. */
  readonly runId: string;
}

/** A negative id means a process group. */
export function signalProcess(id: number, name: NodeJS.Signals): void {
  try {
    process.kill(id, name);
  } catch (cause) {
    // The process has ended, or belongs to another user. macOS reports EPERM for a group whose processes have all
    // ended.
    if (!['ESRCH', 'EPERM'].includes((cause as NodeJS.ErrnoException).code ?? '')) throw cause;
  }
}

export function terminateAll(command: CommandProcesses): void {
  const outside = find(command).filter(({ group }) => group !== command.leader);
  for (const id of [-command.leader, ...outside.map(({ pid }) => pid)]) signalProcess(id, 'SIGTERM');
}

/**
 * Sends SIGKILL to all processes of the command. Repeats until no new process is found, because a process may start
 * another one before the signal arrives.
 */
export function killAll(command: CommandProcesses): void {
  signalProcess(-command.leader, 'SIGKILL');
  const killed = new Set<number>();
  for (;;) {
    const found = find(command).filter(({ pid }) => !killed.has(pid));
    if (found.length === 0) return;
    for (const { pid } of found) {
      signalProcess(pid, 'SIGKILL');
      killed.add(pid);
    }
  }
}

function find({ leader, runId }: CommandProcesses): { readonly pid: number; readonly group: number }[] {
  if (!existsSync('/proc/self/stat')) return [];
  return readdirSync('/proc')
    .filter((name) => /^\d+$/.test(name))
    .flatMap((pid) => {
      const stat = read(`/proc/${pid}/stat`);
      // In /proc/<pid>/stat, the program name comes before these fields. It is in parentheses and may contain spaces.
      const [, , group, session] = stat.slice(stat.lastIndexOf(')') + 2).split(' ');
      const belongs =
        Number(session) === leader || read(`/proc/${pid}/environ`).includes(`${runIdVariable}=${runId}\0`);
      return belongs ? [{ pid: Number(pid), group: Number(group) }] : [];
    });
}

function read(path: string): string {
  try {
    return readFileSync(path, 'latin1');
  } catch {
    return ''; // the process has ended, or belongs to another user
  }
}
