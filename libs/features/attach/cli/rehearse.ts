/** `pgquorum rehearse`: attaches a copy of a real database in a throwaway cluster, and runs a migration there. */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { text } from 'node:stream/consumers';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { libpqVariables } from '#core/postgres/connect.pg.ts';
import { whileQuiesced } from '#core/ddl/index.pg.ts';
import { readRisks, startRehearsal, type Rehearsal, type Risk } from '../rehearsal/rehearsal.pg.ts';
import type { Health, SchemaPlan } from '../../../client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { CommandError, exitCodes, usageError } from '#host/cli/exit.ts';
import { environmentWith, runGuarded } from '#host/cli/guarded-command.ts';

export interface Given {
  readonly from: string;
  readonly schemas: string[];
  readonly exclude: string[] | undefined;
  readonly rows: boolean;
  readonly command: readonly string[];
}

/**
 * The functions that format the plan of `pgquorum attach`. The caller passes them in: if this file imported them, the
 * bundler would split the code that every command loads into more files.
 */
export interface PlanTexts {
  plan(plan: SchemaPlan): string;
  refusals(refusals: SchemaPlan['refusals']): string;
}

interface Outcome {
  readonly plan: SchemaPlan;
  /** Why the attach or the migration would not work as it is, besides the refusals of the plan. */
  readonly failures: string[];
  readonly local: Health['localTables'];
  readonly risks: readonly Risk[];
}

/**
 * How long to wait for the migration. A large migration is slow, because the second node repeats it on the same
 * machine.
 */
const migrationWaitMs = 600_000;

/** The environment without the PG… variables of libpq and pgquorum, because they may point to the real database. */
const inherited = (): NodeJS.ProcessEnv =>
  Object.fromEntries(Object.entries(environmentWith({})).filter(([name]) => !name.startsWith('PG')));

