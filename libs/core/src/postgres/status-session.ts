/** The session that a process has on a node for probes and status (cluster/nodes/node.pg.ts), as other work sees it. */
import type { Prepared, Querying } from './driver/statements.pg.ts';

export interface StatusSession {
  /** The node is in another region, and nothing has happened for a while. Periodic queries may then run less often. */
  readonly isIdle: boolean;
  /** When a probe last found a change in anything but times and positions, by `monotonicMs()`. */
  readonly changedAtMs: number;
  /**
   * Sends an `update` and a probe as one statement, which saves a probe. The parameters of the update begin with $3.
   * Returns whether it has changed a row. The rules of `useStatus` apply.
   */
  probeWith(update: Prepared): Promise<boolean>;
  /**
   * Lends the session for a short statement that waits for no lock. The statement is given up after two seconds. It may
   * run twice, and a crash of the server in the next moment may undo it.
   */
  useStatus<T>(work: (client: Querying) => Promise<T>): Promise<T>;
}

/** An open, pipelined connection of other work, which statements for status may use. */
export interface LentConnection {
  readonly client: Querying & { once(event: 'end', listener: () => void): unknown };
  /** The other work has little to do. */
  readonly isIdle: boolean;
  /** How long such a statement may run. */
  readonly limitMs: number;
}
