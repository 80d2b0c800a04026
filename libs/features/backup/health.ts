import type { HealthCheck } from '#core/health/index.ts';
import { archiveFindings, archiveStatus } from './problems/archive.ts';
import { detailsSql, type BackupDetails } from './problems/details.ts';
import { backupScheduleFindings } from './problems/schedule.ts';

export const check: HealthCheck<BackupDetails> = {
  detailsSql,

  findings: (evidence, ofCore) => [...backupScheduleFindings(evidence, ofCore), ...archiveFindings(evidence)],

  status(evidence) {
    const archive = archiveStatus(evidence);
    return archive === undefined ? {} : { archive };
  },

  gauges(gauge) {
    const lag = gauge(
      'pgquorum_archive_lag_seconds',
      'The age of the newest moment that can be restored. No value while no archive runs.',
      ['backup'],
    );
    const completeLag = gauge(
      'pgquorum_archive_complete_lag_seconds',
      'The age of the newest moment up to which the archive has the writes of all nodes, if it is known.',
      ['backup'],
    );
    return ({ archive }) => {
      lag.reset();
      completeLag.reset();
      if (archive === undefined) return;
      const { backup, lagMs, completeLagMs } = archive;
      lag.set({ backup }, lagMs / 1000);
      if (completeLagMs !== undefined) completeLag.set({ backup }, completeLagMs / 1000);
    };
  },
};
