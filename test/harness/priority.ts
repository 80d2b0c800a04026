/**
 * Raises the CPU priority of a Linux session (autogroup). Linux shares the processor equally between sessions, and each
 * Postgres process starts its own session. The programs that tests start also get their own sessions. Otherwise, on a
 * busy machine, all of them together would get as much processor time as one Postgres backend. A broker and the test
 * process may need more than an equal share. Only root may raise the priority of a session.
 */
import { readFileSync, writeFileSync } from 'node:fs';

/**
 * Returns null if this machine has no session priorities, or if this account may not raise them. Also returns null for
 * a process that is still in the session of init, as under some CI runners. Each thread of such a process is scheduled
 * like a session of its own.
 */
export function raisePriority(pid: number, nice: number): Disposable | null {
  const file = `/proc/${pid}/autogroup`;
  try {
    const before = readFileSync(file, 'utf8').trim().split(' ').at(-1)!;
    if (before === '') return null;
    // Another test run in the same session has already raised the priority, and will restore it.
    if (Number(before) <= nice) return { [Symbol.dispose]: () => undefined };
    writeFileSync(file, String(nice));
    return { [Symbol.dispose]: () => writeFileSync(file, before) };
  } catch (cause) {
    if (!['ENOENT', 'EPERM', 'EACCES', 'EROFS'].includes((cause as NodeJS.ErrnoException).code ?? ''))
      throw cause;
    return null;
  }
}

export const preferBroker = ({ pid }: { readonly pid: number }): void => void raisePriority(pid, -12);
