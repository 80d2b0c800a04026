/** An application that uses only the SQL port, and the operator who follows what health says about its tables. */
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import type { HealthProblem } from '#core/health/problems/problem.ts';
import { run } from '#local-cluster/process.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { runCli, type Ended } from '../cli/run.ts';
import type { Cluster, ClusterOptions } from '../harness/cluster.ts';
import { sqlPortEnv } from '../harness/sql-port.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { moveTo, opened } from '../writer/writer.ts';
import { appUrl, migrationRole, startApplication } from './application.ts';

/** Lets the role of the application log in with its password, as the port requires. */
export async function admitToPort(cluster: Cluster): Promise<void> {
  for (const [place, { dataDir }] of cluster.servers.entries()) {
    const access = join(dataDir, 'pg_hba.conf');
    writeFileSync(
      access,
      `host all ${migrationRole} 127.0.0.1/32 scram-sha-256\n${readFileSync(access, 'utf8')}`,
    );
    await cluster.asSuper(place, 'select pg_reload_conf()');
  }
}

/** Node 0 is the first writer. */
export async function startPortApplication(options: ClusterOptions = {}): Promise<Cluster> {
  await using stack = new AsyncDisposableStack();
  const env = { ...sqlPortEnv, PGQUORUM_SQL_ROLES: migrationRole, PGQUORUM_FAILURE_TIMEOUT_MS: '30000' };
  const tuning = { sqlLoginWaitMs: longWait.withinMs };
  const cluster = stack.use(
    await startApplication({ servers: true, children: 'replicators', env, tuning, ...options }),
  );
  await admitToPort(cluster);
  await moveTo(cluster, 0);
  stack.move();
  return cluster;
}

export const appPortUrl = (cluster: Cluster): string =>
  Object.assign(new URL(appUrl(cluster, 0)), { port: String(cluster.gateways[0]!.sqlPort) }).href;

/** Runs a shell command that finds the port in DATABASE_URL, and the programs of Postgres on its path. */
export async function throughPort(cluster: Cluster, command: string): Promise<Ended> {
  const path = `${(await testInstallation(18)).folder}:${process.env['PATH']}`;
  const env = { ...process.env, PATH: path, DATABASE_URL: appPortUrl(cluster) };
  const ended = await run('sh', ['-ec', command], { cwd: cluster.folder, env });
  if (ended.code !== 0)
    throw new Error(`${command} has failed:\n${(ended.stdout + ended.stderr).slice(-3000)}`);
  return ended;
}

/** Runs a command of pgquorum whose words need no quotes. */
export const operate = (cluster: Cluster, command: string): Promise<Ended> =>
  runCli(command.split(' ').slice(1), {
    env: { ...cluster.env(), PGQUORUM_URL: cluster.gateways[0]!.url },
  });

/** Waits until health reports the table, and runs the first command that it names. No other table may be reported. */
export const repairAsTold = (cluster: Cluster, table: string): Promise<HealthProblem> =>
  followAdvice(cluster.gateway, { code: 'local_rows' }, async ({ says, what }) => {
    expect(what).toContain(`table ${table} is not replicated`);
    expect(await operate(cluster, says(/^run (pgquorum attach \S+ --fix);/))).toMatchObject({ code: 0 });
  });

/** Kills the server of the writer. Returns the place of the next writer. */
export async function failOver(cluster: Cluster): Promise<number> {
  const old = await opened(cluster, cluster.places);
  await cluster.servers[old]!.kill9();
  cluster.places = cluster.places.filter((place) => place !== old);
  const next = await opened(cluster, cluster.places);
  const isServed = async (): Promise<boolean> => {
    await using session = await cluster.session(appPortUrl(cluster));
    return (await session.query('select')).rowCount === 1;
  };
  await eventually('the port serves the next writer', isServed, longWait);
  return next;
}
