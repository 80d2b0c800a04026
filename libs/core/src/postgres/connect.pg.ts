/**
 * Connections to nodes. Every session of pgquorum commits durably (`synchronous_commit = on`), because nothing that it
 * has acknowledged or relied on may be lost. A few transactions switch that off, above all those that apply a log,
 * which keeps their changes until they are flushed.
 */
import { Socket } from 'node:net';
import { callbackify } from 'node:util';
import pg from 'pg';
import { parametersOf, withFirstHost } from '../platform/config/node-url.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import { isPgquorumError, PgquorumError } from '../platform/errors/error.ts';
import { delayedSocketsOf } from '../platform/faults/delays.ts';
import { clearTimer, monotonicMs, setTimer, unlessAborted } from '../platform/runtime.ts';
import { isConnectionError } from './classify.ts';
import type { ExpectedNode } from './cluster-node.ts';
import {
  dial,
  hasSeveralHosts,
  primaryFirst,
  standbyError,
  targetOf,
  type Attempt,
  type Dial,
} from './dial.pg.ts';
import { DialedClient, type DialedConfig } from './driver/dialed-client.pg.ts';
import { destroySocket, useLiveOptions } from './driver/fields.pg.ts';
import type { Querying } from './driver/statements.pg.ts';
import { awaitAll } from './await-all.ts';
import { groupStatements, inOneAnswer } from './driver/pipeline.pg.ts';
import { SerialClient } from './driver/serial-client.pg.ts';
import { PasswordError, PasswordTrial } from './passwords.ts';
import { sqlStateOf } from './sqlstate.ts';
import { answerTimeoutMs, connectTimeoutMs, noteRoundTrip, type ConnectPatience } from './timeouts.ts';
import { tlsFilesOf } from './tls.ts';

export interface ConnectOptions {
  readonly application: string;
  /** Sends statements without waiting for the answers to earlier ones. */
  readonly pipeline?: boolean;
  /** How long to wait for the connection (timeouts.ts). */
  readonly patience?: ConnectPatience;
  /**
   * The longest time that the server may take for a statement. The time for the network round trips is added. This
   * limit is needed because an unresponsive node (a cut cable, a frozen machine) sends no error.
   */
  readonly answerWithinMs?: number;
  /**
   * Leaves all session settings at the server's defaults. Use this option to read these defaults, or to connect through
   * a pooler, which refuses to pass settings on. Do not write on such a connection.
   */
  readonly plain?: boolean;
  /** Speaks the replication protocol, for the database of the address. */
  readonly replication?: boolean;
  /**
   * Turns sequential scans off. Most statements look up keys. A plan that was made while a table was small must not
   * read the whole table after it has grown. Statements that must read whole tables turn `enable_seqscan` on.
   */
  readonly byKey?: boolean;
}

/** Limits the number of connections from a process to one server. Each open connection takes one place. */
export interface ConnectionPlaces {
  /**
   * Reserves a place for one more connection. Call the returned function when the connection is closed. Rejects with
   * `overloaded` if no place becomes free in time.
   */
  take(): Promise<() => void>;
}

/**
 * The address of a server, optionally with a limit on the connections to it (`places`), and with the node that must
 * answer there (`expected`).
 */
export type Server = Pick<NodeAddress, 'url'> & {
  readonly name?: string;
  readonly places?: ConnectionPlaces | undefined;
  readonly expected?: ExpectedNode | undefined;
};

/**
 * Every session gets these settings. The output formats are fixed, because the text of a value (a losing row, a key)
 * must be the same on every node.
 */
const sessionSettings = {
  synchronous_commit: 'on',
  default_transaction_isolation: 'read committed',
  idle_in_transaction_session_timeout: '60000',
  datestyle: 'ISO',
  intervalstyle: 'postgres',
  extra_float_digits: '1',
  timezone: 'UTC',
  bytea_output: 'hex',
};

const optionOf = (name: string, value: string): string => `-c ${name}=${value.replaceAll(/[\s\\]/g, '\\$&')}`;
/** The event triggers do not replicate the statements of a session with this mark (ddl/changes/script.ts). */
const ownSessionOption = optionOf('pgquorum.own_session', 'on');
const sessionOptions = [
  ...Object.entries(sessionSettings).map(([name, value]) => optionOf(name, value)),
  ownSessionOption,
];

/** Settings of the server that the driver also accepts as parameters of a URL. */
const settingParameters = ['statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout'];
/** Parameters that only pgquorum may set. It recognizes its own sessions by their `application_name`. */
const ignoredParameters = ['application_name', 'query_timeout', 'replication'];
/** dial.pg.ts handles TLS. The driver would give these parameters other meanings than libpq does. */
const isTlsParameter = (name: string): boolean => name.startsWith('ssl') || name === 'uselibpqcompat';

