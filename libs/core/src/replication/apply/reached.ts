/**
 * How far the commits of an origin are applied, as a position in the origin's WAL. Commit times cannot show this: after
 * a fast clock is corrected, new commits have earlier times than old ones. If an edge reads the WAL, its positions are
 * LSNs already. Kafka offsets are not LSNs, so the commit LSN of the last applied change is stored beside the offset.
 * Pure.
 */

/** For a row of pgquorum.progress: the edge has applied everything that the origin committed before this LSN. */
export const reachedSql = (row: string): string =>
  `case ${row}.log when 'kafka' then coalesce(${row}.commit_lsn, 0) else ${row}.position end`;

/**
 * Whether a node has applied everything that the origin of this pgquorum.source row had committed at a position, and
 * has no missed changes that must still be copied.
 */
export const hasReachedSql = (source: string, position: string): string =>
  `(${source}.state = 'ready' and coalesce((select ${reachedSql('g')} >= ${position}
      from pgquorum.progress g where g.origin = ${source}.origin and g.log = ${source}.log), false))`;

/**
 * SQL: the edges of this node in its topology (topology/edges.ts). Null if the node has never had a topology.
 */
const ownEdgesSql = `(select e.value from pgquorum.topology o
  join pgquorum.topology_part e on e.kind = 'edges' and e.name = o.name)`;

/** SQL: the Raft index of the last topology decision that changed the edges of this node. */
export const edgesIndexSql = `coalesce((${ownEdgesSql} ->> 'index')::float8, 0)`;

/** SQL: the edge between this node and the node of this name. Null if the topology has none. */
export const decidedEdgeSql = (name: string): string => `(${ownEdgesSql} -> 'peers' -> ${name})`;

/**
 * SQL: whether this node has applied all changes that it needs from an origin, up to a barrier. `barrier` is a row with
 * `origin`, `position` and `index`.
 */
export const hasAppliedSql = (barrier: string): string =>
  `coalesce(pgquorum.applied_position(${barrier}.origin, ${barrier}.index) >= ${barrier}.position, false)`;

export interface Reached {
  readonly position: bigint;
  /** LSN and commit time (by the origin's clock) of the origin's last commit before the position. 0: no new commit. */
  readonly commitLsn: bigint;
  readonly commitTimeMs: number;
}

/**
 * Combines two positions of a log. Keeps the time of the last commit, not the greatest time, because clocks may be set
 * back. Changes that are delivered again have a lower LSN, and leave the commit LSN and time as they are.
 */
export const advance = (before: Reached | null, next: Reached): Reached =>
  before === null || (next.commitLsn >= before.commitLsn && next.commitTimeMs > 0)
    ? next
    : { ...before, position: next.position };

/** The position that the edge reaches when a run is committed. */
export interface Watermark extends Reached {
  readonly changes: number;
}
