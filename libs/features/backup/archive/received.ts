/**
 * Calculates how complete an archive is, for health checks and restores. An archive has the commits of one node, and
 * that node may lack writes of its peers. So each heartbeat of the node says what the node has received
 * (pgquorum.received in migrations/000013_archive.sql). The heartbeat commits after the writes that it reports, so an
 * archive that has the heartbeat has the writes too. Pure.
 */

/** A node's progress with one origin. Times are in ms since 1970, by the cluster's clock. 0 means unknown. */
export interface ReceivedFrom {
  readonly origin: string;
  /** The node has read everything that the origin had committed by this time. */
  readonly readMs: number;
  /** The node has applied everything that the origin had committed by this time. */
  readonly appliedMs: number;
  /** The reason why the node has not applied later changes. Null if it only waits for the change log. */
  readonly obstacle: 'parked' | 'dead_letter' | 'missed' | 'resync' | null;
  /** The collections that `obstacle` affects; null means all. Other collections are complete up to `readMs`. */
  readonly collections: readonly string[] | null;
}

/** An archive has only the collections of its backup. */
export interface Coverage {
  /** Ten of the collections that the node has, and the backup does not. Names that were used again come first. */
  readonly lacks: readonly string[];
  /** No node had written to a collection outside the backup by this time. */
  readonly coveredMs: number;
}

export interface Received {
  readonly atMs: number;
  /** The heartbeat was sent at or after this time, whatever the clock of the node shows. 0 means unknown. */
  readonly sentMs: number;
  /** How far the clock of the node was ahead, as last measured. */
  readonly clockErrorMs: number;
  readonly origins: readonly ReceivedFrom[];
  /** By the id of the backup. Null until an archive knows its collections. */
  readonly backups: Readonly<Record<string, Coverage>> | null;
}

/** The archive of `node` has all writes of `origin` up to `completeMs`, and may lack later ones. */
export interface Limit {
  readonly node: string;
  readonly origin: string;
  readonly completeMs: number;
  readonly obstacle: ReceivedFrom['obstacle'] | 'not_archived';
}

export interface Scope {
  /** The nodes whose archives are read together. The archive of a node has all writes of that node itself. */
  readonly nodes: readonly string[];
  /** Undefined: all collections. */
  readonly collections?: readonly string[] | undefined;
  /**
   * The time of the snapshot if any collection has a replication factor, otherwise null. With a replication factor, a
   * node skips the changes of shards that it does not hold. So if a node without an archive writes after this time, the
   * write may be in no archive.
   */
  readonly inPartsSinceMs: number | null;
}

export const limitsOf = (node: string, { origins }: Received, scope: Scope): Limit[] =>
  origins
    .filter(({ origin }) => !scope.nodes.includes(origin))
    .map(({ origin, readMs, appliedMs, obstacle, collections }) => {
      const isConcerned =
        collections === null ||
        (scope.collections?.some((collection) => collections.includes(collection)) ?? true);
      const completeMs = isConcerned ? appliedMs : readMs;
      return completeMs > (scope.inPartsSinceMs ?? Infinity)
        ? { node, origin, completeMs: scope.inPartsSinceMs!, obstacle: 'not_archived' }
        : { node, origin, completeMs, obstacle: isConcerned ? obstacle : null };
    });

export const writesText = ({ origin, completeMs }: Limit): string =>
  `writes that ${origin} committed${completeMs > 0 ? ` after ${new Date(completeMs).toISOString()}` : ''}`;

export const obstacleText = ({ node, origin, obstacle }: Limit): string =>
  ({
    parked: `changes of ${origin} are parked on ${node}`,
    dead_letter: `changes of ${origin} are dead letters on ${node}`,
    missed: `${node} has missed changes of ${origin}`,
    resync: `${node} is being resynced from ${origin}`,
    not_archived: `${origin} may hold shards, and is not archived`,
    none: `${origin} or its replicator is down, or replication from it to ${node} is behind`,
  })[obstacle ?? 'none'];
