/**
 * Keeps one loop running. After an error it restarts the loop, with a growing pause. It ends the loop when the process
 * stops.
 */
import { backoffMs } from '#core/platform/backoff.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { pause, type Turns } from '#core/platform/turns.ts';
import { isConnectionError } from '#core/postgres/sqlstate.ts';
import type { Replication } from './tokens.ts';

const restartBackoff = { firstMs: 100, maxMs: 5000 };
/** After a loop has run for this long, the pause starts at its minimum again. */
const healthyMs = 30_000;

export interface LoopOptions {
  /** Contains the kind of the loop and the nodes that it works for. */
  readonly name: string;
  readonly everyMs: number;
  /** The log message about a failure of the loop contains this text. */
  readonly does: string;
  /** Runs until the signal aborts or something breaks. */
  readonly run: (turns: Turns) => Promise<void>;
}

export class Loop {
  readonly #abort = new AbortController();
  readonly #done: Promise<void>;

  constructor(replication: Replication, options: LoopOptions) {
    this.#done = this.#keep(replication, options);
  }

  async #keep({ logger, metrics }: Replication, { name, everyMs, does, run }: LoopOptions): Promise<void> {
    const { signal } = this.#abort;
    const turns = { everyMs, signal, healthy: () => metrics.running.set({ loop: name }, 1) };
    let pauses = 0;
    let told = '';
    metrics.running.set({ loop: name }, 0);
    while (!signal.aborted) {
      const started = performance.now();
      try {
        await run(turns);
      } catch (error) {
        if (signal.aborted) break;
        metrics.restarts.inc({ loop: name });
        if (performance.now() - started > healthyMs) {
          pauses = 0;
          told = '';
        }
        const pauseMs = backoffMs(restartBackoff, pauses++);
        // Log a repeated error only once; after that, at debug level.
        const message = error instanceof Error ? error.message : String(error);
        const awaited = awaitedBy(error);
        logger[message === told ? 'debug' : awaited === null ? 'error' : 'warn'](
          { loop: name, does, err: error, retryInMs: pauseMs },
          awaited === null ? `${name} failed and will be restarted` : `${name} waits: ${awaited}`,
        );
        told = message;
        metrics.running.set({ loop: name }, 0);
        await pause(pauseMs, signal);
      }
    }
    metrics.running.remove({ loop: name });
  }

  async stop(): Promise<void> {
    this.#abort.abort();
    await this.#done;
  }
}

/** Returns what a loop waits for if the error is temporary. Returns null if something is wrong. */
function awaitedBy(error: unknown): string | null {
  if (isPgquorumError(error)) return error.entry.retry ? error.detail : null;
  return isConnectionError(error) ? 'there is no connection to a node' : null;
}
