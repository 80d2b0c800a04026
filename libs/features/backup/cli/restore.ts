/** `pgquorum restore`. Before it overwrites rows, it shows a dry run and asks for confirmation. */
import { wallClockMs } from '#core/platform/runtime.ts';
import type { RestoreResult } from '../restore/restore-job.ts';
import type { PgquorumClient, RestoreRequest } from '../../../client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { failureOf } from '#host/cli/failure.ts';
import { flag, repeated, text } from '#host/cli/options.ts';
import { completedLines, target } from './backup.ts';

export const restore = command({
  use: 'restore',
  about: 'Restore a backup, to its newest state or to a moment',
  details: 'Before it overwrites rows, it shows what would change and asks.',
  options: {
    to: text('moment', "A time, or '10 minutes ago', or snapshot for the backup without its archive"),
    collection: repeated(text('collection', 'Only this collection')),
    as: text('name', 'Restore one collection beside the present one, under this name'),
    backup: text('id', 'The backup (default: the newest that fits)'),
    target,
    dryRun: flag('Show what would change, and change nothing'),
    allowIncomplete: flag('Overwrite also if writes from before the moment may be missing'),
  },
  destroys: true,
  startsJob: true,
  examples: [
    "pgquorum restore --to '10 minutes ago' --dry-run",
    'pgquorum restore --collection docs --as docs_old',
  ],
  collections: async (args: { readonly target?: string; readonly backup?: string }, cli) =>
    (await cli.client.backups.list({ target: args.target })).items
      .filter(({ id }) => id === (args.backup ?? id))
      .flatMap(({ collections }) => collections),
  run: async ({ to, collection: collections, as, backup, target, dryRun, allowIncomplete }, cli) => {
    // Resolves the time now, so that `10 minutes ago` does not shift while the prompt waits for the user.
    const moment =
      to === undefined
        ? undefined
        : to === 'snapshot'
          ? { snapshot: true as const }
          : { time: await timeOf(to) };
    let request: RestoreRequest = { to: moment, collections, as, backup, target, dryRun, allowIncomplete };
    const { client } = cli;
    if (cli.options.yes !== true && !dryRun && (await mayOverwrite(client, request))) {
      const preview = await cli.resultOf<RestoreResult>(
        await client.backups.restore({ ...request, dryRun: true }),
      );
      if (preview.collections.some(({ how }) => how === 'overwritten')) {
        for (const warning of preview.warnings) cli.warn(warning);
        cli.note(resultText(preview, request, cli));
        await cli.confirm(
          'This undoes ALL writes to these collections since that moment.' +
            (preview.complete
              ? ''
              : ' It may also undo EARLIER writes, as the warnings say (--allow-incomplete).'),
        );
        if (!preview.complete) request = { ...request, allowIncomplete: true };
      }
      request = { ...request, backup: preview.backup, to: request.to ?? { time: preview.reached } };
    }
    const result = await cli.follow<RestoreResult>(await client.backups.restore(request));
    for (const warning of result.warnings) cli.warn(warning);
    cli.print(result, resultText(result, request, cli));
  },
});

/** Reads a time, or words such as `10 minutes ago`. */
export async function timeOf(input: string): Promise<string> {
  const { parseMoment } = await import('../restore/moment.ts');
  try {
    return parseMoment(input, {
      nowMs: wallClockMs(),
      zone: Intl.DateTimeFormat().resolvedOptions().timeZone,
    });
  } catch (cause) {
    throw usageError(failureOf(cause).detail);
  }
}

/** Whether the restore could overwrite rows. If not, the dry run is skipped: it takes as long as loading the backup. */
async function mayOverwrite(client: PgquorumClient, { as, collections }: RestoreRequest): Promise<boolean> {
  if (as !== undefined) return false;
  return (await client.collections.list()).some(({ name }) => collections?.includes(name) ?? true);
}

function momentText(time: string): string {
  const local = new Date(time).toLocaleString('sv-SE', { timeZoneName: 'short' });
  return new Date(time).getTimezoneOffset() === 0 ? time : `${time} (${local})`;
}

const resultText = (result: RestoreResult, { to }: RestoreRequest, cli: Cli): string =>
  [
    `${result.dryRun ? 'would restore' : 'restored'} backup ${result.backup} from ${result.target}`,
    ...(to?.time === undefined ? [] : [`asked for: ${momentText(to.time)}`]),
    `reached:   ${momentText(result.reached)}${result.complete ? '' : ', but earlier writes may be missing'}`,
    cli.table(result.collections, {
      COLLECTION: (collection) => collection.name,
      HOW: (collection) => collection.how,
      ROWS: (collection) => collection.rows,
      INSERTED: (collection) => collection.inserted,
      UPDATED: (collection) => collection.updated,
      DELETED: (collection) => collection.deleted,
    }),
    ...completedLines(result),
  ].join('\n');
