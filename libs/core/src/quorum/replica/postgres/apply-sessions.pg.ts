/**
 * The sessions of a gateway that apply changes to one node. They are opened on demand, and closed after an idle time.
 */
import { destroySocket } from '../../../postgres/driver/fields.pg.ts';
import { isStalePlan, isUnreachable } from '../../../postgres/classify.ts';
import { answerTimeoutMs } from '../../../postgres/timeouts.ts';
import { ApplySession } from '../../../replication/index.pg.ts';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { AdmissionQueue } from '../../../platform/requests/admission-queue.ts';
import { clearTimer, setTimer, type Timer } from '../../../platform/runtime.ts';

export interface ApplySessionsOptions {
  readonly target: NodeAddress;
  readonly sessionsMax: number;
  /** `application_name` of the sessions. */
  readonly application: string;
  /**
   * Registers a callback for when other parts of the process find that the node is gone. Returns a function that
   * unregisters it.
   */
  readonly whenLost: (cut: () => void) => () => void;
}

const silentMs = 5000;
const idleMs = 30_000;
const waiting = { waitingMax: 1000, waitMs: 5000 };

export class ApplySessions {
  readonly #options: ApplySessionsOptions;
  readonly #queue: AdmissionQueue;
  readonly #idle: ApplySession[] = [];
  /** All sessions, idle or not. */
  readonly #all = new Set<ApplySession>();
  #idleTimer: Timer | undefined;
  #closed = false;

  constructor(options: ApplySessionsOptions) {
    this.#options = options;
    this.#queue = new AdmissionQueue({ runningMax: options.sessionsMax, ...waiting });
  }

  get closed(): boolean {
    return this.#closed;
  }

  /** Runs `work` on a session. `work` must be safe to repeat: a session that was idle may have been lost long ago. */
  async use<T>(work: (session: ApplySession) => Promise<T>): Promise<T> {
    const leave = await this.#queue.enter();
    try {
      return await this.#attempt(work);
    } finally {
      leave();
    }
  }

  async #attempt<T>(work: (session: ApplySession) => Promise<T>): Promise<T> {
    if (this.#closed) throw notUsed();
    clearTimer(this.#idleTimer);
    const reused = await this.#takeIdle();
    let session = reused;
    let unregister: (() => void) | undefined;
    try {
      session ??= await this.#open();
      // `close` may have run while this session was opening. Fail now, so that closing does not wait for `work`.
      if (this.#closed) throw notUsed();
      const { client } = session;
      // Closes the socket if the node is lost. Otherwise the session would wait for a node that no longer answers.
      unregister = this.#options.whenLost(() => destroySocket(client));
      const result = await work(session);
      this.#release(session);
      return result;
    } catch (cause) {
      const isOfNoUse = isUnreachable(cause) || isStalePlan(cause);
      if (session !== undefined) await (isOfNoUse ? this.#end(session) : this.#release(session));
      if (reused === undefined || !isOfNoUse) throw cause;
      await this.#closeIdle();
      return await this.#attempt(work);
    } finally {
      unregister?.();
    }
  }

  async #takeIdle(): Promise<ApplySession | undefined> {
    const session = this.#idle.pop();
    if (session?.isOld !== true) return session;
    await this.#end(session);
    return undefined;
  }

  #release(session: ApplySession): void {
    this.#idle.push(session);
    if (this.#idle.length < this.#all.size || this.#closed) return;
    clearTimer(this.#idleTimer);
    this.#idleTimer = setTimer(() => void this.#closeIdle(), idleMs).unref();
  }

  async #open(): Promise<ApplySession> {
    const { target, application } = this.#options;
    // If the gateway is cut off during a delivery, its row locks block the node's users until this timeout.
    const idleMsMax = answerTimeoutMs(target, silentMs);
    const session = await ApplySession.open({ node: target, application, originName: null, idleMsMax });
    this.#all.add(session);
    return session;
  }

  async #end(session: ApplySession): Promise<void> {
    this.#all.delete(session);
    await session.close();
  }

  async #closeIdle(): Promise<void> {
    await Promise.all(this.#idle.splice(0).map((session) => this.#end(session)));
  }

  /**
   * Ends all sessions, also busy ones. Call this again after all running work has ended, because that work may have
   * opened new sessions meanwhile.
   */
  async close(): Promise<void> {
    this.#closed = true;
    clearTimer(this.#idleTimer);
    await Promise.all([...this.#all].map((session) => this.#end(session)));
  }
}

export const notUsed = (): PgquorumError =>
  new PgquorumError('node_unreachable', 'the node is no longer part of the cluster');
