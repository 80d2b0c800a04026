/**
 * Confirms positions to a log after the target has flushed them to disk, and to its synchronous standby if it has one.
 * Until then a crash may lose the commits.
 */
import { pauseTogether } from '../../../platform/loops.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';
import { flushSql, waitFlushed } from '../../../postgres/flush.pg.ts';
import type { Watermark } from '../reached.ts';

/** Usually other commits, or the server's WAL writer, flush the WAL within this time. */
const forceFlushAfterMs = 1000;
const everyMs = 100;
/** On an idle node the WAL writer has flushed everything after this time, so one check is enough. */
const firstPollMs = 500;
/** While only heartbeats arrive, the poll interval grows to this. The origin then keeps a little more WAL. */
const idlePollMs = 10_000;

export class FlushedPositions {
  readonly #client: Querying;
  readonly #confirm: (position: bigint) => void;
  /** The newest position that is committed, but not yet confirmed. */
  #held: bigint | null = null;
  #wake: (() => void) | null = null;
  /** Aborted when changes are applied. */
  #idle = new AbortController();

  constructor(client: Querying, confirm: (position: bigint) => void) {
    this.#client = client;
    this.#confirm = confirm;
  }

  /** Notes that everything up to this position is committed on the target. */
  record({ position, changes }: Watermark): void {
    this.#held = position;
    if (changes > 0) this.#idle.abort();
    this.#wake?.();
  }

  /** Runs until the signal aborts. */
  async run(signal: AbortSignal): Promise<void> {
    const woken = () => this.#wake?.();
    signal.addEventListener('abort', woken);
    try {
      for (let pauseMs = firstPollMs; !signal.aborted;) {
        if (this.#held === null) await new Promise<void>((resolve) => (this.#wake = resolve));
        this.#wake = null;
        if (signal.aborted) return;
        await pauseTogether(firstPollMs, signal);
        if (pauseMs > firstPollMs) await pauseTogether(pauseMs, AbortSignal.any([signal, this.#idle.signal]));
        const isIdle = !this.#idle.signal.aborted;
        this.#idle = new AbortController();
        pauseMs = isIdle ? Math.min(idlePollMs, 1.5 * pauseMs) : firstPollMs;
        // On an idle node, force the flush at once: no other commit would flush the WAL.
        if (!signal.aborted) await this.#round(isIdle ? 0 : forceFlushAfterMs);
      }
    } finally {
      signal.removeEventListener('abort', woken);
    }
  }

  /** Flushes the WAL and confirms the recorded position at once. Call it when the edge ends. */
  finish(): Promise<void> {
    return this.#round(0);
  }

  async #round(withinMs: number): Promise<void> {
    const position = this.#held;
    if (position === null) return;
    const { rows } = await this.#client.query<{ followed: boolean; flushed: boolean }>({
      name: 'flushed',
      text: `select current_setting('synchronous_standby_names') <> '' as followed,
        pg_current_wal_flush_lsn() >= pg_current_wal_insert_lsn() as flushed`,
    });
    const { followed, flushed } = rows[0]!;
    // To wait for the synchronous standby, this session must commit something itself.
    if (followed || (!flushed && withinMs === 0)) await this.#client.query(flushSql);
    else if (!flushed) await waitFlushed(this.#client, { patienceMs: withinMs, everyMs });
    if (this.#held === position) this.#held = null;
    this.#confirm(position);
  }
}