/**
 * Takes the session settings out of a URL, and returns them as options. The driver would use them in place of ours. The
 * rest keeps its exact text, because the driver accepts more forms than `URL` does.
 */
function splitUrl(nodeUrl: string): { readonly connectionString: string; readonly urlOptions: string[] } {
  const url = withFirstHost(nodeUrl);
  const queryAt = url.indexOf('?') + 1;
  if (queryAt === 0) return { connectionString: url, urlOptions: [] };
  const kept: string[] = [];
  const urlOptions: string[] = [];
  for (const parameter of url.slice(queryAt).split('&')) {
    for (const [name, value] of new URLSearchParams(parameter)) {
      if (name === 'options') urlOptions.push(value);
      else if (settingParameters.includes(name)) urlOptions.push(optionOf(name, value));
      else if (!ignoredParameters.includes(name) && !isTlsParameter(name)) kept.push(parameter);
    }
  }
  return { connectionString: url.slice(0, queryAt) + kept.join('&'), urlOptions };
}

/**
 * The settings for `byKey`. They also turn JIT off: with `enable_seqscan` off, a plan that still needs a sequential
 * scan gets such a high cost that Postgres would JIT-compile the statement.
 */
const byKeyOptions = '-c enable_seqscan=off -c jit=off';

/**
 * Measures the round trip to the node on a new socket. The client sends first, so the first answer takes one round
 * trip, also through a proxy. If the server is stopped, its machine refuses the connection, which also takes one round
 * trip.
 */
function measureRoundTrip(node: Pick<NodeAddress, 'url'>, socket: Socket): Socket {
  let sentMs = monotonicMs();
  const note = (): void => noteRoundTrip(node, monotonicMs() - sentMs);
  socket.on('error', ({ code }: NodeJS.ErrnoException) => code === 'ECONNREFUSED' && note());
  return socket.once('connect', () => {
    sentMs = monotonicMs();
    socket.once('data', note);
  });
}

const timeoutsOf = (node: Pick<NodeAddress, 'url'>, { patience, answerWithinMs }: ConnectOptions) => ({
  get connectionTimeoutMillis() {
    return connectTimeoutMs(node, patience);
  },
  get query_timeout() {
    return answerWithinMs === undefined ? 0 : answerTimeoutMs(node, answerWithinMs);
  },
});

/**
 * A server does not notice that its client has given up while a statement waits for a lock. Without a `lock_timeout`,
 * each new attempt would leave one more session behind. The `lock_timeout` is longer than the client's timeout, so the
 * client always gives up first, and no caller sees this lock timeout.
 */
const abandonedOptions = (
  node: Pick<NodeAddress, 'url'>,
  { answerWithinMs, replication }: ConnectOptions,
): string[] =>
  answerWithinMs === undefined || replication
    ? []
    : [`-c lock_timeout=${Math.ceil(answerTimeoutMs(node, answerWithinMs + 1000))}`];

/** Opens a socket to the node's primary, on which `attempt.begin` logs in. */
export const dialNode = (node: Pick<NodeAddress, 'url'>, attempt: Attempt): Promise<Socket> =>
  dial(node.url, attempt, async (dialHost) => {
    const config = clientConfig(node, { application: 'pgquorum host check', plain: true });
    const client = new DialedClient({ ...config, dial: withPasswords(node, dialHost) });
    client.on('error', () => undefined); // the connection is closed at once
    await client.connect();
    void closeClient(client);
  });

/** Dials again as long as the server refuses the password, and there is another one. */
const withPasswords =
  (node: Pick<NodeAddress, 'url'>, dialOnce: Dial): DialedConfig['dial'] =>
  async (begin, signal) => {
    const trial = new PasswordTrial(node.url, () => loginOf(node));
    for (;;)
      try {
        await dialOnce((socket, host) => begin(socket, () => trial.passwordFor(host)), signal);
        return trial.succeeded();
      } catch (cause) {
        await unlessAborted(trial.failed(cause), signal);
      }
  };

export function clientConfig(node: Pick<NodeAddress, 'url'>, options: ConnectOptions): DialedConfig {
  const delayed = delayedSocketsOf(options.application);
  const { connectionString, urlOptions } = splitUrl(node.url);
  const newSocket = (): Socket => measureRoundTrip(node, delayed?.() ?? new Socket());
  const ownOptions = options.plain
    ? []
    : [...sessionOptions, ...(options.byKey ? [byKeyOptions] : []), ...abandonedOptions(node, options)];
  return {
    connectionString,
    // The server takes the last value if a setting occurs twice.
    options: [...urlOptions, ...ownOptions].join(' '),
    application_name: options.application,
    ...timeoutsOf(node, options),
    dial: withPasswords(node, (begin, signal) => dialNode(node, { begin, signal, newSocket })),
    standbyError: hasSeveralHosts(node.url) ? standbyError : undefined,
    ...(options.replication ? { replication: 'database' } : {}),
    ...(options.pipeline ? { pipeline: true } : {}),
  };
}

