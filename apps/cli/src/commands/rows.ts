/** The commands for all rows that pass a filter. */
import type { ChangedRows, ChosenRows, Metadata, StartedJob } from '../../../../libs/client/index.ts';
import type { Cli } from '../cli.ts';
import { command, group } from '../command.ts';
import { usageError } from '../exit.ts';
import {
  consistency,
  flag,
  json,
  pageOptions,
  required,
  type Given,
  integer,
  withDefault,
} from '../options.ts';
import { counted } from '../text.ts';
import { contentText, fields, metadata } from './vectors.ts';

const filter = json<Metadata>('Only rows whose metadata passes this filter, or @file');
const changeOptions = { filter, all: flag('All rows of the collection'), consistency };

/** Long timeouts, because a count reads the whole table unless an index serves the filter. */
const patient = { timeoutMs: 300_000, deadlineMs: 310_000 };

const list = command({
  use: 'list <collection>',
  about: 'List rows in the order of their ids',
  options: { filter, fields, embeddings: flag('With --json, also print the vectors'), ...pageOptions },
  examples: ['pgquorum rows list docs', `pgquorum rows list docs --filter '{"year": {"$lt": 2020}}' --json`],
  run: async ({ collection, embeddings, limit, cursor, ...given }, cli) => {
    const include = ['metadata', 'crdt', 'version', ...(embeddings ? (['embedding'] as const) : [])] as const;
    const request = { filter: given.filter, fields: given.fields, limit, cursor, include };
    cli.list(
      await cli.client.vectors.list(collection, request, patient),
      { ID: (one) => one.id, METADATA: contentText },
      'no row matches',
    );
  },
});

const count = command({
  use: 'count <collection>',
  about: 'Count rows exactly',
  options: { filter },
  examples: [`pgquorum rows count docs --filter '{"lang": "en"}'`],
  run: async (given, cli) => {
    const answer = await cli.client.vectors.count(given.collection, { filter: given.filter }, patient);
    cli.print(answer, String(answer.count));
  },
});

const facets = command({
  use: 'facets <collection> <field...>',
  about: 'Count rows by the values of fields',
  options: { filter, limit: withDefault(integer('How many values of each field', 1, 1000), '10') },
  examples: [`pgquorum rows facets docs topic year --filter '{"lang": "en"}'`],
  run: async ({ collection, field, limit, ...given }, cli) => {
    const answer = await cli.client.vectors.facets(
      collection,
      { fields: field, filter: given.filter, limit },
      patient,
    );
    const rows = answer.facets.flatMap((facet) =>
      facet.values.map((one) => ({ field: facet.field, ...one })),
    );
    for (const one of answer.facets) {
      if (one.hasMore) cli.note(`${one.field} has more than ${counted(limit, 'value')}`);
      if (!one.exact) cli.warn(`${one.field} has so many values that its counts may be too low`);
    }
    cli.print(
      answer,
      cli.table(
        rows,
        { FIELD: (one) => one.field, VALUE: (one) => JSON.stringify(one.value), ROWS: (one) => one.count },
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
  given: Given<typeof changeOptions> & { readonly collection: string },
  cli: Cli,
  done: 'deleted' | 'patched',
  send: (chosen: ChosenRows) => Promise<ChangedRows | StartedJob>,
): Promise<void> {
  const { collection, all } = given;
  if (all === (given.filter !== undefined)) throw usageError('give either --filter or --all');
  if (!all && Object.keys(given.filter ?? {}).length === 0)
    throw usageError('the filter is empty, so every row would match', 'If you mean all rows, use --all.');
  if (cli.options.yes !== true) {
    const matching = await cli.client.vectors.count(collection, { filter: given.filter }, patient);
    await cli.confirm(`${counted(matching.count, 'row')} of ${collection} would be ${done}.`);
  }
  const answer = await send({ filter: given.filter, all });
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
  run: (given, cli) =>
    change(given, cli, 'deleted', (chosen) =>
      cli.client.vectors.deleteWhere(given.collection, chosen, { consistency: given.consistency }),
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
  run: (given, cli) =>
    change(given, cli, 'patched', (chosen) =>
      cli.client.vectors.patchWhere(
        given.collection,
        { ...chosen, metadata: given.metadata },
        { consistency: given.consistency },
      ),
    ),
});

export const rows = group('rows', 'List, count, delete or patch rows by a filter', [
  list,
  count,
  facets,
  remove,
  patch,
]);

export const exportRows = command({
  use: 'export <collection>',
  about: 'Print the rows as lines of JSON, which import reads',
  details: 'If a connection breaks, the export goes on. It is complete only if the exit code is 0.',
  options: { filter, versions: flag('Also print the version of each row') },
  examples: [
    'pgquorum export docs > docs.ndjson',
    `pgquorum export docs --filter '{"lang": "en"}' | gzip > en.ndjson.gz`,
  ],
  run: async ({ collection, versions, ...given }, cli) => {
    const { vectors } = cli.client;
    const chosen = { filter: given.filter };
    // Checks first that the gateway answers, because the export would retry for a long time.
    await cli.client.alive();
    const hasBar = process.stderr.isTTY && !process.stdout.isTTY;
    const total = hasBar ? (await vectors.count(collection, chosen, patient)).count : null;
    using bar = cli.progress('export');
    const include = ['crdt', ...(versions ? (['version'] as const) : [])] as const;
    let done = 0;
    for await (const line of vectors.exportLines(collection, { ...chosen, include, signal: cli.signal })) {
      await cli.streamJson(line);
      if (!process.stdout.isTTY) bar.update({ done: ++done, total, unit: 'rows' });
    }
  },
});
