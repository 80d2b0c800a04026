/**
 * The SQL session on which a WAL reader queries its origin, separate from the replication connection. An idle reader of
 * a distant origin closes this session, and sends its short statements on the status session, which the whole process
 * shares. The next change reopens the reader's own session.
 *
 * Invariant: every statement reaches the server that began the stream, with no restart in between. After a restart the
 * server may have another database, which must not be mixed with the changes that are still queued here.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import type { StatusSession } from '../../postgres/status-session.ts';

export interface OriginSessionOptions {
  readonly node: NodeAddress;
  readonly slot: string;
  /** Returns the status session of the process. If omitted, this session stays open. */
  readonly status?: (() => StatusSession | undefined) | undefined;
}

/**
 * The lock timeout. If a table is locked for longer, its collection is copied later, so that the other collections do
 * not wait.
 */
const lockedMs = 10_000;
const idleMs = 30_000;
const startedSql = 'select pg_postmaster_start_time()::text as started';

export class OriginSession implements AsyncDisposable {
  readonly #options: OriginSessionOptions;
  #opening: Promise<pg.Client> | null = null;
  #isOpen = false;
  #neededAtMs = -Infinity;
  /** The number of short statements that are under way. */
  #running = 0;
  #isEnded = false;
  #started: string | undefined;
  readonly #checked = new WeakSet<Querying>();

  constructor(options: OriginSessionOptions) {
    this.#options = options;
  }

  /** Whether the origin is distant, and has sent no change for a while. */
  get isIdle(): boolean {
    return monotonicMs() - this.#neededAtMs > idleMs && this.#options.status?.()?.isIdle === true;
  }

  /** Whether the origin is idle, and no status probe has found a change on it since `atMs`. */
  isIdleSince(atMs: number): boolean {
    return this.isIdle && (this.#options.status?.()?.changedAtMs ?? Infinity) < atMs;
  }

  /** Returns the reader's own session, never the status session. Throws `node_unreachable`. */
  own(): Promise<pg.Client> {
    if (this.#isEnded) return Promise.reject(new PgquorumError('node_unreachable', 'the stream has ended'));
    return (this.#opening ??= this.#open());
  }

  /** Call this for each change, so that the session is already open when a later change has to be read again. */
  expectUse(): void {
    this.#neededAtMs = monotonicMs();
    // Ignore a failure to connect: the next caller of `own` tries again, and gets the error.
    if (this.#opening === null) this.own().catch(() => undefined);
  }

  /**
   * Runs a short statement that only reads the catalog. The statement may run twice: if it fails on the status session,
   * it is repeated on the reader's own session.
   */
  async short<T>(work: (client: Querying) => Promise<T>): Promise<T> {
    this.#running += 1;
    try {
      const status = this.#isOpen ? undefined : this.#options.status?.();
      if (status === undefined) return await work(await this.own());
      return await status
        .useStatus(async (client) => work(await this.#checkedRun(client)))
        .catch(async () => work(await this.own())); // the reader's own session has longer timeouts
    } finally {
      this.#running -= 1;
    }
  }

  /** Closes the session if the origin is idle. Call this only while nobody uses the client that `own` has returned. */
  closeIfIdle(): void {
    if (this.#isOpen && this.#running === 0 && this.isIdle) void this.#close();
  }

  async #open(): Promise<pg.Client> {
    const { node, slot } = this.#options;
    let client: pg.Client | undefined;
    try {
      client = await connect(node, { application: `pgquorum ${slot} re-read`, answerWithinMs: 60_000 });
      await this.#checkedRun(
        client,
        `select set_config('lock_timeout', '${lockedMs}', false), * from (${startedSql}) s`,
      );
      this.#isOpen = true;
      return client;
    } catch (cause) {
      this.#opening = null;
      if (client !== undefined) await closeClient(client);
      throw cause;
    }
  }

  async #checkedRun(client: Querying, text = startedSql): Promise<Querying> {
    if (this.#checked.has(client)) return client;
    const { started } = (await client.query<{ started: string }>(text)).rows[0]!;
    if (started !== (this.#started ??= started))
      throw new PgquorumError('node_unreachable', `the server of slot ${this.#options.slot} was restarted`);
    this.#checked.add(client);
    return client;
  }

  [Symbol.asyncDispose](): Promise<void> {
    this.#isEnded = true;
    return this.#close();
  }

  async #close(): Promise<void> {
    const opening = this.#opening;
    this.#opening = null;
    this.#isOpen = false;
    await opening?.then(closeClient, () => undefined); // ignore a failed attempt to open
  }
}
