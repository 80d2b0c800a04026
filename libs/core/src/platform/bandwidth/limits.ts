/**
 * The bandwidth limits of edges (the replication from one node to another). Limits that were set while the cluster runs
 * override the settings. Pure.
 */

/** Null means no limit. */
export interface Limits {
  /** The limit for each single edge. */
  readonly bytesPerSecond: number | null;
  /** The limit for all edges into one node together. */
  readonly totalBytesPerSecond: number | null;
}

export interface StoredLimits extends Limits {
  readonly revision: number;
}

export interface LimitsView extends Limits {
  /** How often the limits were changed, for `If-Match`. "0" means that no limit was ever set, so the settings apply. */
  readonly revision: string;
}

/** In the settings, 0 means no limit. */
export const limitsOf = (settings: {
  readonly bandwidthBytesPerS: number;
  readonly bandwidthTotalBytesPerS: number;
}): Limits => ({
  bytesPerSecond: settings.bandwidthBytesPerS || null,
  totalBytesPerSecond: settings.bandwidthTotalBytesPerS || null,
});

export const newest = (all: readonly (StoredLimits | null)[]): StoredLimits | null =>
  all.reduce(
    (found, limits) => (limits !== null && limits.revision > (found?.revision ?? 0) ? limits : found),
    null,
  );

export const limitsView = (stored: StoredLimits | null, settings: Limits): LimitsView => ({
  bytesPerSecond: (stored ?? settings).bytesPerSecond,
  totalBytesPerSecond: (stored ?? settings).totalBytesPerSecond,
  revision: String(stored?.revision ?? 0),
});
