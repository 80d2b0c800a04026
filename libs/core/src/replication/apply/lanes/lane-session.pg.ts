/**
 * Owns the database session of a lane. It opens the session on demand, replaces it after a failure, and knows which
 * collections are paused. Changes that a lane cannot apply are stored through it, durably, before the lane continues.
 */
import { pause, jittered } from '../../../platform/loops.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { transaction } from '../../../postgres/transaction.pg.ts';
import { classifyFailure } from '../parking/failure.ts';
import { recordMissed, pausedCollections } from '../parking/parking.pg.ts';
import { ApplySession, type SessionOptions } from '../target/session.pg.ts';

export interface LaneSessionOptions {
  readonly session: SessionOptions;
  readonly origin: number;
  readonly logger: Logger;
  readonly onProblem: (problem: string | null) => void;
}

/** How often the node may refuse to store a change before the change counts as missed. */
const refusalsMax = 20;

export class LaneSession {
  readonly #options: LaneSessionOptions;
  #session: ApplySession | null = null;
  #paused: Set<string> = new Set();

  constructor(options: LaneSessionOptions) {
    this.#options = options;
  }

  /** Null while no session is open. */
  get current(): ApplySession | null {
    return this.#session;
  }

  /** Collections whose changes are parked, as last read from the node. */
  get paused(): ReadonlySet<string> {
    return this.#paused;
  }

  /** Call this only between two transactions. */
  async open(): Promise<ApplySession> {
    if (this.#session?.isOld === true) await this.close();
    if (this.#session === null) {
      this.#session = await ApplySession.open(this.#options.session);
      await this.readPaused(this.#session);
      this.#options.onProblem(null);
    }
    return this.#session;
  }

  async readPaused(session: ApplySession): Promise<void> {
    const before = this.#paused;
    this.#paused = new Set(await pausedCollections(session, this.#options.origin));
    // The pause has ended, perhaps because the table was altered: read its definition again.
    for (const collection of before) if (!this.#paused.has(collection)) session.catalog.forget(collection);
  }

  /** Called when this lane itself has paused the collection. */
  markPaused(collection: string): void {
    this.#paused.add(collection);
  }

  /**
   * Durably stores changes of these collections that cannot be applied. If the node is unreachable, this waits. If the
   * node refuses to store them, the changes count as missed: their collections are copied from the origin, and the lane
   * continues.
   */
  async store(
    collections: ReadonlySet<string>,
    work: (session: ApplySession) => Promise<unknown>,
    signal: AbortSignal,
  ): Promise<void> {
    for (let refusals = 0; !signal.aborted;) {
      try {
        await this.#commit(work);
        failpoint('apply-kept-aside');
        return;
      } catch (error) {
        const failure = classifyFailure(error);
        if (failure.kind === 'fatal') throw error;
        if (failure.kind !== 'connection') refusals += 1;
        await this.reconnectLater(signal);
        if (failure.kind === 'poison' || refusals > refusalsMax)
          return this.#recordMissed(collections, error, signal);
      }
    }
  }

  async #recordMissed(collections: ReadonlySet<string>, cause: unknown, signal: AbortSignal): Promise<void> {
    if (signal.aborted) return;
    const { origin, logger } = this.#options;
    const reason = `a change could be neither applied nor parked: ${(cause as Error).message}`;
    logger.error(
      { collections: [...collections], reason },
      'changes could be neither applied nor parked: their rows will be copied',
    );
    await this.#commit(async ({ client }) => {
      for (const collection of collections) await recordMissed(client, { collection, origin, reason });
    });
  }

  async #commit(work: (session: ApplySession) => Promise<unknown>): Promise<void> {
    const session = await this.open();
    await transaction(session.client, () => work(session));
  }

  async reconnectLater(signal: AbortSignal): Promise<void> {
    await this.close();
    // If the signal aborts the sleep, the caller notices it.
    await pause(jittered(250), signal);
  }

  async close(): Promise<void> {
    const session = this.#session;
    this.#session = null;
    await session?.close();
  }
}
