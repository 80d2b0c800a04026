/** Measures the memory of our processes, the connections of each node, and our own tables. */
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { testPages } from '#core/changelog/wal/heartbeat.pg.ts';
import { historyMax } from '#core/cluster/topology/decide.ts';
import { samplePeriodMs } from '#core/health/traffic/samples.ts';
import { isKind, isUnreachable } from '#core/postgres/classify.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { trendOf, type Sample, type Trend } from './level.ts';
import { heartbeatMs, type Program, type Scene } from './scene.ts';

interface Usage {
  readonly heapBytes: number;
  readonly bufferBytes: number;
  readonly residentBytes: number;
  readonly sockets: number;
  readonly timers: number;
}

const megabyte = 1024 * 1024;

/** How much each kind of figure may grow beyond a fifth. */
const slacks = {
  'heap MB': 5,
  'resident MB': 30,
  sockets: 10,
  timers: 20,
  connections: 10,
  slots: 2,
  'kept WAL MB': 64,
  'own tables MB': 4,
  rows: 100,
};
type Kind = keyof typeof slacks;

/** A version table has a row for each row of its collection. Only its tombstones are ours to remove. */
const tablesSql = `select relname::text as name, pg_total_relation_size(oid)::float8 as bytes from pg_class
  where relnamespace = to_regnamespace('pgquorum') and relkind = 'r'`;
const isVersions = (name: string): boolean => name.startsWith('version_');

function countSql(table: string): string {
  if (isVersions(table)) return `select 'tombstones', count(*) from pgquorum.${table} where deleted`;
  if (table !== 'topology_part') return `select '${table}', count(*) from pgquorum.${table}`;
  return `select case kind when 'history' then kind else '${table}' end, count(*) from pgquorum.${table} group by 1`;
}

const serverSql = `select count(*)::int as slots, coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::float8 as wal,
    (select count(*)::int from pg_stat_activity where application_name ~ '^pgquorum') as connections
  from pg_replication_slots`;

export class Samples {
  readonly #scene: Scene;
  readonly #series = new Map<string, { readonly kind: Kind; readonly samples: Sample[] }>();

  constructor(scene: Scene) {
    this.#scene = scene;
  }

  async take(): Promise<void> {
    const { programs, servers, journal } = this.#scene;
    await Promise.all(programs.filter(({ isAwake }) => isAwake).map((one) => this.#ofProgram(one)));
    const rows = new Map<string, number>();
    for (const server of servers)
      await this.#ofServer(server, rows).catch((cause: unknown) => {
        // A server is down, or a migration has locked or dropped a version table.
        if (!isUnreachable(cause) && !isKind(cause, 'deadlock') && sqlStateOf(cause) !== '42P01') throw cause;
      });
    for (const [table, count] of rows) this.#add('rows', table, count);
    const latest = (kind: Kind): string =>
      [...this.#series.values()]
        .flatMap((series) => (series.kind === kind ? Math.round(series.samples.at(-1)!.value) : []))
        .join(' ');
    const kinds = ['heap MB', 'connections', 'own tables MB'] as const;
    const largest = [...rows].toSorted((a, b) => b[1] - a[1]).slice(0, 7);
    const done = [...journal.work.values()].reduce((sum, { acknowledged }) => sum + acknowledged, 0);
    journal.say(`sample: ${done} acknowledged; ${kinds.map((kind) => `${kind} ${latest(kind)}`).join('; ')}`);
    journal.say(`sample: rows ${largest.map((one) => one.join(' ')).join(', ')}`);
  }

  trends(minutes: number): (Trend & { readonly name: string })[] {
    // Samples of the traffic are kept for a day. The middles of the two quarters are half a run apart.
    const traffic = (minutes * 30_000) / samplePeriodMs(heartbeatMs);
    // The test of the disk fills a table again and again, so its medians depend on the moment.
    const more: Record<string, number> = { 'rows of sample': traffic, 'rows of disk_test': testPages.kept };
    // The history of decisions is limited by number, not by age, and an hour does not fill it.
    more['rows of history'] = historyMax;
    // The replicator that leads also runs the backups, with six connections to each node. Faults move that role.
    for (const { name } of this.#scene.replicators)
      more[`sockets of ${name}`] = 6 * this.#scene.servers.length;
    return [...this.#series].map(([name, { kind, samples }]) => ({
      name,
      ...trendOf(samples, minutes, slacks[kind] + (more[name] ?? 0)),
    }));
  }

  #add(kind: Kind, of: string, value: number): void {
    const name = `${kind} of ${of}`;
    const sample = { minute: this.#scene.journal.minute, value };
    if (!this.#series.has(name)) this.#series.set(name, { kind, samples: [] });
    this.#series.get(name)!.samples.push(sample);
    appendFileSync(join(this.#scene.folder, 'samples.csv'), `${sample.minute.toFixed(2)},${name},${value}\n`);
  }

  async #ofProgram({ name, process }: Program): Promise<void> {
    // A fault may kill it before it answers. `Program` reports any other end.
    const usage = await process.ask<Usage>('usage').catch(() => null);
    if (usage === null) return;
    this.#add('heap MB', name, (usage.heapBytes + usage.bufferBytes) / megabyte);
    this.#add('resident MB', name, usage.residentBytes / megabyte);
    this.#add('sockets', name, usage.sockets);
    this.#add('timers', name, usage.timers);
  }

  /** Raises the counts in `rows` to those of this node. */
  async #ofServer(server: TestServer, rows: Map<string, number>): Promise<void> {
    const [found] = await query<{ connections: number; slots: number; wal: number }>(server, serverSql);
    this.#add('connections', server.name, found!.connections);
    this.#add('slots', server.name, found!.slots);
    this.#add('kept WAL MB', server.name, found!.wal / megabyte);
    const tables = await query<{ name: string; bytes: number | null }>(server, tablesSql);
    if (tables.length === 0) return;
    const bytes = tables.reduce((sum, one) => sum + (isVersions(one.name) ? 0 : (one.bytes ?? 0)), 0);
    this.#add('own tables MB', server.name, bytes / megabyte);
    const parts = tables.map(({ name }) => countSql(name));
    const counts = await query<{ name: string; count: number }>(
      server,
      `select name, sum(n)::int as count from (${parts.join(' union all ')}) t (name, n) group by name`,
    );
    for (const { name, count } of counts) rows.set(name, Math.max(rows.get(name) ?? 0, count));
  }
}
