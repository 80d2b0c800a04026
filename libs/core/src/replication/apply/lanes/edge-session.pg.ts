/**
 * The session on the target for the statements of an edge that no lane runs. These statements read the start position,
 * and store problems, gaps in the log, and the records of requests. The session shares the lock of the edge. It is
 * opened on demand, and closed when it is not used.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../../platform/config/settings.ts';
import { clearTimer, setTimer, type Timer } from '../../../platform/runtime.ts';
import { closeClient, connect } from '../../../postgres/connect.pg.ts';
import type { NodeLock } from '../../../postgres/node-lock.pg.ts';

const answerWithinMs = 30_000;
const idleMs = 5000;

export class EdgeSession implements AsyncDisposable {
  readonly #target: NodeAddress;
  readonly #application: string;
  readonly #lock: NodeLock;
  #opening: Promise<pg.Client> | null = null;
  #users = 0;
  #timer: Timer | undefined;

  constructor(target: NodeAddress, application: string, lock: NodeLock) {
    this.#target = target;
    this.#application = application;
    this.#lock = lock;
  }

  /** Throws `lock_lost`. */
  async use<T>(work: (client: pg.Client) => Promise<T>): Promise<T> {
    clearTimer(this.#timer);
    this.#users += 1;
    try {
      return await work(await (this.#opening ??= this.#open()));
    } finally {
      this.#users -= 1;
      if (this.#users === 0) this.#timer = setTimer(() => void this[Symbol.asyncDispose](), idleMs).unref();
    }
  }

  readonly query = ((text: string, values?: unknown[]) =>
    this.use((client) => client.query(text, values))) as pg.ClientBase['query'];

  async #open(): Promise<pg.Client> {
    this.#lock.throwIfLost();
    const client = await connect(this.#target, { application: this.#application, answerWithinMs });
    try {
      await this.#lock.join(client);
      return client;
    } catch (cause) {
      await closeClient(client);
      throw cause;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    const opening = this.#opening;
    this.#opening = null;
    clearTimer(this.#timer);
    await opening?.then(closeClient, () => undefined); // the session failed to open, so there is nothing to close
  }
}