export async function rehearse(args: Given, cli: Cli, texts: PlanTexts): Promise<number> {
  if (!/^postgres(ql)?:\/\//.test(args.from))
    throw usageError('--from must be a URL, such as postgres://app@db1/shop');
  if (args.command.length > 0)
    await cli.confirm(
      'The command gets the address of the copy in DATABASE_URL and in the variables of libpq. If it takes its ' +
        'address from somewhere else, it changes that database.',
    );
  const interrupted = new AbortController();
  using _ = cli.onInterrupt(() => interrupted.abort());
  const signal = AbortSignal.any([cli.signal, interrupted.signal]);
  cli.note(`copying the database${args.rows ? ' with its rows' : ''}`);
  await using rehearsal = await startRehearsal({
    ...args,
    withRows: args.rows,
    settings: cli.settings,
    signal,
  });
  await using cluster = await startPrograms(rehearsal);
  const outcome = await play(args, rehearsal, cli.withGateway(cluster.url, signal));
  const { plan, failures, local = [], risks } = outcome;
  const ok = failures.length + plan.refusals.length === 0;
  const section = (title: string, body: string): string[] => (body === '' ? [] : [`${title}\n${body}`]);
  const parts = [
    texts.plan(plan),
    ...section(
      'These tables stay on their node:',
      cli.table(local, { TABLE: (table) => table.table, WHY: (table) => table.reason }, ''),
    ),
    ...section(
      'If several nodes write:',
      cli.table(risks, { TABLE: (risk) => risk.table, RISK: (risk) => risk.what }, ''),
    ),
    ...section('Attach refuses:', texts.refusals(plan.refusals)),
    ...section('This has failed:', failures.join('\n')),
    `The rehearsal has ${ok ? 'succeeded' : 'found obstacles'}. pgquorum has only read your database.`,
  ];
  cli.print({ ok, ...outcome }, parts.join('\n\n'));
  return ok ? exitCodes.done : exitCodes.failed;
}

/** Attaches the copy and runs the migration. Refused tables are left out, so that everything else is still tried. */
async function play(args: Given, rehearsal: Rehearsal, cli: Cli): Promise<Outcome> {
  const { collections, replication, cluster } = cli.client;
  const failures = rehearsal.problem === null ? [] : [`The copy is incomplete: ${rehearsal.problem}`];
  const request = {
    schemas: args.schemas,
    exclude: args.exclude,
    from: 'copy',
    fix: true,
  };
  const patiently = { deadlineMs: 3_600_000 };
  let plan = await collections.planSchemas(request, patiently);
  for (const { node, script } of plan.nodes) if (script !== null) await rehearsal.administer(node, script);
  // The superuser scripts may have granted pgquorum more read privileges, so make the plan again.
  if (plan.nodes.some(({ script }) => script !== null))
    plan = await collections.planSchemas(request, patiently);
  const refused = plan.tables.flatMap(({ action, table }) => (action === 'refused' ? table : []));
  const rest = { ...request, exclude: [...(request.exclude ?? []), ...refused] };
  if (plan.refusals.length > 0 && (await collections.planSchemas(rest, patiently)).refusals.length > 0)
    return { plan, failures, local: undefined, risks: [] };
  await cli.resultOf(await collections.attachSchemas(rest));
  if (args.command.length > 0) failures.push(...(await migrate(args.command, rehearsal, cli)));
  const { differences } = await cli.resultOf<{ differences: number }>(
    await replication.verify({ deep: true }),
  );
  if (differences > 0) failures.push(`The nodes differ in ${differences} rows.`);
  const { problems, localTables: local } = await cluster.health();
  // Keeps only problems that the application causes. Others, such as lag, come from the load on this machine.
  const lasting = problems.filter(({ code }) =>
    /^(edge_down|dead_letters|schemas_differ|large_objects|sequence_.*)$/.test(code),
  );
  failures.push(...lasting.map(({ what, why }) => `${what}: ${why}`));
  return { plan, failures, local, risks: await readRisks(rehearsal.nodes[0]!) };
}

const unchanged =
  'The migration has not changed the schema of the copy. Either it had nothing to do, or it does not take its ' +
  'address from DATABASE_URL, and has run on another database.';

async function migrate(
  command: readonly string[],
  { nodes, appUrl }: Rehearsal,
  cli: Cli,
): Promise<string[]> {
  const changes = async () => (await cli.client.replication.schemaChanges()).nodes[0]!.number;
  const before = await changes();
  const env = { ...inherited(), ...libpqVariables({ url: appUrl }), DATABASE_URL: appUrl };
  const { result, stillClosed } = await whileQuiesced(
    nodes,
    { without: [], waitMs: migrationWaitMs },
    (limit) => runGuarded(command, { env, limit }),
  );
  const isUnchanged = result === 0 && (await changes()) === before;
  return [
    ...(isUnchanged ? [unchanged] : []),
    ...(result === 0 ? [] : [`The migration has ended with exit code ${result ?? 1}.`]),
    ...(stillClosed.length === 0 ? [] : ['The second node has not repeated the migration.']),
  ];
}

/**
 * A shell script that runs `pgquorum up`, and stops it when the script's input closes. The input also closes when this
 * process ends.
 */
const guard = '"$@" </dev/null & exec >&- 2>&-; read -r line; kill $!; wait';

/** Runs `pgquorum up` with none of the user's settings: they may name real brokers and backup targets. */
async function startPrograms({
  nodes,
  folder,
  pgBin,
}: Rehearsal): Promise<AsyncDisposable & { url: string }> {
  const settings = {
    PGQUORUM_NODES: JSON.stringify(nodes),
    PGQUORUM_HTTP_PORT: '0',
    PGQUORUM_GRPC_PORT: '0',
    PGQUORUM_SQL_PORT: '0',
  };
  const env = { ...inherited(), ...settings, PGQUORUM_PG_BIN: pgBin };
  const up = [process.execPath, join(projectRoot, 'dist/apps/cli/src/main.js'), 'up', '--json'];
  const child = spawn('/bin/sh', ['-c', guard, 'pgquorum', ...up], { cwd: folder, env, detached: true });
  const exited = once(child, 'exit');
  const printed = text(child.stderr);
  const stop = async (): Promise<void> => {
    child.stdin.end();
    await exited;
  };
  for await (const line of createInterface({ input: child.stdout }))
    if (line.startsWith('{"ready"'))
      return { url: (JSON.parse(line) as { http: string }).http, [Symbol.asyncDispose]: stop };
  await stop();
  throw new CommandError('embedded_failed', `the cluster of the rehearsal did not start: ${await printed}`);
}
