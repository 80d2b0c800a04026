/**
 * Decides which changes an edge commits without waiting for the disk. Pure.
 *
 * A change from a log is durable at its origin, and stays in the log until it is confirmed. So it is safe that a crash
 * loses the commit on this node, under two conditions:
 * - The position is confirmed to the log only after the commit is on disk (flushed.pg.ts). After a crash the edge has
 *   lost its lock and ends; the next run of the edge continues from the position in the database, not from memory.
 * - Whoever relies on a state found on this node must first wait until that state is on disk. Acknowledgements of
 *   writes and copies always wait. Reads at QUORUM wait only for recent versions, because older changes, for example of
 *   a backlog, are committed with a flush. The two limits below differ by more than the allowed clock skew.
 *
 * If every apply transaction waited for a disk that takes 3 ms per commit, the appliers of three nodes would leave
 * users little disk time.
 */
import type { DataChange } from '../../../model/changes/change.ts';
import { hlcFromMs, hlcMs } from '../../../model/clocks/hlc.ts';
import type { HlcValue } from '../../../model/clocks/dot.ts';

const writtenWithinMs = 10_000;
const readWithinMs = 60_000;

const hlcOf = (change: DataChange): HlcValue =>
  change.kind === 'write' ? change.version.hlc : change.record.stateHlc;

export const mayBeFlushedLater = (changes: readonly DataChange[], nowMs: number): boolean =>
  changes.every((change) => hlcMs(hlcOf(change)) > nowMs - writtenWithinMs);

/** Versions with a greater hlc may be committed on a node, but not flushed yet. */
export const flushedUpTo = (nowMs: number): HlcValue => hlcFromMs(nowMs - readWithinMs);
