/**
 * How far the commits of an origin are applied, as a position in the origin's WAL. Commit times cannot show this:
 * after a fast clock is corrected, new commits have earlier times than old ones. With the WAL log, positions are LSNs
 * already. Kafka offsets are not, so the commit LSN of the last applied change is stored beside them. Pure.
 */

/** For a row of pgquorum.progress: the lane has applied everything that the origin committed before this LSN. */
export const reachedSql = (row: string): string =>
  `case ${row}.log when 'kafka' then coalesce(${row}.commit_lsn, 0) else ${row}.position end`;

/**
 * Whether a node has applied, in all lanes and streams, everything that the origin of this pgquorum.source row had
 * committed at a position, and has no missed changes that must still be copied.
 */
export const hasReachedSql = (source: string, position: string): string =>
  `(${source}.state = 'ready' and coalesce((select bool_and(r.lanes >= ${source}.lanes and r.reached >= ${position})
      from (select count(*) as lanes, min(${reachedSql('g')}) as reached from pgquorum.progress g
      where g.origin = ${source}.origin and g.log = ${source}.log group by g.stream) r), false))`;

export interface Reached {
  readonly position: bigint;
  /** LSN and commit time (by the origin's clock) of the origin's last commit before the position. 0: no new commit. */
  readonly commitLsn: bigint;
  readonly commitTimeMs: number;
}

/** The position that the lane reaches in a stream when its batch is committed. */
export interface ProgressMark extends Reached {
  readonly stream: number;
  readonly changes: number;
}
