/** The work of `pgquorum init`: checks the databases, runs or writes the script of each server, and checks pg_dump. */
import { rmSync, writeFileSync } from 'node:fs';
import {
  inspectNodes,
  psqlText,
  runSetup,
  servesApplication,
  settingsScript,
  setupOf,
  type Setup,
} from '#core/membership/index.pg.ts';
import { preflightReport, type Finding, type PreflightNode } from '#core/membership/index.ts';
import { hostsOf } from '#core/platform/config/node-url.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { withPassword } from '#core/platform/config/url-password.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import { likelyPassword, loginOf } from '#core/postgres/connect.pg.ts';
import { findProgram, findPrograms } from '#core/postgres/programs.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import type { Cli } from '#host/cli/cli.ts';
import { needsOf } from '../direct/doctor.ts';
import { environmentWith } from '#host/cli/guarded-command.ts';
import { withoutPasswords } from '#host/cli/text.ts';

export const hostsAt = (url: string) => hostsOf(url, environmentWith({}));

/** Two URLs of the same server have the same address. */
export const addressOf = (url: string): string =>
  hostsAt(url)
    .map(({ host, port }) => `${host}:${port}`)
    .toSorted()
    .join();

export interface PreparedNode extends PreflightNode {
  readonly isReady: boolean;
  /** Why the server refuses the login of the role. Null if it does not. */
  readonly refusal: string | null;
  /** Errors and warnings that remain after the script, the manager's configuration and the restart. */
  readonly others: readonly Finding[];
}

export interface PreparedServer {
  readonly address: string;
  readonly nodes: readonly string[];
  /** The file with the script. Null if there is nothing to run. */
  readonly file: string | null;
  /** Whether the script has run to its end. */
  readonly hasRun: boolean;
  /** Why the script has failed. */
  readonly failure: string | null;
  /** The messages of the script. */
  readonly messages: readonly string[];
  /** The settings of the script that need a restart. Null if only the script can find that out. */
  readonly afterRestart: readonly string[] | null;
  readonly hasStandbys: boolean;
}

export interface Prepared {
  readonly nodes: readonly PreparedNode[];
  readonly servers: readonly PreparedServer[];
}

export interface PrepareOptions {
  /** The database role of the user's application. */
  readonly role: string | undefined;
  /** The URLs of the administrators, by `addressOf`. */
  readonly administrators: ReadonlyMap<string, string>;
}

interface Checked {
  readonly node: NodeAddress;
  readonly shown: PreparedNode;
  readonly setup: Setup;
  /** The errors that are gone as soon as the script has run. */
  readonly fixedAtOnce: readonly Finding[];
  readonly hasStandbys: boolean;
}

/** The outcome of the script on one server. */
interface Run {
  readonly script: Setup['script'][number][];
  readonly messages: Set<string>;
  failure: string | null;
}

export async function prepare(
  nodes: readonly NodeAddress[],
  options: PrepareOptions,
  cli: Cli,
): Promise<Prepared> {
  using _ = cli.waitingInTerminal('the checks of the databases');
  const runs = new Map<string, Run>();
  let checked = await check(nodes, options, cli);
  let due = checked.filter(({ node }) => options.administrators.has(addressOf(node.url)));
  // The first script of a new role only lets it log in. Preflight can then say what else the server lacks.
  while (due.some(({ setup }) => setup.script.length > 0)) {
    for (const { node, setup } of due) await runOn(addressOf(node.url), setup, options, runs, cli);
    const wereRefused = due.filter(({ setup }) => setup.isRefused).map(({ node }) => node);
    checked = await check(nodes, options, cli);
    due = checked.filter(({ node, shown }) => shown.reached && wereRefused.includes(node));
  }
  const byServer = Map.groupBy(checked, ({ node }) => addressOf(node.url));
  return {
    nodes: checked.map(({ node, shown, fixedAtOnce }) =>
      runs.has(addressOf(node.url)) ? { ...shown, others: [...fixedAtOnce, ...shown.others] } : shown,
    ),
    servers: [...byServer].map(([address, here]): PreparedServer => {
      const run = runs.get(address);
      const text = run === undefined ? scriptFor(here, nodes.length, cli) : psqlText(run.script);
      return {
        address,
        nodes: here.map(({ node }) => node.name),
        file: text === null ? null : writeScript(here[0]!.node.name, address, text),
        hasRun: run?.failure === null,
        failure: run?.failure ?? null,
        messages: [...(run?.messages ?? [])],
        afterRestart: here.some(({ setup }) => setup.isRefused)
          ? null
          : [...new Set(here.flatMap(({ setup }) => setup.afterRestart))],
        hasStandbys: here.some(({ hasStandbys }) => hasStandbys),
      };
    }),
  };
}

