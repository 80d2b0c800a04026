/**
 * Sends statements in groups, to save system calls.
 *
 * The driver writes each statement separately. After each one it sends a Sync message, which makes the server answer at
 * once. For every statement of a transaction, this costs a system call on both sides, a timer and two wake-ups. Here,
 * all statements that are sent in the same turn of the event loop leave in one write. Within a transaction, only the
 * last of them has a Sync message, so the server answers all of them together. The driver does not notice the
 * difference.
 *
 * Only statements between `begin` and the end of the transaction share one answer. Outside of a transaction, the server
 * would undo the first statement if the second failed. After a failure, the server ignores the rest of the group. Those
 * statements reject, as in any failed transaction.
 * https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-PIPELINING
 */
import type { EventEmitter } from 'node:events';
import pg from 'pg';
import { runPrepared, type Querying } from './prepared.pg.ts';
import { settled } from './settled.ts';
import { sqlState } from './sqlstate.ts';

interface Stream {
  write(...args: unknown[]): boolean;
  cork(): void;
  uncork(): void;
}

/** The parts of the driver's connection that are used here. */
interface Connection extends EventEmitter {
  readonly stream: Stream;
  query(text: string): void;
  sync(): void;
}

/**
 * The message that ends a statement: `told` for ReadyForQuery, `complete` for the message that the statement is
 * complete.
 */
type End = 'told' | 'complete';

const begins = /^\s*begin\b/i;
const ends = /\b(commit|rollback(?!\s+to)|abort|prepare\s+transaction)\b/i;

const connections = new WeakMap<object, Together>();

class Together {
  readonly #connection: Connection;
  readonly #sync: () => void;
  /** How each statement that was sent and has not ended will end, in order. */
  readonly #sent: End[] = [];
  #inTransaction = false;
  /** Whether a statement of this turn still needs a Sync message. */
  #isOpen = false;
  #isCorked = false;
  #holds = 0;
  #hasFailed = false;
  #isTelling = false;

