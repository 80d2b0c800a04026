/**
 * The connections of transactions. They have their own pool for each node, large enough for all transactions that the
 * gateway admits. So a transaction never waits for a connection, and never takes one from other requests.
 */
import type pg from 'pg';
import type { Node, Nodes } from '#core/nodes/index.pg.ts';
import { PendingWork } from '#core/platform/pending-work.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import { createPool } from '#core/postgres/connect.pg.ts';
import { detectLostClient } from '#core/postgres/connection-budget.pg.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { forUsers, withSession } from '#core/postgres/session.pg.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';

/** A connection that its user keeps between requests. */
export interface HeldSession {
  readonly client: pg.PoolClient;
  /** The caller must have ended the transaction. Resolves with the reason if the connection was cut. */
  release(failure?: unknown): Promise<unknown>;
}

/** Only an upper bound. Transactions end their sessions much earlier, through their abort signals. */
const heldMsMax = 3_600_000;
/** Idle connections are closed after this time, so that the server soon has them back after a burst. */
const idleMs = 5000;

export class TransactionSessions {
  readonly #pools = new Map<Node, pg.Pool>();
  readonly #closing = new PendingWork();
  readonly #max: number;

  constructor(nodes: Nodes, max: number) {
    this.#max = max;
    nodes.onChange(() => {
      for (const node of this.#pools.keys()) if (!nodes.all.includes(node)) this.#end(node);
    });
  }

  /** The connection is cut if the signal aborts, or if the node is found to be down. */
  hold(node: Node, signal: AbortSignal): Promise<HeldSession> {
    const held = Promise.withResolvers<HeldSession>();
    const options = {
      ...forUsers,
      pool: this.#poolOf(node),
      deadline: deadlineIn(heldMsMax, signal),
      onLost: (cut: () => void) => node.whenLost(cut),
    };
    const ended: Promise<unknown> = withSession(options, (client) => {
      const released = Promise.withResolvers<void>();
      const release = (failure?: unknown): Promise<unknown> => {
        // Replace a connection error with a plain error: it may come from another node, and must not count as a failure
        // of this node. If this connection is broken, the pool drops it anyway.
        if (failure === undefined) released.resolve();
        else released.reject(isConnectionError(failure) ? new Error('a connection was lost') : failure);
        return ended;
      };
      held.resolve({ client, release });
      return released.promise;
    }).catch((cause: unknown) => {
      if (isConnectionError(cause) && !hasCondition(cause, 'too_many_connections')) node.noticeLoss();
      held.reject(cause);
      return cause;
    });
    return held.promise;
  }

  #poolOf(node: Node): pg.Pool {
    let pool = this.#pools.get(node);
    if (pool === undefined) {
      pool = createPool(
        { ...node.address, places: undefined },
        {
          application: 'pgquorum transaction',
          max: this.#max,
          idleMs,
          pipeline: true,
          byKey: true,
          patience: 'brief',
        },
      );
      pool.on('connect', detectLostClient);
      this.#pools.set(node, pool);
    }
    return pool;
  }

  #end(node: Node): void {
    this.#closing.add(this.#pools.get(node)!.end());
    this.#pools.delete(node);
  }

  /** Waits until all sessions are released. */
  async close(): Promise<void> {
    for (const node of this.#pools.keys()) this.#end(node);
    await this.#closing.ended();
  }
}
