/** Runs tasks one after the other in the background of a loop. They end with the loop. */
import type { Logger } from '../../platform/observability/logger.ts';
import { pause } from '../../platform/loops.ts';
import type { ShardEntry } from '../../model/shards/entry.ts';

export interface Task {
  readonly entry: ShardEntry;
  readonly work: (signal: AbortSignal) => Promise<void>;
}

/** The pause after a failure. */
const againMs = 5000;

export class Background {
  readonly #logger: Logger;
  /** The text for the log when a task fails. */
  readonly #trouble: string;
  readonly #stop = new AbortController();
  readonly #signal: AbortSignal;
  #busy: Promise<void> | null = null;

  constructor(options: { readonly logger: Logger; readonly trouble: string; readonly signal: AbortSignal }) {
    this.#logger = options.logger;
    this.#trouble = options.trouble;
    this.#signal = AbortSignal.any([options.signal, this.#stop.signal]);
  }

  get isBusy(): boolean {
    return this.#busy !== null;
  }

  /**
   * Does nothing if tasks are still running. A task that fails does not stop the others. `find` returns it again the
   * next time.
   */
  begin(find: () => Promise<readonly Task[]>): void {
    this.#busy ??= this.#run(find).finally(() => (this.#busy = null));
  }

  async #run(find: () => Promise<readonly Task[]>): Promise<void> {
    let failed = false;
    const attempt = async <T>(work: () => Promise<T>, entry?: ShardEntry): Promise<T | null> => {
      try {
        return await work();
      } catch (cause) {
        if (this.#signal.aborted) return null;
        failed = true;
        const place = entry === undefined ? {} : { collection: entry.collection, shard: entry.shard };
        this.#logger.warn({ err: cause, ...place }, `${this.#trouble}, and will retry`);
        return null;
      }
    };
    for (const { entry, work } of (await attempt(find)) ?? []) {
      if (this.#signal.aborted) return;
      await attempt(() => work(this.#signal), entry);
    }
    if (failed) await pause(againMs, this.#signal);
  }

  async end(): Promise<void> {
    this.#stop.abort();
    await this.#busy;
  }
}