type Login = { readonly role: string; readonly database: string };
/** The SQL port asks at each login. */
const logins = new WeakMap<Server, Login>();

/** A client that is never opened. Its fields are the parts of the URL, with the defaults of the driver. */
const parsedByDriver = ({ url }: Server): pg.Client =>
  new pg.Client({ connectionString: splitUrl(url).connectionString, ssl: true });

/** The role and the database of an address, with the defaults of the driver. Opens no connection. */
export function loginOf(server: Server): Login {
  if (!logins.has(server)) {
    const { user: role = '', database = '' } = parsedByDriver(server);
    logins.set(server, { role, database });
  }
  return logins.get(server)!;
}

/** The password that a login would send first. Undefined if there is none: the server may not ask for one. */
export async function likelyPassword(server: Server): Promise<string | undefined> {
  const trial = new PasswordTrial(server.url, () => loginOf(server));
  try {
    return await trial.passwordFor(primaryFirst(server.url)[0]!);
  } catch (cause) {
    if (cause instanceof PasswordError) return undefined;
    throw cause;
  }
}

/** The environment variables that make a libpq program connect as pgquorum does, and verify the server as strictly. */
export function libpqVariables(server: Server): Record<string, string> {
  const { user, password, database } = parsedByDriver(server);
  const { tls } = targetOf(server.url);
  const hosts = primaryFirst(server.url);
  const files = tlsFilesOf(tls);
  const variables = {
    PGHOST: hosts.map(({ host }) => host).join(','),
    PGPORT: hosts.map(({ port }) => port).join(','),
    PGTARGETSESSIONATTRS: hosts.length > 1 ? 'primary' : null,
    PGUSER: user,
    PGPASSWORD: password,
    PGDATABASE: database,
    PGSSLMODE: tls.mode,
    PGSSLROOTCERT: files.sslrootcert,
    PGSSLCERT: files.sslcert,
    PGSSLKEY: files.sslkey,
    PGSSLCRL: files.sslcrl,
    PGSSLNEGOTIATION: tls.isDirect ? 'direct' : null,
    PGOPTIONS: parametersOf(server.url).get('options'),
  };
  return Object.fromEntries(
    Object.entries(variables).filter((entry): entry is [string, string] => !!entry[1]),
  );
}

/** Throws `node_unreachable` if the database at the address is not the expected node. */
export async function checkExpected(
  client: Querying,
  { cluster, name, removed }: ExpectedNode,
): Promise<void> {
  const found = await client
    .query<{ cluster: string; name: string; number: number }>(
      'select n.cluster, n.name, n.number from pgquorum.node n',
    )
    .catch((cause: unknown) => {
      if (isConnectionError(cause)) throw cause;
      return { rows: [] }; // the database has no schema pgquorum, or this role may not read it
    });
  const node = found.rows[0];
  if (node?.cluster !== cluster || node.name !== name || removed.includes(node.number))
    throw new PgquorumError('node_unreachable', describeOther(node ?? null, { cluster, name }));
}

/** An error text that says which database was found instead of the expected node. */
export function describeOther(
  found: { readonly cluster: string; readonly name: string } | null,
  { cluster, name }: Pick<ExpectedNode, 'cluster' | 'name'>,
): string {
  if (found === null)
    return 'its database is new, but the other nodes know this node: restore its database, or declare the node lost';
  if (found.cluster !== cluster)
    return `the database at its address belongs to cluster ${found.cluster}: correct the address or PGQUORUM_CLUSTER`;
  if (found.name !== name)
    return `the database at its address belongs to node ${found.name}: correct the address`;
  return 'the database at its address belongs to a removed node that had the same name';
}

/** Opens the connection, and counts it against the server's limit (`places`) until it has ended. */
export async function openCounted({ places, expected }: Server, client: pg.Client): Promise<pg.Client> {
  const leave = await places?.take();
  if (leave !== undefined) client.once('end', leave);
  try {
    await client.connect();
    if (expected !== undefined) await checkExpected(client, expected);
    return client;
  } catch (cause) {
    await client.end().catch(() => undefined); // the client never connected, or leads to another database
    leave?.();
    throw cause;
  }
}

/**
 * The reason why there is no connection. Network errors are reduced to their code, because their text may contain
 * addresses.
 */
