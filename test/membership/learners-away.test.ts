/** A learner that is away while rows are purged or nodes leave. */
import { expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { changeRole } from '../harness/learner.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { acksAtAll, idsOn, insertSql } from './learner-rows.ts';

/** One or two full nodes, and a learner as the last node. The full nodes purge at once, and keep little WAL. */
async function startWithLearner(count: number, log: 'wal' | 'kafka' = 'wal'): Promise<Cluster> {
  await using stack = new AsyncDisposableStack();
  const cluster = stack.use(
    await startCluster({
      count,
      log,
      servers: true,
      replicators: 'each',
      collections: { docs: { shards: 2 } },
      env: { PGQUORUM_TOMBSTONE_GRACE_MS: '0', PGQUORUM_LEARNER_WAL_BYTES_MAX: '1000' },
      tuning: { verifyIntervalMs: 500 },
    }),
  );
  await cluster.query(count - 1, ['kept', 'deleted'].map(insertSql).join(';'));
  await changeRole(cluster, count - 1, 'learner');
  stack.move();
  return cluster;
}

const versionsOn = async (cluster: Cluster, place: number): Promise<number> =>
  (await cluster.query(place, 'select from pgquorum.version_docs')).length;

async function purgesWithoutLearner(log: 'wal' | 'kafka'): Promise<void> {
  await using cluster = await startWithLearner(2, log);
  await cluster.servers[1]!.kill9();
  // The only full node is confirmed without the learner.
  await cluster.servers[0]!.stop('fast');
  await cluster.servers[0]!.start();
  await cluster.query(0, `delete from docs where id = 'deleted'; ${insertSql('new')}`);
  await eventually('the tombstone is purged', async () => (await versionsOn(cluster, 0)) === 2, longWait);
  const slotsSql = `select from pg_replication_slots where slot_name ~ '_1_2$'`;
  await eventually('no WAL is kept for it', async () => (await cluster.query(0, slotsSql)).length === 0);

  await cluster.servers[1]!.start();
  await eventually(
    'the learner has the rows',
    async () => (await idsOn(cluster, 1)).join() === 'kept,new',
    longWait,
  );
  await cluster.query(0, `delete from docs where id = 'new'`);
  await eventually('the learner purges too', async () => (await versionsOn(cluster, 1)) === 1, longWait);
  expect(await idsOn(cluster, 0)).toEqual(['kept']);
  expect((await cluster.everywhere('table pgquorum.conflict')).flat()).toEqual([]);
  await cluster.healthy(longWait);
}

test('a learner that is away keeps no WAL and stops no purge, and loses the purged rows when it returns', () =>
  purgesWithoutLearner('wal'));

describeWithKafka('with Kafka', () => {
  test('a learner that is away stops no purge', () => purgesWithoutLearner('kafka'));
});

test('a learner that was away for longer than tombstones are kept does not read the old changes', async () => {
  await using cluster = await startWithLearner(2);
  await cluster.replicators[1]!.stop();
  await cluster.query(1, `update pgquorum.progress set commit_time = now() - interval '8 days'`);
  await cluster.replicators[1]!.start();
  const sql = `select from pgquorum.event
    where type = 'resync' and body ->> 'reason' ~ 'away for longer than tombstones'`;
  await eventually('it resyncs', async () => (await cluster.query(1, sql)).length > 0);
  await cluster.query(0, insertSql('new'));
  await cluster.converged('docs');
});

test('a node leaves while the learner is away, which then copies the last writes of that node', async () => {
  await using cluster = await startWithLearner(3);
  await cluster.servers[2]!.kill9();
  await cluster.query(1, insertSql('of the leaver'));
  const { job } = await cluster.client().replication.removeReplica('n2');
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 2];
  await cluster.replicators[1]!.stop();
  await expect(cluster.client().cluster.addLearner({ name: 'n1' })).rejects.toMatchObject({
    code: 'last_node',
  });
  await cluster.servers[2]!.start();
  await eventually(
    'the learner has it',
    async () => (await idsOn(cluster, 2)).includes('of the leaver'),
    longWait,
  );
  await cluster.healthy(longWait);
});

test('a way out: if the last full node is lost, the learner takes its place', async () => {
  await using cluster = await startWithLearner(2);
  await Promise.all([cluster.servers[0]!.kill9(), cluster.replicators[0]!.stop()]);
  const api = cluster.client();
  await eventually('the learner still serves reads', () =>
    api.vectors.get('docs', 'kept', { consistency: 'one' }),
  );
  const { job } = await eventually('n1 is declared lost', () =>
    api.replication.removeReplica('n1', { lost: true }),
  );
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  expect(await eventually('n2 takes writes', () => acksAtAll(cluster, 'after'))).toEqual(['n2']);
});
