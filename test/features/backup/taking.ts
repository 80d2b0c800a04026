/** Makes and verifies backups of a test cluster by their jobs, and restores dumps with nothing but pg_restore. */
import { execFile } from 'node:child_process';
import { mkdtempSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { promisify } from 'node:util';
import { readManifest } from '#features/backup/format/backups.ts';
import type { Dump, Manifest } from '#features/backup/format/manifest.ts';
import { backupJob, type BackupJob, type BackupResult } from '#features/backup/take/backup-job.ts';
import { backupWork } from '#features/backup/take/backup-work.pg.ts';
import { openTarget, type TargetSettings } from '#features/backup/targets/open.ts';
import { verifyBackupJob } from '#features/backup/verify/verify-job.ts';
import { verifyBackupWork } from '#features/backup/verify/verify-work.pg.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import type { Job, JobRequest } from '#core/jobs/job.ts';
import { runJob } from '#core/jobs/run-job.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { throwAwayNodes } from '#local-cluster/throw-away.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { pgBin } from '../../support/pg-bin.ts';

export { pgBin };

export interface TakingOptions {
  readonly settings?: TargetSettings & { readonly pgBin?: string };
  readonly catchUpWithinMs?: number;
  readonly baseWithinMs?: number;
}

const logger = createLogger({ app: 'test', level: 'silent' });

/**
 * A folder for backups, with methods that run backup jobs. The jobs are stored on the first node. No replicator may
 * serve that node, because it would run the jobs itself.
 */
export class Taking implements Disposable {
  readonly folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-backups-')));
  readonly #cluster: Pick<Cluster, 'name' | 'numbered'>;
  readonly #options: TakingOptions;

  constructor(cluster: Pick<Cluster, 'name' | 'numbered'>, options: TakingOptions = {}) {
    this.#cluster = cluster;
    this.#options = options;
  }

  get #home(): ClusterNode {
    return this.#cluster.numbered[0]!;
  }

  target() {
    return openTarget({ ...this.#options.settings, backupTarget: this.folder });
  }

  start(args: Partial<BackupJob['arguments']> = {}): Promise<string> {
    return this.#start(backupJob.request({ target: this.folder, ...args }));
  }

  async #start(request: JobRequest): Promise<string> {
    return (await withClient(this.#home.address.url, (client) => startJob(client, request))).id;
  }

  async job(id: string): Promise<Job> {
    return (await withClient(this.#home.address.url, (client) => readJob(client, id)))!;
  }

  /** Runs the job once, if it is due. */
  async run(id: string): Promise<Job> {
    const { name: cluster, numbered: nodes } = this.#cluster;
    const settings = { cluster, pgBin, backupTarget: this.folder, ...this.#options.settings };
    const startNode = throwAwayNodes({ pgBin, pgMajor: 18 });
    const works = {
      ...backupJob.runBy(backupWork({ catchUpWithinMs: 300_000, ...this.#options, settings, logger })),
      ...verifyBackupJob.runBy(verifyBackupWork({ settings, startNode, logger })),
    };
    await runJob({ id, home: this.#home, nodes, works, logger }, new AbortController().signal);
    return this.job(id);
  }

  /** Runs the job until it has ended. */
  finish(id: string): Promise<Job> {
    return eventually(
      'the job has ended',
      async () => {
        const job = await this.run(id);
        return job.state === 'waiting' || job.state === 'running' ? null : job;
      },
      longWait,
    );
  }

  async manifestOf({ state, error, result }: Pick<Job, 'state' | 'error' | 'result'>): Promise<Manifest> {
    if (state !== 'done') throw new Error(`the backup is ${state}: ${JSON.stringify(error)}`);
    return readManifest(await this.target(), (result as BackupResult).id);
  }

  async backUp(args: Partial<BackupJob['arguments']> = {}): Promise<Manifest> {
    return this.manifestOf(await this.finish(await this.start(args)));
  }

  async verify(backup: string, restore = false, target = this.folder): Promise<Job> {
    return this.finish(await this.#start(verifyBackupJob.request({ target, backup, restore })));
  }

  [Symbol.dispose](): void {
    rmSync(this.folder, { recursive: true, force: true });
  }
}

export interface PlainDatabase extends AsyncDisposable {
  /** Fails if pg_restore prints anything. */
  restore(folder: string, dump: Dump, ...args: string[]): Promise<void>;
  query<R = Record<string, unknown>>(text: string): Promise<R[]>;
}

/** A database that has neither pgquorum nor pgvector. */
export async function plainDatabase(): Promise<PlainDatabase> {
  const fresh = await freshNodes({ count: 1, bare: true });
  const { superUrl } = fresh.nodes[0]!;
  const query = <R>(text: string) =>
    withClient(superUrl, async (client) => (await client.query(text)).rows as R[]);
  await query('drop extension vector');
  return {
    query,
    async restore(folder, dump, ...args) {
      const all = [`--dbname=${superUrl}`, ...args, dirname(join(folder, dump.toc))];
      const { stderr } = await promisify(execFile)(join(pgBin, 'pg_restore'), all);
      if (stderr !== '') throw new Error(stderr);
    },
    [Symbol.asyncDispose]: async () => fresh[Symbol.asyncDispose](),
  };
}
