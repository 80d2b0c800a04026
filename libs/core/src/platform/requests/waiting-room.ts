/**
 * Limits how many requests run at once. Further requests wait for their turn, in the order of arrival. Their number and
 * their waiting time are limited too. All others are refused at once, because a server that accepts everything answers
 * nobody in time. One caller gets at most half of the places, so that the others are always served.
 */
import { PgquorumError } from '../errors/error.ts';

export interface RoomLimits {
  readonly runningMax: number;
  readonly waitingMax: number;
  readonly waitMs: number;
}

/** Releases the place. Further calls have no effect. */
export type Leave = () => void;

interface Waiting {
  readonly caller: string | null;
  /** Called when the request may run. */
  readonly go: () => void;
}

export class WaitingRoom {
  readonly #limits: RoomLimits;
  /** In the order of arrival. */
  readonly #waiting = new Set<Waiting>();
  /** Number of running requests for each caller. */
  readonly #callers = new Map<string, number>();
  #running = 0;

  constructor(limits: RoomLimits) {
    this.#limits = limits;
  }

  get running(): number {
    return this.#running;
  }

  get waiting(): number {
    return this.#waiting.size;
  }

  /**
   * Waits for a place. Throws `overloaded`. If `gone` aborts first, the request stops waiting. `caller` is null if
   * callers cannot be told apart.
   */
  async enter(gone?: AbortSignal, caller: string | null = null): Promise<Leave> {
    const leave = this.enterNow(caller);
    if (leave !== null) return leave;
    await this.#enqueue(gone, caller);
    return this.#placeOf(caller);
  }

  /** Returns null if the request has to wait. */
  enterNow(caller: string | null): Leave | null {
    if (this.#running >= this.#limits.runningMax || !this.#mayRun(caller)) return null;
    this.#running += 1;
    return this.#placeOf(caller);
  }

  #placeOf(caller: string | null): Leave {
    this.#count(caller, 1);
    let left = false;
    return () => {
      if (left) return;
      left = true;
      this.#count(caller, -1);
      const next = this.#waiting.values().find((one) => this.#mayRun(one.caller));
      // Passes the place on directly. If it were released first, a request that has just arrived could take it.
      if (next === undefined) this.#running -= 1;
      else next.go();
    };
  }

  #mayRun(caller: string | null): boolean {
    return caller === null || (this.#callers.get(caller) ?? 0) < Math.ceil(this.#limits.runningMax / 2);
  }

  #count(caller: string | null, change: 1 | -1): void {
    if (caller === null) return;
    const count = (this.#callers.get(caller) ?? 0) + change;
    if (count === 0) this.#callers.delete(caller);
    else this.#callers.set(caller, count);
  }

  #enqueue(gone: AbortSignal | undefined, caller: string | null): Promise<void> {
    const { waitingMax, waitMs, runningMax } = this.#limits;
    if (this.#waiting.size >= waitingMax)
      throw overloaded(
        `${runningMax} requests are in progress, and ${this.#waiting.size} are waiting`,
        waitMs,
      );
    const own = caller === null ? 0 : [...this.#waiting].filter((one) => one.caller === caller).length;
    if (own > 0 && own >= Math.ceil(waitingMax / 2))
      throw overloaded(`${own} requests of this caller are waiting`, waitMs);
    return new Promise((resolve, reject) => {
      const end = (): void => {
        this.#waiting.delete(waiting);
        clearTimeout(timer);
        gone?.removeEventListener('abort', leave);
      };
      const go = (): void => {
        end();
        resolve();
      };
      const waiting = { caller, go };
      const leave = (): void => {
        end();
        reject(overloaded('the caller closed the connection', waitMs));
      };
      const timer = setTimeout(() => {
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
