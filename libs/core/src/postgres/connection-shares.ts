/** Divides the connections that a gateway may have to one node. Pure. */
import type { Settings } from '../platform/config/settings.ts';

/**
 * The connections that are reserved for health checks and status. If other work could use them, a busy node would look
 * like a lost one.
 */
export const statusConnections = 2;

export interface ConnectionShares {
  /** Size of the pool for requests. Work that needs a connection of its own reduces the pool meanwhile. */
  readonly poolMax: number;
  /** How many connections of `poolMax` other work may hold for longer than a request. Requests always keep the rest. */
  readonly othersMax: number;
  /** How many connections of `othersMax` may be used for writes to replicas other than the coordinator. */
  readonly fanOutMax: number;
}

export function connectionShares({
  connectionsPerNode,
}: Pick<Settings, 'connectionsPerNode'>): ConnectionShares {
  const poolMax = connectionsPerNode - statusConnections;
  return {
    poolMax,
    othersMax: Math.floor((poolMax * 2) / 3),
    fanOutMax: Math.max(2, Math.floor(connectionsPerNode / 6)),
  };
}

/** How many single-request transactions run at once. They are short, so more would only wait for each other's locks. */
export const runsAtOnce = 8;

/**
 * The most transactions that a gateway has open at once. Each may have one connection and one prepared transaction on a
 * node. These connections do not count against `connectionsPerNode`.
 */
export const transactionsAtOnce = ({ openTransactionsMax }: Pick<Settings, 'openTransactionsMax'>): number =>
  openTransactionsMax + runsAtOnce;

/**
 * The number of replication origins on a node that all gateways share when they deliver writes to it. An origin
 * occupies shared memory on the server and its standbys forever, so their number must not grow with the number of
 * gateways. If all are in use, a gateway delivers its write without a replication origin.
 */
export const briefOriginsMax = 2;
