/**
 * `pgquorum init`: makes the settings of a cluster from a list of databases, and says what is left to do on their
 * servers. It changes a database only if it is given the URL of an administrator.
 */
import { existsSync } from 'node:fs';
import { isDeepStrictEqual } from 'node:util';
import { standbysFirst } from '#core/membership/index.pg.ts';
import { nodeAddress, settingsTable, type NodeAddress } from '#core/platform/config/settings.ts';
import { shellWord } from '#core/platform/errors/actions.ts';
import type { Cli } from '#host/cli/cli.ts';
import { exitCodes, usageError } from '#host/cli/exit.ts';
import { managerLines, serverText } from '../direct/doctor.ts';
import { changeSettingsFile, isInEnvironment, settingsFile } from '../settings.ts';
import { bold, green, red, yellow } from '#host/cli/text.ts';
import {
  addressOf,
  checkPgDump,
  hostsAt,
  prepare,
  type Prepared,
  type PreparedNode,
  type PreparedServer,
} from './prepare.ts';
import { askForAdministrator, askForNodes, askHowToGoOn } from './questions.ts';

type Pairs = readonly (readonly [name: string, value: string])[];

interface Arguments {
  readonly node?: Pairs;
  readonly zone?: Pairs;
  readonly role?: string | undefined;
  readonly admin?: readonly string[];
}

export async function init(args: Arguments, cli: Cli): Promise<number> {
  const mayAsk = cli.canAsk;
  let nodes = fromFlags(args) ?? cli.settings.nodes ?? (mayAsk ? await askForNodes() : undefined);
  if (nodes === undefined)
    throw usageError('there is no terminal to ask for the databases: give each one as --node name=url');
  const administrators = administratorsOf(args.admin ?? [], nodes);
  for (;;) {
    const prepared = await prepare(nodes, { role: args.role, administrators }, cli);
    administrators.clear();
    const pgDump = await checkPgDump(prepared.nodes, cli);
    if (!cli.options.json) cli.print(null, preparedText(prepared, nodes));
    if (pgDump.problem !== null)
      cli.warn(`backups, and attaching existing tables, will not work: ${pgDump.problem}`);
    else if (!cli.options.json)
      cli.print(null, `\nThe pg_dump of this machine can back up servers up to Postgres ${pgDump.major}.`);
    const isReady = prepared.nodes.every((node) => node.isReady);
    const unrun = prepared.servers.filter(({ file, hasRun }) => file !== null && !hasRun);
    const unasked = isReady || isSettled(prepared) ? 'save' : 'end';
    const hasQuestion = !isReady && (unrun.length > 0 || unasked === 'end');
    const choice = mayAsk && hasQuestion ? await askHowToGoOn(unrun.length > 0) : unasked;
    if (choice === 'change') nodes = await askForNodes();
    if (choice === 'run')
      for (const server of unrun)
        administrators.set(server.address, await askForAdministrator(urlOf(server, nodes), server.address));
    if (choice !== 'save' && choice !== 'end') continue;
    if (choice === 'save') await save(nodes, cli);
    const file = choice === 'save' ? settingsFile : null;
    cli.print({ ok: isReady, ...prepared, pgDump, file }, lastWords(isReady, file, nodes.length));
    return isReady ? exitCodes.done : exitCodes.failed;
  }
}

/** Whether the steps that are printed should make all nodes ready, so that init need not run again. */
const isSettled = ({ nodes, servers }: Prepared): boolean =>
  nodes.every(({ others }) => others.every(({ severity }) => severity !== 'error')) &&
  servers.every(
    ({ failure, hasRun, afterRestart }) => failure === null && !(hasRun && afterRestart === null),
  );

const urlOf = (server: PreparedServer, nodes: readonly NodeAddress[]): string =>
  nodes.find(({ name }) => name === server.nodes[0])!.url;

