/**
 * Tests the differences of managed servers one at a time. providers.test.ts tests whole clusters that imitate
 * the rights of each provider.
 */
import { expect, test } from '@jest/globals';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { startCluster } from '../harness/cluster.ts';

test('the rows of a new partition run no trigger, although the catalog denies the right to that', async () => {
  await using cluster = await startCluster({ count: 1, originPrivileges: true, started: false });
  const node = cluster.nodes[0]!;
  await query(
    { url: node.superUrl },
    `alter function has_parameter_privilege(text, text) rename to true_parameter_privilege;
    set allow_system_table_mods = on;
    create function pg_catalog.has_parameter_privilege(text, text) returns boolean return false`,
  );
  await query(
    node,
    `create table pay (id int primary key) partition by range (id);
    create table pay_1 partition of pay for values from (0) to (10)`,
  );
  await using gateway = await cluster.startGateway();
  const attached = await gateway.send('POST', '/v1/collections/pay/attach', {
    body: { table: 'public.pay' },
  });
  expect(attached).toMatchObject({ status: 202 });
  await query(
    node,
    `create table pay_2 (like pay); insert into pay_2 values (11);
    create function refuse() returns trigger language plpgsql as $$ begin raise 'the trigger ran'; end $$;
    create trigger refuse before update on pay_2 for each row execute function refuse();
    alter table pay attach partition pay_2 for values from (10) to (20)`,
  );
  await query(node, 'select pgquorum.follow_partitions(c) from pgquorum.repartitioned() c');
  expect(await query(node, 'select id::int from pgquorum.version_pay')).toEqual([{ id: 11 }]);
});

test('no cluster is initialized while pgvector is in another schema than public', async () => {
  await using fresh = await freshNodes({ count: 1, bare: true });
  const node = { ...fresh.nodes[0]!, weight: 1 };
  await query(
    { url: node.superUrl },
    'create schema extensions; alter extension vector set schema extensions',
  );
  await expect(initCluster({ nodes: [node], cluster: fresh.cluster, log: 'wal' })).rejects.toMatchObject({
    code: 'preflight_failed',
    detail: expect.stringContaining('alter extension vector set schema public'),
  });
});
