/** Runs the job `verify-backup`. It changes nothing in the cluster. */
import type { JobWork } from '#core/jobs/job.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { earlierArchives, type EarlierArchive } from '../archive/earlier.ts';
import { archiveReach, checkArchive, listArchive, readUntil, type ArchiveSource } from '../archive/read.ts';
import { readManifest } from '../format/backups.ts';
import { filesOf } from '../format/manifest.ts';
import { holdBackup } from '../targets/hold.ts';
import { openTarget, type TargetSettings } from '../targets/open.ts';
import { restoreOnTrial, type StartThrowAwayNode } from './trial.pg.ts';
import type { VerifyBackupJob } from './verify-job.ts';

export interface VerifyNeeds {
  readonly settings: TargetSettings;
  readonly startNode: StartThrowAwayNode;
  readonly logger: Logger;
}

export const verifyBackupWork =
  ({ settings, startNode, logger }: VerifyNeeds): JobWork<VerifyBackupJob> =>
  async (job) => {
    const { signal } = job;
    const { backup, restore, isBaseVerified = false } = job.arguments;
    const target = await openTarget(settings, job.arguments.target);
    // Check first that the backup exists, because taking a hold would create its folder.
    await readManifest(target, backup);
    const hold = await holdBackup(target, backup, job.id);
    try {
      const manifest = await readManifest(target, backup);
      const collections = manifest.collections.filter(
        ({ dumpedIn }) => !isBaseVerified || dumpedIn === undefined,
      );
      const dumped = filesOf(
        manifest,
        collections.flatMap(({ dumps }) => dumps),
      );
      const bytes = dumped.reduce((sum, file) => sum + file.bytes, 0);
      let done = 0;
      for (const file of dumped) {
        await target.check(file.name, file, { signal });
        await job.report({ done: (done += file.bytes), total: bytes, unit: 'bytes' });
      }
      for (const { name } of manifest.nodes)
        for (const archive of earlierArchives({ target, manifest, signal }, name, collections))
          await verifyEarlier(archive);
      const archives = [];
      for (const node of manifest.hasArchive ? manifest.nodes : [])
        archives.push(await verifyArchive({ target, backup, node, signal }));
      const untilMs = Math.min(...archives.map(({ timeMs }) => timeMs));
      return {
        backup,
        target: target.place,
        files: archives.reduce((sum, { files }) => sum + files, dumped.length),
        bytes,
        archivedUntil: manifest.hasArchive ? new Date(untilMs).toISOString() : null,
        ...(restore
          ? await restoreOnTrial({ ...manifest, collections }, { target, startNode, logger, signal })
          : { restored: null, completedTransactions: [], warnings: [] }),
      };
    } finally {
      await hold.release();
    }
  };

/** Checks the part of an earlier archive that an incremental backup needs. Without the private key, only its names. */
async function verifyEarlier(archive: EarlierArchive): Promise<void> {
  try {
    for await (const _entries of readUntil(archive, archive.until));
  } catch (cause) {
    if (!hasCode(cause, 'backup_key_missing')) throw cause;
  }
}

/** Checks the archive of one node. Without the private key, checks only the file names for a gap. */
async function verifyArchive(source: ArchiveSource): Promise<{ files: number; timeMs: number }> {
  try {
    const { files, last } = await checkArchive(source);
    return { files, timeMs: last.timeMs };
  } catch (cause) {
    if (!hasCode(cause, 'backup_key_missing')) throw cause;
    const { last, gap } = await archiveReach(source);
    if (gap !== null) throw new PgquorumError('backup_file_missing', gap);
    return { files: (await listArchive(source)).length, timeMs: last.timeMs };
  }
}
