/**
 * Samples the memory of our programs, the connections of each node, and our own tables, and checks that none of them
 * keeps growing. It takes part in a run as a workload. The programs must load test/gateway/starvation/usage.mjs.
 */
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import { testPages } from '#core/changelog/wal/heartbeat.pg.ts';
import { historyMax } from '#core/topology/decide.ts';
import { samplePeriodMs } from '#core/health/traffic/samples.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Program } from '../program.ts';
import { isExplained, type Workload } from '../run.ts';
import { trendOf, withoutSteps, type Sample } from './level.ts';

interface Usage {
  readonly heapBytes: number;
  readonly bufferBytes: number;
  readonly residentBytes: number;
  readonly sockets: number;
  readonly timers: number;
}

const megabyte = 1024 * 1024;

/** For each kind of measurement, the growth that is allowed in addition to 20 %. */
const slacks = {
  'heap MB': 5,
  'resident MB': 30,
  sockets: 10,
  timers: 20,
  connections: 10,
  slots: 2,
  'kept WAL MB': 64,
  'own tables MB': 4,
  'index tables': 4,
  rows: 100,
  'expired rows': 30,
};
type Kind = keyof typeof slacks;

/** Resident memory may rise in steps, but not beyond this. A leak that grows with each fault would look like steps. */
const residentMaxMegabytes = 512;

const tablesSql = `select relname::text as name, pg_total_relation_size(oid)::float8 as bytes from pg_class
  where relnamespace = to_regnamespace('pgquorum') and relkind = 'r'`;

/**
 * These tables grow with their collections. An index gets a new log with each edition, so only their number is checked.
 */
const isVersions = (name: string): boolean => name.startsWith('version_');
const isIndex = (name: string): boolean => /^index_log_\d+$/.test(name);

/**
 * The soak keeps the rows of these tables for ten minutes. Their number follows the rate of the writes, or leaps with a
 * partition. So only rows that should have been deleted five minutes ago are counted.
 */
const expiring = new Map([
  ['conflict', 'found_at'],
  ['request', 'at'],
  ['request_fence', 'at'],
  ['request_record', 'at'],
  ['gateway_request', 'at'],
  ['event', 'at'],
  ['lost_write', 'at'],
  ['patch_reservation', 'at'],
]);

function countSql(table: string): string {
  if (table === 'topology_part')
    return `select case kind when 'history' then kind else '${table}' end, count(*) from pgquorum.${table} group by 1`;
  const counted = expiring.has(table) ? `${expiring.get(table)} < now() - interval '15 minutes'` : 'true';
  return `select '${table}', count(*) from pgquorum.${table} where ${counted}`;
}

/**
 * Tombstones are purged in waves, between faults, so their number shows no trend within an hour. Instead, this waits
 * until a node has none left that is older than the given time.
 */
async function tombstonesArePurged(node: TestNode, beforeMs: number): Promise<void> {
  for (const { name } of await query<{ name: string }>(node, tablesSql)) {
    if (!isVersions(name)) continue;
    const sql = `select from pgquorum.${name} where deleted and hlc < $1::bigint << 16 limit 1`;
    const isPurged = async () => (await query(node, sql, [beforeMs])).length === 0;
    await eventually(`${node.name} has no old tombstones in ${name}`, isPurged, { everyMs: 2000 });
  }
}

const serverSql = `select count(*)::int as slots, coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::float8 as wal,
    (select count(*)::int from pg_stat_activity where application_name ~ '^pgquorum') as connections
  from pg_replication_slots`;

/**
 * Growth is checked only in runs that last at least this long. Some records are kept for 15 minutes, so in a shorter
 * run their tables would still be filling in the second quarter, which is the baseline.
 */
const levelFromMinutes = 50;

