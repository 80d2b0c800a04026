/** `pgquorum restore`. Before it overwrites rows, it shows a dry run and asks. */
import { createInterface } from 'node:readline/promises';
import { parseArgs } from 'node:util';
import { parseMoment } from '#core/backup/restore/moment.ts';
import type { RestoreResult } from '#core/backup/restore/restore-job.ts';
import type { PgquorumClient, RestoreRequest } from '../../../../libs/client/index.ts';
import { readArguments, type RunCommand } from '../command.ts';
import { followJob, withGateway } from '../gateway.ts';
import { countText, tableText } from '../text.ts';

const options = {
  backup: { type: 'string' },
  target: { type: 'string' },
  to: { type: 'string' },
  collection: { type: 'string', multiple: true },
  as: { type: 'string' },
  'dry-run': { type: 'boolean' },
  yes: { type: 'boolean' },
  json: { type: 'boolean' },
} as const;

/** Reads the time at once, so that `10 minutes ago` does not move while the user thinks. */
function parse(args: readonly string[]) {
  const {
    to,
    collection,
    yes,
    json,
    'dry-run': dryRun,
    ...others
  } = parseArgs({ args: [...args], options }).values;
  const context = { nowMs: Date.now(), zone: Intl.DateTimeFormat().resolvedOptions().timeZone };
  const request: RestoreRequest = {
    ...others,
    ...(collection === undefined ? {} : { collections: collection }),
    ...(to === undefined
      ? {}
      : { to: to === 'snapshot' ? { snapshot: true } : { time: parseMoment(to, context) } }),
    dryRun: dryRun === true,
  };
  return { request, isSure: yes === true, isJson: json === true };
}

const run = async (client: PgquorumClient, request: RestoreRequest): Promise<RestoreResult> =>
  followJob<RestoreResult>(client, await client.backups.restore(request));

export const restore: RunCommand = async (args) => {
  const given = readArguments('restore', () => parse(args));
  if (given === null) return 2;
  return withGateway(async (client) => {
    let { request } = given;
    if (!given.isSure && request.dryRun !== true && (await mayOverwrite(client, request))) {
      const preview = await run(client, { ...request, dryRun: true });
      if (preview.collections.some(({ how }) => how === 'overwritten') && !(await confirm(preview, request)))
        return 2;
      request = { ...request, backup: preview.backup, to: request.to ?? { time: preview.reached } };
    }
    const result = await run(client, request);
    for (const warning of result.warnings) process.stderr.write(`warning: ${warning}\n`);
    process.stdout.write(given.isJson ? `${JSON.stringify(result)}\n` : asText(result, request));
    return 0;
  });
};

/** A dry run takes as long as the loading. It is saved where no row can be lost. */
async function mayOverwrite(client: PgquorumClient, { as, collections }: RestoreRequest): Promise<boolean> {
  if (as !== undefined) return false;
  return (await client.collections.list()).some(({ name }) => collections?.includes(name) ?? true);
}

async function confirm(preview: RestoreResult, request: RestoreRequest): Promise<boolean> {
  const { stdin, stderr } = process;
  for (const warning of preview.warnings) stderr.write(`warning: ${warning}\n`);
  stderr.write(`${asText(preview, request)}This undoes ALL writes to these collections since that moment.\n`);
  if (stdin.isTTY) {
    const lines = createInterface({ input: stdin, output: stderr });
    // Ctrl-C and Ctrl-D reject the question.
    const answer = await lines.question('Restore? [y/N] ').catch(() => '');
    lines.close();
    if (/^y(es)?$/i.test(answer.trim())) return true;
  }
  stderr.write(`pgquorum restore: nothing was changed${stdin.isTTY ? '' : '; add --yes to restore'}\n`);
  return false;
}

function momentText(time: string): string {
  const local = new Date(time).toLocaleString('sv-SE', { timeZoneName: 'short' });
  return new Date(time).getTimezoneOffset() === 0 ? time : `${time} (${local})`;
}

function asText(
  { backup, target, reached, dryRun, collections }: RestoreResult,
  { to }: RestoreRequest,
): string {
  const rows = collections.map(({ name, how, rows: all, inserted, updated, deleted }) => [
    name,
    how,
    ...[all, inserted, updated, deleted].map(countText),
  ]);
  return [
    `${dryRun ? 'would restore' : 'restored'} backup ${backup} from ${target}\n`,
    to?.time === undefined ? '' : `asked for: ${momentText(to.time)}\n`,
    `reached:   ${momentText(reached)}\n`,
    tableText([['COLLECTION', 'HOW', 'ROWS', 'INSERTED', 'UPDATED', 'DELETED'], ...rows]),
  ].join('');
}
