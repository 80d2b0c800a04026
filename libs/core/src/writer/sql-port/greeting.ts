/**
 * The beginning of a client's connection: TLS, what it asks for, and its password. Nothing here talks to a node.
 *
 * SCRAM with channel binding cannot pass a relay. So the port asks for the password itself, and logs in with it
 * (login.pg.ts). It asks only under TLS or on loopback, unless the operator has made TLS optional.
 */
import type { Socket } from 'node:net';
import { createServer, TLSSocket, type TlsOptions } from 'node:tls';
import { replicasMax, type Need } from '../../model/consistency.ts';
import { levels } from '../../platform/config/choices.ts';
import { authCodes, frame, int32, requestCodes, SessionError, violation } from './frames.ts';
import { connectionClosed, ignoringErrors, readBody, readBytes, readLetter } from './sockets.ts';

export const routeKinds = ['writer', 'nearest'] as const;
export type RouteKind = (typeof routeKinds)[number];

export interface Admission {
  readonly roles: readonly string[];
  /** The names under which clients may ask for the database of the cluster. */
  readonly databases: () => readonly string[];
  readonly tls: TlsOptions | null;
  readonly isTlsOptional: boolean;
}

export interface Login {
  readonly kind: 'login';
  /** The bytes of the client, as latin1. */
  readonly parameters: ReadonlyMap<string, string>;
  /** It is emptied after the login. */
  password: string;
  readonly route: RouteKind;
  readonly need: Need;
}

/** The first byte of a client that begins with TLS, as `sslnegotiation=direct` does. */
const tlsHandshake = 0x16;
const counts = Array.from({ length: replicasMax }, (_, at) => String(at + 1));
const loopback = /^(::1$|(::ffff:)?127\.)/;

export class Greeting {
  /** It is replaced when TLS begins. */
  socket: Socket;
  readonly #admission: Admission;

  constructor(socket: Socket, admission: Admission) {
    this.socket = socket;
    this.#admission = admission;
  }

  async read(): Promise<Login | { readonly kind: 'cancel'; readonly key: Buffer }> {
    const body = await this.#negotiate();
    const version = body.readInt32BE();
    if (version === requestCodes.cancel && body.length === 12)
      return { kind: 'cancel', key: body.subarray(4) };
    if (version >> 16 !== 3)
      throw new SessionError({
        condition: 'feature_not_supported',
        message: 'the SQL port speaks only protocol 3',
      });
    const parameters = parametersOf(body.subarray(4));
    this.#admit(parameters);
    const route = choiceOf(parameters, 'pgquorum.route', routeKinds) ?? 'writer';
    const need = {
      level: choiceOf(parameters, 'pgquorum.consistency', levels) ?? 'quorum',
      copies: Number(choiceOf(parameters, 'pgquorum.copies', counts) ?? 1),
      zones: Number(choiceOf(parameters, 'pgquorum.zones', counts) ?? 1),
    };
    // The node is not chosen yet, so the session gets the version that all servers have.
    const extensions = [...parameters.keys()].filter((name) => name.startsWith('_pq_.'));
    for (const name of extensions) parameters.delete(name);
    if (version !== requestCodes.startup || extensions.length > 0)
      this.socket.write(frame('v', int32(requestCodes.startup), int32(extensions.length), ...extensions));
    return { kind: 'login', parameters, route, need, password: await this.#askPassword() };
  }

  /** Answers the requests for encryption, each at most once. Returns the body of the first other message. */
  async #negotiate(): Promise<Buffer> {
    const { tls } = this.#admission;
    const first = await readBytes(this.socket, 1);
    this.socket.unshift(first);
    if (first[0] === tlsHandshake && tls !== null) await this.#beginTls(tls);
    const unasked = new Set<number>([requestCodes.tls, requestCodes.gss]);
    for (;;) {
      const body = await readBody(this.socket);
      if (body.length < 4) throw violation('invalid startup packet');
      const code = body.readInt32BE();
      if (this.socket instanceof TLSSocket || !unasked.delete(code)) return body;
      if (this.socket.readableLength > 0)
        throw violation('unencrypted data follows the request for encryption');
      const accepts = code === requestCodes.tls && tls !== null;
      this.socket.write(accepts ? 'S' : 'N');
      if (accepts) await this.#beginTls(tls);
    }
  }