  constructor(connection: Connection) {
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
    const write = stream.write.bind(stream);
    stream.write = (...args) => {
      this.#cork(stream);
      return write(...args);
    };
    // These listeners run after the driver's own ones, so the driver has already handled the message.
    for (const event of ['commandComplete', 'emptyQuery', 'closeComplete'])
      connection.on(event, () => this.#sent[0] === 'complete' && this.#ended('T'));
    connection.on('errorMessage', () => {
      if (!this.#isTelling && this.#sent[0] === 'complete') this.#hasFailed = true;
    });
    connection.on('readyForQuery', ({ status }: { readonly status?: string }) => {
      if (!this.#isTelling) this.#told(status);
    });
  }

  /** Call this before a statement that has its own Sync message. */
  sendAlone(): void {
    this.#close();
    this.#sent.push('told');
  }

  begin(): void {
    this.#close();
    this.#inTransaction = true;
  }

  /** Call this after the statement that ends a transaction was sent. */
  end(): void {
    this.#close();
    this.#inTransaction = false;
  }

  /**
   * Delays everything that is sent from now on, until the returned function is called. Then all of it leaves together.
   */
  hold(): () => void {
    this.#holds += 1;
    return () => {
      this.#holds -= 1;
      this.#leave();
    };
  }

  /** Collects what is written in one turn, and sends it at the end of the turn. */
  #cork(stream: Stream): void {
    if (this.#isCorked) return;
    this.#isCorked = true;
    stream.cork();
    process.nextTick(() => this.#leave());
  }

  #leave(): void {
    if (!this.#isCorked || this.#holds > 0) return;
    this.#close();
    this.#isCorked = false;
    this.#connection.stream.uncork();
  }

  #end(): void {
    if (this.#isOpen) this.#sent[this.#sent.length - 1] = 'complete';
    this.#sent.push('told');
    this.#isOpen = true;
    if (!this.#inTransaction) this.#close();
  }

  #close(): void {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    this.#sync();
  }

  /** Handles ReadyForQuery. It ends one statement or, after a failure, all statements of the group. */
  #told(status: string | undefined): void {
    let end = this.#sent.shift();
    if (this.#hasFailed) {
      this.#hasFailed = false;
      while (end === 'complete') {
        this.#tell('errorMessage', notRun());
        end = this.#ended('E');
      }
    }
    if (this.#sent.length === 0 && status === 'I') this.#inTransaction = false;
  }

  #ended(status: string): End | undefined {
    const end = this.#sent.shift();
    this.#tell('readyForQuery', { status });
    return end;
  }

  #tell(event: string, message: object): void {
    this.#isTelling = true;
    try {
      this.#connection.emit(event, message);
    } finally {
      this.#isTelling = false;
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
  error.code = sqlState('in_failed_sql_transaction');
  return error;
}

/** Call this for an open connection that was made with `pipeline` and has no running statement. */
export function sendTogether(client: pg.ClientBase): void {
  const { connection } = client as unknown as { connection: Connection };
  connections.set(connection, new Together(connection));
}

/** For classes that write the messages of their statement themselves. */
export const sendAlone = (connection: object): void => connections.get(connection)?.sendAlone();

const of = (client: Querying): Together | undefined =>
  connections.get((client as unknown as { connection: Connection }).connection);

/** A prepared statement for each set of settings. They are numbered, because the server limits names to 63 bytes. */
const settingsStatements = new Map<string, { readonly name: string; readonly text: string }>();

function settingsStatement(settings: readonly string[]): { readonly name: string; readonly text: string } {
  const key = settings.join();
  let statement = settingsStatements.get(key);
  if (statement === undefined) {
    const set = settings.map((setting, at) => `set_config('${setting}', $${at + 1}, true)`);
    statement = { name: `settings ${settingsStatements.size}`, text: `select ${set.join(', ')}` };
    settingsStatements.set(key, statement);
  }
  return statement;
}

/**
 * Begins a READ COMMITTED transaction, with these settings. The server answers it together with the other statements
 * that are sent in the same turn.
 */
export function begin(client: pg.ClientBase, settings: Readonly<Record<string, string>>): Promise<unknown> {
  of(client)?.begin();
  return Promise.all([
    runPrepared(client, { name: 'begin', text: 'begin isolation level read committed', values: [] }),
    runPrepared(client, { ...settingsStatement(Object.keys(settings)), values: Object.values(settings) }),
  ]);
}

/**
 * Commits. The server answers it together with the statements that were sent before it in the same turn. If any of them
 * fails, the commit does not happen, and the transaction must be rolled back.
 */
export function commit(client: pg.ClientBase): Promise<pg.QueryResult> {
  const committed = runPrepared(client, { name: 'commit', text: 'commit', values: [] });
  of(client)?.end();
  return committed;
}

/**
 * Runs everything that `send` sends as one transaction with one answer, without `begin` and `commit`. For reads, and
 * for settings that only these statements need. After a failure there is nothing to roll back.
 */
export function inOneAnswer<T>(client: Querying, send: () => T): T {
  const together = of(client);
  together?.begin();
  try {
    return send();
  } finally {
    together?.end();
  }
}

/** Runs a statement that must read a whole table, on a connection with sequential scans off (`byKey`). */
export async function readWhole<R extends pg.QueryResultRow>(
  client: Querying,
  text: string,
  values: readonly unknown[],
): Promise<pg.QueryResult<R>> {
  const [, found] = await inOneAnswer(client, () =>
    settled([
      client.query(`select set_config('enable_seqscan', 'on', true)`),
      client.query<R>(text, [...values]),
    ]),
  );
  return found;
}

/** Delays everything that is sent on the connection, until the returned function is called. */
export const hold = (client: pg.ClientBase): (() => void) => of(client)?.hold() ?? (() => undefined);
