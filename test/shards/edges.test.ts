/**
 * Clusters of several replica sets: which edges (replication from one node to another) they have, and what must hold
 * although most pairs of nodes have no edge.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { randomUUID } from 'node:crypto';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { pruneMarkers } from '#core/two-phase/markers.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { withUserSession } from '../harness/checkers/states.ts';
import { type Cluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { baseBackup, copyFolder, identityOf } from '../identity/copies.ts';
import { docs, done, resize, rowsOf, startWithDocs, untilEdges } from './sets.ts';

const logs = await changeLogs(['wal', 'kafka']);

test.each(logs)(
  'a collection on all nodes has thin edges until it gets a factor, through %s',
  async (log) => {
    await using cluster = await startWithDocs({ count: 6, log });
    const api = cluster.client();
    await untilEdges(cluster, 2);
    await api.collections.put('small', { ...docs, shards: 2, replicationFactor: undefined });
    await cluster.query(0, `insert into small select 'k' || i, '[1,2,3]' from generate_series(1, 20) i`);
    await untilEdges(cluster, 2, 3);
    await cluster.converged('small');

    // Moves a shard into the other replica set while SQL writes to it. The move turns thin edges into full ones.
    const { shard, replicas } = (await cluster.map('docs')).find((entry) => entry.replicas.includes('n1'))!;
    const keys = rowsOf('k', 5000).flatMap(({ id }) => (shardOf(id, docs) === shard ? id : []));
    let isMoved = false;
    const from = replicas.find((name) => name !== 'n1')!;
    const moving = done(cluster, api.cluster.moveShard('docs', shard, { from, to: 'n6' })).finally(
      () => (isMoved = true),
    );
    for (; !isMoved && keys.length > 0; await sleep(200))
      await cluster.query(0, `insert into docs values ($1, '[1,2,3]')`, [keys.pop()]);
    await moving;
    await cluster.converged('docs');

    await done(cluster, api.collections.change('small', { replicationFactor: 3 }));
    await done(cluster, api.collections.change('docs', { replicationFactor: 3 }));
    await untilEdges(cluster, 2);
    for (const name of ['docs', 'small']) await cluster.converged(name);
    expect((await cluster.everywhere('select from small')).flat()).toHaveLength(60);
  },
  900_000,
);

test('a node that is restored to a time before a move hands over what only it has, but no purged row', async () => {
  const purges = {
    PGQUORUM_TOMBSTONE_GRACE_MS: '1000',
    PGQUORUM_REQUEST_RETENTION_MS: '60000',
  };
  await using cluster = await startWithDocs({ spare: 3, env: purges, tuning: { verifyIntervalMs: 3000 } });
  const api = cluster.client();
  const restored = cluster.servers[2]!;
  await api.vectors.upsert('docs', rowsOf('k', 60), { consistency: 'all' });
  const backup = `${restored.dataDir}-backup`;
  const before = await identityOf(restored);
  await baseBackup(restored, backup, []);
  // These writes are not in the backup. So the restored node will use their dots (node number and counter) again, which
  // are below the purge horizon by then.
  await cluster.query(2, `update docs set metadata = '{}'`);
  await resize(cluster, 6);
  await untilEdges(cluster, 2);
  const map = await cluster.map('docs');
  const [deleted, written] = rowsOf('k', 60).filter(({ id }) =>
    map[shardOf(id, docs)]!.replicas.includes('n4'),
  );
  await api.vectors.delete('docs', deleted!.id, { consistency: 'all' });
  const versions = async () =>
    (await cluster.everywhere('select from pgquorum.version_docs where id = $1', [deleted!.id])).flat();
  await eventually('the tombstone is purged', async () => (await versions()).length === 0, jobWait);

  await cluster.replicator.stop();
  await restored.kill9();
  await copyFolder(backup, restored.dataDir);
  await restored.start();
  await cluster.query(2, `update docs set metadata = '{"by": "n3"}' where id = $1`, [written!.id]);
  const added = rowsOf('new', 60).find(({ id }) => map[shardOf(id, docs)]!.replicas.includes('n4'))!;
  await cluster.query(2, `insert into docs values ($1, '[1,2,3]')`, [added.id]);
  // An open transaction delays the renumbering of these writes, so that the cleaner sees them with their old dots.
  const open = await cluster.session(2);
  await open.query('begin; select pg_current_xact_id()');
  await cluster.replicator.start();
  const leaving = `select from pgquorum.shard_map where 'n4' = any (replicas)`;
  await eventually('it has the new map', async () => (await cluster.query(2, leaving)).length > 0, longWait);
  await sleep(10_000);
  await open.query('commit');
  await eventually(
    'it goes on under its spare number',
    async () => (await identityOf(restored)).number === before.spare,
    longWait,
  );
  await cluster.converged('docs');
  expect(await versions()).toEqual([]);
  expect(await api.vectors.get('docs', written!.id)).toMatchObject({ metadata: { by: 'n3' } });
  expect(await api.vectors.get('docs', added.id)).toMatchObject({ id: added.id });
  await untilEdges(cluster, 2);
}, 900_000);

describe('two sets without an edge between them', () => {
  let cluster: Cluster;
  beforeAll(async () => {
    cluster = await startWithDocs({ count: 6, servers: { settings: { max_wal_senders: '4' } } });
    await untilEdges(cluster, 2);
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  test('a move for which a server has too few slots is refused before anything is decided', async () => {
    const before = await cluster.map('docs');
    const { shard } = before.find(({ replicas }) => replicas.includes('n1'))!;
    const { job } = await cluster.client().cluster.moveShard('docs', shard, { from: 'n1', to: 'n4' });
    expect(await cluster.finished(job.id)).toMatchObject({
      state: 'failed',
      error: { code: 'too_few_slots', detail: expect.stringContaining('max_wal_senders') },
    });
    expect(await cluster.map('docs')).toEqual(before);
    await untilEdges(cluster, 2);
  });

  test('a prepared part is committed if only the other set knows that its transaction was', async () => {
    const map = await cluster.map('docs');
    const id = randomUUID();
    const row = rowsOf('k', 60).find((candidate) =>
      map[shardOf(candidate.id, docs)]!.replicas.includes('n1'),
    )!;
    await cluster.query(
      3,
      `insert into pgquorum.transaction_marker values ($1, 'n4', true, '{}', now() + '15 min')`,
      [id],
    );
    // Housekeeping may run at any moment.
    await withUserSession(cluster.servers[3]!, pruneMarkers);
    await cluster.query(
      0,
      `begin; insert into docs values ('${row.id}', '[1,2,3]'); prepare transaction 'pgquorum:${id}:n1'`,
    );
    await eventually(
      'the part is ended',
      async () => (await cluster.query(0, 'select from pg_prepared_xacts')).length === 0,
      longWait,
    );
    expect(await cluster.query(0, 'select id from docs')).toEqual([{ id: row.id }]);
  });
});
