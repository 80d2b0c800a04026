/**
 * Runs a command in a session of its own, for as long as a lease is held. All child processes of the command are killed
 * when the command or this process ends. A watchdog (watchdog.ts) kills them, even if this process is frozen.
 */
import { spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { constants } from 'node:os';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { killAll, runIdVariable, signalProcess, type CommandProcesses } from './command-processes.ts';

const forwarded = ['SIGHUP', 'SIGINT', 'SIGQUIT', 'SIGTERM', 'SIGUSR2'] as const;

/** A monotonic clock, in milliseconds, that is the same for all processes of this machine. */
export const machineMs = (): number => Number(process.hrtime.bigint() / 1_000_000n);

/**
 * This script starts a guard (a background subshell) in the process group, and then executes the command. The guard
 * reads from a pipe that only this process holds. When this process ends, for any reason, the pipe closes and the guard
 * kills the group. The guard is not a child of the command, because the command might wait for all its children. The
 * guard also works if the watchdog has not started yet, or is killed together with this process.
 */
const script = `(trap '' ${forwarded.map((name) => name.slice(3)).join(' ')}
  (read -r line <&3; kill -s KILL 0) &) >/dev/null 2>&1
exec "$@" 3<&-`;

export interface TimeLimit {
  /** Aborts when the command must end. */
  readonly signal: AbortSignal;
  /** How long the command may continue if this process freezes. */
  readonly remainingMs: number;
}

/** Resolves with the exit code, as a shell reports it, or with null if the command was killed when `limit` expired. */
export async function runGuarded(
  command: readonly string[],
  { env, limit }: { readonly env: NodeJS.ProcessEnv; readonly limit: TimeLimit },
): Promise<number | null> {
  const send = (name: NodeJS.Signals): void => void (child.pid && signalProcess(-child.pid, name));
  // Ctrl-Z is ignored: it would suspend only this process, and the command would run on and lose its lease.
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
    const hasExpired = child.pid !== undefined && (await watch({ leader: child.pid, runId }, limit, exited));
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
 * limit had expired. If the watchdog fails, the command is killed too.
 */
async function watch(
  command: CommandProcesses,
  limit: TimeLimit,
  exited: Promise<unknown>,
): Promise<boolean> {
  const deadline = (): string => String(machineMs() + limit.remainingMs);
  const program = join(projectRoot, 'dist/libs/host/cli/watchdog.js');
  // The watchdog gets an empty environment, so it does not inherit LEASE_RUN_ID. This process may itself be part of an
  // outer guarded command, and all processes with that command's run id are killed when it ends.
  const watchdog = spawn(process.execPath, [program, String(command.leader), command.runId, deadline()], {
    env: {},
    stdio: ['pipe', 'pipe', 'inherit'],
    detached: true,
  });
  let hasExpired = false;
  watchdog.stdout.on('data', () => (hasExpired = true));
  watchdog.stdin.on('error', () => undefined); // the watchdog has ended; `closed` reports that
  const closed = once(watchdog, 'close');
  let timer: NodeJS.Timeout | undefined;
  const renew = (): void => {
    clearTimeout(timer);
    watchdog.stdin.write(`${deadline()}\n`);
    if (!limit.signal.aborted) timer = setTimeout(renew, limit.remainingMs / 16);
  };
  limit.signal.addEventListener('abort', renew, { once: true });
  renew();
  try {
    await Promise.race([exited, closed]);
  } finally {
    clearTimeout(timer);
    limit.signal.removeEventListener('abort', renew);
    killAll(command);
    watchdog.kill('SIGKILL');
  }
  await closed;
  return hasExpired;
}

/** The environment of this process with further variables, for a command of the user. */
export const environmentWith = (more: Readonly<Record<string, string>>): NodeJS.ProcessEnv => ({
  ...process.env,
  ...more,
});
