/** Backups and restores. */
import { z } from 'zod';
import { backupIdPattern, type BackupView } from '../format/manifest.ts';
import { operations } from '#api/operation.ts';
import {
  accepted,
  answer,
  filters,
  seesCluster,
  shortPage,
  shortPageQuery,
  shows,
  time,
} from '#api/schemas.ts';
import { tableOfCollection } from '#api/operations/collections.ts';

export const backupId = z.string().regex(backupIdPattern, 'must be the id of a backup');
export const backupTarget = filters.text
  .optional()
  .describe('A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET.');

export const backup = shows<BackupView>()(
  z
    .object({
      id: z.string(),
      cluster: z.string(),
      at: time.describe('The time of the snapshot.'),
      finishedAt: time,
      bytes: z.number().describe('The size of its own files, without the archive.'),
      collections: z.array(
        z
          .object({ name: z.string(), rows: z.number(), table: tableOfCollection })
          .meta({ id: 'BackupCollection' }),
      ),
      nodes: z.array(z.string()).describe('The nodes that were dumped.'),
      scheduled: z.boolean(),
      archive: z.boolean().describe('Whether the changes after the snapshot are archived.'),
      warnings: z
        .array(z.string())
        .describe('Reasons why the backup may lack writes that were made before it.'),
      base: z.string().optional().describe('Only for an incremental backup: the backup that it builds on.'),
    })
    .meta({ id: 'Backup' }),
);

export const backupOperations = operations('backups', {
  createBackup: {
    summary: 'Makes a backup, while everybody goes on writing.',
    guide: 'operating/backups.md#backups',
    http: 'POST /v1/backups',
    rpc: 'Backups/CreateBackup',
    client: 'backups.create',
    needs: ['backups:admin'],
    audit: { action: 'backups.create', fields: ['collections', 'target'] },
    body: z
      .strictObject({
        collections: z.array(filters.collection).min(1).optional().describe('Default: all collections.'),
        target: backupTarget,
      })
      .meta({ id: 'BackupRequest' }),
    bodyOptional: true,
    answers: accepted,
  },
  listBackups: {
    summary: 'The backups in a target, newest first.',
    http: 'GET /v1/backups',
    rpc: 'Backups/ListBackups',
    client: 'backups.list',
    needs: ['backups:admin', ...seesCluster],
    topology: true,
    query: shortPageQuery.extend({ target: backupTarget }).meta({ id: 'BackupQuery' }),
    answers: answer(
      'The backups.',
      shortPage(backup)
        .extend({
          target: z.string(),
          damaged: z.array(z.string()).describe('The ids of backups whose manifest cannot be read.'),
        })
        .meta({ id: 'BackupPage' }),
    ),
  },
  verifyBackup: {
    summary: 'Checks the files of a backup and of its archive, and restores it on trial if asked to.',
    guide: 'operating/backups.md#verifying-a-backup',
    http: 'POST /v1/backups/{id}/verify',
    rpc: 'Backups/VerifyBackup',
    client: 'backups.verify',
    needs: ['backups:admin'],
    audit: { action: 'backups.verify', fields: ['id', 'target', 'restore'] },
    params: z.object({ id: backupId }),
    body: z
      .strictObject({
        target: backupTarget,
        restore: z.boolean().optional().describe('Also restores into throw-away nodes, and compares.'),
      })
      .meta({ id: 'BackupVerifyRequest' }),
    bodyOptional: true,
    answers: accepted,
  },
  restoreBackup: {
    summary: 'Restores a backup, to its newest state or to a moment.',
    guide: 'operating/backups.md#restoring',
    http: 'POST /v1/restores',
    rpc: 'Backups/RestoreBackup',
    client: 'backups.restore',
    needs: ['cluster:admin'],
    audit: {
      action: 'backups.restore',
      fields: ['backup', 'target', 'to', 'collections', 'as', 'dryRun', 'allowIncomplete'],
    },
    body: z
      .strictObject({
        backup: backupId.optional().describe('Default: the backup that comes closest to the moment.'),
        target: backupTarget,
        to: z
          .strictObject({
            time: filters.text
              .optional()
              .describe(
                'A time with its zone, such as `2026-12-20 14:05 UTC`, or one like `10 minutes ago`.',
              ),
            snapshot: z.boolean().optional().describe('The snapshot of the backup, without its archive.'),
          })
          .meta({ id: 'RestoreMoment' })
          .optional()
          .describe('Default: the newest state.'),
        collections: z.array(filters.collection).min(1).optional().describe('Default: all of the backup.'),
        as: filters.collection.optional().describe('Restores one collection under this name.'),
        dryRun: z
          .boolean()
          .optional()
          .describe('Reports what the restore would change, and changes nothing.'),
        allowIncomplete: z
          .boolean()
          .optional()
          .describe(
            'Overwrites rows also if writes from before the moment may be missing. A dry run names them.',
          ),
      })
      .meta({ id: 'RestoreRequest' }),
    answers: accepted,
  },
});
