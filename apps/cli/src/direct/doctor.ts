import { preflight } from '#core/membership/preflight/preflight.pg.ts';
import type { PreflightReport } from '#core/membership/preflight/preflight.ts';
import type { Cli } from '../cli.ts';
import { nodesOf } from './cluster.ts';

export async function doctor(cli: Cli): Promise<number> {
  const { settings } = cli;
  const report = await preflight({
    nodes: await nodesOf(settings),
    cluster: settings.cluster,
    log: settings.kafkaBrokers === undefined ? 'wal' : 'kafka',
    clockDriftMaxMs: settings.clockDriftMaxMs,
    connectionsPerNode: settings.connectionsPerNode,
  });
  cli.print(report, asText(report));
  return report.ok ? 0 : 1;
}

function asText({ ok, nodes, findings }: PreflightReport): string {
  const versionText = (version: number): string => `${Math.floor(version / 10_000)}.${version % 10_000}`;
  const lines = nodes.map(({ name, reached, version, pgvector }) =>
    reached
      ? `${name}: Postgres ${versionText(version ?? 0)}, pgvector ${pgvector ?? 'missing'}`
      : `${name}: could not be reached`,
  );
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