/** A URL belongs to the nodes with the same hosts and ports. So no script can run on another server by mistake. */
function administratorsOf(urls: readonly string[], nodes: readonly NodeAddress[]): Map<string, string> {
  const entries = urls.map((url) => {
    const mistake = nodeAddress.shape.url.safeParse(url).error?.issues[0]?.message;
    if (mistake !== undefined) throw usageError(`--admin: ${mistake}`);
    if (!nodes.some((node) => addressOf(node.url) === addressOf(url)))
      throw usageError('--admin: a URL does not have the hosts and ports of any node');
    return [addressOf(url), url] as const;
  });
  return new Map(entries);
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

function nodeLines(node: PreparedNode): string[] {
  const { name, isReady, refusal, others } = node;
  const state = refusal === null ? serverText(node) : `its role cannot log in yet (${refusal})`;
  return [
    `${bold(name)} ${isReady ? green('is ready') : red('is not ready')}: ${state}`,
    ...others.map(({ severity, check, seen, why }) => {
      const advice =
        check === 'superuser' ? '. Name a new role in the address, and the script creates it' : '';
      return `  ${(severity === 'error' ? red : yellow)(severity)}: ${seen}: ${why}${advice}`;
    }),
  ];
}

function psqlCommand(url: string, file: string): string {
  const hosts = hostsAt(url);
  const list = (key: 'host' | 'port'): string => shellWord(hosts.map((host) => host[key]).join());
  const primary = hosts.length > 1 ? ' -d target_session_attrs=primary' : '';
  return `psql -h ${list('host')} -p ${list('port')} -U postgres${primary} -f ${file}`;
}

const nameOf = ({ nodes, address }: PreparedServer): string => `${nodes.join(' and ')} (${address})`;

function runLines(server: PreparedServer): string[] {
  const { file, failure, messages, afterRestart } = server;
  const isStillRefused = failure === null && afterRestart === null;
  return [
    failure === null
      ? `Ran ${file} on ${nameOf(server)}.`
      : `${red('error')}: ${file} has failed on ${nameOf(server)}: ${failure}`,
    ...messages.map((message) => `  ${message}`),
    ...(isStillRefused
      ? [`  ${red('error')}: the role still cannot log in: check its password and pg_hba.conf`]
      : []),
  ];
}

/** The state of the nodes, and then the steps that are left, in their order. */
function preparedText({ nodes, servers }: Prepared, addresses: readonly NodeAddress[]): string {
  const withScript = servers.filter(({ file }) => file !== null);
  const toRun = withScript.filter(({ hasRun, failure }) => !hasRun && failure === null);
  const toRestart = servers.filter(({ afterRestart, failure }) => failure === null && afterRestart?.length);
  const isOptional = toRun.every((server) =>
    nodes.every(({ name, isReady }) => isReady || !server.nodes.includes(name)),
  );
  const paragraph = (lead: string, lines: string[]): string[] => (lines.length === 0 ? [] : [lead, ...lines]);
  return [
    nodes.flatMap(nodeLines),
    withScript.filter((server) => !toRun.includes(server)).flatMap(runLines),
    paragraph(
      `${isOptional ? 'It is not needed for a start, but run' : 'Run'} these scripts as a superuser, ` +
        'or repeat this command with --admin:',
      toRun.map((server) => `  ${psqlCommand(urlOf(server, addresses), server.file!)}`),
    ).concat(
      toRun.some(({ afterRestart }) => afterRestart === null)
        ? ['A script for a new role ends with what is left to do on its server, such as one restart.']
        : [],
    ),
    ...nodes.map(managerLines),
    paragraph(
      'Restart these servers, once:',
      toRestart.map(
        (server) =>
          `  ${nameOf(server)}${server.hasStandbys ? `. ${standbysFirst}: ${server.afterRestart!.join(', ')}` : ''}`,
      ),
    ),
  ]
    .filter((lines) => lines.length > 0)
    .map((lines) => lines.join('\n'))
    .join('\n\n');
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

function lastWords(isReady: boolean, file: string | null, count: number): string {
  if (file === null)
    return `\n${settingsFile} was not written. Correct the errors, and run this command again.`;
  return [
    `\nThe databases are in ${file}, with any passwords of their URLs: keep it out of version control.`,
    ...(count === 2 ? ['With two nodes, a write needs both, unless it asks for the consistency `one`.'] : []),
    isReady ? `Next: ${bold('pgquorum up')}` : `After these steps: ${bold('pgquorum doctor && pgquorum up')}`,
  ].join('\n');
}
