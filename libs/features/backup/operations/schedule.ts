/** The schedule of backups. */
import { z } from 'zod';
import { backupSteps, backupVerifications } from '../format/schedule.ts';
import { operations } from '#api/operation.ts';
import { answer, nothing, seesCluster, time } from '#api/schemas.ts';
import { backupTarget } from './backups.ts';

const dayMs = 86_400_000;
const guide = 'operating/backups.md#backups-on-a-schedule';

const everyMs = z
  .int()
  .min(1000)
  .max(366 * dayMs)
  .describe('The time from the start of one backup to the start of the next.');

const keep = z
  .strictObject({
    count: z.int().min(1).max(10_000).optional().describe('Keeps so many backups.'),
    ageMs: z
      .int()
      .min(1000)
      .max(36_600 * dayMs)
      .optional()
      .describe('Keeps all that is needed to restore to any moment that is at most so old.'),
  })
  .refine(({ count, ageMs }) => (count ?? ageMs) !== undefined, 'must have count or ageMs')
  .meta({ id: 'BackupRetention', description: 'A backup is kept if either limit keeps it.' });

const verify = z.enum(backupVerifications);
const step = z.enum(backupSteps);

const status = z
  .object({
    schedule: z
      .object({ everyMs, keep, target: z.string(), verify, since: time.describe('When it was set.') })
      .meta({ id: 'BackupSchedule' })
      .optional()
      .describe('Left out if no schedule is set.'),
    nextAt: time.optional().describe('When the next backup begins. Left out while one runs.'),
    running: z.object({ step, jobId: z.string(), startedAt: time }).meta({ id: 'RunningBackup' }).optional(),
    last: z
      .object({ backup: z.string(), target: z.string(), startedAt: time, finishedAt: time })
      .meta({ id: 'LastBackup' })
      .optional()
      .describe('The last regular backup that has succeeded.'),
    failure: z
      .object({ step, code: z.string(), detail: z.string(), since: time })
      .meta({ id: 'BackupFailure' })
      .optional()
      .describe('The last failure, until a backup succeeds.'),
  })
  .meta({ id: 'BackupScheduleStatus' });

export const backupScheduleOperations = operations('backups', {
  getBackupSchedule: {
    summary: 'The schedule of backups, with its last and its next backup.',
    guide,
    http: 'GET /v1/backups/schedule',
    rpc: 'Backups/GetBackupSchedule',
    client: 'backups.schedule',
    needs: seesCluster,
    topology: true,
    answers: answer('The schedule.', status),
  },
  setBackupSchedule: {
    summary: 'Sets the schedule of backups, and so switches on the archive of changes.',
    guide,
    http: 'PUT /v1/backups/schedule',
    rpc: 'Backups/SetBackupSchedule',
    client: 'backups.setSchedule',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'backups.schedule', fields: ['everyMs', 'keep', 'target', 'verify'] },
    body: z
      .strictObject({
        everyMs,
        keep,
        target: backupTarget,
        verify: verify
          .optional()
          .describe('Checks the `files` of each backup, or also tries a `restore`. Default: `off`.'),
      })
      .meta({ id: 'BackupScheduleRequest' }),
    answers: answer('The new schedule.', status),
  },
  deleteBackupSchedule: {
    summary: 'Ends the schedule and the archive of changes. The backups stay.',
    guide,
    http: 'DELETE /v1/backups/schedule',
    rpc: 'Backups/DeleteBackupSchedule',
    client: 'backups.deleteSchedule',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'backups.unschedule', fields: [] },
    answers: nothing,
  },
});
