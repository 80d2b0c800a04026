/**
 * A replicator has a connection to each peer for Raft, which only carries heartbeats while nothing is decided. The
 * status queries to an idle node borrow this connection, so that the node needs no second connection (node.pg.ts).
 *
 * Invariant: a borrowed statement delays Raft by at most `limitMs`. The server cancels the statement after that time,
 * and its commit waits for neither the disk nor a standby. After a failure the connection is not borrowed for a while.
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { clearTimer, monotonicMs, setTimer } from '../platform/runtime.ts';
import { isConnectionError } from '../postgres/classify.ts';
import { checkExpected, type Server } from '../postgres/connect.pg.ts';
import { inOneAnswer } from '../postgres/driver/pipeline.pg.ts';
import { runPrepared, type Querying } from '../postgres/driver/statements.pg.ts';
import type { LentConnection, StatusSession } from '../postgres/status-session.ts';
import { answerTimeoutMs } from '../postgres/timeouts.ts';

const avoidedMs = 10_000;

interface BorrowOptions {
  readonly server: Server;
  /** Undefined if no connection may be borrowed now. */
  readonly lend: () => LentConnection | undefined;
  /** Runs work on the node's own status connections. Used when no connection can be borrowed. */
  readonly useOwn: StatusSession['useStatus'];
  readonly answerWithinMs: number;
  /** Called when a connection that was borrowed has ended. */
  readonly onEnd: () => void;
}

export class BorrowedSession {
  readonly #options: BorrowOptions;
  /** The connections that are known to lead to the expected node. */
  readonly #checked = new WeakMap<Querying, Querying>();
  #avoidedUntilMs = 0;

  constructor(options: BorrowOptions) {
    this.#options = options;
  }

  async use<T>(work: (client: Querying) => Promise<T>): Promise<T> {
    const { server, lend, useOwn, answerWithinMs } = this.#options;
    const lent = monotonicMs() < this.#avoidedUntilMs ? undefined : lend();
    if (lent === undefined) return useOwn(work);
    const silence = new PgquorumError('node_unreachable', 'it did not answer in time');
    const over = Promise.withResolvers<never>();
    const timer = setTimer(() => over.reject(silence), answerTimeoutMs(server, answerWithinMs));
    try {
      return await Promise.race([this.#check(lent).then(work), over.promise]);
    } catch (cause) {
      this.#avoidedUntilMs = monotonicMs() + avoidedMs;
      // Do not retry on the node's own status connection after a timeout or a connection error. A second timeout would
      // delay the detection of a dead node.
      if (cause === silence || isConnectionError(cause)) throw cause;
    } finally {
      clearTimer(timer);
    }
    return useOwn(work);
  }

  async #check(lent: LentConnection): Promise<Querying> {
    const known = this.#checked.get(lent.client);
    if (known !== undefined) return known;
    const { server, onEnd } = this.#options;
    const session = limited(lent);
    if (server.expected !== undefined) await checkExpected(session, server.expected);
    this.#checked.set(lent.client, session);
    lent.client.once('end', onEnd);
    return session;
  }
}

/**
 * Wraps a lent connection, so that each statement runs in one transaction with a timeout, an asynchronous commit, and
 * the planner settings of a status connection.
 */
function limited({ client, limitMs }: LentConnection): Querying {
  const limits = {
    name: 'lent',
    text: `select from set_config('statement_timeout', '${limitMs}', true) a,
      set_config('synchronous_commit', 'off', true) b, set_config('enable_seqscan', 'on', true) c`,
    values: [],
  };
  const query = (statement: string | pg.QueryConfig, values?: unknown[]) =>
    inOneAnswer(client, () => {
      runPrepared(client, limits).catch(() => undefined); // the statement after it fails too
      // Without parameters, the driver would send the statement as a transaction of its own, without `limits`.
      const config = typeof statement === 'string' ? { text: statement, queryMode: 'extended' } : statement;
      return client.query(config, values);
    });
  return { query } as Querying;
}
