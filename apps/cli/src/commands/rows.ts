/** The commands for all rows that pass a filter. */
import type { ChangedRows, ChosenRows, StartedJob } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import {
  flag,
  integer,
  pageOptions,
  required,
  waitOptions,
  waitsOf,
  withDefault,
  type Given,
} from '#host/cli/options.ts';
import { counted } from '#host/cli/text.ts';
import { contentText, fields, filter, patient } from '#host/cli/shared-options.ts';
import { metadata } from './vectors.ts';

const changeOptions = { filter, all: flag('All rows of the collection'), ...waitOptions };

const list = command({
  use: 'list <collection>',
  about: 'List rows in the order of their ids',
  options: { filter, fields, embeddings: flag('With --json, also print the vectors'), ...pageOptions },
  examples: ['pgquorum rows list docs', `pgquorum rows list docs --filter '{"year": {"$lt": 2020}}' --json`],
  run: async ({ collection, embeddings, limit, cursor, ...args }, cli) => {
    const include = ['metadata', 'crdt', 'version', ...(embeddings ? (['embedding'] as const) : [])] as const;
    const request = { filter: args.filter, fields: args.fields, limit, cursor, include };
    const page = await cli.client.vectors.list(collection, request, patient);
    cli.warnIfStale(page);
    cli.list(page, { ID: (row) => row.id, METADATA: contentText }, 'no row matches');
  },
});

const count = command({
  use: 'count <collection>',
  about: 'Count rows exactly',
  options: { filter },
  examples: [`pgquorum rows count docs --filter '{"lang": "en"}'`],
  run: async (args, cli) => {
    const answer = await cli.client.vectors.count(args.collection, { filter: args.filter }, patient);
    cli.warnIfStale(answer);
    cli.print(answer, String(answer.count));
  },
});

const facets = command({
  use: 'facets <collection> <field...>',
  about: 'Count rows by the values of fields',
  options: { filter, limit: withDefault(integer('How many values of each field', 1, 1000), '10') },
  examples: [`pgquorum rows facets docs topic year --filter '{"lang": "en"}'`],
  run: async ({ collection, field, limit, ...args }, cli) => {
    const answer = await cli.client.vectors.facets(
      collection,
      { fields: field, filter: args.filter, limit },
      patient,
    );
    cli.warnIfStale(answer);
    const rows = answer.facets.flatMap((facet) =>
      facet.values.map((facetValue) => ({ field: facet.field, ...facetValue })),
    );
    for (const facet of answer.facets) {
      if (facet.hasMore) cli.note(`${facet.field} has more than ${counted(limit, 'value')}`);
      if (!facet.exact) cli.warn(`${facet.field} has so many values that its counts may be too low`);
    }
    cli.print(
      answer,
      cli.table(
        rows,
        { FIELD: (row) => row.field, VALUE: (row) => JSON.stringify(row.value), ROWS: (row) => row.count },
        'no row has these fields',
      ),
    );
  },
});

/**
 * Shows how many rows match and asks for confirmation. Then deletes or patches these rows. If the gateway starts a job
 * for that, waits for the job.
 */
async function change(
  args: Given<typeof changeOptions> & { readonly collection: string },
  cli: Cli,
  done: 'deleted' | 'patched',
  send: (chosen: ChosenRows) => Promise<ChangedRows | StartedJob>,
): Promise<void> {
  const { collection, all } = args;
  if (all === (args.filter !== undefined)) throw usageError('give either --filter or --all');
  if (!all && Object.keys(args.filter ?? {}).length === 0)
    throw usageError('the filter is empty, so every row would match', 'If you mean all rows, use --all.');
  if (cli.options.yes !== true) {
    const matching = await cli.client.vectors.count(collection, { filter: args.filter }, patient);
    await cli.confirm(`${counted(matching.count, 'row')} of ${collection} would be ${done}.`);
  }
  const answer = await send({ filter: args.filter, all });
  // Reading the job's result needs topology:read. Without that right, the count is taken from the job's progress.
  const result = 'job' in answer ? await cli.follow(answer, (job) => ({ count: job.progress.done })) : answer;
  cli.print(result, `${counted(result.count, 'row')} ${done}`);
}

const remove = command({
  use: 'delete <collection>',
  about: 'Delete all rows that pass a filter',
  details: 'Many rows are deleted by a job. If that is cancelled, the rows that it has deleted stay deleted.',
  options: changeOptions,
  destroys: true,
  startsJob: true,
  examples: [
    `pgquorum rows delete docs --filter '{"source": "a.pdf"}'`,
    'pgquorum rows delete docs --all --yes',
  ],
  run: (args, cli) =>
    change(args, cli, 'deleted', (chosen) =>
      cli.client.vectors.deleteWhere(args.collection, chosen, waitsOf(args)),
    ),
});

const patch = command({
  use: 'patch <collection>',
  about: 'Change the metadata of all rows that pass a filter',
  options: {
    ...changeOptions,
    metadata: required({ ...metadata, about: 'The fields to set; null removes one' }),
  },
  destroys: true,
  startsJob: true,
  examples: [`pgquorum rows patch docs --filter '{"year": {"$lt": 2020}}' --metadata '{"archived": true}'`],
  run: (args, cli) =>
    change(args, cli, 'patched', (chosen) =>
      cli.client.vectors.patchWhere(args.collection, { ...chosen, metadata: args.metadata }, waitsOf(args)),
    ),
});

export const rows = group('rows', 'List, count, delete or patch rows by a filter', [
  list,
  count,
  facets,
  remove,
  patch,
]);
