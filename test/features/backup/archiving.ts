/**
 * Runs the archive of the first node of a test cluster inside the test. The "dump" of a backup is a copy of the tables
 * in a schema of that node, so that a replay can be compared with what the node really had.
 */
import { randomBytes } from 'node:crypto';
import { mkdtempSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { beginArchive, type BegunArchive } from '#features/backup/archive/begin.pg.ts';
import { runArchives } from '#features/backup/archive/keeper.pg.ts';
import { archiveReach, pointBefore, type ArchiveSource } from '#features/backup/archive/read.ts';
import { replayArchive } from '#features/backup/archive/replay.pg.ts';
import { archiveFactsSql, type ArchiveFacts } from '#features/backup/archive/state.ts';
import { ArchiveWatch, type ArchiveNeeds } from '#features/backup/archive/watch.pg.ts';
import { backupId, manifestName, type Manifest } from '#features/backup/format/manifest.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { runHeartbeat } from '#core/changelog/wal/heartbeat.pg.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { backupScheduleSetting } from '#features/backup/format/schedule.ts';
import { archiveSlotPattern } from '#core/model/names.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { Sessions } from '#core/postgres/sessions.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../../harness/cluster.ts';
import { ClusterClock } from '#core/platform/cluster-clock.ts';

export interface TestBackup extends ArchiveSource {
  readonly schema: string;
}

export interface Moment {
  readonly timeMs: number;
  readonly state: readonly string[];
}

export const stateSql = (rows: string, versions: string, conflicts: string): string =>
  `select 'row ' || t::text as line from ${rows} t union all select 'version ' || v::text from ${versions} v
   union all select 'conflict ' || c::text from ${conflicts} c where c.collection = 'docs' order by 1`;

export const liveStateSql = stateSql('docs', 'pgquorum.version_docs', 'pgquorum.conflict');
export const nowMsSql = 'select extract(epoch from clock_timestamp())::float8 * 1000 as ms';

/** SQL: a text that Postgres cannot compress, and so stores out of line. */
export const largeText = (seed: string): string =>
  `(select string_agg(md5(${seed} || n::text), '') from generate_series(1, 300) n)`;

export class Archiving implements AsyncDisposable {
  readonly folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-archive-')));
  readonly cluster: Cluster;
  readonly settings = {
    backupTarget: this.folder,
    archiveIntervalMs: 100,
    archiveWalBytesMax: 2 ** 40,
    failureTimeoutMs: 300_000,
  };
  readonly #sessions: Sessions<ClusterNode>;
  readonly #watch: ArchiveWatch;
  readonly #logger = listeningLogger().logger;
  #running: { readonly abort: AbortController; readonly done: Promise<unknown> } | null = null;

  static async open(count = 1, servers?: ClusterOptions['servers']): Promise<Archiving> {
    const archiving = new Archiving(
      await startCluster({ count, servers, collections: ['docs'], started: 'nodes' }),
    );
    await archiving.schedule(true);
    return archiving;
  }

  private constructor(cluster: Cluster) {
    this.cluster = cluster;
    const { numbered: nodes } = cluster;
    this.#sessions = new Sessions(nodes, { application: 'test' });
    this.#watch = new ArchiveWatch({
      nodes,
      sessions: this.#sessions,
      settings: this.settings,
      logger: this.#logger,
    });
  }

  get #node(): ClusterNode {
    return this.cluster.numbered[0]!;
  }

  async schedule(isOn: boolean): Promise<void> {
    await using store = new TopologyStore(this.cluster.numbered);
    const since = new Date().toISOString();
    const schedule = { everyMs: 3_600_000, keep: { count: 1 }, target: this.folder, verify: 'off', since };
    await store.set(backupScheduleSetting, () => (isOn ? schedule : null), 'test');
  }

  /** Starts the loops of the node's replicator that the archive needs. */
  start(fileBytes?: number): void {
    const abort = new AbortController();
    const schedule = { everyMs: 50, signal: abort.signal };
    const options = { node: this.#node, settings: this.settings, logger: this.#logger, fileBytes };
    const clock = new ClusterClock();
    const right = { offsetMs: 0, roundTripMs: 0 };
    clock.note(new Map([[this.#node.name, right]]), right, 0);
    const done = Promise.all([
      runArchives(options, schedule),
      runHeartbeat(this.#node.address, 50, schedule, clock),
    ]);
    this.#running = { abort, done };
  }

  async stop(): Promise<void> {
    this.#running?.abort.abort();
    await this.#running?.done;
    this.#running = null;
  }

  query<R extends object = Record<string, unknown>>(text: string, values: unknown[] = []): Promise<R[]> {
    return this.cluster.query<R & Record<string, unknown>>(0, text, values);
  }

  async begin(): Promise<BegunArchive & { readonly backup: string }> {
    const backup = backupId(new Date(), randomBytes(3).toString('hex'));
    const request = { cluster: this.cluster.name, node: this.#node, backup, place: this.folder };
    return { ...(await beginArchive(request)), backup };
  }

  /** `meanwhile` runs after the snapshot and before the dump. */
  async backUp(meanwhile?: () => Promise<unknown>): Promise<TestBackup> {
    await using begun = await this.begin();
    const { backup, snapshot } = begun;
    await meanwhile?.();
    const schema = `dump_${backup.slice(-6)}`;
    await this.query(`begin isolation level repeatable read; set transaction snapshot '${snapshot}';
      create schema ${schema}; create table ${schema}.rows as table docs;
      create table ${schema}.versions as table pgquorum.version_docs;
      create table ${schema}.conflicts as table pgquorum.conflict; commit`);
    const { name, number } = this.#node;
    const at = begun.at.toISOString();
    const node = { name, number, position: String(begun.position), at, postgres: '' };
    const manifest: Manifest = {
      format: 1,
      id: backup,
      cluster: this.cluster.name,
      startedAt: at,
      finishedAt: at,
      nodes: [node],
      isOfAll: true,
      isScheduled: true,
      splitTransactions: [],
      hasArchive: true,
      nodeNumbers: [],
      collections: [],
      files: [],
      warnings: [],
    };
    const target = await openTarget(this.settings);
    await target.write(manifestName(backup), JSON.stringify(manifest));
    return { target, backup, node, schema };
  }

  /** Returns the current state of the node and its time. Nobody may write during this call. */
  async moment(): Promise<Moment> {
    const state = (await this.query<{ line: string }>(liveStateSql)).map(({ line }) => line);
    return { state, timeMs: (await this.query<{ ms: number }>(nowMsSql))[0]!.ms };
  }

  async untilReached(backup: TestBackup, { timeMs }: Pick<Moment, 'timeMs'>): Promise<void> {
    await eventually(
      'the archive has the moment',
      async () => (await archiveReach(backup)).last.timeMs >= timeMs,
    );
  }

  async replayed(backup: TestBackup, timeMs: number): Promise<string[]> {
    const client = await this.cluster.session(0);
    try {
      for (const table of ['rows', 'versions', 'conflicts'])
        await client.query(`create temp table ${table} as table ${backup.schema}.${table};
          create unique index on ${table} (id)`);
      const tables = {
        collection: 'docs',
        keyColumns: ['id'],
        rows: 'rows',
        versions: 'versions',
        conflicts: 'conflicts',
      };
      await client.query(`set timezone = UTC`);
      await replayArchive(client, backup, await pointBefore(backup, timeMs), [tables]);
      return (await client.query<{ line: string }>(stateSql('rows', 'versions', 'conflicts'))).rows.map(
        ({ line }) => line,
      );
    } finally {
      await client.end();
    }
  }

  archives(): Promise<ArchiveFacts[]> {
    return this.query<ArchiveFacts>(`${archiveFactsSql} order by a.backup`);
  }

  async slots(): Promise<string[]> {
    const sql =
      'select slot_name from pg_replication_slots where database = current_database() and slot_name ~ $1';
    return (await this.query<{ slot_name: string }>(sql, [archiveSlotPattern])).map(
      ({ slot_name }) => slot_name,
    );
  }

  needs(): Promise<ArchiveNeeds> {
    return this.#watch.round();
  }

  /** Waits until a new backup is needed, and returns the reason. */
  untilBackupNeeded(): Promise<string> {
    return eventually('a new backup is needed', async () => (await this.needs()).newBackup);
  }

  /** Waits until the archive of the backup has ended, and returns the reason. */
  untilEnded({ backup }: TestBackup): Promise<string> {
    return eventually(
      'the archive has ended',
      async () => (await this.archives()).find((archive) => archive.backup === backup)?.ended,
    );
  }

  async [Symbol.asyncDispose](): Promise<void> {
    try {
      await this.stop();
    } finally {
      await this.#sessions.close();
      await this.cluster[Symbol.asyncDispose]();
      rmSync(this.folder, { recursive: true, force: true });
    }
  }
}
