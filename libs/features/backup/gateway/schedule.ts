/** Serves the backup schedule, which the cluster stores through Raft. The replicator of the leader runs it. */
import { Controller, Inject } from '@nestjs/common';
import { api, type Input, type Result } from '../contract.ts';
import { openTarget } from '../targets/open.ts';
import { newestTopology, TopologyStore } from '#core/topology/index.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import {
  backupRunsOf,
  backupScheduleOf,
  backupScheduleSetting,
  nextRunAtMs,
  noBackupRuns,
  type BackupSchedule,
} from '../format/schedule.ts';
import type { Topology } from '#core/topology/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { wallClockText } from '#core/platform/runtime.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class BackupScheduleController {
  constructor(
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(SETTINGS) private readonly settings: Settings,
  ) {}

  @Serves(api.getBackupSchedule)
  async get(): Promise<Result<'getBackupSchedule'>> {
    return statusOf(await newestTopology(this.nodes.all));
  }

  @Serves(api.setBackupSchedule)
  async set(
    { everyMs, keep, target, verify = 'off' }: Input<'setBackupSchedule'>,
    { principal }: Call,
  ): Promise<Result<'setBackupSchedule'>> {
    const { place } = await openTarget(this.settings, target);
    const since = wallClockText();
    return statusOf(await this.#decide({ everyMs, keep, target: place, verify, since }, principal));
  }

  @Serves(api.deleteBackupSchedule)
  async delete(_: Input<'deleteBackupSchedule'>, { principal }: Call): Promise<void> {
    await this.#decide(null, principal);
  }

  async #decide(schedule: BackupSchedule | null, by: string): Promise<Topology> {
    await using store = new TopologyStore(this.nodes.all);
    return (await store.set(backupScheduleSetting, () => schedule, by)).topology;
  }
}

function statusOf(topology: Topology): Result<'getBackupSchedule'> {
  const schedule = backupScheduleOf(topology);
  if (schedule === null) return {};
  const runs = backupRunsOf(topology) ?? noBackupRuns;
  const { running, last, failure } = runs;
  return {
    schedule,
    ...(running === null
      ? { nextAt: new Date(nextRunAtMs(schedule, runs)).toISOString() }
      : { running: { step: running.step, jobId: running.job, startedAt: running.startedAt } }),
    ...(last && { last }),
    ...(failure && {
      failure: { step: failure.step, code: failure.code, detail: failure.detail, since: failure.since },
    }),
  };
}
