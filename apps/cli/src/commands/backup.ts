/** `pgquorum backup` and its subcommands. */
import { parseArgs } from 'node:util';
import type { BackupView } from '#core/backup/format/manifest.ts';
import type { BackupResult } from '#core/backup/take/backup-job.ts';
import type { BackupVerified } from '#core/backup/verify/verify-job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { readArguments, type RunCommand } from '../command.ts';
import { followJob, withGateway } from '../gateway.ts';
import { bytesText, countText, tableText } from '../text.ts';
import { backupSchedule } from './backup-schedule.ts';

const common = { target: { type: 'string' }, json: { type: 'boolean' } } as const;

const targetOf = ({ target }: { target?: string }) => (target === undefined ? {} : { target });

function print(isJson: boolean | undefined, value: unknown, text: string): void {
  process.stdout.write(isJson === true ? `${JSON.stringify(value)}\n` : text);
}

const rowsOf = (collections: BackupView['collections']): string =>
  countText(collections.reduce((sum, { rows }) => sum + rows, 0));
const namesOf = (collections: BackupView['collections']): string =>
  collections.map(({ name }) => name).join(', ') || 'no collection';

const create: RunCommand = async (args) => {
  const options = { ...common, collection: { type: 'string', multiple: true } } as const;
  const given = readArguments('backup', () => parseArgs({ args: [...args], options }).values);
  if (given === null) return 2;
  return withGateway(async (client) => {
    const named = given.collection === undefined ? {} : { collections: given.collection };
    const started = await client.backups.create({ ...targetOf(given), ...named });
    const made = await followJob<BackupResult>(client, started);
    for (const warning of made.warnings) process.stderr.write(`warning: ${warning}\n`);
    const what = `${rowsOf(made.collections)} rows of ${namesOf(made.collections)}, ${bytesText(made.bytes)}`;
    print(given.json, made, `backup ${made.id} is in ${made.target}: ${what}\n`);
  });
};

const list: RunCommand = async (args) => {
  const given = readArguments('backup', () => parseArgs({ args: [...args], options: common }).values);
  if (given === null) return 2;
  return withGateway(async (client) => {
    const page = await client.backups.list(targetOf(given));
    const rows = page.items.map(({ id, at, bytes, archive, collections, warnings }) => [
      id,
      at,
      bytesText(bytes),
      rowsOf(collections),
      archive ? 'yes' : 'no',
      namesOf(collections),
      warnings.join('; '),
    ]);
    const table = tableText([['ID', 'TIME', 'SIZE', 'ROWS', 'ARCHIVE', 'COLLECTIONS', 'WARNINGS'], ...rows]);
    for (const id of page.damaged) process.stderr.write(`warning: the manifest of ${id} cannot be read\n`);
    print(given.json, page, rows.length === 0 ? `${page.target} has no backup\n` : table);
  });
};

const verify: RunCommand = async (args) => {
  const options = { ...common, restore: { type: 'boolean' } } as const;
  const parsed = readArguments('backup', () => {
    const found = parseArgs({ args: [...args], options, allowPositionals: true });
    if (found.positionals.length > 1) throw new Error('name one backup, or none for the newest');
    return found;
  });
  if (parsed === null) return 2;
  const { values: given, positionals } = parsed;
  return withGateway(async (client) => {
    let id = positionals[0];
    if (id === undefined) {
      const { items, damaged, target } = await client.backups.list({ ...targetOf(given), limit: 1 });
      id = [...items.map((one) => one.id), ...damaged].toSorted().at(-1);
      if (id === undefined) throw new PgquorumError('backup_not_found', `${target} has no backup`);
    }
    const started = await client.backups.verify(id, { ...targetOf(given), restore: given.restore === true });
    const found = await followJob<BackupVerified>(client, started);
    const { files, bytes, archivedUntil, restored } = found;
    const lines = [
      `backup ${id} is whole: ${countText(files)} files, ${bytesText(bytes)}`,
      ...(archivedUntil === null ? [] : [`its archive has no gap, and reaches ${archivedUntil}`]),
      ...(restored ?? []).map(
        ({ name, rows }) => `${name}: ${countText(rows)} rows were restored, and are equal`,
      ),
    ];
    print(given.json, found, `${lines.join('\n')}\n`);
  });
};

const subcommands = new Map<string | undefined, RunCommand>([
  ['list', list],
  ['schedule', backupSchedule],
  ['verify', verify],
]);

export const backup: RunCommand = (args) => subcommands.get(args[0])?.(args.slice(1)) ?? create(args);
