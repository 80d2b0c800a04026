/**
 * Cuts the queue of an edge into runs (run.ts), and gives them to the lanes. As long as one lane keeps up, it gets all
 * runs, because a few large transactions are cheaper than many small ones. Otherwise further lanes work ahead, on runs
 * that share no key with the unfinished runs before them.
 */
import { clearTimer, monotonicMs, setTimer } from '../../../platform/runtime.ts';
import type { LogBatch } from '../../../model/changes/change.ts';
import { BatchSizer } from './batch-size.ts';
import type { EdgeProgress } from './edge-progress.ts';
import { LanePause } from './lane-pause.ts';
import type { Lane } from './lane.pg.ts';
import { Run } from './run.ts';
import type { Amount, Taken, TransactionQueue } from './transaction-queue.ts';

export interface LanesOptions {
  readonly lanes: readonly Lane[];
  readonly queue: TransactionQueue;
  readonly progress: EdgeProgress;
  readonly batchSize: number;
  readonly syncIntervalMs: number;
}

/**
 * A run with this many changes starts without a pause, and may work ahead of earlier runs. A larger run would hardly be
 * cheaper per change.
 */
const fullRunChanges = 64;
/** The most bytes of rows in a run of several transactions. */
const runBytesMax = 8 * 1024 * 1024;
/** Reading pauses while more than this is queued for each lane. */
const queuedBytesMax = 4 * 1024 * 1024;
/** After this time without a change, the lanes close their sessions. */
const idleMs = 30_000;

export class Lanes {
  readonly #options: LanesOptions;
  readonly #line: Run[] = [];
  readonly #busy = new Map<Lane, Promise<void>>();
  readonly #pause = new LanePause();
  readonly #sizer = new BatchSizer();
  readonly #failed = new AbortController();
  /**
   * Runs that start in one round, one per lane, get the same size limit. Runs commit in order, so a smaller run would
   * wait long for a larger one before it.
   */
  #round = { runsLeft: 0, changesMax: 0 };
  /** True if the next queued transactions share a key with a run that is not finished. */
  #sharesKeys = false;
  #oldestMs = 0;
  #idleSinceMs = monotonicMs();
  #draining = false;
  #ended = false;
  #wake: (() => void) | null = null;
  #wakeReader: (() => void) | null = null;

  constructor(options: LanesOptions) {
    this.#options = options;
  }

