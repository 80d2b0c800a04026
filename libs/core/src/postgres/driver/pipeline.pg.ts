/**
 * Sends statements in groups, to save system calls.
 *
 * The driver writes each statement separately. After each one it sends a Sync message, which makes the server answer at
 * once. For every statement of a transaction, this costs a system call on both sides, a timer and two wake-ups. With
 * this file, all statements that are sent in the same tick of the event loop leave in one write. Within a transaction,
 * only the last of them has a Sync message, so the server answers all of them together. The driver does not notice the
 * difference.
 *
 * Only statements between `begin` and the end of the transaction share one answer. Other statements must not share a
 * Sync: the server would run them as one implicit transaction, and roll back the first if the second failed. After a
 * failure, the server ignores the rest of the group. Those statements reject, as in any failed transaction.
 * https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-PIPELINING
 */
import pg from 'pg';

type Client = Pick<pg.ClientBase, 'query'>;

/** The message that ends a statement: ReadyForQuery, or CommandComplete if the statement has no Sync of its own. */
type End = 'ready' | 'complete';

const begins = /^\s*begin\b/i;
const ends = /\b(commit|rollback(?!\s+to)|abort|prepare\s+transaction)\b/i;

const connections = new WeakMap<object, StatementGroups>();

class StatementGroups {
  readonly #connection: pg.Connection;
  readonly #sync: () => void;
  /** For each statement that was sent and has not ended yet, in order: the message that will end it. */
  readonly #sent: End[] = [];
  #inTransaction = false;
  /** Whether a statement of this tick still needs a Sync message. */
  #isOpen = false;
  #isCorked = false;
  #holds = 0;
  #hasFailed = false;
  #isEmitting = false;

  constructor(connection: pg.Connection) {
    this.#connection = connection;
    this.#sync = connection.sync.bind(connection);
    const query = connection.query.bind(connection);
    connection.query = (text) => {
      this.sendAlone();
      query(text);
      this.#inTransaction = begins.test(text) && !ends.test(text);
    };
    connection.sync = () => this.#end();
    const { stream } = connection;
    const write = stream.write.bind(stream) as (...args: unknown[]) => boolean;
    stream.write = (...args: unknown[]) => {
      this.#cork();
      return write(...args);
    };
    // These listeners run after the driver's own ones, so the driver has already handled the message.
    for (const event of ['commandComplete', 'emptyQuery', 'closeComplete'])
      connection.on(event, () => this.#sent[0] === 'complete' && this.#ended('T'));
    connection.on('errorMessage', () => {
      if (!this.#isEmitting && this.#sent[0] === 'complete') this.#hasFailed = true;
    });
    connection.on('readyForQuery', ({ status }: { readonly status?: string }) => {
      if (!this.#isEmitting) this.#onReady(status);
    });
  }

  /** Call this before a statement that has its own Sync message. */
  sendAlone(): void {
    this.#close();
    this.#sent.push('ready');
  }

  begin(): void {
    this.#close();
    this.#inTransaction = true;
  }

  end(): void {
    this.#close();
    this.#inTransaction = false;
  }

  /**
   * Delays everything that is sent from now on, until the returned function is called. Then all delayed messages are
   * sent in one write.
   */
  hold(): () => void {
    this.#holds += 1;
    return () => {
      this.#holds -= 1;
      this.#flush();
    };
  }

  /** Collects what is written in one tick, and sends it at the end of the tick. */
  #cork(): void {
    if (this.#isCorked) return;
    this.#isCorked = true;
    this.#connection.stream.cork();
    process.nextTick(() => this.#flush());
  }

  #flush(): void {
    if (!this.#isCorked || this.#holds > 0) return;
    this.#close();
    this.#isCorked = false;
    this.#connection.stream.uncork();
  }

  #end(): void {
    if (this.#isOpen) this.#sent[this.#sent.length - 1] = 'complete';
    this.#sent.push('ready');
    this.#isOpen = true;
    if (!this.#inTransaction) this.#close();
  }

  #close(): void {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    this.#sync();
  }

  /** Handles ReadyForQuery. It ends one statement or, after a failure, all statements of the group. */
  #onReady(status: string | undefined): void {
    let end = this.#sent.shift();
    if (this.#hasFailed) {
      this.#hasFailed = false;
      while (end === 'complete') {
        this.#emit('errorMessage', notRun());
        end = this.#ended('E');
      }
    }
    if (this.#sent.length === 0 && status === 'I') this.#inTransaction = false;
  }

  #ended(status: string): End | undefined {
    const end = this.#sent.shift();
    this.#emit('readyForQuery', { status });
    return end;
  }

  #emit(event: string, message: object): void {
    this.#isEmitting = true;
    try {
      this.#connection.emit(event, message);
    } finally {
      this.#isEmitting = false;
    }
  }
}

/** The error that the server reports for a statement in a failed transaction. */
function notRun(): Error {
  const error = new pg.DatabaseError(
    'current transaction is aborted: a statement sent together with this one failed',
    0,
    'error',
  );
  error.severity = 'ERROR';
  error.code = '25P02';
  return error;
}

/**
 * Turns on the grouping of statements. The connection must be open, made with `pipeline`, and have no running
 * statement.
 */
export function groupStatements(client: pg.ClientBase): void {
  const { connection } = client as pg.Client;
  connections.set(connection, new StatementGroups(connection));
}

/**
 * Ends the current group of statements. Call this before writing a statement's protocol messages directly to the
 * socket.
 */
export const sendAlone = (connection: object): void => connections.get(connection)?.sendAlone();

const of = (client: Client): StatementGroups | undefined => connections.get((client as pg.Client).connection);

/** Call this before a transaction begins. Its statements then share Sync messages. */
export const openGroup = (client: Client): void => of(client)?.begin();

/** Call this after the last statement of the transaction was sent. */
export const closeGroup = (client: Client): void => of(client)?.end();

/**
 * Runs everything that `send` sends as one transaction with one answer, without `begin` and `commit`. Use this for
 * reads, and for settings that must apply only to these statements. After a failure there is nothing to roll back.
 */
export function inOneAnswer<T>(client: Client, send: () => T): T {
  openGroup(client);
  try {
    return send();
  } finally {
    closeGroup(client);
  }
}

/** Delays everything that is sent on the connection, until the returned function is called. */
export const holdPipeline = (client: pg.ClientBase): (() => void) => of(client)?.hold() ?? (() => undefined);
