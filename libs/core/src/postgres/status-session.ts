/**
 * The interface through which other work uses the session that a process keeps on each node for probes and status
 * (nodes/node.pg.ts).
 */
import type { Prepared, Querying } from './driver/statements.pg.ts';

export interface StatusSession {
  /** The node is in another region, and nothing has happened for a while. Periodic queries may then run less often. */
  readonly isIdle: boolean;
  /** When a probe last found the node's status changed, by `monotonicMs()`. Times and log positions do not count. */
  readonly changedAtMs: number;
  /**
   * Sends an `update` and a probe as one statement, which saves a separate probe. The parameters of the update begin
   * with $3. Returns whether it has changed a row. The rules of `useStatus` apply.
   */
  probeWith(update: Prepared): Promise<boolean>;
  /**
   * Lends the session for a short statement that waits for no lock. The statement times out after two seconds. It may
   * run twice, and it may be lost if the server crashes right after its commit.
   */
  useStatus<T>(work: (client: Querying) => Promise<T>): Promise<T>;
}

/** An open connection in pipeline mode that belongs to other work, and that status queries may borrow. */
export interface LentConnection {
  readonly client: Querying & { once(event: 'end', listener: () => void): unknown };
  /** Whether the owner of the connection has little to do. */
  readonly isIdle: boolean;
  /** How long a status query may run on this connection. */
  readonly limitMs: number;
}
