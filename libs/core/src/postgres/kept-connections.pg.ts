/**
 * Keeps connections open between the steps of a long piece of work. A new connection costs its server much
 * more than a statement, and each move of a shard would open several to every node.
 *
 * A connection that is given back must have no open transaction, no lock and no changed setting.
 */
import type pg from 'pg';
import { PendingWork } from '../platform/pending-work.ts';
import { clearTimer, setTimer } from '../platform/runtime.ts';
import { closeClient, connect, type ConnectOptions, type Server } from './connect.pg.ts';
import { destroySocket } from './driver/fields.pg.ts';
import type { Loan } from './sessions.pg.ts';
import { connectTimeoutMs } from './timeouts.ts';

/** The most idle connections that are kept for each server and application name. */
const idleMax = 3;

export class KeptConnections implements AsyncDisposable {
  readonly #idle = new Map<string, pg.Client[]>();
  readonly #closing = new PendingWork();
  #isClosed = false;

  /** Throws as `connect` does. All callers with one application name must pass the same options. */
  async lend(server: Server, options: ConnectOptions): Promise<Loan> {
    const key = `${options.application} ${server.url}`;
    const idle = this.#idle.get(key) ?? [];
    this.#idle.set(key, idle);
    const kept = idle.pop();
    const isUsable = kept !== undefined && (await answers(kept, connectTimeoutMs(server, options.patience)));
    if (kept !== undefined && !isUsable) this.#close([kept, ...idle.splice(0)]);
    const client = isUsable ? kept : await connect(server, options);
    const giveBack = (): void => {
      if (this.#isClosed || idle.length >= idleMax) this.#close([client]);
      else idle.push(client);
    };
    return { client, giveBack };
  }

  /** Like `withConnection`. */
  async use<T>(server: Server, options: ConnectOptions, work: (client: pg.Client) => Promise<T>): Promise<T> {
    const loan = await this.lend(server, options);
    try {
      const result = await work(loan.client);
      loan.giveBack();
      return result;
    } catch (cause) {
      await closeClient(loan.client);
      throw cause;
    }
  }

  #close(clients: readonly pg.Client[]): void {
    for (const client of clients) this.#closing.add(closeClient(client));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isClosed = true;
    for (const idle of this.#idle.values()) this.#close(idle.splice(0));
    await this.#closing.ended();
  }
}

/** Tests a kept connection. The server may have restarted or stopped answering since the connection was last used. */
async function answers(client: pg.Client, withinMs: number): Promise<boolean> {
  const timer = setTimer(() => destroySocket(client), withinMs);
  try {
    await client.query('select');
    return true;
  } catch {
    return false; // the caller opens a new connection, which reports the reason
  } finally {
    clearTimer(timer);
  }
}
