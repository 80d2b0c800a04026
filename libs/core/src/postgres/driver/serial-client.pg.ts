/**
 * A connection that runs one statement after the other, in the order of the calls. Loops that share a session do not
 * coordinate, so their statements pile up when the server is slow. This class queues them, because the driver's own
 * queue is deprecated.
 *
 * If a statement gets no answer within its time, nobody knows whether it was executed, and all later statements would
 * wait behind it. So the connection is closed, as the driver does in pipeline mode.
 */
import type pg from 'pg';
import { DialedClient, type DialedConfig } from './dialed-client.pg.ts';
import { destroySocket } from './fields.pg.ts';

type Callback = (error: Error | null | undefined, result: unknown) => void;

/** For a text or a configuration, `query` returns a promise. A query object has a callback (statements.pg.ts). */
type Statement = string | pg.QueryConfig | (pg.Submittable & { callback: Callback });

export class SerialClient extends DialedClient {
  /** Each entry sends one statement. The first one is running. */
  readonly #statements: (() => void)[] = [];
  readonly #isLost: (error: unknown) => boolean;

  /** `isLost` recognizes the errors after which the connection must be closed. */
  constructor(config: DialedConfig, isLost: (error: unknown) => boolean) {
    super(config);
    this.#isLost = isLost;
  }

  override query = ((statement: Statement, values?: unknown[]): unknown => {
    if (typeof statement === 'object' && 'submit' in statement) {
      statement.callback = this.#thenNext(statement.callback);
      this.#add(() => super.query(statement));
      return statement;
    }
    return new Promise((resolve, reject) => {
      const end = this.#thenNext((error, result) => (error ? reject(error) : resolve(result)));
      this.#add(() => super.query(statement, values).then((result) => end(null, result), end as () => void));
    });
  }) as pg.Client['query'];

  #add(send: () => unknown): void {
    if (this.#statements.push(send) === 1) send();
  }

  /**
   * Wraps `callback` so that it runs only once, and starts the next statement. The driver may call back twice: when a
   * statement times out, and when its connection ends.
   */
  #thenNext(callback: Callback): Callback {
    let hasEnded = false;
    return (error, result) => {
      if (hasEnded) return;
      hasEnded = true;
      if (this.#isLost(error)) destroySocket(this);
      this.#statements.shift();
      this.#statements[0]?.();
      callback(error, result);
    };
  }
}
