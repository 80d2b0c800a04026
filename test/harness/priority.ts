/**
 * Linux shares the processor equally between sessions, and each process of Postgres begins a session of its own. So do
 * the programs that tests start. Otherwise, on a busy machine, they together would get as much time as one connection.
 * A broker and the process of the test may need more than that. Only root may raise the priority of a session.
 */
import { readFileSync, writeFileSync } from 'node:fs';

/**
 * Returns null if this machine has no such priorities, or this account may not raise them. It also does so for a
 * process that is still in the session of init, as under some CI runners. Each of its threads counts as a session.
 */
export function raisePriority(pid: number, nice: number): Disposable | null {
  const file = `/proc/${pid}/autogroup`;
  try {
    const before = readFileSync(file, 'utf8').trim().split(' ').at(-1)!;
    if (before === '') return null;
    // Another run in the same session has raised it, and will restore it.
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
