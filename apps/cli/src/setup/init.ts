/** `pgquorum init`: makes the settings of a cluster from a list of databases. It changes no database. */
import { existsSync } from 'node:fs';
import { isDeepStrictEqual } from 'node:util';
import {
  inspectNodes,
  servesApplication,
  setupOf,
  withApplication,
  type Setup,
} from '#core/membership/index.pg.ts';
import { preflightReport, type PreflightNode } from '#core/membership/index.ts';
import { settingsTable, type NodeAddress } from '#core/platform/config/settings.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import { findProgram } from '#core/postgres/programs.ts';
import type { Cli } from '../cli.ts';
import { exitCodes, usageError } from '../exit.ts';
import { managerLines, needsOf, serverText } from '../direct/doctor.ts';
import { changeSettingsFile, isInEnvironment, settingsFile } from '../settings.ts';
import { bold, green, red, yellow } from '../text.ts';
import { askForNodes, askHowToGoOn } from './questions.ts';

type Pairs = readonly (readonly [name: string, value: string])[];
type Checked = PreflightNode & Setup & { readonly isReady: boolean };

export async function init(
  args: { readonly node?: Pairs; readonly zone?: Pairs; readonly role?: string | undefined },
  cli: Cli,
): Promise<number> {
  const mayAsk = cli.canAsk;
  let nodes = fromFlags(args) ?? cli.settings.nodes ?? (mayAsk ? await askForNodes() : undefined);
  if (nodes === undefined)
    throw usageError('there is no terminal to ask for the databases: give each one as --node name=url');
  for (;;) {
    const checked = await check(nodes, args.role, cli);
    const isReady = checked.every((node) => node.isReady);
    if (isReady) await warnWithoutPgDump(checked, cli);
    if (!cli.options.json) cli.print(null, checked.map(nodeText).join('\n\n'));
    const choice = isReady ? 'save' : mayAsk ? await askHowToGoOn() : 'end';
    if (choice === 'change') nodes = await askForNodes();
    if (choice === 'change' || choice === 'check') continue;
    if (choice === 'save') await save(nodes, cli);
    const file = choice === 'save' ? settingsFile : null;
    cli.print({ ok: isReady, nodes: checked, file }, `\n${lastWords(isReady, file, nodes.length)}`);
    return isReady ? exitCodes.done : exitCodes.failed;
  }
}

function fromFlags({ node = [], zone = [] }: { readonly node?: Pairs; readonly zone?: Pairs }) {
  const [stray] = zone.find(([name]) => !node.some(([known]) => known === name)) ?? [];
  if (stray !== undefined) throw usageError(`--zone names ${stray}, but no --node does`);
  if (node.length === 0) return undefined;
  const zones = new Map(zone);
  const nodes = settingsTable.nodes.schema.safeParse(
    node.map(([name, url]) => ({ name, url, zone: zones.get(name) })),
  );
  if (!nodes.success) throw usageError(`--node: ${nodes.error.issues[0]!.message}`);
  return nodes.data;
}

/** Checks each database, and makes its setup script. `role` is the database role of the user's application. */
async function check(nodes: readonly NodeAddress[], role: string | undefined, cli: Cli): Promise<Checked[]> {
  const needs = needsOf(cli.settings);
  const inspections = await inspectNodes({ nodes, ...needs });
  const report = preflightReport(inspections, needs);
  const checked = nodes.map(async (node, at) => {
    const inspection = inspections[at]!;
    const findings = report.findings.filter((finding) => finding.node === node.name);
    const isReady = findings.every(({ severity }) => severity !== 'error');
    const checkedNode = { ...report.nodes[at]!, isReady, ...setupOf(node, inspection, findings) };
    // Adds the setup of the application's role to the script, unless no role was given, the role is already set up, or
    // the server does not answer.
    if (
      role === undefined ||
      (inspection.reached ? await servesApplication(node, role) : checkedNode.script === null)
    )
      return checkedNode;
    return { ...checkedNode, isReady: false, script: withApplication(checkedNode.script, node, role) };
  });
  return Promise.all(checked);
}

const afterwards: Readonly<Record<Setup['restart'], readonly string[]>> = {
  yes: ['Then restart the server.'],
  'unless-logical': ['Then restart the server, unless its wal_level was logical before.'],
  no: [],
};

function nodeText(node: Checked): string {
  const { name, isReady, others, script, restart } = node;
  const lead = isReady ? 'It is not needed for a start, but a superuser should run' : 'A superuser must run';
  return [
    `${bold(name)} ${isReady ? green('is ready') : red('is not ready')}: ${serverText(node)}`,
    ...others.map(({ severity, check, seen, why }) => {
      const advice =
        check === 'superuser' ? '. Name a new role in the address, and init shows how to create it' : '';
      return `  ${(severity === 'error' ? red : yellow)(severity)}: ${seen}: ${why}${advice}`;
    }),
    ...(script === null ? [] : [`${lead} this with psql on the server of ${name}:`, '', script, '']),
    ...afterwards[restart],
    ...managerLines(node),
  ]
    .join('\n')
    .trimEnd();
}

async function save(nodes: readonly NodeAddress[], cli: Cli): Promise<void> {
  const isOverridden = isInEnvironment('PGQUORUM_NODES') || isInEnvironment('PGQUORUM_DISCOVERY');
  if (existsSync(settingsFile)) {
    if (!isOverridden && isDeepStrictEqual(cli.settings.nodes, nodes)) return;
    await cli.confirm(
      `${settingsFile} exists. These databases will be its only nodes; its other settings stay.`,
    );
  }
  changeSettingsFile({ PGQUORUM_NODES: nodes, PGQUORUM_DISCOVERY: undefined });
  if (isOverridden)
    cli.warn(`unset PGQUORUM_NODES and PGQUORUM_DISCOVERY: the environment wins over ${settingsFile}`);
}

async function warnWithoutPgDump(nodes: readonly PreflightNode[], cli: Cli): Promise<void> {
  const major = Math.max(...nodes.map(({ version }) => Math.floor(version! / 10_000)));
  await findProgram('pg_dump', { pgBin: cli.settings.pgBin, major }).catch((cause: unknown) => {
    if (!hasCode(cause, 'pg_dump_missing')) throw cause;
    cli.warn(`backups, and attaching a whole database, will not work: ${cause.detail}`);
  });
}

function lastWords(isReady: boolean, file: string | null, count: number): string {
  if (file === null) return 'Nothing was written. When the databases are prepared, run this command again.';
  const written = `The databases are in ${file}, with their passwords: keep it out of version control.`;
  if (!isReady) return `${written}\nWhen they are prepared, check them again: ${bold('pgquorum init')}`;
  const ofTwo = 'With two nodes, a write needs both, unless it asks for the consistency `one`.\n';
  return `${written}\n${count === 2 ? ofTwo : ''}Next: ${bold('pgquorum up')}`;
}