  add(batch: LogBatch): void {
    if (this.#options.queue.changes === 0) this.#oldestMs = monotonicMs();
    this.#options.queue.add(batch);
    this.#wake?.();
  }

  /** Resolves when the queue is below its limits. */
  async waitForCapacity(signal: AbortSignal): Promise<void> {
    const { queue, lanes, batchSize } = this.#options;
    const isFull = (): boolean =>
      queue.changes > 2 * batchSize * lanes.length || queue.bytes > queuedBytesMax * lanes.length;
    while (!signal.aborted && !this.#ended && isFull())
      await new Promise<void>((resolve) => (this.#wakeReader = resolve));
  }

  /** Resolves when every queued transaction is applied or parked. Rejects if the lanes end before that. */
  async waitUntilIdle(signal: AbortSignal): Promise<void> {
    for (;;) {
      signal.throwIfAborted();
      this.#failed.signal.throwIfAborted();
      if (this.#options.queue.changes === 0 && this.#line.length === 0) return;
      await new Promise<void>((resolve) => (this.#wakeReader = resolve));
    }
  }

  /** Makes `waitForCapacity` and `waitUntilIdle` check again. */
  wakeReader(): void {
    this.#wakeReader?.();
  }

  expedite(): void {
    this.#options.progress.expedite();
    this.#wake?.();
  }

  /** Makes `run` end once the queue is empty. */
  drain(): void {
    this.#draining = true;
    for (const lane of this.#options.lanes) lane.drain();
    this.#wake?.();
  }

  /** Runs until drained or aborted. Rejects only on errors that must stop the edge. */
  async run(hard: AbortSignal): Promise<void> {
    const signal = AbortSignal.any([hard, this.#failed.signal]);
    const woken = (): void => this.#wake?.();
    signal.addEventListener('abort', woken);
    try {
      while (!signal.aborted) {
        if (this.#isLongIdle()) await Promise.all(this.#options.lanes.map((lane) => lane.close()));
        const waitMs = this.#line.length === 0 ? this.#startHead(signal) : this.#startAhead(signal);
        if (waitMs === null && this.#draining && this.#line.length === 0) return;
        if (waitMs !== 0) await this.#sleep(waitMs);
      }
    } finally {
      signal.removeEventListener('abort', woken);
      this.#ended = true;
      this.wakeReader();
      this.#line[0]?.trouble();
      await Promise.all(this.#busy.values());
      await Promise.all(this.#options.lanes.map((lane) => lane.close()));
    }
    this.#failed.signal.throwIfAborted();
  }

  /**
   * Returns true once in each `idleMs` without a change. Heartbeats wake the loop of `run`, so this method is called on
   * an idle edge too.
   */
  #isLongIdle(): boolean {
    const nowMs = monotonicMs();
    const isDue = this.#line.length === 0 && nowMs - this.#idleSinceMs > idleMs;
    const hasChanges = this.#options.queue.changes > 0;
    if (isDue || hasChanges) this.#idleSinceMs = nowMs;
    return isDue && !hasChanges;
  }

  #sleep(ms: number | null): Promise<void> {
    return new Promise((resolve) => {
      const timer = ms === null ? undefined : setTimer(resolve, ms);
      this.#wake = () => {
        clearTimer(timer);
        resolve();
      };
    });
  }

  /** Starts a run and returns 0, or returns how long to wait. Null: wait until something happens. */
  #startHead(signal: AbortSignal): number | null {
    const { queue, progress, syncIntervalMs, lanes } = this.#options;
    this.#round.runsLeft = 0;
    const limit = this.#limit();
    let waitMs: number | null = 0;
    if (queue.changes === 0) {
      progress.reach(queue.takeWatermark());
      waitMs = progress.dueInMs;
    } else if (queue.changes < limit.changes) {
      // Do not pause while callers wait for this edge (`isExpedited`). They write nothing meanwhile, so a pause would
      // not make the next run larger.
      const pauseMs = queue.changes < fullRunChanges && !progress.isExpedited ? this.#pause.leftMs : 0;
      waitMs = Math.max(0, this.#oldestMs + syncIntervalMs - monotonicMs(), pauseMs);
    }
    if (waitMs === null || (waitMs > 0 && !this.#draining)) return waitMs;
    this.#start(lanes[0]!, queue.take(limit), signal);
    return 0;
  }

  #startAhead(signal: AbortSignal): 0 | null {
    const { queue, lanes } = this.#options;
    if (queue.changes < fullRunChanges || this.#sharesKeys) return null;
    const lane = lanes.find((candidate) => !this.#busy.has(candidate));
    if (lane === undefined || this.#line.some((run) => run.isTroubled)) return null;
    const limit = this.#limit();
    const before = queue.changesBefore(
      limit,
      this.#line.map((run) => run.keys),
    );
    this.#sharesKeys = before !== null && before < fullRunChanges;
    if (this.#sharesKeys) return null;
    this.#start(lane, queue.take({ ...limit, changes: before ?? limit.changes }), signal);
    return 0;
  }

  #limit(): Amount {
    if (this.#round.runsLeft === 0)
      this.#round.changesMax = Math.min(this.#options.batchSize, this.#sizer.changesMax);
    return { changes: this.#round.changesMax, bytes: runBytesMax };
  }

  #start(lane: Lane, taken: Taken, signal: AbortSignal): void {
    const isMeasured = this.#round.runsLeft === 0;
    this.#round.runsLeft = (isMeasured ? this.#options.lanes.length : this.#round.runsLeft) - 1;
    this.#oldestMs = monotonicMs();
    const run = new Run(taken, this.#line);
    const work = async (): Promise<void> => {
      const ms = await lane.apply(run, signal);
      if (isMeasured && ms !== null) this.#sizer.record({ changes: taken.changes, ms });
    };
    const done = (run.isHead && taken.changes > 0 ? this.#pause.after(work) : work())
      .catch((cause: unknown) => this.#failed.abort(cause))
      .then(() => {
        // An aborted run may not have applied its changes, so the later runs must not commit.
        if (signal.aborted) run.trouble();
        run.finish();
        this.#busy.delete(lane);
        this.#sharesKeys = false;
        this.#wake?.();
        this.wakeReader();
      });
    this.#busy.set(lane, done);
    this.wakeReader();
  }
}
