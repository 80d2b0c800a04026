/**
 * Owns the database session of a lane. It opens the session on demand, and replaces it after a failure. Changes that
 * the lane cannot apply are stored durably through this session before the lane continues.
 */
import { PgquorumError } from '../../../platform/errors/error.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { jittered, pause } from '../../../platform/runtime.ts';
import { isStalePlan } from '../../../postgres/classify.ts';
import { connectionProblem } from '../../../postgres/connect.pg.ts';
import { transaction } from '../../../postgres/transaction.pg.ts';
import { failureOf } from '../parking/apply-in-parts.pg.ts';
import { classifyFailure } from '../parking/failure.ts';
import { recordMissed } from '../parking/parking.pg.ts';
import { ApplySession, type SessionOptions } from '../target/session.pg.ts';

export interface LaneSessionOptions {
  readonly session: SessionOptions;
  readonly origin: number;
  readonly logger: Logger;
}

/**
 * How often the node may refuse to store a parked change or dead letter. After that the change counts as missed, and
 * its collection is copied from the origin.
 */
const refusalsMax = 20;

export class LaneSession {
  readonly #options: LaneSessionOptions;
  #session: ApplySession | null = null;
  /** The problem that `reconnect` logged last, so that it is not logged again. `open` clears it on success. */
  #problem: string | null = null;
  /** Set when the edge is stopping. */
  isDraining = false;

  constructor(options: LaneSessionOptions) {
    this.#options = options;
  }

  /** Null while no session is open. */
  get current(): ApplySession | null {
    return this.#session;
  }

  /** Call this only between two transactions. */
  async open(): Promise<ApplySession> {
    if (this.#session?.isOld === true) await this.close();
    if (this.#session === null) {
      this.#session = await ApplySession.open(this.#options.session);
      this.#problem = null;
    }
    return this.#session;
  }

  /** Runs `work` on the session. Retries after a lost connection or a temporary error, until the signal aborts. */
  async use(work: (session: ApplySession) => Promise<unknown>, signal: AbortSignal): Promise<void> {
    while (!signal.aborted)
      try {
        await work(await this.open());
        return;
      } catch (cause) {
        const { kind } = await failureOf(this.#session, cause);
        if (kind === 'connection') await this.reconnect(cause, signal);
        else if (kind === 'retry') await pause(100, signal);
        else throw cause;
      }
  }

  async reconnect(cause: unknown, signal: AbortSignal): Promise<void> {
    // At shutdown do not wait for the node: changes that were not applied are delivered again.
    if (this.isDraining)
      throw new PgquorumError(
        'node_unreachable',
        'the connection to the node was lost while the replicator was stopping',
      );
    const problem = connectionProblem(cause);
    if (!isStalePlan(cause) && problem !== this.#problem) {
      this.#problem = problem;
      this.#options.logger.warn({ problem }, 'the node cannot be reached');
    }
    await this.#reconnectLater(signal);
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
        await this.#reconnectLater(signal);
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

  async #reconnectLater(signal: AbortSignal): Promise<void> {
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
