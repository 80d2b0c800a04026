/**
 * Real applications on nodes that are 150 ms apart, with the commands of docs/guides/before-the-port.md. This takes an
 * hour, so it runs with `npm run soak:applications`. The statements that once failed here are small cases in
 * test/schemas/foreign-statements.test.ts.
 */
import { describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, schemasConverged } from '../schemas/application.ts';
import { applications, type Application, type Version } from './applications.ts';
import { pgquorum, shell, startRegions } from './regions.ts';

const testMs = 3_600_000;

/** Runs the application's migration under `pgquorum migrate`. Then adds the keys that pgquorum proposes, if any. */
async function migrate(cluster: Cluster, { migrate: command }: Version): Promise<void> {
  const words = ['migrate', '--wait-ms', '900000', '--'];
  const { stderr } = await pgquorum(cluster, ...words, 'sh', '-ec', command);
  if (stderr.includes('has no primary key, so its rows stay'))
    process.stderr.write((await pgquorum(cluster, 'attach', '--schema', 'public', '--fix')).stdout);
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
      await using cluster = await startRegions({ spare: 1 });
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
      await using cluster = await startRegions({ spare: 1 });
      await pgquorum(cluster, 'schema-changes', 'on', 'public');
      await migrate(cluster, application.newer);
      await growAndWrite(cluster, application, []);
    },
    testMs,
  );
});
