/** pg_upgrade creates all objects again: event triggers, partitions and the publication have other oids or marks. */
import { expect, test } from '@jest/globals';
import { prepareForPgUpgrade } from '#core/membership/pg-upgrade/prepare.pg.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';
import { testDefinition } from '#testing/cluster.pg.ts';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { followAdvice } from '../health/health-fixture.ts';
import { Application } from '../schemas/application.ts';

test('the schema node is upgraded with its partitions and event triggers, while a gateway writes', () =>
  withServers({ major: [16, 16, 16], originPrivileges: true }, async (servers) => {
    await using app = await Application.start({ log: 'wal', servers });
    const { scene } = app;
    const first = servers.nodes[0]!;
    const nodes = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    await createCollection({ nodes, name: 'docs', definition: testDefinition });
    await app.run(
      0,
      `create table pay (id serial, year int, gone int, amount int, primary key (year, id)) partition by list (year);
      alter table pay drop column gone;
      create table pay_1 partition of pay for values in (1); create table pay_2 partition of pay for values in (2);
      insert into pay (year, amount) select 1 + n % 2, n from generate_series(1, 20) n`,
    );
    await app.converged();

    await prepareForPgUpgrade({ nodes, cluster: scene.fresh.cluster, node: 'n1', waitMs: 300_000 });
    const vectors = Array.from({ length: 30 }, (_, at) => ({ id: `k${at}`, embedding: [1, 2, at] }));
    const answer = await scene.gateway.send('POST', '/v1/collections/docs/vectors?consistency=quorum', {
      body: { vectors },
    });
    expect(answer.status).toBe(200);
    expect(JSON.stringify(answer.body)).not.toContain('"error"');
    await followAdvice(scene.gateway, { code: 'node_read_only', node: 'n1' }, async ({ says }) => {
      says(/upgrade and start its server/);
      await first.stop();
      await first.upgrade(18);
      await app.run(1, 'update pay set amount = -amount where year = 1');
      await first.start();
    });

    await app.healthy();
    await app.run(0, 'alter table pay add column note text');
    await app.run(
      0,
      `create table pay_3 partition of pay for values in (3); insert into pay (year) values (2), (3)`,
    );
    await eventually('all nodes have all rows', async () => {
      for (const node of app.nodes)
        expect(
          await scene.query(
            node,
            `select count(*)::int as rows, count(*) filter (where amount < 0 and note is null)::int as updated,
              (select count(*)::int from docs) as docs from pay`,
          ),
        ).toEqual([{ rows: 22, updated: 10, docs: 30 }]);
      return true;
    });
    await app.healthy();
    for (const node of app.nodes)
      expect(await scene.query(node, `select body from pgquorum.event where type = 'resync'`)).toEqual([]);
    expect(scene.log).not.toMatch(/were missed/);
  }));