const takesTables = ({ check: name, fix }: Finding): boolean =>
  name === 'table_owner' && fix!.statements.some((sql) => /^alter table .* owner to /s.test(sql));

async function check(
  nodes: readonly NodeAddress[],
  { role, administrators }: PrepareOptions,
  cli: Cli,
): Promise<Checked[]> {
  const needs = needsOf(cli.settings);
  const inspections = await inspectNodes({ nodes, ...needs });
  const report = preflightReport(inspections, needs);
  const checked = nodes.map(async (node, at): Promise<Checked> => {
    const inspection = inspections[at]!;
    // A script that nobody has read must not take tables from their owners.
    const isUnread = administrators.has(addressOf(node.url));
    const findings = report.findings.filter(
      (finding) => finding.node === node.name && !(isUnread && takesTables(finding)),
    );
    const lacksRole = role !== undefined && !(inspection.reached && (await servesApplication(node, role)));
    // A new role gets the password of the login, which may come from a file.
    const url = withPassword(node.url, (await likelyPassword(node)) ?? '');
    const setup = setupOf({ ...node, url }, inspection, findings, lacksRole ? role : undefined);
    const shown = {
      ...report.nodes[at]!,
      isReady: !lacksRole && findings.every(({ severity }) => severity !== 'error'),
      refusal: !inspection.reached && setup.isRefused ? inspection.message : null,
      others: setup.others,
    };
    const fixedAtOnce = findings.filter(
      ({ severity, fix }) => severity === 'error' && fix !== null && !fix.restart && fix.as !== 'manager',
    );
    return {
      node,
      shown,
      setup,
      fixedAtOnce,
      hasStandbys: inspection.reached && inspection.facts.standbys.count > 0,
    };
  });
  return Promise.all(checked);
}

/** Runs the script of one node, unless an earlier one has failed on its server. */
async function runOn(
  address: string,
  { script }: Setup,
  { administrators }: PrepareOptions,
  runs: Map<string, Run>,
  { signal }: Cli,
): Promise<void> {
  const run = runs.get(address) ?? { script: [], messages: new Set<string>(), failure: null };
  if (script.length === 0 || run.failure !== null) return;
  runs.set(address, run);
  run.script.push(...script);
  try {
    await runSetup(script, {
      url: administrators.get(address)!,
      signal,
      onMessage: (message) => run.messages.add(message),
    });
  } catch (cause) {
    signal.throwIfAborted();
    if (!hasCode(cause, 'node_unreachable') && sqlStateOf(cause) === null) throw cause;
    run.failure = withoutPasswords((cause as Error).message);
  }
}

function scriptFor(here: readonly Checked[], nodes: number, cli: Cli): string | null {
  const script = here.flatMap(({ setup }) => setup.script);
  if (script.length === 0) return null;
  const unknown = here.filter(({ setup }) => setup.isRefused);
  return [
    psqlText(script),
    ...unknown.map(({ node }) => settingsScript(loginOf(node).database, nodes, needsOf(cli.settings))),
  ].join('\n\n');
}

/** The script has a hash of the role's password, so other users get no access. */
function writeScript(name: string, address: string, text: string): string {
  const file = `pgquorum-${name}.sql`;
  rmSync(file, { force: true });
  const head = `-- Prepares the server ${address} for pgquorum. Run it with psql as a superuser. It may be repeated.`;
  writeFileSync(file, `${head}\n${text}\n`, { mode: 0o600, flag: 'wx' });
  return file;
}

const oldestMajor = 16;

/** `major` is the version of the newest pg_dump. `problem` says why it cannot dump all servers of known version. */
export async function checkPgDump(
  nodes: readonly PreflightNode[],
  { settings: { pgBin } }: Cli,
): Promise<{ readonly major: number | null; readonly problem: string | null }> {
  const major = (await findPrograms('pg_dump', pgBin)).at(-1)?.major ?? null;
  const needed = Math.max(oldestMajor, ...nodes.map(({ version }) => Math.floor((version ?? 0) / 10_000)));
  try {
    await findProgram('pg_dump', { pgBin, major: needed });
    return { major, problem: null };
  } catch (cause) {
    if (!hasCode(cause, 'pg_dump_missing')) throw cause;
    return { major, problem: cause.detail };
  }
}
