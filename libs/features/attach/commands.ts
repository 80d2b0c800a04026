/** The commands that bring existing tables into the cluster, and take them out again. */
import type { Refusal } from '#core/ddl/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, type Catalog } from '#host/cli/command.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import {
  duration,
  flag,
  integer,
  option,
  readIndirect,
  repeated,
  required,
  text,
} from '#host/cli/options.ts';
import { counted, countText } from '#host/cli/text.ts';
import { merging, mergingOf, metric, strategy } from '#host/cli/shared-options.ts';
import type { AttachJob } from './table/attach-progress.ts';
import type { AttachPreview, AttachRequest, PgquorumError } from '../../client/index.ts';
import { attachSchemas, attachWithFixes, planText, qualified } from './cli/schemas.ts';

function rowsText(rows: NonNullable<AttachPreview['rows']>, cli: Cli): string {
  const nodes = cli.table(rows.nodes, {
    NODE: (node) => node.node,
    ROWS: (node) => node.rows,
    'ONLY HERE': (node) => node.onlyHere,
    'WOULD WIN': (node) => node.wins,
  });
  const sum = `Keys on several nodes: ${countText(rows.shared)}, of which ${countText(rows.differing)} differ.`;
  const samples = cli.table(rows.samples, {
    KEY: (sample) => sample.key,
    NODES: (sample) => sample.nodes,
    WINNER: (sample) => sample.winner,
  });
  return [nodes, sum, ...(rows.samples.length === 0 ? [] : [samples])].join('\n');
}

/**
 * The gateway's advice names fields of the request. This function replaces the field names with the command's options.
 */
const withOptions = (advice: string): string =>
  advice
    .replace('send allow.uniqueConstraints: true', 'add --allow-unique-constraints')
    .replace('send allow.sequences: true', 'add --allow-sequences')
    .replace(/allow\.triggers: \[(".*")\]/, '--allow-trigger $1')
    .replace(/send merge: "(.*?)"(.*?)"all"/, 'add --merge $1$2--merge all')
    .replace('send fix: true', 'add --fix')
    .replace('send {"force": true}', 'add --force');

/** Formats the refusals of an attach: each reason once, and below it each remedy with the nodes that need it. */
function refusalsText(refusals: readonly Refusal[]): string {
  const lines = [...Map.groupBy(refusals, ({ reason }) => reason)].flatMap(([reason, alike]) => [
    reason,
    ...[...Map.groupBy(alike, ({ wayOut }) => wayOut)].map(([wayOut, same]) => {
      const nodes = same.flatMap(({ node }) => node ?? []).join(', ');
      return `  ${nodes === '' ? '' : `on ${nodes}: `}${withOptions(wayOut)}`;
    }),
  ]);
  return lines.join('\n');
}

/** Prints the details of a failed attach, and throws. The advice names command options instead of request fields. */
function explainAttach(cause: PgquorumError, cli: Cli): never {
  const refusals = cause.code === 'attach_refused' ? cause.body['refusals'] : undefined;
  if (Array.isArray(refusals) && !cli.options.json) {
    cli.note(refusalsText(refusals as Refusal[]));
    throw new CommandError(cause.code, 'the table cannot be attached as it is, and nothing was changed', {
      hint: 'Follow the advice for each reason above, and repeat the command.',
    });
  }
  if (cause.code !== 'rows_differ') throw cause;
  const rows = cause.body['rows'] as NonNullable<AttachPreview['rows']>;
  if (!cli.options.json) cli.note(rowsText(rows, cli));
  throw new CommandError(cause.code, 'several nodes have rows, and nothing was changed', {
    hint: '--merge all keeps all rows, and losers as conflicts. --merge only:<node> keeps the rows of one node.',
    more: { rows },
  });
}

/** A long deadline, because the gateway compares all rows before it answers. */
const slowly = { deadlineMs: 3_600_000 };

async function previewAttach(name: string, request: AttachRequest, cli: Cli): Promise<void> {
  const preview = await cli.client.collections
    .previewAttach(name, request, slowly)
    .catch((cause: PgquorumError) => explainAttach(cause, cli));
  for (const warning of preview.warnings) cli.warn(warning);
  const lines = [
    `${request.table} would become the collection ${name}`,
    ...(preview.created.length === 0 ? [] : [`The table would be created on ${preview.created.join(', ')}.`]),
    ...(preview.rows === null ? [] : [rowsText(preview.rows, cli)]),
  ];
  cli.print(preview, lines.join('\n'));
}

