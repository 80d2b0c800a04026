/**
 * Knows how far an edge has applied its log, and when that must be written to pgquorum.progress. Progress need not be
 * written with each transaction: after a crash, changes that were applied since are skipped as known.
 */
import { monotonicMs } from '../../../platform/runtime.ts';
import { advance, type Watermark, type Reached } from '../reached.ts';

/** How often an edge that applies changes writes its progress. */
const busyMsMax = 100;
/**
 * For `forMs` after a call of `expedite`, an edge writes its progress every `everyMs`. A barrier (drain/drain.ts) ends
 * with a commit, so the position of a commit is written at once. Other positions wait for `everyMs`: each write of
 * progress moves the WAL position of this node, and the edge in the opposite direction would then write its progress
 * too.
 */
const expedited = { everyMs: 25, forMs: 1000 };

export interface ProgressOptions {
  /** How often an idle edge writes its progress. */
  readonly idleProgressMs: number;
  /** Called when everything up to a position is committed. The commit may not be on disk yet. */
  readonly onHeld: (watermark: Watermark) => void;
}

export class EdgeProgress {
  readonly #options: ProgressOptions;
  /** The position that the edge has reached, but has not yet written to pgquorum.progress. */
  #pending: Reached | null = null;
  /** Changes that are applied but not counted in pgquorum.progress. */
  #uncounted = 0;
  #writtenMs = -Infinity;
  #expeditedUntilMs = 0;

  constructor(options: ProgressOptions) {
    this.#options = options;
  }

  /** The time until progress must be written in a transaction of its own. Null if there is nothing to write. */
  get dueInMs(): number | null {
    if (this.#pending === null) return null;
    const isUrgent = this.isExpedited && this.#pending.commitTimeMs > 0;
    const everyMs = isUrgent ? 0 : this.#uncounted > 0 ? this.#busyMs : this.#idleMs;
    return Math.max(0, this.#writtenMs + everyMs - monotonicMs());
  }

  /** Whether the next apply transaction should write the progress along with its rows. */
  get isDue(): boolean {
    return this.isExpedited || monotonicMs() >= this.#writtenMs + this.#busyMs;
  }

  /** Whether a caller waits for the progress of this edge. */
  get isExpedited(): boolean {
    return monotonicMs() < this.#expeditedUntilMs;
  }

  /** Makes progress due more often for a short time, because a caller waits for it. */
  expedite(): void {
    this.#expeditedUntilMs = monotonicMs() + expedited.forMs;
  }

  /**
   * Returns the watermark that an apply transaction must write, if any. `reached` is the position that this transaction
   * reaches, and `changes` is the number of changes that it applies.
   */
  toWrite(reached: Reached | null, changes: number): Watermark | null {
    return watermarkOf(this.#advancedTo(reached), this.#uncounted + changes);
  }

  /** Call this when everything before the position is applied or parked. */
  reach(reached: Reached | null): void {
    this.#pending = this.#advancedTo(reached);
  }

  #advancedTo(reached: Reached | null): Reached | null {
    return reached === null ? this.#pending : advance(this.#pending, reached);
  }

  count(changes: number): void {
    this.#uncounted += changes;
  }

  /** Call this after `reach` and `count`, when the watermark is committed. */
  written(watermark: Watermark | null): void {
    if (watermark === null) return;
    this.#writtenMs = monotonicMs();
    this.#uncounted -= watermark.changes;
    this.#pending = null;
    this.#options.onHeld(watermark);
  }

  get #idleMs(): number {
    const { idleProgressMs } = this.#options;
    return this.isExpedited ? Math.min(expedited.everyMs, idleProgressMs) : idleProgressMs;
  }

  get #busyMs(): number {
    return Math.min(busyMsMax, this.#idleMs);
  }
}

export const watermarkOf = (reached: Reached | null, changes: number): Watermark | null =>
  reached === null ? null : { ...reached, changes };
