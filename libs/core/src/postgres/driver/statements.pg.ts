/**
 * Subclasses of the driver's Query, for hot paths.
 * - `runPrepared`: for each call, the driver copies the properties of a statement one by one, and asks the server to
 *   describe the columns of the result. But the columns of a prepared statement never change: if they did, the server
 *   would refuse to run it. `runPrepared` avoids both the copy and the Describe message.
 * - `runBound`, `runRaw`: the caller writes the bytes of a large message itself, because the driver would copy them.
 * - `runAfterBinding`, `runPortal`: a statement is bound to a named portal now, and runs later.
 */
import pg from 'pg';
import { sendAlone } from './pipeline.pg.ts';

export interface Prepared {
  readonly name: string;
  readonly text: string;
  readonly values: unknown[];
  /** Returns rows as arrays instead of objects. */
  readonly rowMode?: 'array';
}

interface Fields {
  fields: unknown;
  _parsers: unknown;
  _prebuiltEmptyResultObject: unknown;
}

/** The parts of the driver's classes that are used here. */
interface Result extends Fields {
  rowAsArray: boolean;
  parseRow: unknown;
  readonly _parseRowAsArray: unknown;
}

interface PreparingConnection {
  readonly stream: { write(bytes: Buffer, sent: () => void): boolean };
  bind?: unknown;
  describe?: unknown;
}

/** The driver's methods that write one message each. */
interface Messages {
  parse(message: { readonly text: string }): void;
  bind(message: { readonly portal: string }): void;
  execute(message: { readonly portal: string }): void;
}

interface DriverQuery {
  name: string;
  _result: Result;
  _accumulateRows: boolean;
  prepare(connection: PreparingConnection): void;
  handleCommandComplete(message: unknown, connection: PreparingConnection): void;
}
const driver = pg.Query.prototype as unknown as DriverQuery;

/** A connection, not a pool: a pool would run each statement on another connection. */
export type Querying = Pick<pg.ClientBase, 'query'>;

type Answer = (error: Error | null, result: pg.QueryResult) => void;

/** Column descriptions by connection, then by the name of the statement. */
const described = new WeakMap<PreparingConnection, Map<string, Fields>>();

const nothing = (): void => undefined;

class PreparedStatement extends pg.Query {
  constructor({ name, text, values, rowMode }: Prepared, answer: Answer) {
    // Passes the text as a string, because the driver would copy the properties of a configuration object one by one.
    super(text, values, answer as () => void);
    const query = this as unknown as DriverQuery;
    query.name = name;
    if (rowMode !== 'array') return;
    query._result.rowAsArray = true;
    query._result.parseRow = query._result._parseRowAsArray;
  }

  /** The driver calls this when the statement is the next to run. */
  prepare(connection: PreparingConnection): void {
    const query = this as unknown as DriverQuery;
    const known = described.get(connection)?.get(query.name);
    if (known === undefined) return driver.prepare.call(this, connection);
    query._result.fields = known.fields;
    query._result._parsers = known._parsers;
    query._result._prebuiltEmptyResultObject = known._prebuiltEmptyResultObject;
    query._accumulateRows = true;
    connection.describe = nothing;
    try {
      driver.prepare.call(this, connection);
    } finally {
      delete connection.describe; // restores the method of the class
    }
  }

  handleCommandComplete(message: unknown, connection: PreparingConnection): void {
    let statements = described.get(connection);
    if (statements === undefined) described.set(connection, (statements = new Map()));
    const { name, _result } = this as unknown as DriverQuery;
    if (!statements.has(name)) {
      const { fields, _parsers, _prebuiltEmptyResultObject } = _result;
      statements.set(name, { fields, _parsers, _prebuiltEmptyResultObject });
    }
    driver.handleCommandComplete.call(this, message, connection);
  }
}

/** Writes protocol messages. `sent` is called when the socket no longer needs the bytes. */
export type Encode = () => { readonly bytes: Buffer; readonly sent: () => void };

function send({ stream }: PreparingConnection, encode: Encode): void {
  const { bytes, sent } = encode();
  stream.write(bytes, sent);
}

class BoundStatement extends PreparedStatement {
  readonly #bind: Encode;

  constructor(statement: Prepared, bind: Encode, answer: Answer) {
    super(statement, answer);
    this.#bind = bind;
  }

  override prepare(connection: PreparingConnection): void {
    connection.bind = () => send(connection, this.#bind);
    try {
      super.prepare(connection);
    } finally {
      delete connection.bind; // restores the method of the class
    }
  }
}

export interface Portal {
  readonly name: string;
  /** A statement without parameters, which returns no rows. */
  readonly text: string;
}

class StatementAfterBinding extends PreparedStatement {
  readonly #portal: Portal;

  constructor(portal: Portal, statement: Prepared, answer: Answer) {
    super(statement, answer);
    this.#portal = portal;
  }

  override prepare(connection: PreparingConnection): void {
    (connection as unknown as Messages).parse({ text: this.#portal.text });
    (connection as unknown as Messages).bind({ portal: this.#portal.name });
    super.prepare(connection);
  }
}

class PortalStatement extends pg.Query {
  constructor({ name, text }: Portal, answer: Answer) {
    super(text, answer as () => void);
    this.submit = (connection) => {
      (connection as unknown as Messages).execute({ portal: name });
      connection.sync();
    };
  }
}

class RawStatement extends pg.Query {
  constructor(text: string, encode: Encode, answer: Answer) {
    super(text, answer as () => void);
    this.submit = (connection) => {
      sendAlone(connection);
      send(connection, encode);
    };
  }

  /** Ignores the server's request for the rows of a `copy`, because `encode` has already sent them. */
  handleCopyInResponse(): void {}
}

const run = <R extends pg.QueryResultRow>(
  client: Querying,
  make: (answer: Answer) => pg.Query,
): Promise<pg.QueryResult<R>> =>
  new Promise((resolve, reject) => {
    client.query(make((error, result) => (error ? reject(error) : resolve(result as pg.QueryResult<R>))));
  });

export const runPrepared = <R extends pg.QueryResultRow>(
  client: Querying,
  statement: Prepared,
): Promise<pg.QueryResult<R>> => run(client, (answer) => new PreparedStatement(statement, answer));

/** Runs a prepared statement. `bind` writes its Bind message. */
export const runBound = (
  client: Querying,
  { name, text }: Pick<Prepared, 'name' | 'text'>,
  bind: Encode,
): Promise<pg.QueryResult> =>
  run(client, (answer) => new BoundStatement({ name, text, values: [] }, bind, answer));

/** Binds the portal, then runs the statement. The portal lasts until the transaction ends. */
export const runAfterBinding = (
  client: Querying,
  portal: Portal,
  statement: Prepared,
): Promise<pg.QueryResult> => run(client, (answer) => new StatementAfterBinding(portal, statement, answer));

/** Runs the statement that is bound to the portal's name at that moment. */
export const runPortal = (client: Querying, portal: Portal): Promise<pg.QueryResult> =>
  run(client, (answer) => new PortalStatement(portal, answer));

/** `encode` writes the Query message for `text`, and all messages that follow it. */
export const runRaw = (client: Querying, text: string, encode: Encode): Promise<pg.QueryResult> =>
  run(client, (answer) => new RawStatement(text, encode, answer));
