/** `pgquorum backup schedule`: shows, sets or ends the schedule of backups. */
import { parseArgs } from 'node:util';
import { backupVerifications } from '#core/cluster/topology/backup-schedule.ts';
import type { BackupScheduleRequest, BackupScheduleStatus } from '../../../../libs/client/index.ts';
import { readArguments, type RunCommand } from '../command.ts';
import { withGateway } from '../gateway.ts';
import { tableText } from '../text.ts';

const options = {
  every: { type: 'string' },
  keep: { type: 'string', multiple: true },
  target: { type: 'string' },
  verify: { type: 'string' },
  off: { type: 'boolean' },
  yes: { type: 'boolean' },
  json: { type: 'boolean' },
} as const;

const unitsMs = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000 } as const;

function parseInterval(option: string, text: string): number {
  const [, number, unit] = /^(\d+)([dhms])$/.exec(text) ?? [];
  if (unit === undefined) throw new Error(`${option} ${text}: write a time such as 30m, 6h or 7d`);
  return Number(number) * unitsMs[unit as keyof typeof unitsMs];
}

function intervalText(ms: number): string {
  const [unit, unitMs] = Object.entries(unitsMs).find(([, one]) => ms % one === 0) ?? ['ms', 1];
  return `${ms / unitMs}${unit}`;
}

function parse(args: readonly string[]): { isJson: boolean; wish: 'show' | 'off' | BackupScheduleRequest } {
  const { json: isJson = false, off, yes, ...given } = parseArgs({ args: [...args], options }).values;
  const isSetting = Object.keys(given).length > 0;
  if (off === true && isSetting) throw new Error('--off takes no other options');
  if (off === true && yes !== true)
    throw new Error('--off also ends the archive of changes, so later moments cannot be restored: add --yes');
  if (!isSetting) return { isJson, wish: off === true ? 'off' : 'show' };
  if (given.every === undefined || given.keep === undefined)
    throw new Error('a schedule needs --every and --keep');
  const verify = backupVerifications.find((one) => one === (given.verify ?? 'off'));
  if (verify === undefined) throw new Error(`--verify must be one of ${backupVerifications.join(', ')}`);
  const limits = given.keep.map((text) =>
    /^\d+$/.test(text)
      ? (['count', Number(text)] as const)
      : (['ageMs', parseInterval('--keep', text)] as const),
  );
  const keep = Object.fromEntries(limits);
  if (Object.keys(keep).length < limits.length)
    throw new Error('--keep takes one number and one time at most');
  const target = given.target === undefined ? {} : { target: given.target };
  return { isJson, wish: { everyMs: parseInterval('--every', given.every), keep, verify, ...target } };
}

function asText({ schedule, running, nextAt, last, failure }: BackupScheduleStatus): string {
  if (schedule === undefined) return 'no backups are scheduled, and no changes are archived\n';
  const { count, ageMs } = schedule.keep;
  const kept = [count && `${count} backups`, ageMs && `every moment of the last ${intervalText(ageMs)}`];
  return tableText([
    ['every', intervalText(schedule.everyMs)],
    ['keep', kept.filter(Boolean).join(', and ')],
    ['target', schedule.target],
    ['verify', schedule.verify],
    ['last', last === undefined ? 'none yet' : `${last.backup}, finished at ${last.finishedAt}`],
    running === undefined ? ['next', nextAt!] : ['running', `${running.step}, in job ${running.jobId}`],
    ...(failure === undefined ? [] : [['failure', `since ${failure.since}: ${failure.detail}`]]),
  ]);
}

export const backupSchedule: RunCommand = async (args) => {
  const given = readArguments('backup', () => parse(args));
  if (given === null) return 2;
  const { isJson, wish } = given;
  return withGateway(async ({ backups }) => {
    if (wish === 'off') await backups.deleteSchedule();
    const status = await (typeof wish === 'string' ? backups.schedule() : backups.setSchedule(wish));
    process.stdout.write(isJson ? `${JSON.stringify(status)}\n` : asText(status));
  });
};
