/** The definition of the job `attach`, its progress and its checkpoints. */
import { defineJob, type JobHandle } from '#core/jobs/job.ts';

export interface AttachJob {
  readonly arguments: { readonly collection: string };
  readonly unit: 'rows' | 'indexes';
  readonly checkpoint: Progress;
  readonly result: {
    readonly collection: string;
    readonly stamped: number;
    readonly same: number;
    readonly conflicts?: number;
  };
}
export const attachJob = defineJob<AttachJob>({ kind: 'attach', unit: 'rows' });

export interface Progress {
  /**
   * The OIDs of the version tables. If a table is detached and attached again, it has new ones, and none of its rows
   * has a version yet.
   */
  readonly of: string;
  readonly phase: 'adopt' | 'stamp' | 'copy' | 'verify' | 'index';
  /** Index of the node in the list, and the key after which to continue there. */
  readonly node: number;
  readonly after: readonly string[] | null;
  /** Number of rows that were locked by others, and are left for the next round of the backfill. */
  readonly left: number;
  /** The shard that is being copied or verified. */
  readonly shard: number;
  /** Number of open conflicts before the attach. */
  readonly conflicts: number | null;
  readonly done: number;
  readonly stamped: number;
  readonly agreed: number;
}

const beginning: Omit<Progress, 'of'> = {
  phase: 'adopt',
  node: 0,
  after: null,
  left: 0,
  shard: 0,
  conflicts: null,
  done: 0,
  stamped: 0,
  agreed: 0,
};

export class AttachProgress {
  /** Null while it is unknown. */
  total: number | null = null;
  readonly #job: JobHandle<AttachJob>;
  #at: Progress;

  constructor(job: JobHandle<AttachJob>) {
    this.#job = job;
    this.#at = job.checkpoint ?? { ...beginning, of: '' };
  }

  get at(): Progress {
    return this.#at;
  }

  /** Starts again at the first row, for these version tables. */
  begin(of: string): void {
    this.#at = { ...beginning, of };
  }

  /** The position at which the present phase continues on this node. */
  placeOn(node: number): Pick<Progress, 'after' | 'left'> {
    return this.#at.node === node ? this.#at : { after: null, left: 0 };
  }

  /** Updates the progress, and stores it as the job's checkpoint. The checkpoint is durable when this resolves. */
  async note(
    change: Partial<Progress>,
    added: Partial<Pick<Progress, 'done' | 'stamped' | 'agreed'>> = {},
  ): Promise<void> {
    const sum = (count: keyof typeof added): number => this.#at[count] + (added[count] ?? 0);
    const done = sum('done');
    this.#at = { ...this.#at, ...change, done, stamped: sum('stamped'), agreed: sum('agreed') };
    const total = this.total === null ? undefined : Math.max(this.total, done);
    await this.#job.report({ done, total, unit: 'rows' }, this.#at);
  }
}
