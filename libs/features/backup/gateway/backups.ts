/** Serves the operations on backups. Replicators do the work; a gateway only reads manifests. */
import { Controller, Inject } from '@nestjs/common';
import { api, type Input, type Result } from '../contract.ts';
import { listBackups } from '../format/backups.ts';
import { openTarget } from '../targets/open.ts';
import { backupJob } from '../take/backup-job.ts';
import { backupView } from '../format/manifest.ts';
import { restoreJob } from '../restore/restore-job.ts';
import { verifyBackupJob } from '../verify/verify-job.ts';
import { parseTo } from '../restore/moment.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { wallClockMs } from '#core/platform/runtime.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class BackupsController {
  constructor(
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(SETTINGS) private readonly settings: Settings,
  ) {}

  @Serves(api.createBackup)
  async create({ collections, target }: Input<'createBackup'>): Promise<Result<'createBackup'>> {
    const { place } = await openTarget(this.settings, target);
    return { job: await this.jobs.start(backupJob.request({ target: place, collections })) };
  }

  @Serves(api.listBackups)
  async list({ target, ...page }: Input<'listBackups'>): Promise<Result<'listBackups'>> {
    const opened = await openTarget(this.settings, target);
    const { backups, damaged } = await listBackups(opened);
    return { ...pageOf(backups.map(backupView), page, ({ id }) => id), target: opened.place, damaged };
  }

  @Serves(api.verifyBackup)
  async verify({ id, target, restore = false }: Input<'verifyBackup'>): Promise<Result<'verifyBackup'>> {
    const { place } = await openTarget(this.settings, target);
    return { job: await this.jobs.start(verifyBackupJob.request({ target: place, backup: id, restore })) };
  }

  @Serves(api.restoreBackup)
  async restore({
    target,
    to: moment,
    ...request
  }: Input<'restoreBackup'>): Promise<Result<'restoreBackup'>> {
    const to = moment === undefined ? undefined : parseTo(moment, wallClockMs());
    const { place } = await openTarget(this.settings, target);
    return { job: await this.jobs.start(restoreJob.request({ ...request, to, target: place })) };
  }
}
