/**
 * Limits the connections of a process to one node to the size of its pool. Requests use the pool. Some work needs a
 * connection for longer: writes to replicas other than the coordinator, reading a change stream, work on a table. Such
 * work opens its own connection, and the pool's limit is lowered by one for that time. If necessary, the pool closes
 * one of its own connections first.
 *
 * A connection whose socket this process has destroyed still counts against the limit for a moment, because the server
 * needs time to notice that it is gone. Otherwise, when all requests time out together, the server could have the old
 * and the new connections at once.
 */
import type pg from 'pg';
import { AdmissionQueue } from '../platform/requests/admission-queue.ts';
import { clearTimer, setTimer } from '../platform/runtime.ts';
import type { ConnectionPlaces } from './connect.pg.ts';
import { destroySocket, resizePool, poolMax } from './driver/fields.pg.ts';
import { noConnection } from './session.pg.ts';

export interface BudgetOptions {
  readonly pool: pg.Pool;
  /** The most connections that may be open outside the pool at once. */
  readonly othersMax: number;
}

/** How soon a server notices that the client of a running statement is gone. */
const clientCheckMs = 100;
const lingerMs = 3 * clientCheckMs;

/**
 * Makes the server notice soon that this client is gone, even while a statement waits for a lock, or after the network
 * has failed silently. On some platforms the server cannot detect this and refuses the setting, which is ignored.
 */
export function detectLostClient(client: pg.ClientBase): void {
  for (const settings of [
    `set client_connection_check_interval = ${clientCheckMs}`,
    'set tcp_keepalives_idle = 10; set tcp_keepalives_interval = 5; set tcp_keepalives_count = 3',
  ])
    client.query(settings).catch(() => undefined); // the server does not support it
}

const othersWaitingMax = 1000;
const othersWaitMs = 5000;
const endWithinMs = 1000;

export class ConnectionBudget implements ConnectionPlaces {
  readonly #pool: pg.Pool;
  readonly #others: AdmissionQueue;
  /** Connections of the pool that are about to be closed. */
  #closing = 0;

  constructor({ pool, othersMax }: BudgetOptions) {
    this.#pool = pool;
    this.#others = new AdmissionQueue({
      runningMax: othersMax,
      waitingMax: othersWaitingMax,
      waitMs: othersWaitMs,
    });
  }

  /** Connections outside the pool. */
  get others(): number {
    return this.#others.running;
  }

  async take(): Promise<() => void> {
    const leave = await this.#others.enter();
    resizePool(this.#pool, -1);
    let left = false;
    const giveBack = (): void => {
      if (left) return;
      left = true;
      leave();
      this.#grow();
    };
    try {
      if (this.#pool.totalCount - this.#closing > poolMax(this.#pool)) await this.#closeOne();
      return giveBack;
    } catch (cause) {
      giveBack();
      throw noConnection(cause);
    }
  }

  /**
   * Call this after destroying the socket of a pooled connection. Lowers the pool's limit for `lingerMs`, which gives
   * the server time to notice the loss.
   */
  cutOff(): void {
    resizePool(this.#pool, -1);
    setTimer(() => this.#grow(), lingerMs).unref();
  }

  /** Closes the next connection that becomes free. */
  async #closeOne(): Promise<void> {
    this.#closing += 1;
    let client: pg.PoolClient;
    try {
      client = await this.#pool.connect();
    } finally {
      this.#closing -= 1;
    }
    await new Promise<void>((resolve) => {
      const killTimer = setTimer(() => {
        destroySocket(client);
        resolve();
      }, endWithinMs);
      client.once('end', () => {
        clearTimer(killTimer);
        resolve();
      });
      client.release(true);
    });
  }

  #grow(): void {
    resizePool(this.#pool, 1);
    // The pool serves waiting callers only when a connection is released, so take one and release it at once.
    if (this.#pool.waitingCount > 0 && !this.#pool.ending)
      this.#pool.connect().then(
        (client) => client.release(),
        () => undefined, // the waiting callers get the same error
      );
  }
}
