/**
 * Removes a node while users write on it and on the others. Every write that the node has acknowledged must be on all
 * other nodes, no trace of the node may be left, and its tables must become plain tables. The process that runs the job
 * is killed at every step. Processes whose node list still has the node must ignore it. Then a new node joins under the
 * same name.
 */
import { expect, test } from '@jest/globals';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { failpointsOf } from '../guarantees/failpoints/places.ts';
import { startCluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { topicsOf, tracesOn } from './traces.ts';
import { startUsers } from './users.ts';

const logs = await changeLogs(['wal']);
/** Between these failpoints are the six checkpoints from which the next runner continues. */
const beforeItWaits = ['removal-marked'] as const;
const afterwards = [
  'removal-closed',
  'job-checkpointed', // the other nodes have all writes of the leaving node
  'removal-retired',
  'removal-forgotten',
  'removal-left',
  'job-checkpointed', // nothing is left to do
] as const;

async function remove(log: LogName): Promise<void> {
  // After 'removal-retired', the two other nodes disagree about the members until a replicator runs. That is no quorum.
  await using cluster = await startCluster({ log, env: { PGQUORUM_CONSISTENCY_LEVEL: 'one' } });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  const users = await startUsers(cluster, [0, 2]);
  await eventually('users write', () => Promise.resolve(users.written.length > 20));
  await cluster.replicator.stop();
  const open = await cluster.session(2);
  await open.query(`begin; insert into docs (id, embedding) values ('n2-late', '[1,2,3]')`);
  const { id } = (
    await cluster.call<{ job: { id: string } }>(
      'DELETE',
      `/v1/replication/replicas/n3${log === 'kafka' ? '?topics=delete' : ''}`,
    )
  ).job;
  for (const point of beforeItWaits) await cluster.replicator.dies(point);
  const waiting = cluster.program('replicator', { isChild: true });
  await waiting.start();
  await eventually(
    'it waits for the transaction',
    async () => (await cluster.job(id)).error?.code === 'table_busy',
  );
  await waiting.kill();
  const replicas = await cluster.call<{ items: { id: string; status: string }[] }>(
    'GET',
    '/v1/replication/replicas',
  );
  expect(replicas.items.find((replica) => replica.id === 'n3')?.status).toBe('leaving');
  await open.query('commit');
  await open.end();
  for (const point of afterwards) await cluster.replicator.dies(point);
  await cluster.replicator.start();
  expect(await cluster.finished(id, jobWait)).toMatchObject({
    state: 'done',
    result: { node: 'n3', lost: false },
  });
  await users.stop();
  expect([...beforeItWaits, ...afterwards]).toEqual(expect.arrayContaining(failpointsOf('leave')));

  // No write through the gateway or on the other node was refused.
  expect(users.refused).toEqual([]);
  expect(users.refusedSql.filter((code) => code !== 'PQ013' && code !== '40P01')).toEqual([]);
  await cluster.converged('docs', [0, 1]);
  const here = new Set((await cluster.query<{ id: string }>(0, 'select id from docs')).map((row) => row.id));
  // The last writes on the third node may have gone into a plain table after the node had left. Those are not
  // replicated.
  const left = await cluster.query<{ id: string }>(2, `select id from docs where id like 'n2-%'`);
  expect(here).toContain('n2-late');
  const plain = left.map((row) => row.id).filter((key) => !here.has(key));
  const first = Math.min(...plain.map((key) => Number(key.slice(3))), Infinity);
  expect(
    users.written.filter(
      (key) => !here.has(key) && !(key.startsWith('n2-') && Number(key.slice(3)) >= first),
    ),
  ).toEqual([]);
  expect(users.written.filter((key) => key.startsWith('n2-') && here.has(key)).length).toBeGreaterThan(5);

  const slots = (reader: string): string[] => [`pgquorum_${cluster.name}_${reader}`];
  const other =
    log === 'wal' ? { 0: slots('1_2'), 1: slots('2_1') } : { 0: slots('1_log'), 1: slots('2_log') };
  for (const node of [0, 1] as const) {
    const traces = await eventually('processes know', async () => {
      const found = await tracesOn(cluster, node);
      return found.origins.includes(3) ? null : found;
    });
    expect(traces).toEqual({
      slots: other[node],
      publications: ['pgquorum', 'pgquorum_thin'],
      origins: [1, 2],
      names: ['n1', 'n2'],
    });
    expect(
      await cluster.query(
        node,
        `select m.number, m.spare, m.retired, p.value ->> 'url' as url from pgquorum.member m
         join pgquorum.topology_part p on p.kind = 'nodes' and p.value ->> 'name' = m.name
         where m.name = 'n3' order by m.number`,
      ),
    ).toEqual([
      { number: 3, spare: false, retired: true, url: null },
      { number: 6, spare: true, retired: true, url: null },
    ]);
  }
  expect(await tracesOn(cluster, 2)).toEqual({ slots: [], publications: [], origins: [], names: [] });
  expect(
    await cluster.query(
      2,
      `select to_regnamespace('pgquorum') as schema, (select count(*)::int from pg_trigger
        where tgrelid = 'docs'::regclass) as triggers`,
    ),
  ).toEqual([{ schema: null, triggers: 0 }]);
  await cluster.query(2, `insert into docs (id, embedding) values ('plain', '[1,2,3]')`);
  if (log === 'kafka')
    expect(await topicsOf(cluster)).toEqual([`pgquorum.${cluster.name}.n1`, `pgquorum.${cluster.name}.n2`]);

  const nodes = await cluster.call<{ items: { id: string }[] }>('GET', '/v1/cluster/nodes');
  expect(nodes.items.map((node) => node.id)).toEqual(['n1', 'n2']);
  expect(
    await cluster.query(
      0,
      `select body ->> 'status' as status from pgquorum.event where type = 'replica-status'
        and (body ->> 'replica')::int = 3 and body ->> 'status' in ('leaving', 'removed') order by arrival`,
    ),
  ).toContainEqual({ status: 'removed' });
  expect(await cluster.gateway.send('DELETE', '/v1/replication/replicas/n3')).toMatchObject({
    status: 404,
    body: { code: 'node_not_found' },
  });
  // Collections are created on the remaining nodes. A process that still has the third node in its list must not create
  // anything there.
  await cluster.replicator.stop();
  await cluster.replicator.start();
  expect((await cluster.gateway.send('PUT', '/v1/collections/more', { body: { dimension: 3 } })).status).toBe(
    201,
  );
  await eventually('it says that it leaves it out', () =>
    Promise.resolve(cluster.log.includes('ignoring them')),
  );
  expect(await cluster.query(2, `select to_regnamespace('pgquorum') as schema`)).toEqual([{ schema: null }]);

  // An empty database may take the name again. It gets another number.
  await cluster.query(2, 'drop table docs');
  const { name, url, zone } = cluster.address(2);
  const added = await cluster.client().replication.addReplica({ name, url, zone });
  expect(await cluster.finished(added.job.id, jobWait)).toMatchObject({ state: 'done' });
  expect(await cluster.query(2, 'select number from pgquorum.node where number not in (3, 6)')).toHaveLength(
    1,
  );
  await cluster.query(2, `insert into docs (id, embedding) values ('back', '[1,2,3]')`);
  await cluster.converged('docs');
}

test.each(logs)('a node is removed while all are written and each step of it is cut off, through %s', remove);
