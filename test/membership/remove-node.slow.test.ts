/**
 * Removes a node while users write on it and on the others. Everything that it has acknowledged must be on all other
 * nodes, nothing may be left of it anywhere, and its tables must be plain tables. The process that runs the job is
 * killed at every step. Processes whose node list still has the node must ignore it.
 */
import { expect, test } from '@jest/globals';
import pg from 'pg';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { failpointsOf } from '../guarantees/failpoints/places.ts';
import { Scene } from './scene.ts';
import { topicsOf } from './topics.ts';

const logs = await changeLogs(['wal']);
/** Between these failpoints are the six checkpoints from which the next runner continues. */
const beforeItWaits = ['removal-marked'] as const;
const afterwards = [
  'job-checkpointed', // the node refuses writes
  'removal-retired',
  'removal-forgotten',
  'removal-left',
  'job-checkpointed', // nothing is left to do
] as const;

async function remove(log: LogName): Promise<void> {
  await using scene = await Scene.start({ log, databases: 3, members: 3 });
  scene.replicator.start();
  await scene.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  const users = scene.users('docs', [0, 2]);
  await eventually('users write', () => Promise.resolve(users.written.length > 20));
  await scene.replicator.kill('SIGKILL');
  const open = new pg.Client(scene.fresh.nodes[2]!.url);
  open.on('error', () => undefined); // happens only if the test has failed
  await open.connect();
  await open.query(`begin; insert into docs (id, embedding) values ('n2-late', '[1,2,3]')`);
  const { id } = (
    await scene.call<{ job: { id: string } }>(
      'DELETE',
      `/v1/replication/replicas/n3${log === 'kafka' ? '?topics=delete' : ''}`,
    )
  ).job;
  for (const point of beforeItWaits) await scene.dies(point);
  scene.replicator.start();
  await eventually(
    'it waits for the transaction',
    async () => (await scene.job(id)).error?.code === 'table_busy',
  ).catch(async (cause: unknown) => {
    throw new Error(await scene.explain(id), { cause });
  });
  await scene.replicator.kill('SIGKILL');
  const replicas = await scene.call<{ items: { id: string; status: string }[] }>(
    'GET',
    '/v1/replication/replicas',
  );
  expect(replicas.items.find((one) => one.id === 'n3')?.status).toBe('leaving');
  await open.query('commit');
  await open.end();
  for (const point of afterwards) await scene.dies(point);
  scene.replicator.start();
  expect(await scene.finished(id)).toMatchObject({ state: 'done', result: { node: 'n3', lost: false } });
  await users.stop();
  expect([...beforeItWaits, ...afterwards]).toEqual(expect.arrayContaining(failpointsOf('leave')));

  // No write through the gateway or on the other node was refused.
  expect(users.refused).toEqual([]);
  expect(users.refusedSql.filter((code) => code !== 'PQ013' && code !== '40P01')).toEqual([]);
  await scene.converged([0, 1], 'docs');
  const here = new Set((await scene.query<{ id: string }>(0, 'select id from docs')).map((row) => row.id));
  // On the third node, the last writes may have been made after it had left, on a plain table.
  const left = await scene.query<{ id: string }>(2, `select id from docs where id like 'n2-%'`);
  expect(here).toContain('n2-late');
  const plain = left.map((row) => row.id).filter((one) => !here.has(one));
  const first = Math.min(...plain.map((one) => Number(one.slice(3))), Infinity);
  expect(
    users.written.filter(
      (one) => !here.has(one) && !(one.startsWith('n2-') && Number(one.slice(3)) >= first),
    ),
  ).toEqual([]);
  expect(users.written.filter((one) => one.startsWith('n2-') && here.has(one)).length).toBeGreaterThan(5);

  const slots = (reader: string): string[] => [`pgquorum_${scene.fresh.cluster}_${reader}`];
  const other =
    log === 'wal' ? { 0: slots('1_2'), 1: slots('2_1') } : { 0: slots('1_log'), 1: slots('2_log') };
  for (const node of [0, 1] as const) {
    const traces = await eventually('processes know', async () => {
      const found = await scene.traces(node);
      return found.origins.includes(3) ? null : found;
    });
    expect(traces).toEqual({
      slots: other[node],
      publications: ['pgquorum'],
      origins: [1, 2],
      names: ['n1', 'n2'],
    });
    expect(
      await scene.query(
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
  expect(await scene.traces(2)).toEqual({ slots: [], publications: [], origins: [], names: [] });
  expect(
    await scene.query(
      2,
      `select to_regnamespace('pgquorum') as schema, (select count(*)::int from pg_trigger
        where tgrelid = 'docs'::regclass) as triggers`,
    ),
  ).toEqual([{ schema: null, triggers: 0 }]);
  await scene.query(2, `insert into docs (id, embedding) values ('plain', '[1,2,3]')`);
  if (log === 'kafka')
    expect(await topicsOf((await sharedKafka()).brokers, scene.fresh.cluster)).toEqual([
      `pgquorum.${scene.fresh.cluster}.n1`,
      `pgquorum.${scene.fresh.cluster}.n2`,
    ]);

  const nodes = await scene.call<{ items: { id: string }[] }>('GET', '/v1/cluster/nodes');
  expect(nodes.items.map((one) => one.id)).toEqual(['n1', 'n2']);
  expect(
    await scene.query(
      0,
      `select body ->> 'status' as status from pgquorum.event where type = 'replica-status'
        and (body ->> 'replica')::int = 3 and body ->> 'status' in ('leaving', 'removed') order by arrival`,
    ),
  ).toContainEqual({ status: 'removed' });
  expect(await scene.gateway.send('DELETE', '/v1/replication/replicas/n3')).toMatchObject({
    status: 404,
    body: { code: 'node_not_found' },
  });
  // Collections are created on the remaining nodes. A process that still has the third node in its list must not create
  // anything there.
  await scene.replicator.kill('SIGTERM');
  scene.replicator.start();
  expect((await scene.gateway.send('PUT', '/v1/collections/more', { body: { dimension: 3 } })).status).toBe(
    201,
  );
  await eventually('it says that it leaves it out', () =>
    Promise.resolve(scene.log.includes('ignoring them')),
  );
  expect(await scene.query(2, `select to_regnamespace('pgquorum') as schema`)).toEqual([{ schema: null }]);
}

test.each(logs)('a node is removed while all are written and each step of it is cut off, through %s', remove);
