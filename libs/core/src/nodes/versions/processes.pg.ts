/**
 * Each gateway and replicator reports its release to one node, in pgquorum.process. A gateway also reports how often it
 * reads each shard, for a rebalance by load. Readers ask all nodes.
 *
 * The releases only keep an operator from raising the cluster version too early. No data depends on them: a process
 * that was overlooked stops when it sees the new version (topology/cluster-version.ts).
 */
import { hostname } from 'node:os';
import { packageVersion } from '../../platform/config/project-root.ts';
import { every } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { programVersions } from '../../platform/config/versions.ts';
import { monotonicMs, randomId, wallClockMs } from '../../platform/runtime.ts';
import type { Node } from '../node.pg.ts';
import { clusterVersionSql } from '../../topology/index.ts';
import type { RunningProcess } from './versions.ts';

const reportEveryMs = 10_000;
/** A process that has not reported for this long counts as gone. */
export const goneAfterS = 30;
const goneSql = `p.seen_at < clock_timestamp() - interval '${goneAfterS} seconds'`;

/** SQL: the `Versions` that one node knows. */
export const versionsSql = `json_build_object('clusterVersion', ${clusterVersionSql},
  'processes', (select coalesce(json_agg(json_build_object('id', p.id, 'application', p.application, 'host', p.host,
      'pid', p.pid, 'release', p.release, 'version', p.version,
      'startedAt', to_char(p.started_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"'))), '[]')
    from pgquorum.process p where not ${goneSql}))`;

/** SQL: the reads that the processes have reported to one node, by their id. */
export const readReportsSql = `(select coalesce(jsonb_object_agg(p.id, p.reads), '{}')
  from pgquorum.process p where not ${goneSql})`;

const reportSql = `with gone as (
    delete from pgquorum.process where id in (
      select p.id from pgquorum.process p where p.id <> $1 and ${goneSql} for update skip locked)
  )
  insert into pgquorum.process (id, application, host, pid, release, version, started_at, reads)
  values ($1, $2, $3, $4, $5, $6, $7, $8)
  on conflict (id) do update set seen_at = clock_timestamp(), reads = excluded.reads`;

export interface ReporterOptions {
  readonly application: RunningProcess['application'];
  /** The nodes to which it may report, the nearest first. */
  readonly nodes: () => readonly Node[];
  readonly reads?: () => Readonly<Record<string, number>>;
  readonly logger: Logger;
}

export class ProcessReporter {
  readonly #options: ReporterOptions;
  readonly #id = randomId();
  readonly #values: unknown[];
  readonly #stopping = new AbortController();
  readonly #running: Promise<void>;
  /** The names of the nodes that may have a row. */
  readonly #asked = new Set<string>();
  #last: { readonly node: string; readonly atMs: number } | undefined;

  /** Reports until `stop` is called. */
  constructor(options: ReporterOptions) {
    this.#options = options;
    const program = [packageVersion(), programVersions.newest];
    this.#values = [
      this.#id,
      options.application,
      hostname(),
      process.pid,
      ...program,
      new Date(wallClockMs()),
    ];
    this.#running = every({ everyMs: 1000, signal: this.#stopping.signal }, () => this.#report());
  }

  /** Deletes the row, so that the process does not hold up the end of an upgrade. */
  async stop(): Promise<void> {
    this.#stopping.abort();
    await this.#running;
    const text = 'delete from pgquorum.process where id = $1';
    const nodes = this.#writable.filter(({ name }) => this.#asked.delete(name));
    await Promise.all(nodes.map((node) => this.#send(node, { text, values: [this.#id] })));
  }

  get #writable(): Node[] {
    return this.#options.nodes().filter(({ takesWrites, isAside }) => takesWrites && !isAside);
  }

  async #report(): Promise<void> {
    const [node] = this.#writable;
    const atMs = monotonicMs();
    if (node === undefined || (node.name === this.#last?.node && atMs < this.#last.atMs + reportEveryMs))
      return;
    this.#asked.add(node.name);
    const values = [...this.#values, this.#options.reads?.() ?? {}];
    if (await this.#send(node, { name: 'process', text: reportSql, values }))
      this.#last = { node: node.name, atMs };
  }

  /** Only logs a failure. The health check reports a failing node, and the next round tries again. */
  async #send(node: Node, statement: { name?: string; text: string; values: unknown[] }): Promise<boolean> {
    try {
      await node.useStatus((client) => client.query(statement));
      return true;
    } catch (err) {
      this.#options.logger.debug({ err, node: node.name }, 'the process could not report its release');
      return false;
    }
  }
}
