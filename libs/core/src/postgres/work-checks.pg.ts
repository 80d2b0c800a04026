/**
 * Asks a node whether there is work for the loops that serve it. Mostly there is none. The loops of a process share one
 * session per node for these checks. Checks that are made at the same moment are sent as one statement, and the loops
 * align their timers so that this happens often (platform/common-moment.ts).
 */
import type pg from 'pg';
import type { NodeAddress } from '../platform/config/settings.ts';
import { setTimer } from '../platform/runtime.ts';
import { closeClient, connect } from './connect.pg.ts';
import type { Querying } from './driver/statements.pg.ts';

/** Checks that are made within this time are sent together. */
const batchMs = 10;
const connection = { application: 'pgquorum work', answerWithinMs: 10_000 };

const shared = new WeakMap<NodeAddress, WorkChecks>();
/** The names of statements, by their text. A session plans a named statement only once, and keeps it. */
const names = new Map<string, string>();
/** The most named statements. They cover the usual combinations of checks. Other combinations are planned each time. */
const namesMax = 32;

function named(text: string): { readonly text: string; readonly name?: string } {
  if (!names.has(text) && names.size < namesMax) names.set(text, `work ${names.size}`);
  const name = names.get(text);
  return name === undefined ? { text } : { text, name };
}

export class WorkChecks implements AsyncDisposable {
  readonly #node: NodeAddress;
  #users = 0;
  #client: Promise<pg.Client> | null = null;
  /** The checks that will be sent next, by their condition. */
  #asked = new Map<string, PromiseWithResolvers<unknown>>();

  private constructor(node: NodeAddress) {
    this.#node = node;
  }

  /** Returns the node's shared instance. Every caller must dispose of it, and the last one closes the session. */
  static on(node: NodeAddress): WorkChecks {
    const checks = shared.get(node) ?? new WorkChecks(node);
    shared.set(node, checks);
    checks.#users += 1;
    return checks;
  }

  /** Returns whether the condition, an SQL expression, holds. It must be cheap, and must not wait for anything. */
  isAny(condition: string): Promise<boolean> {
    return this.ask(condition);
  }

  /** Like `isAny`, for an expression of any type. */
  ask<T>(condition: string): Promise<T> {
    const asked = this.#asked.get(condition) ?? Promise.withResolvers();
    if (this.#asked.size === 0) setTimer(() => void this.#send(), batchMs);
    this.#asked.set(condition, asked);
    return asked.promise as Promise<T>;
  }

  async #send(): Promise<void> {
    const asked = [...this.#asked].sort(([key], [other]) => (key < other ? -1 : 1));
    this.#asked = new Map();
    const text = `select ${asked.map(([condition]) => condition).join(', ')}`;
    try {
      const { rows } = await this.use((client) =>
        client.query<unknown[]>({ ...named(text), rowMode: 'array' }),
      );
      for (const [at, [, { resolve }]] of asked.entries()) resolve(rows[0]![at]);
    } catch (cause) {
      for (const [, { reject }] of asked) reject(cause);
    }
  }

  /** Lends the session for one statement that is as cheap as a check. Its commit must not wait for the disk. */
  async use<T>(work: (client: Querying) => Promise<T>): Promise<T> {
    const opened = (this.#client ??= connect(this.#node, connection));
    try {
      return await work(await opened);
    } catch (cause) {
      await this.#close(opened);
      throw cause;
    }
  }

  async #close(opened: Promise<pg.Client> | null): Promise<void> {
    if (this.#client === opened) this.#client = null;
    await opened?.then(closeClient, () => undefined); // the connection never opened
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#users -= 1;
    if (this.#users === 0) await this.#close(this.#client);
  }
}
