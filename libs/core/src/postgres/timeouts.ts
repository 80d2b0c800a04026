/**
 * The one place for timeouts that depend on distance. Each is the time that the server may take for its work, plus the
 * round trips that the work needs. So a node in a far region does not time out, and a near node that hangs is noticed
 * soon.
 *
 * connect.pg.ts measures the round trip whenever it opens a connection, also if that connection then times out.
 */

interface Located {
  readonly url: string;
}

/** For a server that has not answered yet, assume that it is on the other side of the earth. */
const assumedRoundTripMs = 400;
/** Measured round trips are capped at this time. A server that takes longer is slow, not far away. */
const roundTripMsMax = 1000;
/** Round trips are compared in steps of this size, because a busy machine can change a measurement by as much. */
const sameDistanceMs = 25;
/**
 * The round trips to open a connection: one for TCP, one to request TLS, up to two for TLS, one to start the session,
 * two for SCRAM, and one to spare.
 */
const roundTripsToConnect = 8;

/**
 * How long a server may take to begin a session.
 * - `brief`: the caller can do without this node, and a node that is gone must not hold it up.
 * - `usual`: the work fails without the connection.
 */
const beginMs = { brief: 2000, usual: 5000 };
export type ConnectPatience = keyof typeof beginMs;

/**
 * The last two round-trip times of each server, by its URL. The shorter one counts, so that one stall changes nothing.
 */
const measured = new Map<string, readonly number[]>();

export function roundTripMs(server?: Located): number {
  const samples = measured.get(server?.url ?? '');
  return samples === undefined ? assumedRoundTripMs : Math.ceil(Math.min(roundTripMsMax, ...samples));
}

/** For sorting: servers with a lower number are clearly nearer. */
export const distanceOf = (server: Located): number => Math.floor(roundTripMs(server) / sameDistanceMs);

export function noteRoundTrip({ url }: Located, tookMs: number): void {
  measured.set(url, [...(measured.get(url) ?? []).slice(-1), tookMs]);
}

/** Without `server`, returns the timeout for a server whose round trip is not measured. */
export const connectTimeoutMs = (server?: Located, patience: ConnectPatience = 'usual'): number =>
  beginMs[patience] + roundTripsToConnect * roundTripMs(server);

/** The timeout for a statement on an open connection that the server should finish within `workMs`. */
export const answerTimeoutMs = (server: Located, workMs: number): number => workMs + 2 * roundTripMs(server);

/** The timeout for a few statements that may have to open their connection first. */
export const sessionTimeoutMs = (server: Located | undefined, workMs: number): number =>
  workMs + (roundTripsToConnect + 4) * roundTripMs(server);

/** The round trips that work on several nodes may need, each to the farthest of them. */
const roundTripsOf = {
  /** A Raft election: the pre-vote and the vote. */
  election: 2,
  /** A Raft decision: to the leader, from there to a majority and back, and then to all nodes. */
  decision: 3,
  /** A position in the change log is taken as a barrier, and the changes before it are sent, applied and confirmed. */
  catchUp: 6,
  /** A change of collections keeps its locks for up to this many round trips. Attaching a table needs the most. */
  change: 20,
};

/**
 * The timeout for work on several nodes that needs `workMs` if they are near. Servers that have never answered do not
 * count.
 */
export function spreadTimeoutMs(
  servers: readonly Located[],
  work: keyof typeof roundTripsOf,
  workMs: number,
): number {
  const known = servers.filter(({ url }) => measured.has(url));
  return workMs + roundTripsOf[work] * Math.max(0, ...known.map(roundTripMs));
}
