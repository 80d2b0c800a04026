/**
 * Real applications on nodes that are 150 ms apart, with the commands of docs/guides/applications.md. This takes an
 * hour, so it runs with `npm run soak:applications`. The statements that once failed here are small cases in
 * test/schemas/foreign-statements.test.ts.
 */
import { mkdirSync } from 'node:fs';
import { join } from 'node:path';
import { describe, expect, test } from '@jest/globals';
import { run } from '#embedded/process.ts';
import { query } from '#testing/query.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually } from '#testing/wait.ts';
import { runCli, type Ended } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import {
  appUrl,
  asApp,
  migrationRole,
  prepareForMigrations,
  schemasConverged,
} from '../schemas/application.ts';
import { applications, type Application, type Version } from './applications.ts';

const pgBin = (await testInstallation(18)).folder;
const testMs = 3_600_000;

async function startRegions(): Promise<Cluster> {
  const cluster = await startCluster({
    spare: 1,
    originPrivileges: true,
    regions: true,
    shape: (regions) => regions.shape({ roundTripMs: 150 }),
    env: { PGQUORUM_PG_BIN: pgBin },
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
function placeOf(cluster: Cluster, place: number) {
  const cwd = join(cluster.folder, `application-${place}`);
  mkdirSync(cwd, { recursive: true });
  const { href, hostname, port, pathname, username, password } = new URL(appUrl(cluster, place));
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

function shell(cluster: Cluster, place: number, command: string, label = 'first'): Promise<Ended> {
  const { cwd, env } = placeOf(cluster, place);
  const options = { cwd, env: { ...process.env, ...env, LABEL: label } };
  return succeeded(`the application on node ${place + 1}`, run('sh', ['-ec', command], options));
}

function pgquorum(cluster: Cluster, ...words: string[]): Promise<Ended> {
  const { cwd, env } = placeOf(cluster, 0);
  const own = { ...env, ...cluster.env(0), PGQUORUM_URL: cluster.gateways[0]!.url };
  return succeeded(`pgquorum ${words[0]}`, runCli(words, { cwd, env: own }));
}

/** Runs the application's migration under `pgquorum migrate`. Then adds the keys that pgquorum proposes, if any. */
async function migrate(cluster: Cluster, { migrate: command }: Version): Promise<void> {
  const words = ['migrate', '--wait-ms', '900000', '--'];
  const { stderr } = await pgquorum(cluster, ...words, 'sh', '-ec', command);
  const keys = stderr.match(/(?<=run this under pgquorum migrate: ).*/g);
  if (keys === null) return;
  process.stderr.write(`${keys.join('\n')}\n`);
  await pgquorum(cluster, ...words, join(pgBin, 'psql'), '--no-psqlrc', '--command', keys.join(';'));
}

/** A fourth node joins, and the application writes on all nodes at once. Then dumps and rows must be equal. */
async function growAndWrite(
  cluster: Cluster,
  { newer, labels }: Application,
  earlier: string[],
): Promise<void> {
  const { name, url } = cluster.address(3);
  const joining = pgquorum(cluster, 'nodes', 'add', name, url);
  const isRegistered = async () => (await cluster.query(3, 'select from pgquorum.node')).length > 0;
  await Promise.race([joining, eventually(`${name} is registered`, isRegistered)]);
  cluster.places = [...cluster.places, 3];
  await cluster.program('replicator', { beside: 3 }).start();
  await joining;
  await Promise.all(cluster.places.map((place) => shell(cluster, place, newer.write, `on${place}`)));
  await schemasConverged(cluster);
  const found = (await asApp<Record<string, string>>(cluster, 3, labels)).flatMap((row) =>
    Object.values(row),
  );
  expect(found).toEqual(expect.arrayContaining([...earlier, 'on0', 'on1', 'on2', 'on3']));
  await cluster.healthy();
}

describe.each(Object.entries(applications))('%s', (_name, install) => {
  test(
    'is attached when it is filled, and then upgraded',
    async () => {
      const application = await install();
      await using cluster = await startRegions();
      await shell(cluster, 0, application.older.migrate);
      await shell(cluster, 0, application.older.write);
      process.stderr.write(
        (await pgquorum(cluster, 'attach', '--schema', 'public', '--fix')).stdout.slice(-300),
      );
      await migrate(cluster, application.newer);
      await growAndWrite(cluster, application, ['first']);
    },
    testMs,
  );

  test(
    'is migrated from zero',
    async () => {
      const application = await install();
      await using cluster = await startRegions();
      await pgquorum(cluster, 'schema-changes', 'on', 'public');
      await migrate(cluster, application.newer);
      await growAndWrite(cluster, application, []);
    },
    testMs,
  );
});