const attach = command({
  use: 'attach [table]',
  about: 'Make an existing table a collection, or all tables of a schema',
  options: {
    schema: repeated(text('name', 'All tables of this schema; other nodes get what they lack')),
    exclude: repeated(text('table', 'With --schema: this table is declared local')),
    from: text('node', 'With --schema: the node whose objects the others get'),
    fix: flag('Prepare sequences and keys as the plan says'),
    as: text('name', 'The name of the collection (default: that of the table)'),
    dryRun: flag('Show what would happen, and change nothing'),
    merge: text('all|only:node', 'Which rows stay if several nodes have some'),
    updatedAt: text('column', 'The column whose time decides between such rows'),
    embedding: text('column', 'The column with the vectors, if there are several'),
    metadata: text('column', 'The jsonb column that filters use'),
    tenantColumn: text('column', 'Each row belongs to the tenant in this first column of the key'),
    metric,
    shards: integer('The number of shards', 1),
    conflicts: strategy,
    ...merging,
    allowUniqueConstraints: flag('Accept unique constraints beside the primary key'),
    allowSequences: flag('Accept sequences that give the same numbers on several nodes'),
    allowTrigger: repeated(text('name', 'Accept this trigger')),
  },
  destroys: true,
  startsJob: true,
  examples: [
    'pgquorum attach --schema public --fix',
    'pgquorum attach public.papers --merge all --updated-at updated_at --dry-run',
  ],
  run: async (args, cli) => {
    if ((args.schema !== undefined || args.fix) && Object.keys(mergingOf(args)).length > 0)
      throw usageError(
        '--counters, --merge-columns and --together do not go with --schema or --fix',
        'Attach the schema first. Then use pgquorum collections change for each such table.',
      );
    if (args.schema !== undefined) return attachSchemas({ ...args, schema: args.schema }, cli, refusalsText);
    if (args.table === undefined || args.exclude !== undefined || args.from !== undefined)
      throw usageError('name a table, or a schema with --schema', '--exclude and --from need --schema.');
    if (args.fix) return attachWithFixes({ ...args, table: args.table }, cli, refusalsText);
    const { merge, embedding, metadata, shards } = args;
    const table = args.table.includes('.') ? args.table : `public.${args.table}`;
    const name = args.as ?? table.slice(table.indexOf('.') + 1);
    const conflicts = { strategy: args.conflicts, ...mergingOf(args) };
    const allow = {
      uniqueConstraints: args.allowUniqueConstraints,
      sequences: args.allowSequences,
      triggers: args.allowTrigger,
    };
    const request = {
      table,
      merge,
      embedding,
      metadata,
      shards,
      conflicts,
      allow,
      metric: args.metric,
      updatedAtColumn: args.updatedAt,
      tenant: args.tenantColumn === undefined ? undefined : { column: args.tenantColumn },
    };
    const { client } = cli;
    if (args.dryRun) return previewAttach(name, request, cli);
    if (merge?.startsWith('only:') === true)
      await cli.confirm(
        `This deletes the rows of ${table} on all nodes except ${merge.slice('only:'.length)}.`,
      );
    const started = await client.collections
      .attach(name, request, slowly)
      .catch((cause: PgquorumError) => explainAttach(cause, cli));
    for (const warning of started.warnings) cli.warn(warning);
    const done = await cli.follow<AttachJob['result']>(started);
    const lost = done.conflicts
      ? `\n${counted(done.conflicts, 'conflict')}: pgquorum conflicts list --collection ${name}`
      : '';
    cli.print(done, `${table} is the collection ${name} now${lost}`);
  },
});

/**
 * Asks for confirmation if the collection has an index of type `async`. That index is stored in pgquorum's schema, so
 * the plain table is left without a vector index.
 */
async function confirmLossOfIndex(name: string, cli: Cli): Promise<void> {
  const found = (await cli.client.collections.list()).find((collection) => collection.name === name);
  if (found?.definition.index.type !== 'async') return;
  const remedy =
    found.definition.attached === undefined
      ? `pgquorum collections change ${name} --index hnsw`
      : 'create index … using hnsw (…), as a migration or on each node';
  await cli.confirm(
    `This removes the vector index async of ${name}. To have the index of pgvector, first run: ${remedy}`,
  );
}

