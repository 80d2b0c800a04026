/** The server ends a session that is idle in a transaction, which is right if this process has frozen. */
import type pg from 'pg';
import { clearTimer, setRepeatingTimer } from '../platform/runtime.ts';

/** Sends empty queries while the sessions wait for other nodes. These show that the process has not frozen. */
export function keepAwake(clients: readonly pg.Client[], everyMs: number): Disposable {
  const free = new Set(clients);
  const timer = setRepeatingTimer(() => {
    for (const client of free) {
      free.delete(client);
      const again = (): unknown => free.add(client);
      client.query('select').then(again, again); // the next statement reports a lost connection
    }
  }, everyMs);
  return { [Symbol.dispose]: () => clearTimer(timer) };
}
