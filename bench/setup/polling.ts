/**
 * The baseline for idle processes: a client that polls each node ten times a second with an empty query. An idle
 * cluster spends most of its time on waking up for small statements. That cost differs much between machines, and this
 * client has it too. It uses only the driver, so that a change of pgquorum cannot move the baseline.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { threadsCpuMs } from './cpu.ts';

const everyMs = 100;
const polls = 100;
const warmUpPolls = 200;

/** Returns the processor time of the client and of its sessions, in percent of one core. */
export async function pollingPercent(nodes: readonly { readonly url: string }[]): Promise<number> {
  await using stack = new AsyncDisposableStack();
  const clients: pg.Client[] = [];
  const pids = [process.pid];
  for (const { url } of nodes) {
    const client = stack.adopt(new pg.Client({ connectionString: url }), (opened) => opened.end());
    await client.connect();
    clients.push(client);
    pids.push((await client.query<{ pid: number }>('select pg_backend_pid() as pid')).rows[0]!.pid);
    for (let poll = 0; poll < warmUpPolls; poll += 1) await client.query('select');
  }
  const cpuMs = (): number => pids.reduce((sum, pid) => sum + threadsCpuMs(pid), 0);
  const beforeMs = cpuMs();
  for (let poll = 0; poll < polls; poll += 1)
    for (const client of clients) {
      await sleep(everyMs / clients.length);
      await client.query('select');
    }
  return (100 * (cpuMs() - beforeMs)) / (polls * everyMs);
}