const keepLocal = command({
  use: 'keep-local <tables...>',
  about: 'Declare that each node may have its own rows in these tables',
  options: { undo: flag('Take the declaration back') },
  examples: ['pgquorum keep-local public.cache', 'pgquorum keep-local public.cache --undo'],
  run: async ({ undo, ...args }, cli) => {
    const tables = qualified(args.tables, ['public'])!;
    await cli.client.collections.declareLocal({ tables, undo });
    cli.print(
      { tables, isDeclared: !undo },
      `${undo ? 'Not declared local now' : 'Declared local'}: ${args.tables.join(', ')}`,
    );
  },
});

const detach = command({
  use: 'detach <collection>',
  about: 'End the replication of a collection, and leave a plain table on each node',
  options: {
    losers: text('schema.table', 'Keep the losing rows of open conflicts in this new table'),
    wait: duration('How long to wait for changes that are on their way (default: 20s)'),
    force: flag('Detach even if the nodes differ; each keeps the rows that it has'),
  },
  destroys: true,
  examples: ['pgquorum detach papers --losers public.papers_losers'],
  run: async ({ collection, losers, wait, force }, cli) => {
    if (cli.options.yes !== true) await confirmLossOfIndex(collection, cli);
    if (force) await cli.confirm(`Changes of ${collection} that are on their way will never arrive.`);
    await cli.client.collections
      .detach(collection, { losers, waitMs: wait, force, deadlineMs: 3_600_000 })
      .catch((cause: PgquorumError) => {
        if (cause.code !== 'detach_refused') throw cause;
        throw new CommandError(cause.code, withOptions(cause.detail), {
          hint: 'Nothing was changed.',
          more: cause.body,
        });
      });
    cli.print({ detached: collection }, `${collection} is a plain table now: each write stays on its node`);
  },
});

const rehearse = command({
  use: 'rehearse [command...]',
  about: 'Try attach and a migration on a throwaway copy of a database',
  details:
    'It only reads the database. It prints every refusal, the tables that stay local, and what is unsafe with ' +
    'several writers. Write -- before a migration command, which must connect to DATABASE_URL. The exit code is 1 ' +
    'if something is in the way.',
  options: {
    from: required(option('url', 'The database; the URL may be @file', readIndirect)),
    schema: repeated(text('name', 'A schema to attach (default: public)')),
    exclude: repeated(text('table', 'A table that stays local')),
    rows: flag('Copy the rows too'),
  },
  destroys: true,
  examples: [
    'pgquorum rehearse --from @shop.url',
    'pgquorum rehearse --from @shop.url --rows -- python manage.py migrate',
  ],
  run: async ({ schema: schemas = ['public'], exclude, ...args }, cli) =>
    (await import('./cli/rehearse.ts')).rehearse(
      { ...args, schemas, exclude: qualified(exclude, schemas) },
      cli,
      { plan: (plan) => planText(plan, true, cli), refusals: refusalsText },
    ),
});

const uninstall = command({
  use: 'uninstall',
  about: 'Compare all nodes, remove pgquorum from them, and leave plain tables',
  options: {
    dryRun: flag('Show what would happen, and change nothing'),
    cancel: flag('Open the nodes to writes again, after an uninstall that did not finish'),
    force: flag('Do not compare the nodes: each keeps the rows that it has'),
    waitMs: integer('How long to wait for changes that are on their way'),
  },
  destroys: true,
  examples: ['pgquorum uninstall --dry-run', 'pgquorum uninstall --yes'],
  run: async ({ dryRun, cancel, force, waitMs }, cli) => {
    if ([dryRun, cancel, cli.options.yes].filter(Boolean).length > 1)
      throw usageError('--dry-run, --cancel and --yes exclude each other');
    if (cancel && force) throw usageError('--cancel cannot be forced');
    if (!dryRun && !cancel)
      await cli.confirm(
        'This ends replication for good, and removes the vector indexes async. --dry-run shows what would happen, ' +
          'and how to get the index of pgvector first.',
      );
    return (await import('./cli/uninstall.ts')).uninstallCluster({ dryRun, cancel, force, waitMs }, cli);
  },
});

export const commands: Catalog = {
  Start: [rehearse],
  Data: [attach, detach, keepLocal],
  Other: [uninstall],
};
