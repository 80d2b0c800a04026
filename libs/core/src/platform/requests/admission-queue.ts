/**
 * Limits how many requests run at once. Further requests wait in a queue. The length of the queue and the waiting time
 * are limited too. Requests that do not fit into the queue are refused at once, because a server that accepts
 * everything answers nobody in time. A running request takes one place. Each caller gets only a share of the places and
 * of the queue (shares.ts). The requests of one caller run in the order of arrival.
 */
import { clearTimer, setTimer } from '../runtime.ts';
import { PgquorumError } from '../errors/error.ts';
import { Shares, type Requester } from './shares.ts';

export interface AdmissionLimits {
  /** How many requests may run at once. The value is read at each use, so it may be a getter. */
  readonly runningMax: number;
  readonly waitingMax: number;
  readonly waitMs: number;
  /** One caller may take this fraction of the places that other callers do not hold. Default: half. */
  readonly share?: number;
}

/** Ends a running request, so that a waiting request can take its place. Further calls have no effect. */
export type Leave = () => void;

interface Waiting {
  readonly caller: Requester | undefined;
  /** Called when the request may run. */
  readonly go: (leave: Leave) => void;
}

export class AdmissionQueue {
  readonly #limits: AdmissionLimits;
  readonly #places: Shares;
  readonly #queue = new Shares();
  /** In the order of arrival. */
  readonly #waiting = new Set<Waiting>();

  constructor(limits: AdmissionLimits) {
    this.#limits = limits;
    this.#places = new Shares(limits.share);
  }

  get running(): number {
    return this.#places.taken;
  }

  get waiting(): number {
    return this.#waiting.size;
  }

  /**
   * Waits until the request may run. Throws `overloaded` if the queue is full or the wait is too long. If `gone` aborts
   * first, the request stops waiting.
   */
  async enter(gone?: AbortSignal, caller?: Requester): Promise<Leave> {
    return this.enterNow(caller) ?? this.#enqueue(gone, caller);
  }

  /** Like `enter`, but returns null if the request would have to wait. */
  enterNow(caller?: Requester): Leave | null {
    return this.#places.admits(caller, this.#limits.runningMax) ? this.#placeOf(caller) : null;
  }

  #placeOf(caller: Requester | undefined): Leave {
    const release = this.#places.take(caller);
    return () => {
      release();
      // Gives free places to waiting requests at once. Otherwise a request that has just arrived could take them.
      for (;;) {
        const next = this.#places.next(this.#waiting, (request) => request.caller, this.#limits.runningMax);
        if (next === undefined) return;
        next.go(this.#placeOf(next.caller));
      }
    };
  }

  #enqueue(gone: AbortSignal | undefined, caller: Requester | undefined): Promise<Leave> {
    const { waitingMax, waitMs } = this.#limits;
    if (!this.#queue.admits(caller, waitingMax))
      throw overloaded(
        this.waiting < waitingMax
          ? 'too many requests of this caller are waiting'
          : `${this.running} requests are in progress, and ${this.waiting} are waiting`,
        waitMs,
      );
    const leaveQueue = this.#queue.take(caller);
    return new Promise((resolve, reject) => {
      const end = (): void => {
        leaveQueue();
        this.#waiting.delete(waiting);
        clearTimer(timer);
        gone?.removeEventListener('abort', leave);
      };
      const go = (place: Leave): void => {
        end();
        resolve(place);
      };
      const waiting = { caller, go };
      const leave = (): void => {
        end();
        reject(overloaded('the caller closed the connection', waitMs));
      };
      const timer = setTimer(() => {
        end();
        reject(overloaded(`the request waited longer than ${waitMs} ms`, waitMs));
      }, waitMs);
      this.#waiting.add(waiting);
      if (gone?.aborted === true) leave();
      else gone?.addEventListener('abort', leave);
    });
  }
}

const overloaded = (detail: string, retryAfterMs: number): PgquorumError =>
  new PgquorumError('overloaded', detail, { extra: { retryAfterMs: Math.max(1000, retryAfterMs) } });
