/** Reads processor times from /proc. Other load on the machine reduces rates, but hardly affects processor times. */
import { readdirSync, readFileSync } from 'node:fs';
import { setTimeout as delay } from 'node:timers/promises';
import { until } from '#core/platform/loops.ts';
import { connect } from '#core/postgres/connect.pg.ts';
import { processesIn } from '#local-cluster/process.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { say } from './figures.ts';

const tickMs = 10; // USER_HZ is always 100 on Linux

/** The processor time in ms of a process and its children that have ended. 0 if the process itself has ended. */
export function processCpuMs(pid: number): number {
  try {
    const stat = readFileSync(`/proc/${pid}/stat`, 'utf8');
    const fields = stat.slice(stat.lastIndexOf(')') + 2).split(' ');
    return [11, 12, 13, 14].reduce((sum, at) => sum + Number(fields[at]), 0) * tickMs;
  } catch (cause) {
    if (
      (cause as NodeJS.ErrnoException).code === 'ENOENT' ||
      (cause as NodeJS.ErrnoException).code === 'ESRCH'
    )
      return 0;
    throw cause;
  }
}

/** The time that all threads of a process have run, in ms. It is more precise than `processCpuMs`. */
export const threadsCpuMs = (pid: number): number =>
  readdirSync(`/proc/${pid}/task`).reduce(
    (sum, task) =>
      sum + Number(readFileSync(`/proc/${pid}/task/${task}/schedstat`, 'utf8').split(' ')[0]) / 1e6,
    0,
  );

/**
 * The processor time of a server with all its backends. Backends that have ended are included in the time of the
 * postmaster.
 */
export const serverCpuMs = (server: TestServer): number =>
  processesIn(server.dataDir).reduce((sum, { pid }) => sum + processCpuMs(pid), 0);

/** Waits for a second in which these processes take less than a quarter of a core. */
export async function awaitIdle(cpuMs: () => number): Promise<void> {
  const isIdle = async (): Promise<boolean> => {
    const before = cpuMs();
    await delay(1000);
    return cpuMs() - before < 250;
  };
  if (!(await until(isIdle, { everyMs: 0, withinMs: 120_000 }))) say('  THE PROCESSES DO NOT BECOME IDLE');
}

/** Whether a server process writes for clients, applies changes of other nodes, or decodes the WAL for them. */
export type ServerPart = 'writes' | 'applies' | 'decodes' | 'rest';

/** The processor time in ms of each process of a server. */
export type ServerTimes = ReadonlyMap<number, { readonly part: ServerPart; readonly ms: number }>;

const partSql = `select a.pid, case when a.backend_type = 'walsender' then 'decodes'
    when a.application_name like 'pgquorum apply%' or a.application_name = 'pgquorum gateway replication' then 'applies'
    when a.backend_type = 'client backend' and a.application_name !~ '^pgquorum (?!gateway)' then 'writes'
    else 'rest' end as part
  from pg_stat_activity a`;

export async function serverTimes(server: TestServer): Promise<ServerTimes> {
  const client = await connect(server, { application: 'pgquorum bench' });
  try {
    const { rows } = await client.query<{ pid: number; part: ServerPart }>(partSql);
    const partOf = new Map(rows.map(({ pid, part }) => [pid, part]));
    return new Map(
      processesIn(server.dataDir).map(({ pid }) => [
        pid,
        { part: partOf.get(pid) ?? 'rest', ms: processCpuMs(pid) },
      ]),
    );
  } finally {
    await client.end();
  }
}

/**
 * The time between two readings, by part. The time of a process that has ended is in that of the postmaster, and so in
 * `rest`.
 */
export function partsBetween(before: ServerTimes, after: ServerTimes): Record<ServerPart, number> {
  const parts = { writes: 0, applies: 0, decodes: 0, rest: 0 };
  for (const [pid, { part, ms }] of after) parts[part] += ms - (before.get(pid)?.ms ?? 0);
  for (const [pid, { ms }] of before) if (!after.has(pid)) parts.rest -= ms;
  return parts;
}

/** The current and the highest resident memory of a process in MiB, from /proc. */
export function memoryOf(pid: number): { readonly now: number; readonly highest: number } {
  const status = readFileSync(`/proc/${pid}/status`, 'utf8');
  const field = (name: string) =>
    Number(new RegExp(`^${name}:\\s+(\\d+) kB`, 'm').exec(status)?.[1] ?? NaN) / 1024;
  return { now: field('VmRSS'), highest: field('VmHWM') };
}
