/** `pgquorum attach --schema` and `attach --fix`: prints the plan, and runs the job unless the plan has obstacles. */
import type { AttachSchemaJob } from '../schema/request.ts';
import type { PlannedTable, SchemaPlan } from '../../../client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import { counted, countText } from '#host/cli/text.ts';

interface Given {
  readonly schema: string[];
  readonly exclude: readonly string[] | undefined;
  readonly from: string | undefined;
  readonly merge: string | undefined;
  readonly fix: boolean;
  readonly dryRun: boolean;
  readonly allowTrigger: string[] | undefined;
}

/** The options of `attach` that apply only to a single table. */
const ofOneTable = [
  'table',
  'as',
  'updatedAt',
  'embedding',
  'metadata',
  'tenantColumn',
  'metric',
  'shards',
  'conflicts',
];

const plural = (count: number, kind: string): string =>
  count === 1
    ? `1 ${kind}`
    : `${countText(count)} ${kind.replace(/x$/, 'xe').replace(/cy$/, 'cie').replace(/s$/, '')}s`;

function actionText({ action, table, collection }: PlannedTable): string {
  const isRenamed = action === 'attach' && table !== `public.${collection}`;
  return {
    attach: isRenamed ? `attach as ${collection}` : 'attach',
    attached: 'attached',
    local: 'stays local',
    refused: 'refused',
  }[action];
}

export function planText({ from, tables, nodes, notes }: SchemaPlan, fix: boolean, cli: Cli): string {
  const list = cli.table(
    tables,
    {
      TABLE: (table) => table.table,
      ROWS: (table) => table.rows,
      PLAN: actionText,
      NOTES: (table) => table.notes.join(', '),
    },
    'There is no table yet.',
  );
  const gets = nodes
    .filter(({ creates }) => creates.length > 0)
    .map(
      ({ node, creates }) =>
        `${node} gets from ${from}: ${creates.map(({ kind, count }) => plural(count, kind)).join(', ')}`,
    );
  const fixes = tables.flatMap((table) => (fix && table.action === 'local' ? [] : table.fixes));
  const offered =
    fixes.length === 0 ? [] : [fix ? '--fix runs:' : '--fix would run:', ...fixes.map((sql) => `  ${sql};`)];
  return [[list], gets, offered, notes]
    .flatMap((lines) => (lines.length === 0 ? [] : lines.join('\n')))
    .join('\n\n');
}

/** Qualifies each table name that has no schema with the first of `schemas`. */
export const qualified = (
  tables: readonly string[] | undefined,
  schemas: readonly string[],
): string[] | undefined =>
  tables?.map((table) => (table.includes('.') ? table : `"${schemas[0]!.replaceAll('"', '""')}".${table}`));

type RefusalsText = (refusals: SchemaPlan['refusals']) => string;

const hasOptionOfOneTable = (args: object): boolean =>
  Object.entries(args).some(([name, value]) => ofOneTable.includes(name) && value !== undefined);

/** Attaches one table as `--schema` would. */
export async function attachWithFixes(
  { table, ...args }: Omit<Given, 'schema'> & { readonly table: string },
  cli: Cli,
  refusalsText: RefusalsText,
): Promise<void> {
  if (hasOptionOfOneTable(args))
    throw usageError(
      '--fix takes only the options --merge, --allow-trigger and --dry-run',
      'Change the collection afterwards with pgquorum collections change.',
    );
  const tables = qualified([table], ['public'])!;
  const [, quoted, plain] = /^(?:"((?:[^"]|"")+)"|([^.]*))/.exec(tables[0]!)!;
  const schema = quoted?.replaceAll('""', '"') ?? plain!.toLowerCase();
  return attachSchemas({ ...args, schema: [schema], tables }, cli, refusalsText);
}

export async function attachSchemas(
  args: Given & { readonly tables?: string[] },
  cli: Cli,
  refusalsText: RefusalsText,
): Promise<void> {
  if (hasOptionOfOneTable(args))
    throw usageError(
      '--schema takes no table, and no option for one',
      'Attach such a table first, and then its schema.',
    );
  const { schema: schemas, tables, from, merge, fix, allowTrigger: allowTriggers } = args;
  const exclude = qualified(args.exclude, schemas);
  const request = { schemas, tables, exclude, from, merge, fix, allowTriggers };
  // A long deadline: if several nodes have rows, the gateway compares these rows before it answers.
  const plan = await cli.client.collections.planSchemas(request, { deadlineMs: 3_600_000 });
  const obstacles = [
    ...(plan.refusals.length === 0 ? [] : [refusalsText(plan.refusals)]),
    ...plan.nodes.flatMap(({ node, script }) =>
      script === null ? [] : `A superuser must run this with psql on the server of ${node}:\n\n${script}`,
    ),
  ];
  const text = [planText(plan, fix, cli), ...obstacles].join('\n\n');
  if (args.dryRun || obstacles.length > 0)
    cli.print(plan, obstacles.length > 0 ? `${text}\n\nNothing was changed.` : text);
  else if (!cli.options.json) cli.note(`${text}\n`);
  if (obstacles.length > 0)
    throw new CommandError('attach_refused', `${tables?.[0] ?? 'the schema'} cannot be attached yet`, {
      hint: `Follow the advice above, and repeat the command.${tables ? '' : ' --exclude leaves a table local.'}`,
    });
  if (args.dryRun) return;
  if (merge?.startsWith('only:') === true)
    await cli.confirm(
      `This deletes the rows of the tables that it attaches, on all nodes except ${plan.from}.`,
    );
  const done = await cli.follow<AttachSchemaJob['result']>(
    await cli.client.collections.attachSchemas(request),
  );
  const lines = [
    `${counted(done.collections, 'table')} replicated on ${plan.nodes.map(({ node }) => node).join(', ')}`,
    ...(done.local.length === 0
      ? []
      : [`${counted(done.local.length, 'local table')}: ${done.local.join(', ')}`]),
    ...(done.conflicts === 0 ? [] : [`${counted(done.conflicts, 'conflict')}: pgquorum conflicts list`]),
  ];
  cli.print(done, lines.join('\n'));
}
