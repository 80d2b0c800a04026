/**
 * Opens the server connection of a session.
 *
 * Invariant: the server has checked the client's password by SCRAM. A server that asks for less may trust the address
 * of the gateway, and would then admit any stranger.
 */
import { addAbortListener, once } from 'node:events';
import { connect, isIP, type Socket } from 'node:net';
import { connect as connectTls } from 'node:tls';
import { PgquorumError } from '../../platform/errors/error.ts';
import { setTimer } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { connectionProblem, endpointOf, loginOf } from '../../postgres/connect.pg.ts';
import { runScram } from '../../postgres/driver/scram.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import { connectTimeoutMs } from '../../postgres/timeouts.ts';
import { authCodes, fieldOf, frame, int32, requestCodes, SessionError } from './frames.ts';
import type { Login } from './greeting.ts';
import type { Route } from './routes.pg.ts';
import { ignoringErrors, readBody, readLetter, socketOptions } from './sockets.ts';

/** If the gateway vanishes, the server ends its sessions, and so frees their locks. Clients may set other values. */
const keepAlives = '-c tcp_keepalives_idle=10 -c tcp_keepalives_interval=5 -c tcp_keepalives_count=3';

/** Resolves when the server has accepted the password. Throws a SessionError if it refuses, else `node_unreachable`. */
export function logIn({ node, epoch, confirm }: Route, login: Login, signal: AbortSignal): Promise<Socket> {
  const parameters = new Map(login.parameters)
    .set('database', Buffer.from(loginOf(node.address).database).toString('latin1'))
    .set('options', `${keepAlives} ${login.parameters.get('options') ?? ''}`);
  // Ours comes last, so it wins.
  const texts = [...parameters, ['pgquorum.port', String(epoch)]].flat();
  // This runs beside the login. If the route has ended, the signal aborts.
  const confirmed = confirm();
  return open(node, signal, async (socket) => {
    const ask = (message: Buffer, expected: number): Promise<string> => {
      socket.write(message);
      return readAuthentication(socket, node.name, expected);
    };
    await runScram(login.password, {
      // The first message has no secret. So it travels with the startup packet, which saves a round trip.
      begin: async (mechanism, message) => {
        const startup = frame('', int32(requestCodes.startup), ...texts, '');
        const first = frame('p', mechanism, int32(message.length), message);
        await ask(Buffer.concat([startup, first]), authCodes.sasl);
        return readAuthentication(socket, node.name, authCodes.saslContinue);
      },
      prove: (message) => ask(frame('p', message), authCodes.saslFinal),
    });
    await readAuthentication(socket, node.name, authCodes.ok);
    await confirmed;
  });
}

async function readAuthentication(socket: Socket, node: string, code: number): Promise<string> {
  const type = await readLetter(socket);
  const body = await readBody(socket);
  if (type === 'N') return readAuthentication(socket, node, code);
  if (type === 'E')
    throw isCondition(fieldOf(body, 'C'), 'any_operator_intervention')
      ? new Error(fieldOf(body, 'M'))
      : new SessionError(body);
  if (type === 'R' && body.length >= 4 && body.readInt32BE() === code) return body.toString('utf8', 4);
  throw new SessionError({
    condition: 'invalid_authorization_specification',
    message: `node ${node} does not check this login by SCRAM, so the SQL port refuses it`,
    hint: 'Use the method scram-sha-256 in pg_hba.conf, for this role and the addresses of the gateways.',
  });
}

/** Resolves when the server has handled the request. It ignores a key that it does not know. */
export async function cancelOn(node: ClusterNode, key: Buffer, signal: AbortSignal): Promise<void> {
  await open(node, signal, async (socket) => {
    socket.write(frame('', int32(requestCodes.cancel), key));
    await once(
      socket.on('data', () => undefined),
      'close',
    );
  });
}

/** Connects with the TLS settings of the node's address, and runs `begin`. The signal counts only until then. */
async function open(
  { name, address }: ClusterNode,
  signal: AbortSignal,
  begin: (socket: Socket) => Promise<void>,
): Promise<Socket> {
  const { host, port, tls, isTlsDirect } = endpointOf(address);
  const target = host.startsWith('/') ? { path: `${host}/.s.PGSQL.${port}` } : { host, port };
  let socket = ignoringErrors(connect({ ...target, ...socketOptions }));
  const giveUp = (): void => void socket.destroy(new Error('it does not answer'));
  using _timer = setTimer(giveUp, connectTimeoutMs(address));
  using _listener = addAbortListener(signal, giveUp);
  try {
    await once(socket, 'connect');
    if (tls !== null) {
      if (!isTlsDirect) {
        socket.write(frame('', int32(requestCodes.tls)));
        if ((await readLetter(socket)) !== 'S') throw new Error('it does not offer TLS');
      }
      const names = { host, ...(isIP(host) === 0 && { servername: host }) };
      socket = ignoringErrors(connectTls({ ...tls, ...names, socket, ALPNProtocols: ['postgresql'] }));
      await once(socket, 'secureConnect');
    }
    await begin(socket);
    signal.throwIfAborted();
    return socket;
  } catch (cause) {
    socket.destroy();
    if (cause instanceof SessionError) throw cause;
    throw new PgquorumError('node_unreachable', `node ${name}: ${connectionProblem(cause)}`, { cause });
  }
}