export const growth =
  (heartbeatMs: number): Workload =>
  (run) => {
    const { cluster } = run;
    const series = new Map<string, { readonly kind: Kind; readonly samples: Sample[] }>();
    let beganSeconds: number | undefined;
    const minute = (): number => (run.seconds - (beganSeconds ??= run.seconds)) / 60;
    const replicators = cluster.replicators.slice();

    function add(kind: Kind, of: string, value: number): void {
      const name = `${kind} of ${of}`;
      if (!series.has(name)) series.set(name, { kind, samples: [] });
      series.get(name)!.samples.push({ minute: minute(), value });
      appendFileSync(join(cluster.folder, 'samples.csv'), `${minute().toFixed(2)},${name},${value}\n`);
    }

    async function ofProgram({ name, process }: Program): Promise<void> {
      // A fault may kill the program before it answers. If it ends for another reason, the cluster reports a crash.
      const usage = await process.ask<Usage>('usage').catch(() => null);
      if (usage === null) return;
      add('heap MB', name, (usage.heapBytes + usage.bufferBytes) / megabyte);
      add('resident MB', name, usage.residentBytes / megabyte);
      add('sockets', name, usage.sockets);
      add('timers', name, usage.timers);
    }

    /** Samples one node. `rows` collects the highest row count of each table across the nodes. */
    async function ofNode(node: TestNode, rows: Map<string, number>): Promise<void> {
      const [found] = await query<{ connections: number; slots: number; wal: number }>(node, serverSql);
      add('connections', node.name, found!.connections);
      add('slots', node.name, found!.slots);
      add('kept WAL MB', node.name, found!.wal / megabyte);
      const tables = await query<{ name: string; bytes: number | null }>(node, tablesSql);
      add('index tables', node.name, tables.filter(({ name }) => isIndex(name)).length);
      const own = tables.filter(({ name }) => !isVersions(name) && !isIndex(name));
      add('own tables MB', node.name, own.reduce((sum, { bytes }) => sum + (bytes ?? 0), 0) / megabyte);
      const parts = own.map(({ name }) => countSql(name)).join(' union all ');
      const sql = `select name, sum(n)::int as count from (${parts}) t (name, n) group by name`;
      for (const { name, count } of await query<{ name: string; count: number }>(node, sql))
        rows.set(name, Math.max(rows.get(name) ?? 0, count));
    }

    async function sample(): Promise<boolean> {
      await Promise.all(
        [...cluster.gateways, ...replicators].filter(({ isAwake }) => isAwake).map(ofProgram),
      );
      const rows = new Map<string, number>();
      for (const place of run.initialNodes)
        await ofNode(cluster.nodes[place]!, rows).catch((cause: unknown) => {
          if (!isExplained(cause)) throw cause;
        });
      for (const [table, count] of rows) add(expiring.has(table) ? 'expired rows' : 'rows', table, count);
      return true;
    }

    async function check(): Promise<void> {
      const minutes = minute();
      // Traffic samples are kept for a day, so their table grows during the whole run. Allow the rows of half a run,
      // which is the time between the two quarters that are compared.
      const traffic = (minutes * 30_000) / samplePeriodMs(heartbeatMs);
      // The table disk_test is filled and truncated repeatedly, so its median size depends on the time of sampling.
      const more: Record<string, number> = { 'rows of sample': traffic, 'rows of disk_test': testPages.kept };
      // The history of decisions is limited by count, not by age. It is still growing after an hour.
      more['rows of history'] = historyMax;
      // The leading replicator also runs the backups, with six connections to each node. After a fault, another
      // replicator may lead.
      for (const { name } of replicators) more[`sockets of ${name}`] = 6 * replicators.length;
      const growing = [...series].filter(([name, { kind, samples }]) => {
        const slack = slacks[kind] + (more[name] ?? 0);
        const { early, late, peak, isLevel } = trendOf(samples, minutes, slack);
        const [second, last, most] = [early, late, peak].map(Math.round);
        if (kind !== 'rows' || peak >= 50)
          run.say(`${name}: ${second} in the second quarter, ${last} in the last, peak ${most}`);
        if (kind !== 'resident MB') return !isLevel;
        return late > residentMaxMegabytes || !trendOf(withoutSteps(samples), minutes, slack).isLevel;
      });
      if (minutes < levelFromMinutes)
        return run.say(`growth is judged only in runs of ${levelFromMinutes} minutes or more`);
      expect(growing.map(([name]) => name)).toEqual([]);
      const halfTimeMs = Math.round(Date.now() - minutes * 30_000);
      for (const node of cluster.members) await tombstonesArePurged(node, halfTimeMs);
    }

    return Promise.resolve({ steps: { samples: sample }, pauseMs: 5000, check });
  };
