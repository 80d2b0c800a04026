/** Finds out how far the archive of changes reaches, and whether it continues. Pure. */
import { backupArchives, type BackupArchive, type NodeArchive } from '../../backup/archive/state.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import { otherwise } from './causes.ts';
import { newestMember, type Evidence } from './evidence.ts';
import type { ArchiveStatus, Finding } from './problem.ts';

/** No more than this may be lost with all nodes. */
const lagMaxMs = 60_000;

const wholeArchives = ({ nodes }: Evidence): BackupArchive[] =>
  backupArchives(nodes.map(({ name, details }) => ({ name, archives: details?.archives ?? null }))).filter(
    ({ wholeMs }) => wholeMs !== null,
  );

const lagOf = ({ nowMs, reachedMs }: NodeArchive): number => Math.max(0, Math.round(nowMs - reachedMs!));

/** A backup reaches as far as its slowest node. Returns that node's archive, of the backup that reaches furthest. */
const furthest = (archives: readonly BackupArchive[]): NodeArchive | undefined =>
  archives
    .map(({ parts }) => parts.toSorted((a, b) => lagOf(b) - lagOf(a))[0]!)
    .toSorted((a, b) => lagOf(a) - lagOf(b))[0];

/** Undefined if no node that answers knows it. */
export function archiveStatus(evidence: Evidence): ArchiveStatus | undefined {
  const best = furthest(wholeArchives(evidence).filter(({ away }) => away.length === 0));
  return (
    best && { backup: best.backup, reachedAt: new Date(best.reachedMs!).toISOString(), lagMs: lagOf(best) }
  );
}

export function archiveFindings(evidence: Evidence): Finding[] {
  const { nodes } = evidence;
  const newest = nodes.find(({ name }) => name === newestMember(nodes)?.name);
  const { schedule, runs } = newest?.details?.backups ?? {};
  if (schedule == null) return [];
  const whole = wholeArchives(evidence);
  const best = furthest(whole.filter(({ broken, away }) => broken === null && away.length === 0));
  if (best !== undefined) return behind(best);
  // Before the first backup there is nothing to continue. Right after it, the nodes have not found its manifest yet.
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

function behind(archive: NodeArchive): Finding[] {
  const { node, backup, place, error, reachedMs, walBytes } = archive;
  if (error === null && lagOf(archive) <= lagMaxMs) return [];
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
