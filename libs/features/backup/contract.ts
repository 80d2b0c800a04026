import type { InputOf, ResultOf } from '#api/operation.ts';
import { backupOperations } from './operations/backups.ts';
import { backupScheduleOperations } from './operations/schedule.ts';

export const api = { ...backupOperations, ...backupScheduleOperations };

export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
