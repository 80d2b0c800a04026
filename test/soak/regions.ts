/** Three regions that are 150 ms apart, and the commands that an application and its operator run there. */
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { run } from '#local-cluster/process.ts';
import { query } from '#testing/query.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { runCli, type Ended } from '../cli/run.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../harness/cluster.ts';
import { appUrl, migrationRole, prepareForMigrations } from '../schemas/application.ts';

export const pgBin = (await testInstallation(18)).folder;

export async function startRegions(options: ClusterOptions): Promise<Cluster> {
  const cluster = await startCluster({
    originPrivileges: true,
    regions: true,
    shape: (regions) => regions.shape({ roundTripMs: 150 }),
    ...options,
    env: { PGQUORUM_PG_BIN: pgBin, ...options.env },
  });
  for (const node of cluster.nodes) await prepareForMigrations(node);
  const { superUrl } = cluster.nodes[0]!;
  await query(
    { url: superUrl },
    `grant create on database ${new URL(superUrl).pathname.slice(1)} to ${migrationRole}`,
  );
  await cluster.ready();
  return cluster;
}

/** Returns the working folder and the environment for an application's command on this node. */
export function placeOf(cluster: Cluster, place: number, url = appUrl(cluster, place)) {
  const cwd = join(cluster.folder, `application-${place}`);
  mkdirSync(cwd, { recursive: true });
  const { href, hostname, port, pathname, username, password } = new URL(url);
  const env = {
    DATABASE_URL: href.replace('postgres:', 'postgresql:'),
    PGHOST: hostname,
    PGPORT: port,
    PGDATABASE: pathname.slice(1),
    PGUSER: username,
    PGPASSWORD: password,
  };
  return { cwd, env };
}

async function succeeded(what: string, running: Promise<Ended>): Promise<Ended> {
  const beganMs = performance.now();
  const ended = await running;
  process.stderr.write(`${what}: ${Math.round((performance.now() - beganMs) / 1000)} s\n`);
  // Remove Ruby's stack trace, which would push the error message out of the last 3,000 characters.
  const errors = ended.stderr.replaceAll(/^\s+from .*\n/gm, '').slice(-3000);
  if (ended.code !== 0) throw new Error(`${what} has failed:\n${ended.stdout.slice(-3000)}\n${errors}`);
  return ended;
}

export function shell(cluster: Cluster, place: number, command: string, label = 'first'): Promise<Ended> {
  const { cwd, env } = placeOf(cluster, place);
  const options = { cwd, env: { ...process.env, ...env, LABEL: label } };
  return succeeded(`the application on node ${place + 1}`, run('sh', ['-ec', command], options));
}

export function pgquorum(cluster: Cluster, ...words: string[]): Promise<Ended> {
  const { cwd, env } = placeOf(cluster, 0);
  const own = { ...env, ...cluster.env(0), PGQUORUM_URL: cluster.gateways[0]!.url };
  return succeeded(`pgquorum ${words[0]}`, runCli(words, { cwd, env: own }));
}
