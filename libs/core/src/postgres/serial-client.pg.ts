/**
 * A connection that runs one statement after the other, in the order of the calls. Loops that share a session do not
 * coordinate, so their statements pile up when the server is slow. The driver's own queue is deprecated.
 *
 * If a statement gets no answer within its time, nobody knows whether it was executed, and the server would answer no
 * later one before it. So the connection is closed, as the driver does in pipeline mode.
 */
import pg from 'pg';
import { destroySocket } from './session.pg.ts';
import { isConnectionError } from './sqlstate.ts';

type Callback = (error: Error | null | undefined, result: unknown) => void;

/** Callers pass either what makes the driver return a promise, or a query object with a callback (prepared.pg.ts). */
type Statement = string | pg.QueryConfig | (pg.Submittable & { callback: Callback });

export class SerialClient extends pg.Client {
  /** Each entry sends one statement. The first one is running. */
  readonly #statements: (() => void)[] = [];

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

  /** The driver may call back twice: when the time of a statement is over, and when its connection ends. */
  #thenNext(callback: Callback): Callback {
    let hasEnded = false;
    return (error, result) => {
      if (hasEnded) return;
      hasEnded = true;
      if (isConnectionError(error)) destroySocket(this);
      this.#statements.shift();
      this.#statements[0]?.();
      callback(error, result);
    };
  }
}
