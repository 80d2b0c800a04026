/**
 * Finds out whether a restore may lack writes. The caller names a time, the moment. The restore replays each archived
 * node up to its last commit before then, its restore point. A write that a peer committed before the moment is missing
 * if it reached the node after that point.
 *
 * The last heartbeat before a restore point says up to which time the node had received all writes of its peers
 * (archive/received.ts). That time is always a little before the moment. So this code reads the archive past the
 * restore point, until a heartbeat shows that the remaining writes have arrived, and checks those writes.
 *
 * A restore also lacks the collections that were created after its backup, and commits that a wrong clock has dated
 * too late.
 */
import {
  conflictsLabel,
  jumpLabel,
  receivedOf,
  valueOf,
  versionsLabel,
  type ArchiveRow,
  type RestorePoint,
} from '../archive/files.ts';
import {
  readAfter,
  receivedBefore,
  snapshotOf,
  timeText,
  type ArchivedBeat,
  type ArchiveSource,
} from '../archive/read.ts';
import {
  limitsOf,
  obstacleText,
  writesText,
  type Limit,
  type Received,
  type Scope,
} from '../archive/received.ts';
import type { BackupNode } from '../format/manifest.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import { readAheadMs, type Cut } from './complete.ts';

export interface Missing {
  /** Each warning says which writes may be missing, and why. */
  readonly warnings: string[];
  /**
   * True if a node has no heartbeat before its restore point. Then the warnings in the backup's manifest apply to the
   * restore too.
   */
  readonly isAtSnapshot: boolean;
  /** True if a warning may go away when the archive has grown. */
  readonly isUndecided: boolean;
}

/** Under load, some writes are always in transit. So the writes of the last second do not count as missing. */
const inFlightMs = 1000;
/** While replication between two nodes is healthy, its heartbeats and stored positions are at most this old. */
const heardWithinMs = 10_000;

const isBehind = ({ completeMs, obstacle }: Limit, atMs: number): boolean =>
  atMs - completeMs > (obstacle === null ? heardWithinMs : inFlightMs);

const warningOf = (limit: Limit, more = ''): string =>
  `${writesText(limit)} may be missing: at that moment, ${obstacleText(limit)}${more}`;

interface Wanted {
  /** The moment that the caller asked for, or null if that moment is not before the end of the archives. */
  readonly namedMs: number | null;
  /** Whether the caller asked for all collections of that moment. */
  readonly isOfAll: boolean;
}

export async function findMissing(cut: Cut, { namedMs, isOfAll }: Wanted): Promise<Missing> {
  const { target, manifest, collections, points, signal } = cut;
  const isInParts = collections.some(({ definition }) => definition.replicationFactor !== undefined);
  const names = collections.map(({ name }) => name);
  const scope = {
    nodes: [...points.keys()].map(({ name }) => name),
    collections: isOfAll ? undefined : names,
    inPartsSinceMs: isInParts ? Math.max(...manifest.nodes.map(({ at }) => Date.parse(at))) : null,
  };
  const found = { warnings: [] as string[], isAtSnapshot: false, isUndecided: false };
  const lacking = new Set<string>();
  for (const [node, point] of points) {
    const source = { target, backup: manifest.id, node, signal };
    const received = await receivedBefore(source, point);
    const limits = received && limitsOf(node.name, received, scope);
    found.isAtSnapshot ||= received === null;
    const { lacks, hasJumped } = await checkHeartbeats(source, received, namedMs);
    for (const name of lacks) lacking.add(name);
    if (hasJumped)
      found.warnings.push(
        `the clock of ${node.name} jumped near that moment, so earlier writes may be missing, and later ones included`,
      );
    if (namedMs === null)
      found.warnings.push(
        ...(limits ?? []).filter((limit) => isBehind(limit, point.timeMs)).map((limit) => warningOf(limit)),
      );
    else {
      const { warnings, isUndecided } = await checkArrivals(source, point, { limits, scope, names, namedMs });
      found.warnings.push(...warnings);
      found.isUndecided ||= isUndecided;
    }
  }
  // If the name of a wanted collection is among them, the backup has an earlier collection of that name.
  const lacked = [...lacking].filter((name) => isOfAll || names.includes(name));
  if (lacked.length > 0)
    found.warnings.push(
      `backup ${manifest.id} lacks the collections that were created after it, such as ${lacked.join(', ')}`,
    );
  return found;
}

/**
 * Reads the archive from the last heartbeat before the moment until the heartbeats say enough about that moment.
 * `lacks` are collections that may have existed then, and are not in the backup.
 */
