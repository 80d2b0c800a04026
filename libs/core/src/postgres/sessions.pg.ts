/** Sessions on several nodes for one piece of work. No session outlives that work. */
import type pg from 'pg';
import { hasCode, PgquorumError } from '../platform/errors/error.ts';
import { isUnreachable } from './classify.ts';
import { closeClient, connect, type ConnectOptions, type Server } from './connect.pg.ts';
import { awaitAll } from './await-all.ts';

type Place = { readonly name: string } & (Server | { readonly address: Server });

export interface Session<N extends Place = Place> {
  readonly name: string;
  readonly node: N;
  readonly client: pg.Client;
}

/** An open connection of a pool. If it is closed instead of given back, the pool forgets it. */
export interface Loan {
  readonly client: pg.Client;
  readonly giveBack: () => void;
}

/** Returns null if the caller should open a connection of its own. */
export type Lender = (node: string) => Promise<Loan | null>;

export class Sessions<N extends Place> implements AsyncDisposable {
  readonly #nodes: readonly N[];
  readonly #options: ConnectOptions;
  readonly #opened = new Map<string, Promise<pg.Client>>();
  readonly #lend: Lender | undefined;
  readonly #loans = new WeakMap<pg.Client, Loan>();

  constructor(nodes: readonly N[], options: ConnectOptions, lend?: Lender) {
    this.#lend = lend;
    this.#nodes = nodes;
    this.#options = options;
  }

  /** Returns the session on this node, and opens it on the first call. Throws `node_unreachable`. */
  async on(name: string): Promise<pg.Client> {
    const opened = this.#opened.get(name);
    if (opened !== undefined) return opened;
    const node = this.#nodes.find((candidate) => candidate.name === name);
    if (node === undefined)
      throw new PgquorumError('node_unreachable', `node ${name} is not known to this process`);
    const opening = this.#open(node);
    this.#opened.set(name, opening);
    try {
      return await opening;
    } catch (cause) {
      this.#opened.delete(name);
      throw cause;
    }
  }

  async #open(node: N): Promise<pg.Client> {
    const loan = this.#lend === undefined ? null : await this.#lend(node.name);
    if (loan === null) return connect('address' in node ? node.address : node, this.#options);
    this.#loans.set(loan.client, loan);
    return loan.client;
  }

  /**
   * Returns a borrowed connection to its pool, and does nothing if the connection was not borrowed. The connection must
   * have no open transaction, and no changed settings.
   */
  giveBack({ name, client }: Session<N>): void {
    const loan = this.#loans.get(client);
    if (loan === undefined) return;
    this.#opened.delete(name);
    loan.giveBack();
  }

  /** Returns null if the node cannot be reached now, or is not among the nodes given to the constructor. */
  async onIfUp(name: string): Promise<pg.Client | null> {
    try {
      return await this.on(name);
    } catch (cause) {
      if (isUnreachable(cause)) return null;
      throw cause;
    }
  }

  /**
   * Returns a session on each node, in their order. Throws if a node cannot be reached. If `needsAll` gives the reason
   * why all nodes are needed, the error is `replicas_unavailable`.
   */
  async onAll(needsAll?: string): Promise<Session<N>[]> {
    try {
      return await awaitAll(
        this.#nodes.map(async (node) => ({ name: node.name, node, client: await this.on(node.name) })),
      );
    } catch (cause) {
      if (needsAll === undefined || !hasCode(cause, 'node_unreachable')) throw cause;
      throw new PgquorumError('replicas_unavailable', `${cause.detail}; ${needsAll}`, { cause });
    }
  }

  /** Returns a session on each node that can be reached, in their order. */
  async onLive(): Promise<Session<N>[]> {
    const found = await awaitAll(
      this.#nodes.map(async (node) => ({ name: node.name, node, client: await this.onIfUp(node.name) })),
    );
    return found.flatMap(({ client, ...session }) => (client === null ? [] : [{ ...session, client }]));
  }

  /** Closes all sessions, or only the one on this node. A later call of `on` opens a new one. */
  async close(only?: string): Promise<void> {
    const closed = [...this.#opened].filter(([name]) => only === undefined || name === only);
    for (const [name] of closed) this.#opened.delete(name);
    await Promise.all(closed.map(([, opening]) => opening.then(closeClient, () => undefined))); // never connected
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
