/** pg_upgrade recreates all objects, so event triggers, partitions and the publication may get new OIDs. */
import { expect, test } from '@jest/globals';
import { prepareForPgUpgrade } from '#core/membership/pg-upgrade/prepare.pg.ts';
import { eventually } from '#testing/wait.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { asApp, schemasConverged, startApplication } from '../schemas/application.ts';

test('the schema node is upgraded with its partitions and event triggers, while a gateway writes', async () => {
  await using cluster = await startApplication({ servers: true, major: 16 });
  const first = cluster.servers[0]!;
  const nodes = cluster.addresses();
  await cluster.create('docs');
  await asApp(
    cluster,
    0,
    `create table pay (id serial, year int, gone int, amount int, primary key (year, id)) partition by list (year);
      alter table pay drop column gone;
      create table pay_1 partition of pay for values in (1); create table pay_2 partition of pay for values in (2);
      insert into pay (year, amount) select 1 + n % 2, n from generate_series(1, 20) n`,
  );
  await schemasConverged(cluster);

  await prepareForPgUpgrade({ nodes, cluster: cluster.name, node: 'n1', waitMs: 300_000 });
  const vectors = Array.from({ length: 30 }, (_, at) => ({ id: `k${at}`, embedding: [1, 2, at] }));
  const answer = await cluster.gateway.send('POST', '/v1/collections/docs/vectors?consistency=quorum', {
    body: { vectors },
  });
  expect(answer.status).toBe(200);
  expect(JSON.stringify(answer.body)).not.toContain('"error"');
  await followAdvice(cluster.gateway, { code: 'node_read_only', node: 'n1' }, async ({ says }) => {
    says(/upgrade and start its server/);
    await first.stop();
    await first.upgrade(18);
    await asApp(cluster, 1, 'update pay set amount = -amount where year = 1');
    await first.start();
  });

  await cluster.healthy();
  await asApp(cluster, 0, 'alter table pay add column note text');
  await asApp(
    cluster,
    0,
    `create table pay_3 partition of pay for values in (3); insert into pay (year) values (2), (3)`,
  );
  await eventually('all nodes have all rows', async () => {
    for (const node of cluster.places)
      expect(
        await cluster.query(
          node,
          `select count(*)::int as rows, count(*) filter (where amount < 0 and note is null)::int as updated,
              (select count(*)::int from docs) as docs from pay`,
        ),
      ).toEqual([{ rows: 22, updated: 10, docs: 30 }]);
    return true;
  });
  await cluster.healthy();
  for (const node of cluster.places)
    expect(await cluster.query(node, `select body from pgquorum.event where type = 'resync'`)).toEqual([]);
  expect(cluster.log).not.toMatch(/were missed/);
});