async function checkHeartbeats(
  source: ArchiveSource,
  before: ArchivedBeat | null,
  namedMs: number | null,
): Promise<{ lacks: readonly string[]; hasJumped: boolean }> {
  let coverage = before?.backups?.[source.backup];
  let hasJumped = false;
  if (namedMs === null) return { lacks: coverage?.lacks ?? [], hasJumped };
  const isCoverageKnown = (): boolean =>
    coverage !== undefined && (coverage.lacks.length > 0 || coverage.coveredMs >= namedMs - inFlightMs);
  let beat: Received | null = null;
  let sentMs = 0;
  try {
    reading: for await (const entries of readAfter(source, before?.point ?? snapshotOf(source)))
      for (const entry of entries) {
        if (entry.kind === 'row') {
          beat = receivedOf(entry) ?? beat;
          hasJumped ||= sentMs < namedMs && entry.row.table.collection === jumpLabel;
        } else if (beat !== null) {
          sentMs = beat.sentMs;
          if (!isCoverageKnown()) coverage = beat.backups?.[source.backup];
          if (sentMs >= namedMs + (isCoverageKnown() ? 0 : readAheadMs)) break reading;
        }
      }
  } catch (cause) {
    // A damaged file must not prevent a restore to a moment before it.
    if (!hasCode(cause, 'backup_damaged')) throw cause;
  }
  return { lacks: coverage?.lacks ?? [], hasJumped };
}

/** The time of the write, if the row shows that the node has applied a write of a peer. */
function arrivalMs(row: ArchiveRow, { number }: BackupNode, collections: readonly string[]): number | null {
  const label = row.row.table.collection;
  const text = (column: string): string => valueOf(row, column)!.toString('utf8');
  if (label === conflictsLabel) {
    const isLoser = text('state') === 'open' && valueOf(row, 'loser_origin')!.readInt16BE() !== number;
    return isLoser && collections.includes(text('collection'))
      ? valueOf(row, 'loser_hlc')!.readIntBE(0, 6)
      : null;
  }
  const isApplied =
    valueOf(row, 'applied')?.[0] === 1 && collections.some((name) => versionsLabel(name) === label);
  return isApplied ? valueOf(row, 'hlc')!.readIntBE(0, 6) : null;
}

async function checkArrivals(
  source: ArchiveSource & { readonly node: BackupNode },
  point: RestorePoint,
  {
    limits,
    scope,
    names,
    namedMs,
  }: { limits: Limit[] | null; scope: Scope; names: string[]; namedMs: number },
): Promise<Omit<Missing, 'isAtSnapshot'>> {
  const { node } = source;
  const warnings: string[] = [];
  // `awaited` has the origins whose writes up to the moment have not all arrived yet, with their limits at the restore
  // point. `latest` has the limits of the last heartbeat that was read.
  let awaited = limits?.filter(({ completeMs }) => completeMs < namedMs);
  let latest = limits ?? [];
  let earliestMs = Infinity;
  let reachedMs = point.timeMs;
  // Whether a write from before the moment may have arrived late. A node that is behind applies only the last of
  // several writes of a row, so for such a node any arrival may hide an earlier write.
  const isLate = (limit: Limit): boolean =>
    earliestMs < (isBehind(limit, namedMs) ? Infinity : namedMs - inFlightMs);
  const latestOf = (limit: Limit): Limit | undefined => latest.find(({ origin }) => origin === limit.origin);
  const take = (row: ArchiveRow): void => {
    earliestMs = Math.min(earliestMs, arrivalMs(row, node, names) ?? Infinity);
    const received = receivedOf(row);
    if (received === null) return;
    latest = limitsOf(node.name, received, scope);
    awaited ??= latest.map((limit) => ({
      ...limit,
      completeMs: Math.min(limit.completeMs, Date.parse(node.at)),
    }));
    const over = awaited.filter((limit) => (latestOf(limit)?.completeMs ?? Infinity) >= namedMs);
    for (const limit of over.filter(isLate))
      warnings.push(warningOf(limit, `. A restore to ${timeText(received.atMs)} has them`));
    awaited = awaited.filter((limit) => !over.includes(limit));
  };
  const isDone = (): boolean => awaited?.length === 0 || reachedMs > namedMs + readAheadMs;
  try {
    if (!isDone())
      reading: for await (const entries of readAfter(source, point))
        for (const entry of entries) {
          if (entry.kind === 'row') take(entry);
          else reachedMs = entry.point.timeMs;
          if (isDone()) break reading;
        }
  } catch (cause) {
    // A damaged file must not prevent a restore to a moment before it. The result names what is not known.
    if (!hasCode(cause, 'backup_damaged')) throw cause;
  }
  let isUndecided = false;
  for (const limit of awaited ?? []) {
    const last = latestOf(limit)!;
    if (isLate(limit)) warnings.push(warningOf(limit));
    else if (isBehind(last, reachedMs)) warnings.push(warningOf(last));
    else {
      isUndecided = true;
      warnings.push(
        `${writesText(last)} may be missing: the archive ends before ${node.name} has confirmed them`,
      );
    }
  }
  return { warnings, isUndecided };
}
