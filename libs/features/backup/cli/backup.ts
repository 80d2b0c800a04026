/** `pgquorum backup` and its subcommands. */
import { idsText } from '../format/ids-text.ts';
import type { BackupResult } from '../take/backup-job.ts';
import type { BackupVerified } from '../verify/verify-job.ts';
import type { BackupView } from '../format/manifest.ts';
import type { BackupScheduleRequest, BackupScheduleStatus } from '../../../client/index.ts';
import { command } from '#host/cli/command.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import { choice, duration, flag, option, readDuration, repeated, text, unitsMs } from '#host/cli/options.ts';
import { bytesText, counted, countText, fieldsText } from '#host/cli/text.ts';

export const target = text('place', 'A folder, or s3://bucket/prefix (default: PGQUORUM_BACKUP_TARGET)');

export const completedLines = ({
  completedTransactions: ids,
}: Pick<BackupVerified, 'completedTransactions'>) =>
  ids.length === 0 ? [] : [`completed transactions: ${idsText(ids)}`];

const rowsOf = (collections: BackupView['collections']): number =>
  collections.reduce((sum, { rows }) => sum + rows, 0);
const namesOf = (collections: BackupView['collections']): string =>
  collections.map(({ name }) => name).join(', ') || 'no collection';

const list = command({
  use: 'list',
  about: 'List the backups, newest first',
  options: { target },
  examples: ['pgquorum backup list'],
  run: async (args, cli) => {
    const page = await cli.client.backups.list({ target: args.target });
    for (const id of page.damaged) cli.warn(`the manifest of ${id} cannot be read`);
    const table = cli.table(
      page.items,
      {
        ID: (listed) => listed.id,
        TIME: (listed) => listed.at,
        SIZE: (listed) => bytesText(listed.bytes),
        ROWS: (listed) => rowsOf(listed.collections),
        ARCHIVE: (listed) => listed.archive,
        BASE: (listed) => listed.base,
        COLLECTIONS: (listed) => namesOf(listed.collections),
        WARNINGS: (listed) => listed.warnings.join('; '),
      },
      `${page.target} has no backup`,
    );
    cli.print(page, table);
  },
});

const verify = command({
  use: 'verify [id]',
  about: 'Check the files of a backup, by default of the newest',
  options: { target, restore: flag('Also restore it on trial, on a temporary server') },
  startsJob: true,
  examples: ['pgquorum backup verify --restore'],
  run: async ({ id, target, restore }, cli) => {
    if (id === undefined) {
      const page = await cli.client.backups.list({ target, limit: 1 });
      id = [...page.items.map((listed) => listed.id), ...page.damaged].toSorted().at(-1);
      if (id === undefined) throw new CommandError('backup_not_found', `${page.target} has no backup`);
    }
    const found = await cli.follow<BackupVerified>(await cli.client.backups.verify(id, { target, restore }));
    const { files, bytes, archivedUntil, restored } = found;
    const lines = [
      `backup ${id} is whole: ${countText(files)} files, ${bytesText(bytes)}`,
      ...(archivedUntil === null ? [] : [`its archive has no gap, and reaches ${archivedUntil}`]),
      ...(restored ?? []).map(
        ({ name, rows }) => `${name}: ${countText(rows)} rows were restored, and are equal`,
      ),
      ...completedLines(found),
    ];
    for (const warning of found.warnings) cli.warn(warning);
    cli.print(found, lines.join('\n'));
  },
});

function intervalText(ms: number): string {
  const [unit, unitMs] = Object.entries(unitsMs).find(([, lengthMs]) => ms % lengthMs === 0)!;
  return `${ms / unitMs}${unit}`;
}

function scheduleText({ schedule, running, nextAt, last, failure }: BackupScheduleStatus): string {
  if (schedule === undefined) return 'no backups are scheduled, and no changes are archived';
  const { count, ageMs } = schedule.keep;
  const kept = [count && `${count} backups`, ageMs && `every moment of the last ${intervalText(ageMs)}`];
  return fieldsText({
    every: intervalText(schedule.everyMs),
    keep: kept.filter(Boolean).join(', and '),
    target: schedule.target,
    verify: schedule.verify,
    last: last === undefined ? 'none yet' : `${last.backup}, finished at ${last.finishedAt}`,
    ...(running === undefined ? { next: nextAt } : { running: `${running.step}, in job ${running.jobId}` }),
    failure: failure && `since ${failure.since}: ${failure.detail}`,
  });
}

const readLimit = (limit: string) =>
  /^\d+$/.test(limit) ? (['count', Number(limit)] as const) : (['ageMs', readDuration(limit)] as const);

const schedule = command({
  use: 'schedule',
  about: 'Show, set or end the schedule of backups',
  details: 'A schedule also switches on the archive of changes, from which any moment can be restored.',
  options: {
    every: duration('The time between two backups'),
    keep: repeated(option('n|time', 'How many backups to keep, or for how long', readLimit)),
    target,
    verify: choice('How each backup is checked', ['off', 'files', 'restore']),
    off: flag('End the schedule and the archive; the backups stay'),
  },
  destroys: true,
  examples: ['pgquorum backup schedule --every 6h --keep 7d', 'pgquorum backup schedule --off'],
  run: async ({ every, keep, target, verify, off }, cli) => {
    let request: BackupScheduleRequest | undefined;
    if ((every ?? keep ?? target ?? verify) !== undefined) {
      if (off) throw usageError('--off takes no other options');
      if (every === undefined || keep === undefined) throw usageError('a schedule needs --every and --keep');
      if (new Map(keep).size < keep.length) throw usageError('--keep takes one number and one time at most');
      request = { everyMs: every, keep: Object.fromEntries(keep), verify: verify ?? 'off', target };
    }
    const { client } = cli;
    if (off) {
      await cli.confirm('This also ends the archive of changes, so later moments cannot be restored.');
      await client.backups.deleteSchedule();
    }
    const status = await (request === undefined
      ? client.backups.schedule()
      : client.backups.setSchedule(request));
    cli.print(status, scheduleText(status));
  },
});

export const backup = command({
  use: 'backup',
  about: 'Make a backup, while everybody goes on writing',
  options: { collection: repeated(text('collection', 'Only this collection')), target },
  startsJob: true,
  commands: [list, verify, schedule],
  examples: ['pgquorum backup', 'pgquorum backup --collection docs', 'pgquorum backup list'],
  run: async (args, cli) => {
    const started = await cli.client.backups.create({ target: args.target, collections: args.collection });
    const made = await cli.follow<BackupResult>(started);
    for (const warning of made.warnings) cli.warn(warning);
    const rows = `${counted(rowsOf(made.collections), 'row')} of ${namesOf(made.collections)}`;
    cli.print(made, `backup ${made.id} is in ${made.target}: ${rows}, ${bytesText(made.bytes)}`);
  },
});
