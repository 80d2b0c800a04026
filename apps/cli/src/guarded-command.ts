/**
 * Runs a command in a session of its own, for as long as a lease is held. No process of the command outlives the
 * command, or this process. A watchdog (watchdog.ts) ends them, also if this process is frozen.
 */
import { spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { constants } from 'node:os';
import { fileURLToPath } from 'node:url';
import { killAll, runIdVariable, signalProcess, type CommandProcesses } from './command-processes.ts';

const forwarded = ['SIGHUP', 'SIGINT', 'SIGQUIT', 'SIGTERM', 'SIGUSR2'] as const;

/** A time that all processes of this machine share, and that never goes back. */
export const machineMs = (): number => Number(process.hrtime.bigint() / 1_000_000n);

/**
 * The shell leaves a guard in the group, and then becomes the command. The guard reads from a pipe that only this
 * process holds. The pipe closes however this process ends, and then the guard kills the group. The guard is no child
 * of the command, which might wait for all its children. It also works if the watchdog has not begun yet, or is killed
 * together with this process.
 */
const script = `(trap '' ${forwarded.map((name) => name.slice(3)).join(' ')}
  (read -r line <&3; kill -s KILL 0) &) >/dev/null 2>&1
exec "$@" 3<&-`;

export interface Permit {
  /** Aborts when the command must end. */
  readonly signal: AbortSignal;
  /** How long the command may continue if this process freezes. */
  readonly remainingMs: number;
}

/** Resolves with the exit code, as a shell reports it. Resolves with null if the command was ended by the permit. */
export async function runGuarded(
  command: readonly string[],
  { env, permit }: { readonly env: NodeJS.ProcessEnv; readonly permit: Permit },
): Promise<number | null> {
  const send = (name: NodeJS.Signals): void => void (child.pid && signalProcess(-child.pid, name));
  // Ctrl-Z would stop only this process, and the command would lose its lease.
  const ignore = (): void => undefined;
  for (const name of forwarded) process.on(name, send);
  process.on('SIGTSTP', ignore);
  const runId = randomUUID();
  const child = spawn('/bin/sh', ['-c', script, 'pgquorum', ...command], {
    env: { ...env, [runIdVariable]: runId },
    stdio: ['inherit', 'inherit', 'inherit', 'pipe'],
    detached: true,
  });
  const exited = once(child, 'exit') as Promise<[number | null, NodeJS.Signals]>;
  try {
    const hasExpired = child.pid !== undefined && (await watch({ leader: child.pid, runId }, permit, exited));
    const [code, by] = await exited;
    return hasExpired ? null : (code ?? 128 + constants.signals[by]);
  } finally {
    for (const name of forwarded) process.off(name, send);
    process.off('SIGTSTP', ignore);
    child.stdio[3]?.destroy();
  }
}

/**
 * Runs the watchdog until the command has exited, and then kills what is left of the command. Returns whether the
 * permit had expired. If the watchdog fails, the command is killed too.
 */
async function watch(command: CommandProcesses, permit: Permit, exited: Promise<unknown>): Promise<boolean> {
  const deadline = (): string => String(machineMs() + permit.remainingMs);
  const program = fileURLToPath(new URL('watchdog.js', import.meta.url));
  // Without an environment it has no run id. So it also does its work if this process is part of a guarded command.
  const watchdog = spawn(process.execPath, [program, String(command.leader), command.runId, deadline()], {
    env: {},
    stdio: ['pipe', 'pipe', 'inherit'],
    detached: true,
  });
  let hasExpired = false;
  watchdog.stdout.on('data', () => (hasExpired = true));
  watchdog.stdin.on('error', () => undefined); // it has ended, which `closed` shows
  const closed = once(watchdog, 'close');
  let timer: NodeJS.Timeout | undefined;
  const renew = (): void => {
    clearTimeout(timer);
    watchdog.stdin.write(`${deadline()}\n`);
    if (!permit.signal.aborted) timer = setTimeout(renew, permit.remainingMs / 16);
  };
  permit.signal.addEventListener('abort', renew, { once: true });
  renew();
  try {
    await Promise.race([exited, closed]);
  } finally {
    clearTimeout(timer);
    permit.signal.removeEventListener('abort', renew);
    killAll(command);
    watchdog.kill('SIGKILL');
  }
  await closed;
  return hasExpired;
}
