/** The work that runs beside the polls while a process holds the writer lease. Each task has a name, and runs once. */
import { isPgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';

export interface Task {
  /** It completes the sentence "the writer cannot … yet". */
  readonly name: string;
  /** The pause after a failure, by how long the task has been failing. Default: `usualPauseMs`. */
  readonly pauseMs?: (failingMs: number) => number;
  readonly work: (signal: AbortSignal) => Promise<void>;
  readonly onFailure?: (reason: string) => Promise<void>;
}

interface TasksOptions {
  readonly logger: Logger;
  /** The nodes that answer the probes. */
  readonly up: () => readonly string[];
  readonly onEnd: () => void;
}

export const usualPauseMs = 300;

export class Tasks {
  readonly #options: TasksOptions;
  readonly #running = new Map<
    string,
    { readonly done: Promise<void>; readonly stop: AbortController; readonly up: readonly string[] }
  >();
  readonly #failures = new Map<
    string,
    { readonly reason: string; readonly sinceMs: number; readonly retryAtMs: number }
  >();

  constructor(options: TasksOptions) {
    this.#options = options;
  }

  get names(): string[] {
    return [...this.#running.keys()];
  }

  /** Does nothing while the task runs, or pauses after a failure. */
  start({ name, pauseMs = () => usualPauseMs, work, onFailure }: Task): void {
    const { logger, up, onEnd } = this.#options;
    const before = this.#failures.get(name);
    if (this.#running.has(name) || monotonicMs() < (before?.retryAtMs ?? 0)) return;
    const stop = new AbortController();
    const sinceMs = before?.sinceMs ?? monotonicMs();
    const failed = async (err: unknown): Promise<void> => {
      if (stop.signal.aborted) return;
      const reason = isPgquorumError(err) ? err.detail : String(err);
      logger[before?.reason === reason ? 'debug' : 'warn'](
        { err },
        `the writer cannot ${name} yet, and will try again`,
      );
      this.#failures.set(name, {
        reason,
        sinceMs,
        retryAtMs: monotonicMs() + pauseMs(monotonicMs() - sinceMs),
      });
      await onFailure?.(reason);
    };
    const done = work(stop.signal)
      .then(() => void this.#failures.delete(name), failed)
      .catch((err: unknown) => logger.warn({ err }, 'the writer cannot store what it waits for'))
      .finally(() => {
        this.#running.delete(name);
        onEnd();
      });
    this.#running.set(name, { done, stop, up: up() });
  }

  /** Stops the task, and lets it start again without a pause. */
  reset(name: string): void {
    this.#running.get(name)?.stop.abort();
    this.#failures.delete(name);
  }

  /** Stops the tasks that began before a node failed, because a statement on that node would wait for long. */
  stopIfNodeFailed(): void {
    const now = this.#options.up();
    for (const { up, stop } of this.#running.values())
      if (!up.every((name) => now.includes(name))) stop.abort();
  }

  async stopAll(): Promise<void> {
    for (const { stop } of this.#running.values()) stop.abort();
    await Promise.all([...this.#running.values()].map(({ done }) => done));
  }
}
