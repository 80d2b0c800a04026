/**
 * Removes the backups that the schedule no longer keeps, and the remains of backups that were interrupted.
 *
 * A restore to a moment needs the last backup before that moment, with the archive in its folder. So retention finds
 * the oldest backup that it must keep, and removes only whole backups that are older. It never removes a backup that
 * was made by hand, belongs to another cluster, has an unreadable manifest, or is protected by a hold
 * (targets/hold.ts). Nor does it remove one that a remaining incremental backup builds on.
 */
import { slowestClockMs } from '#core/platform/runtime.ts';
import type { BackupRetention } from '../format/schedule.ts';
import { backupFolders, isInFuture, listBackups } from '../format/backups.ts';
import { manifestName, timeOfId, type Manifest } from '../format/manifest.ts';
import { isHeld } from '../targets/hold.ts';
import type { BackupTarget, Cancellable } from '../targets/target.ts';

/** A folder without a manifest is removed when none of its files has changed for this long. */
export const leftoverAfterMs = 24 * 3_600_000;

/**
 * The name of a flag file. Only backups with this file count for the retention limits: backups that ran at their
 * regular time and have passed their verification. Otherwise a series of bad backups, or of extra backups after
 * `alter table` statements, would make retention remove the good backups.
 */
const countedName = (id: string): string => `${id}/counted`;

export async function markCounted(
  target: BackupTarget,
  id: string,
  options: Cancellable = {},
): Promise<void> {
  await target.write(countedName(id), '', { ...options, plain: true });
}

export interface RetainedBackup {
  readonly id: string;
  /** The earliest moment to which this backup can restore. */
  readonly fromMs: number;
  readonly isCounted: boolean;
}

/** `backups` begins with the newest. Returns the ids of the backups that no retention limit keeps, oldest first. */
export function expiredBackups(
  backups: readonly RetainedBackup[],
  { count = 1, ageMs }: BackupRetention,
  nowMs: number,
): string[] {
  const counted = backups.filter(({ isCounted }) => isCounted);
  // A backup that follows a recent one is recent too, even if a clock that was behind has dated it.
  const oldestRecent = counted.findLastIndex(
    ({ fromMs }) => fromMs > nowMs - (ageMs ?? 0) && fromMs <= nowMs,
  );
  const oldestKept = counted
    .slice(Math.max(count - 1, oldestRecent))
    .find(({ fromMs }) => ageMs === undefined || fromMs <= nowMs - ageMs);
  if (oldestKept === undefined) return [];
  return backups
    .slice(backups.indexOf(oldestKept) + 1)
    .map(({ id }) => id)
    .toReversed();
}

export interface RetentionOptions extends Cancellable {
  readonly cluster: string;
  readonly keep: BackupRetention;
  /** The backups whose archive is still being written. They are kept, because newer backups may lack these changes. */
  readonly archiving: readonly string[];
  readonly onRemoved: (id: string) => Promise<void> | void;
}

/** Returns false if an expired backup was not removed because it is still in use. */
export async function removeExpired(target: BackupTarget, options: RetentionOptions): Promise<boolean> {
  const { cluster, keep, archiving, signal } = options;
  const backups: RetainedBackup[] = [];
  const remaining = new Map((await listBackups(target)).backups.map((manifest) => [manifest.id, manifest]));
  for (const manifest of remaining.values()) {
    if (!manifest.isScheduled || manifest.cluster !== cluster) continue;
    const isCounted = (await target.readWhole(countedName(manifest.id), { signal })) !== null;
    backups.push({ id: manifest.id, fromMs: fromMsOf(manifest), isCounted });
  }
  const expired = expiredBackups(backups, keep, slowestClockMs());
  // Remove an incremental backup before those that it builds on, so that every listed backup can be restored.
  const isFull = (id: string): boolean => remaining.get(id)!.earlier === undefined;
  const ordered = [...expired.filter((id) => !isFull(id)).toReversed(), ...expired.filter(isFull)];
  let isComplete = true;
  for (const id of ordered) {
    if (isBuiltOn(id, [...remaining.values()])) continue;
    if (archiving.includes(id) || !(await removeUnlessHeld(target, id, signal))) {
      isComplete = false;
      continue;
    }
    remaining.delete(id);
    await options.onRemoved(id);
  }
  return isComplete;
}

const isBuiltOn = (id: string, backups: readonly Manifest[]): boolean =>
  backups.some(({ earlier }) => earlier?.some((backup) => backup.id === id));

const fromMsOf = ({ nodes }: Manifest): number => Math.max(...nodes.map(({ at }) => Date.parse(at)));

async function removeUnlessHeld(target: BackupTarget, id: string, signal?: AbortSignal): Promise<boolean> {
  const manifest = await target.readWhole(manifestName(id), { signal });
  if (await isHeld(target, id, { signal })) return false;
  await target.remove(manifestName(id), { signal });
  // Check for holds again: a reader may have taken a hold and read the manifest since the first check.
  if (await isHeld(target, id)) {
    if (manifest !== null) await target.write(manifestName(id), manifest, { plain: true });
    return false;
  }
  await target.removeFolder(id, { signal });
  return true;
}

/**
 * Removes folders without a manifest, temporary files and multipart uploads. It touches only folders that have the name
 * of a backup. A running backup keeps its folder, because it renews a hold there. Returns the ids of the removed
 * folders.
 */
export async function removeLeftovers(
  target: BackupTarget,
  {
    signal,
    idleSince = new Date(slowestClockMs() - leftoverAfterMs),
  }: Cancellable & { readonly idleSince?: Date } = {},
): Promise<string[]> {
  const removed: string[] = [];
  const isIdle = async (id: string): Promise<boolean> => {
    let hasFiles = false;
    for await (const { name, modifiedAt } of target.list(id, { signal })) {
      if (modifiedAt >= idleSince || name === manifestName(id)) return false;
      hasFiles = true;
    }
    // The folder of a backup that has just begun may still be empty.
    const beganAt = timeOfId(id);
    return beganAt < idleSince || (hasFiles && isInFuture(beganAt.getTime()));
  };
  for (const id of await backupFolders(target, { signal })) {
    const isWhole = (await target.readWhole(manifestName(id), { signal })) !== null;
    await target.removeUnfinished(id, idleSince, { signal });
    if (isWhole || !(await isIdle(id))) continue;
    // An incremental backup needs the files of its base, but not its manifest.
    if (isBuiltOn(id, (await listBackups(target)).backups)) continue;
    await target.removeFolder(id, { signal });
    removed.push(id);
  }
  return removed;
}
