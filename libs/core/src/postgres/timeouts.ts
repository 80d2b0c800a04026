/**
 * The one place for the timeouts of connections. Each is the time that the server may take for its work, plus the round
 * trips that the work needs. So a far region does not exceed them, and a near node that hangs is still noticed soon.
 *
 * connect.pg.ts measures the round trip whenever it opens a connection, also if that connection then times out.
 */

interface Located {
  readonly url: string;
}

/** For a server that has not answered yet: the other side of the earth. */
const assumedRoundTripMs = 400;
/** A server that takes longer is slow, not far. */
const roundTripMsMax = 1000;
/** TCP, the request for TLS, up to two for TLS, the start of the session, two for SCRAM, and one to spare. */
const roundTripsToConnect = 8;

/**
 * How long a server may take to begin a session.
 * - `brief`: the caller can do without this node, and a node that is gone must not hold it up.
 * - `usual`: the work fails without the connection.
 */
const beginMs = { brief: 2000, usual: 5000 };
export type ConnectPatience = keyof typeof beginMs;

/** By address, the last two measurements. The shorter one counts, so that one stall changes nothing. */
const measured = new Map<string, readonly number[]>();

export function roundTripMs(server?: Located): number {
  const samples = measured.get(server?.url ?? '');
  return samples === undefined ? assumedRoundTripMs : Math.ceil(Math.min(roundTripMsMax, ...samples));
}

export function noteRoundTrip({ url }: Located, tookMs: number): void {
  measured.set(url, [...(measured.get(url) ?? []).slice(-1), tookMs]);
}

/** Without a server, for one whose round trip is not measured. */
export const connectTimeoutMs = (server?: Located, patience: ConnectPatience = 'usual'): number =>
  beginMs[patience] + roundTripsToConnect * roundTripMs(server);

/** For a statement on an open connection that the server should finish within `workMs`. */
export const answerTimeoutMs = (server: Located, workMs: number): number => workMs + 2 * roundTripMs(server);

/** For a few statements that may have to open their connection first. */
export const sessionTimeoutMs = (server: Located | undefined, workMs: number): number =>
  workMs + (roundTripsToConnect + 4) * roundTripMs(server);