  /** Only a TLS server verifies the certificate of a client. This one serves a single connection. */
  async #beginTls(tls: TlsOptions): Promise<void> {
    const plain = this.socket;
    this.socket = await new Promise<TLSSocket>((resolve, reject) => {
      if (plain.destroyed) return reject(connectionClosed());
      plain.once('close', () => reject(connectionClosed()));
      createServer({ ...tls, ALPNProtocols: ['postgresql'] }, (secure) => resolve(ignoringErrors(secure)))
        .on('tlsClientError', (cause) => {
          reject(cause);
          plain.destroy();
        })
        .emit('connection', plain);
    });
  }

  #admit(parameters: ReadonlyMap<string, string>): void {
    const { roles, databases, tls, isTlsOptional } = this.#admission;
    const { socket } = this;
    const refusal = (message: string, hint: string): SessionError =>
      new SessionError({ condition: 'invalid_authorization_specification', message, hint });
    if (!isTlsOptional && !(socket instanceof TLSSocket) && !loopback.test(socket.remoteAddress ?? ''))
      throw refusal(
        'the SQL port takes passwords only under TLS, or on loopback',
        tls === null
          ? 'Set PGQUORUM_TLS_CERT_FILE and PGQUORUM_TLS_KEY_FILE.'
          : 'Connect with sslmode=verify-full.',
      );
    if (tls?.requestCert === true && !(socket instanceof TLSSocket && socket.authorized))
      throw refusal('the SQL port needs a valid client certificate', 'Connect with sslcert and sslkey.');
    if (!/^(false|off|no|0)$/i.test(parameters.get('replication') ?? 'off'))
      throw refusal('the SQL port takes no replication connections', 'Connect to a node directly.');
    const textOf = (name: string): string => Buffer.from(parameters.get(name) ?? '', 'latin1').toString();
    const role = textOf('user');
    if (!roles.includes(role))
      throw refusal(`role "${role}" may not use the SQL port`, 'Add the role to PGQUORUM_SQL_ROLES.');
    const database = textOf('database') || role;
    if (!databases().includes(database))
      throw new SessionError({
        condition: 'invalid_catalog_name',
        message: `the SQL port does not serve database "${database}"`,
        hint: 'Use the name that the database has on the nodes.',
      });
  }

  async #askPassword(): Promise<string> {
    this.socket.write(frame('R', int32(authCodes.password)));
    if ((await readLetter(this.socket)) !== 'p') throw violation('expected a password');
    const body = await readBody(this.socket);
    if (body.length < 2)
      throw new SessionError({ condition: 'invalid_password', message: 'the password is empty' });
    return body.toString('utf8', 0, body.length - 1);
  }
}

/** If a name occurs twice, only its last value is checked and passed on. */
function parametersOf(body: Buffer): Map<string, string> {
  const text = body.toString('latin1');
  const parts = text.split('\0').slice(0, -2);
  const parameters = new Map<string, string>();
  for (let at = 0; at < parts.length; at += 2) parameters.set(parts[at]!, parts[at + 1]!);
  if (!text.endsWith('\0\0') || parts.length % 2 === 1 || parameters.has(''))
    throw violation('invalid startup packet');
  return parameters;
}

/** Finds a setting as Postgres does: a parameter of its own wins against `options`. */
function choiceOf<T extends string>(
  parameters: ReadonlyMap<string, string>,
  name: string,
  choices: readonly T[],
): T | undefined {
  const options = (parameters.get('options') ?? '').matchAll(/(?:^|\s)(?:-c\s*|--)([\w.]+)=(\S*)/g);
  const settings = [...options.map((match) => [match[1]!, match[2]!] as const), ...parameters];
  const value = settings.findLast(([key]) => key.toLowerCase() === name)?.[1].toLowerCase();
  const choice = choices.find((candidate) => candidate === value);
  if (value === undefined || choice !== undefined) return choice;
  throw new SessionError({
    condition: 'invalid_parameter_value',
    message: `invalid value for parameter "${name}": "${value}"`,
    hint: `Available values: ${choices[0] === '1' ? `1 to ${choices.length}` : choices.join(', ')}.`,
  });
}
