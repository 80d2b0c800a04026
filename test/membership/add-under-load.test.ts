/**
 * Adds a node while everything runs and users write. Running processes must start to use the new node, although it is
 * not in their node list. The process that runs the job and copies the data is killed during the job.
 */
import { expect, test } from '@jest/globals';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { startUsers } from './users.ts';

const logs = await changeLogs(['kafka']);

async function prepared(log: LogName): Promise<Cluster> {
  const cluster = await startCluster({
    log,
    count: 2,
    spare: 1,
    tuning: { resyncKeysPerS: 400 },
    children: 'replicators',
  });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4, rangeFields: ['n'] });
  // Columns, constraints and indexes that users add to a collection's table must reach the new node too.
  for (const statement of [
    `alter table docs add column note text default 'none'`,
    'alter table docs add constraint short check (length(note) < 20)',
    'create index docs_note on docs (note)',
    'create unique index docs_both on docs (id, note)',
  ])
    await cluster.everywhere(statement);
  await cluster.query(
    0,
    `insert into docs (id, embedding, note) select 'k' || n, array[n, 1, 1]::vector, 'note ' || n
      from generate_series(1, 300) n`,
  );
  await cluster.call('PUT', '/v1/collections/chunks', { dimension: 3, shards: 4 });
  await cluster.converged('docs', [0, 1]);
  for (const node of [0, 1]) {
    // Older rows may violate this constraint, and must be copied too.
    await cluster.query(node, `alter table docs add constraint newer check (id <> 'k7') not valid`);
    await cluster.query(node, 'alter table chunks add column doc text references docs (id)');
  }
  await cluster.query(0, `insert into chunks (id, doc) values ('c', 'k9')`);
  return cluster;
}

const shapeOf = (cluster: Cluster, node: number) =>
  cluster.query(
    node,
    `select 'index' as kind, indexdef as definition from pg_indexes where tablename in ('docs', 'chunks')
     union all select 'constraint', conname || pg_get_constraintdef(oid) from pg_constraint
     where conrelid in ('docs'::regclass, 'chunks'::regclass)
     union all select 'column', attname || format_type(atttypid, atttypmod) from pg_attribute
     where attrelid in ('docs'::regclass, 'chunks'::regclass) and attnum > 0
     order by 1, 2`,
  );

async function add(log: LogName): Promise<void> {
  await using cluster = await prepared(log);
  const { name, url, zone } = cluster.nodes[2]!;
  const users = await startUsers(cluster, [0, 1]);
  const accepted = await cluster.gateway.send('POST', '/v1/replication/replicas', {
    body: { name, url, zone },
  });
  expect(accepted.status).toBe(202);
  const { id } = (accepted.body as { job: { id: string } }).job;
  // Only one membership change can run at a time.
  expect(
    await cluster.gateway.send('POST', '/v1/replication/replicas', { body: { name: 'other', url } }),
  ).toMatchObject({ status: 409, body: { code: 'membership_busy' } });
  await eventually(
    'it is being filled',
    async () =>
      (
        await cluster
          .query<{ copied: number }>(2, 'select sum(copied)::int as copied from pgquorum.resync')
          .catch(() => [])
      ).some(({ copied }) => copied > 0),
    { ...longWait, everyMs: 20 },
  );
  await cluster.replicator.kill();
  const replicas = await cluster.call<{ items: { id: string; status: string }[] }>(
    'GET',
    '/v1/replication/replicas',
  );
  expect(replicas.items.find((replica) => replica.id === name)?.status).toBe('joining');
  await cluster.replicator.start();
  const job = await cluster.finished(id, jobWait);
  expect(job).toMatchObject({ state: 'done', result: { node: name } });
  await users.stop();
  expect(users.refused).toEqual([]);
  expect(users.refusedSql).toEqual([]);
  expect(users.written.length).toBeGreaterThan(10);
  await cluster.converged('docs', [0, 1, 2]);
  expect(await shapeOf(cluster, 2)).toEqual(await shapeOf(cluster, 0));
  expect(await cluster.query(2, 'select id, doc from chunks')).toEqual([{ id: 'c', doc: 'k9' }]);
  expect(await cluster.query(2, 'select from pgquorum.dead_letter')).toEqual([]);
  // The password of the new node must not appear in jobs or logs, or in the topology.
  expect(JSON.stringify([job, cluster.gateway.log, cluster.log])).not.toContain(new URL(url).password);
  expect(await cluster.query(0, 'select secret from pgquorum.job where secret is not null')).toEqual([]);
  const [kept] = await cluster.query<{ url: string }>(
    0,
    `select value ->> 'url' as url from pgquorum.topology_part where kind = 'nodes' and value ->> 'name' = '${name}'`,
  );
  expect(kept!.url).toContain(':***@');
  expect(kept!.url).not.toContain(new URL(url).password);
  // The new node works like the others: the gateway reads from it, and it accepts writes.
  await eventually('the gateway takes it in', async () => {
    const nodes = await cluster.call<{ items: { id: string; status: string }[] }>('GET', '/v1/cluster/nodes');
    return nodes.items.find((node) => node.id === name)?.status === 'alive';
  });
  await cluster.query(2, `insert into docs (id, embedding) values ('third', '[1,2,3]')`);
  await cluster.converged('docs', [0, 1, 2]);
  expect(
    await cluster.gateway.send('POST', '/v1/replication/replicas', { body: { name, url } }),
  ).toMatchObject({
    status: 409,
    body: { code: 'node_exists' },
  });
}

test.each(logs)('a node is added through %s while users write, and the replicator is killed on the way', add);

test('a node is no node before it has what was written while its indexes were built', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1 });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4, rangeFields: ['n'] });
  // On the new node, the index makes each copied row slow, which takes two seconds in total.
  for (const [node, seconds] of [0, 0, 0.01].entries())
    await cluster.query(
      node,
      `create function slowly(text) returns text immutable language sql return case
        when pg_sleep(${seconds}) is null then '' else $1 end`,
    );
  for (const node of [0, 1]) await cluster.query(node, 'create index docs_slow on docs (slowly(id))');
  await cluster.query(
    0,
    `insert into docs (id, embedding) select 'k' || n, '[1,2,3]' from generate_series(1, 200) n`,
  );
  const { name, url, zone } = cluster.nodes[2]!;
  await cluster.call('POST', '/v1/replication/replicas', { name, url, zone });
  await eventually(
    'the index is being built',
    async () =>
      (
        await cluster.query(
          2,
          `select from pg_stat_activity where datname = current_database() and state = 'active'
            and query ~* '^create index.* docs_slow '`,
        )
      ).length > 0,
  );
  await cluster.query(
    0,
    `insert into docs (id, embedding) select 'late' || n, '[1,2,3]' from generate_series(1, 50) n`,
  );
  const late = await eventually(
    'it is a node',
    async () => {
      const [found] = await cluster.query<{ joining: boolean; late: number }>(
        2,
        `select joining_since is not null as joining, (select count(*)::int from docs
          where id like 'late%') as late from pgquorum.node`,
      );
      return found!.joining ? null : found!.late;
    },
    { everyMs: 20 },
  );
  expect(late).toBe(50);
});