export function connectionProblem(cause: unknown): string {
  if (isPgquorumError(cause)) return cause.detail;
  const { code, message } = cause as { code?: string; message?: string };
  return sqlStateOf(cause) === null
    ? (code ?? message ?? 'the connection could not be opened')
    : `${message} (${code})`;
}

/**
 * Opens a connection. If the connection is lost, the next query rejects; no error event stays unhandled. Throws
 * `node_unreachable` with the reason: the server may also have answered and refused the connection.
 */
export async function connect(node: Server, options: ConnectOptions): Promise<pg.Client> {
  const config = clientConfig(node, options);
  const client =
    options.pipeline === true ? new DialedClient(config) : new SerialClient(config, isConnectionError);
  client.on('error', () => undefined); // the next query rejects
  try {
    await openCounted(node, client);
  } catch (cause) {
    // For example `overloaded`: this process has reached its limit of connections to the node.
    if (isPgquorumError(cause) && cause.code !== 'node_unreachable') throw cause;
    throw new PgquorumError(
      'node_unreachable',
      `node ${node.name ?? 'unnamed'}: ${connectionProblem(cause)}`,
      { cause },
    );
  }
  if (options.pipeline === true) groupStatements(client);
  return client;
}

/** Closes a connection. If the server does not answer within a second, destroys the socket. */
export async function closeClient(client: pg.Client): Promise<void> {
  const killTimer = setTimer(() => destroySocket(client), 1000);
  await client.end().catch(() => undefined); // the connection may be lost already
  clearTimer(killTimer);
}

/** Runs `work` on a new connection. Closes the connection afterwards, or when the signal aborts. */
export async function withConnection<T>(
  node: Parameters<typeof connect>[0],
  { signal, ...options }: ConnectOptions & { readonly signal?: AbortSignal },
  work: (client: pg.Client) => Promise<T>,
): Promise<T> {
  const client = await connect(node, options);
  const close = (): void => void closeClient(client);
  signal?.addEventListener('abort', close, { once: true });
  try {
    signal?.throwIfAborted();
    return await work(client);
  } finally {
    signal?.removeEventListener('abort', close);
    await closeClient(client);
  }
}

/** Opens a session, and returns the settings of pgquorum that are not in effect there. A proxy may drop them. */
export async function findLostSettings(node: Server, options: ConnectOptions): Promise<string[]> {
  const wanted = { ...sessionSettings, application_name: options.application };
  // The server appends the order of day and month to `datestyle`.
  const sql = `select w.key as name from json_each_text($1) w join pg_settings s on lower(s.name) = w.key
    where split_part(s.setting, ',', 1) <> w.value order by w.key`;
  const { rows } = await withConnection(node, { ...options, plain: false }, (client) =>
    client.query<{ name: string }>(sql, [wanted]),
  );
  return rows.map(({ name }) => name);
}

/**
 * Pooled connections are replaced after this time, because a server session keeps its prepared statements and plans
 * until it ends, also those of dropped collections.
 */
const sessionSecondsMax = 1800;

/** For the configuration of a pool: checks each new connection as `openCounted` does. */
const verifyExpected = ({ expected }: Server): Pick<pg.PoolConfig, 'verify'> =>
  expected === undefined
    ? {}
    : { verify: callbackify((client: pg.PoolClient) => checkExpected(client, expected)) };

export function createPool(
  node: Server,
  options: ConnectOptions & { readonly max: number; readonly idleMs?: number },
): pg.Pool {
  const pool = new pg.Pool({
    ...clientConfig(node, options),
    Client: DialedClient as unknown as pg.PoolConfig['Client'],
    ...verifyExpected(node),
    max: options.max,
    idleTimeoutMillis: options.idleMs ?? 30_000,
    maxLifetimeSeconds: sessionSecondsMax,
    // Without this, the server would continue with a statement that the client has given up.
    statement_timeout: options.answerWithinMs ?? false,
  });
  // The round trip is measured again while the pool lives, so each new connection must get the current timeouts.
  useLiveOptions(pool, timeoutsOf(node, options));
  pool.on('error', () => undefined); // an idle connection was lost: the pool opens a new one
  if (options.pipeline === true) pool.on('connect', groupStatements);
  pool.on('connect', (client) => client.on('error', () => undefined)); // lost while in use: the next statement rejects
  return pool;
}

/** Runs a statement that must read a whole table, on a connection with sequential scans off (`byKey`). */
export async function readWhole<R extends pg.QueryResultRow>(
  client: Querying,
  text: string,
  values: readonly unknown[],
): Promise<pg.QueryResult<R>> {
  const [, found] = await inOneAnswer(client, () =>
    awaitAll([
      client.query(`select set_config('enable_seqscan', 'on', true)`),
      client.query<R>(text, [...values]),
    ]),
  );
  return found;
}
