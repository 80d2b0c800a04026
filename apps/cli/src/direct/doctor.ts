import { preflight } from '#core/membership/index.pg.ts';
import type { PreflightNeeds, PreflightNode, PreflightReport } from '#core/membership/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Cli } from '#host/cli/cli.ts';
import { nodesOf, withEmbeddedBroker } from '#host/cli/databases.ts';

export const needsOf = (settings: Settings): PreflightNeeds => ({
  cluster: settings.cluster,
  log: settings.kafkaBrokers === undefined ? 'wal' : 'kafka',
  clockDriftMaxMs: settings.clockDriftMaxMs,
  connectionsPerNode: settings.connectionsPerNode,
  openTransactionsMax: settings.openTransactionsMax,
  applyLanes: settings.applyLanes,
  replicationFactor: settings.replicationFactor,
});

export const serverText = ({ version, pgvector }: PreflightNode): string =>
  version === null
    ? 'could not be reached'
    : `Postgres ${Math.floor(version / 10_000)}.${version % 10_000}, pgvector ${pgvector ?? 'missing'}`;

/** The configuration is not indented, so that it can be pasted. */
export const managerLines = ({ name, manager }: PreflightNode): string[] =>
  manager?.configuration == null
    ? []
    : [
        `${manager.name} manages ${name}. ${manager.apply}:`,
        manager.configuration,
        ...(manager.restart === null ? [] : [manager.restart]),
      ];

export async function doctor(cli: Cli): Promise<number> {
  const settings = withEmbeddedBroker(cli.settings);
  using _ = cli.waitingInTerminal('the checks of the databases');
  const report = await preflight({ nodes: await nodesOf(settings), ...needsOf(settings) });
  cli.print(report, asText(report));
  return report.ok ? 0 : 1;
}

function asText({ ok, nodes, findings }: PreflightReport): string {
  const lines = nodes.map((node) => `${node.name}: ${serverText(node)}`);
  for (const { node, check, severity, seen, why, fix } of findings) {
    lines.push('', `${severity.toUpperCase()} ${node} ${check}: ${seen}`, `  ${why}`);
    const manager = nodes.find(({ name }) => name === node)?.manager?.name;
    for (const statement of fix?.statements ?? [])
      lines.push(fix!.as === 'manager' ? `  set in ${manager}: ${statement}` : `  ${fix!.as}> ${statement};`);
    if (fix?.restart === true) lines.push('  then restart the server');
  }
  for (const ofNode of nodes.map(managerLines)) if (ofNode.length > 0) lines.push('', ...ofNode);
  lines.push(
    '',
    ok ? 'found no errors' : 'correct the errors: replication does not run before that, or can lose data',
  );
  return lines.join('\n');
}
