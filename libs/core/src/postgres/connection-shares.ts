/** Divides the connections that a gateway may have to one node. Pure. */
import type { Settings } from '../platform/config/settings.ts';

/**
 * For health checks and status. Nothing else may use these connections: otherwise a busy node would look like a lost
 * one.
 */
export const statusConnections = 2;

export interface ConnectionShares {
  /** Size of the pool for requests. Other work may take some of these places. */
  readonly poolMax: number;
  /** How many of these places other work may take for longer than a request. Requests always keep the rest. */
  readonly othersMax: number;
  /** How many of the places for other work may be used for writes to further replicas. */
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
 * Each of these transactions may have one connection and one prepared transaction on a node. The connections are not
 * part of `connectionsPerNode`.
 */
export const transactionsAtOnce = ({ openTransactionsMax }: Pick<Settings, 'openTransactionsMax'>): number =>
  openTransactionsMax + runsAtOnce;

/**
 * The replication origins that all gateways share on a node. An origin occupies shared memory on the server and its
 * standbys forever, so their number must not grow with the number of gateways. Further deliveries use no origin.
 */
export const briefOriginsMax = 2;
