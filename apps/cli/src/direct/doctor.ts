import { preflight } from '#core/membership/index.pg.ts';
import type { PreflightNeeds, PreflightNode, PreflightReport } from '#core/membership/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Cli } from '../cli.ts';
import { nodesOf } from './cluster.ts';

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

export async function doctor(cli: Cli): Promise<number> {
  const { settings } = cli;
  const report = await preflight({ nodes: await nodesOf(settings), ...needsOf(settings) });
  cli.print(report, asText(report));
  return report.ok ? 0 : 1;
}

function asText({ ok, nodes, findings }: PreflightReport): string {
  const lines = nodes.map((node) => `${node.name}: ${serverText(node)}`);
  for (const { node, check, severity, seen, why, fix } of findings) {
    lines.push('', `${severity.toUpperCase()} ${node} ${check}: ${seen}`, `  ${why}`);
    for (const statement of fix?.statements ?? []) lines.push(`  ${fix!.as}> ${statement};`);
    if (fix?.restart === true) lines.push('  then restart the server');
  }
  lines.push(
    '',
    ok ? 'found no errors' : 'correct the errors: replication does not run before that, or can lose data',
  );
  return lines.join('\n');
}
