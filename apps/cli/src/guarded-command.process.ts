/** Runs a command in a process group of its own. No process of that group outlives the command, or this process. */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { constants } from 'node:os';

const forwarded = ['SIGHUP', 'SIGINT', 'SIGQUIT', 'SIGTERM', 'SIGUSR2'] as const;
/** The time between SIGTERM and SIGKILL. It is short, because the next holder of a lease may already be working. */
const graceMs = 2000;

/**
 * The shell leaves a guard in the group, and then becomes the command. The guard reads from a pipe that only this
 * process holds. The pipe closes however this process ends, and then the guard kills the group. The guard is no child
 * of the command, which might wait for all its children.
 */
const script = `(trap '' ${forwarded.map((name) => name.slice(3)).join(' ')}
  (read -r line <&3; kill -s KILL 0) &) >/dev/null 2>&1
exec "$@" 3<&-`;

/** Resolves with the exit code, as a shell reports it. If the signal aborts, ends the command. */
export async function runGuarded(
  command: readonly string[],
  { env, signal }: { readonly env: NodeJS.ProcessEnv; readonly signal: AbortSignal },
): Promise<number> {
  const send = (name: NodeJS.Signals): void => signalGroup(child.pid, name);
  // Ctrl-Z would stop only this process, and the command would go on without anybody who watches it.
  const ignore = (): void => undefined;
  for (const name of forwarded) process.on(name, send);
  process.on('SIGTSTP', ignore);
  const child = spawn('/bin/sh', ['-c', script, 'pgquorum', ...command], {
    env,
    stdio: ['inherit', 'inherit', 'inherit', 'pipe'],
    detached: true,
  });
  let timer: NodeJS.Timeout | undefined;
  const stop = (): void => {
    send('SIGTERM');
    timer = setTimeout(send, graceMs, 'SIGKILL');
  };
  signal.addEventListener('abort', stop, { once: true });
  try {
    const [code, by] = (await once(child, 'exit')) as [number | null, NodeJS.Signals];
    return code ?? 128 + constants.signals[by];
  } finally {
    send('SIGKILL');
    clearTimeout(timer);
    signal.removeEventListener('abort', stop);
    for (const name of forwarded) process.off(name, send);
    process.off('SIGTSTP', ignore);
    child.stdio[3]?.destroy();
  }
}

function signalGroup(leader: number | undefined, name: NodeJS.Signals): void {
  if (leader === undefined) return;
  try {
    process.kill(-leader, name);
  } catch (cause) {
    // The group is empty. macOS reports EPERM if it has only processes that have ended.
    if (!['ESRCH', 'EPERM'].includes((cause as NodeJS.ErrnoException).code ?? '')) throw cause;
  }
}
