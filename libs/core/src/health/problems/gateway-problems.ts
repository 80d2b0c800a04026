/** Finds the problems of a gateway. Each gateway knows only its own. Pure. */
import { kafkaFails, otherwise } from './causes.ts';
import type { Evidence } from './evidence.ts';
import type { Explanation, Finding } from './problem.ts';

export function keySetFindings({ keySetOutage: outage }: Evidence): Finding[] {
  if (outage === undefined) return [];
  const minutes = Math.ceil(outage.leftMs / 60_000);
  return [
    {
      code: 'jwks_unavailable',
      what:
        minutes > 0
          ? `this gateway verifies JWTs with old keys, for ${minutes} more minutes`
          : 'this gateway has no keys to verify JWTs',
      ...otherwise(
        `the keys cannot be read from PGQUORUM_JWT_JWKS_URL (${outage.why})`,
        'bring back the identity provider, or correct that setting',
      ),
    },
  ];
}

const whyCommitsWait = (problems: string): Explanation =>
  problems.startsWith('Kafka')
    ? { ...kafkaFails, why: problems }
    : otherwise(
        problems || 'the other nodes have not answered',
        'bring back these nodes and their replicators, or wait if they apply a large write or a slow schema change',
      );

export function sqlPortFindings({ sqlPort }: Evidence): Finding[] {
  if (sqlPort === undefined) return [];
  const findings: Finding[] = [];
  if (sqlPort.lateCommits > 0)
    findings.push({
      code: 'sql_commits_wait',
      what: `commits wait for their replicas in ${sqlPort.lateCommits} of the sessions of this gateway's SQL port`,
      ...whyCommitsWait(sqlPort.problems.join(' ').replace(/\.$/, '')),
    });
  if (sqlPort.isFull)
    findings.push({
      code: 'sql_port_full',
      what: 'the SQL port of this gateway refuses new sessions',
      ...otherwise(
        'it has as many sessions as PGQUORUM_SQL_SESSIONS_MAX allows',
        'use smaller pools, or raise that setting',
      ),
    });
  return findings;
}
