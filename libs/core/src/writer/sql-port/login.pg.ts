/**
 * Opens the server connection of a session.
 *
 * Invariant: the server has checked the client's password by SCRAM. A server that asks for less may trust the address
 * of the gateway, and would then admit any stranger.
 */
import { addAbortListener, once } from 'node:events';
import type { Socket } from 'node:net';
import { PgquorumError } from '../../platform/errors/error.ts';
import { setTimer } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { connectionProblem, dialNode, loginOf } from '../../postgres/connect.pg.ts';
import { hasSeveralHosts, standbyError } from '../../postgres/dial.pg.ts';
import { runScram } from '../../postgres/driver/scram.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import { connectTimeoutMs } from '../../postgres/timeouts.ts';
import { authCodes, fieldOf, frame, int32, requestCodes, SessionError } from './frames.ts';
import type { Login } from './greeting.ts';
import type { Route } from './routes.pg.ts';
import { readBody, readLetter } from './sockets.ts';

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
    if (hasSeveralHosts(node.address.url) && (await isStandby(socket))) throw standbyError();
    await confirmed;
  });
}

/** Looks at the settings that the server reports after the login. They stay in the socket, for the client. */
async function isStandby(socket: Socket): Promise<boolean> {
  const frames: Buffer[] = [];
  for (;;) {
    const type = await readLetter(socket);
    const body = await readBody(socket);
    if (type === 'E') throw refusalOf(body);
    frames.push(frame(type, body));
    const [name, value] = type === 'S' ? body.toString('latin1').split('\0') : [];
    if (name !== 'in_hot_standby' && type !== 'Z') continue;
    socket.unshift(Buffer.concat(frames));
    return value === 'on';
  }
}

const refusalOf = (body: Buffer): Error =>
  isCondition(fieldOf(body, 'C'), 'any_operator_intervention')
    ? new Error(fieldOf(body, 'M'))
    : new SessionError(body);

async function readAuthentication(socket: Socket, node: string, code: number): Promise<string> {
  const type = await readLetter(socket);
  const body = await readBody(socket);
  if (type === 'N') return readAuthentication(socket, node, code);
  if (type === 'E') throw refusalOf(body);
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
    await once(socket.resume(), 'end');
  });
}

/** Connects as the node's address says, and runs `begin`. The signal counts only until then. */
async function open(
  { name, address }: ClusterNode,
  signal: AbortSignal,
  begin: (socket: Socket) => Promise<void>,
): Promise<Socket> {
  const ended = new AbortController();
  const giveUp = (): void => ended.abort(new Error('it does not answer'));
  using _timer = setTimer(giveUp, connectTimeoutMs(address));
  using _listener = addAbortListener(signal, giveUp);
  let socket: Socket | undefined;
  try {
    socket = await dialNode(address, { begin, signal: ended.signal });
    signal.throwIfAborted();
    return socket;
  } catch (cause) {
    socket?.destroy();
    if (cause instanceof SessionError) throw cause;
    throw new PgquorumError('node_unreachable', `node ${name}: ${connectionProblem(cause)}`, { cause });
  }
}
