/** Finds out up to which time changes are archived, and whether archiving still runs. Pure. */
import { backupArchives, type BackupArchive, type NodeArchive } from '../archive/state.ts';
import { limitsOf, obstacleText, writesText, type Coverage, type Limit } from '../archive/received.ts';
import { actions, advise } from '#core/platform/errors/actions.ts';
import {
  newestMember,
  otherwise,
  type ArchiveStatus,
  type Evidence,
  type Finding,
} from '#core/health/index.ts';
import type { BackupDetails } from './details.ts';

/** The archive may lag this much before health reports it. Losing all nodes would lose the writes of that time. */
const lagMaxMs = 60_000;

const wholeArchives = ({ nodes }: Evidence<BackupDetails>): BackupArchive[] =>
  backupArchives(nodes.map(({ name, details }) => ({ name, archives: details?.archives ?? null }))).filter(
    ({ wholeMs }) => wholeMs !== null,
  );

/** An archive that is dated in the future cannot restore the present either, so that distance counts too. */
const lagOf = ({ nowMs, reachedMs }: NodeArchive): number => Math.abs(Math.round(nowMs - reachedMs!));

interface Reach {
  /** The archive of the node that lags most. The backup can be restored only up to the end of this archive. */
  readonly slowest: NodeArchive;
  /**
   * The origin with the greatest gap in the archive. Undefined if all origins are archived up to the end of `slowest`.
   */
  readonly limit: Limit | undefined;
  /** Set if collections were created after the backup. */
  readonly uncovered: Coverage | undefined;
  /** The archive has the writes of all nodes up to this time. 0 if that is not known. */
  readonly completeMs: number;
}

function reachOf({ backup, parts, wholeMs }: BackupArchive): Reach {
  const slowest = parts.toSorted((a, b) => lagOf(b) - lagOf(a))[0]!;
  const scope = {
    nodes: parts.map(({ node }) => node),
    inPartsSinceMs: parts.some(({ inParts }) => inParts) ? wholeMs : null,
  };
  const [limit] = parts
    .flatMap(({ node, received }) => (received === null ? [] : limitsOf(node, received, scope)))
    .filter(({ completeMs }) => completeMs < slowest.reachedMs!)
    .toSorted((a, b) => a.completeMs - b.completeMs);
  const [uncovered] = parts
    .flatMap(({ received }) => received?.backups?.[backup] ?? [])
    .filter(({ lacks }) => lacks.length > 0)
    .toSorted((a, b) => a.coveredMs - b.coveredMs);
  const completeMs = Math.min(
    limit?.completeMs ?? slowest.reachedMs!,
    uncovered?.coveredMs ?? Infinity,
    // A collection may have been created after the last heartbeat.
    ...parts.map(({ received }) => (received?.backups?.[backup] === undefined ? 0 : received.atMs)),
  );
  return { slowest, limit, uncovered, completeMs };
}

const furthest = (archives: readonly BackupArchive[]): Reach | undefined =>
  archives.map(reachOf).toSorted((a, b) => lagOf(a.slowest) - lagOf(b.slowest))[0];

/** Returns undefined unless there is a finished backup whose archiving nodes all answer. */
export function archiveStatus(evidence: Evidence<BackupDetails>): ArchiveStatus | undefined {
  const best = furthest(wholeArchives(evidence).filter(({ away }) => away.length === 0));
  if (best === undefined) return undefined;
  const { slowest, completeMs } = best;
  return {
    backup: slowest.backup,
    reachedAt: new Date(slowest.reachedMs!).toISOString(),
    lagMs: lagOf(slowest),
    ...(completeMs > 0 && {
      completeAt: new Date(completeMs).toISOString(),
      completeLagMs: lagOf({ ...slowest, reachedMs: completeMs }),
    }),
  };
}

export function archiveFindings(evidence: Evidence<BackupDetails>): Finding[] {
  const { nodes } = evidence;
  const newest = nodes.find(({ name }) => name === newestMember(nodes)?.name);
  const { schedule, runs } = newest?.details?.backups ?? {};
  if (schedule == null) return [];
  const whole = wholeArchives(evidence);
  const best = furthest(whole.filter(({ broken, away }) => broken === null && away.length === 0));
  if (best !== undefined) return behind(best);
  // No problem yet before the first backup, or right after a backup, while the nodes have not found its manifest.
  const isBeginning = nodes.some(({ details }) =>
    details?.archives?.some(({ backup }) => backup === runs?.last?.backup),
  );
  if (whole.length === 0 && (runs?.last == null || isBeginning)) return [];
  const [last] = whole;
  const away =
    last === undefined ? 'no node that answers has an archive' : `node ${last.away[0]} does not answer`;
  return [
    {
      code: 'archive_broken',
      what: 'new changes are not archived, and would be lost with all nodes',
      ...otherwise(
        last?.broken ? `the archive of backup ${last.backup} has ended: ${last.broken}` : away,
        advise`wait for the new backup that the schedule begins by itself; ${actions.backupSchedule()} shows it`,
      ),
    },
  ];
}

/** Reports an archive that is being written, but whose node has not received some writes of a peer. */
function incomplete({ slowest, limit }: Reach): Finding[] {
  if (limit === undefined || slowest.nowMs - limit.completeMs <= lagMaxMs) return [];
  // If the node has never heard from the peer, the lag is counted from the end of the backup (`wholeMs`).
  if (limit.completeMs === 0 && slowest.nowMs - slowest.wholeMs! <= lagMaxMs) return [];
  return [
    {
      code: 'archive_behind',
      node: limit.node,
      what: `the archive of backup ${slowest.backup} may lack ${writesText(limit)}, so later moments are incomplete`,
      ...(limit.completeMs > 0 && { sinceMs: limit.completeMs }),
      ...otherwise(
        obstacleText(limit),
        limit.obstacle === 'not_archived'
          ? advise`wait for the new backup that the schedule begins by itself; ${actions.backupSchedule()} shows it`
          : `solve the other problems of ${limit.origin} and ${limit.node}; the archive then catches up by itself`,
      ),
    },
  ];
}

/** Reports new collections that have waited long for their first backup. */
function unarchived({ slowest, uncovered }: Reach): Finding[] {
  if (uncovered === undefined) return [];
  const sinceMs = Math.max(uncovered.coveredMs, slowest.wholeMs!);
  if (slowest.nowMs - sinceMs <= lagMaxMs) return [];
  return [
    {
      code: 'archive_behind',
      node: slowest.node,
      what: `the archive of backup ${slowest.backup} lacks these collections: ${uncovered.lacks.join(', ')}`,
      sinceMs,
      ...otherwise(
        'they were created after that backup',
        advise`wait for the new backup that the schedule begins by itself; ${actions.backupSchedule()} shows it`,
      ),
    },
  ];
}

function behind(reach: Reach): Finding[] {
  const archive = reach.slowest;
  const { node, backup, place, error, reachedMs, walBytes } = archive;
  if (error === null && lagOf(archive) <= lagMaxMs)
    return [...incomplete(reach), ...unarchived(reach)].slice(0, 1);
  return [
    {
      code: 'archive_behind',
      node,
      what:
        `the archive of backup ${backup} is ${Math.round(lagOf(archive) / 1000)} s behind, and node ${node} keeps ` +
        `${walBytes ?? 0} bytes of WAL for it`,
      sinceMs: reachedMs!,
      ...(error === null
        ? otherwise(
            `the replicator of node ${node} does not run, or it archives more slowly than the node is written`,
            `check that replicator, and the speed of ${place}`,
          )
        : otherwise(error, 'remove that cause; the archive then catches up by itself')),
    },
  ];
}
