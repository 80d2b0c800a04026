/**
 * Linux shares the processor equally between sessions, and each process of Postgres begins a session of its own. By
 * default, our programs and the links between the regions are all in the session of the test. On a busy machine they
 * together get as much time as one connection, and so does a broker. Only root may raise the priority of a session.
 */
import { readFileSync, writeFileSync } from 'node:fs';

/** Returns null if this machine has no such priorities, or this account may not raise them. */
export function raisePriority(pid: number, nice: number): Disposable | null {
  const file = `/proc/${pid}/autogroup`;
  try {
    const before = readFileSync(file, 'utf8').trim().split(' ').at(-1)!;
    writeFileSync(file, String(nice));
    return { [Symbol.dispose]: () => writeFileSync(file, before) };
  } catch (cause) {
    if (!['ENOENT', 'EPERM', 'EACCES'].includes((cause as NodeJS.ErrnoException).code ?? '')) throw cause;
    return null;
  }
}

export const preferBroker = ({ pid }: { readonly pid: number }): void => void raisePriority(pid, -12);
