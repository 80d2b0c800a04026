/** Table topics while publishers, sources and brokers fail. */
import { expect, test } from '@jest/globals';
import { edgeSlot } from '#core/model/names.ts';
import { liveKeysMax } from '#features/change-streams/table-topics/dirty-keys.ts';
import { startKafka } from '#testing/broker.kafka.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { followAdvice } from '../../health/health-fixture.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';
import { fillSql, Published, putSql, startWithTopics } from './table-topics.ts';

const collections = { docs: { index: { type: 'none' } } } as const;
const firstsOf = ({ sink }: Published, id: string): unknown[] =>
  sink.historyOf(id, 'embedding').map((vector) => (vector as number[] | null)?.[0] ?? null);
const countOf = async (cluster: Cluster, place: number, sql: string): Promise<number> =>
  (await cluster.query(place, sql)).length;

const noBrokers = { PGQUORUM_TABLE_TOPICS_BROKERS: '' };

/** Freezes the WAL sender of one edge, so that no change gets through. The nodes need servers of their own. */
async function freezeEdge(cluster: Cluster, origin: number, target: number): Promise<Disposable> {
  const slot = edgeSlot(cluster.name, cluster.numbered[origin]!.number, cluster.numbered[target]!.number);
  const sql = 'select active_pid as pid from pg_replication_slots where slot_name = $1 and active';
  const { pid } = await eventually(
    'the edge runs',
    async () => (await cluster.query<{ pid: number }>(origin, sql, [slot]))[0] ?? false,
  );
  process.kill(pid, 'SIGSTOP');
  return { [Symbol.dispose]: () => void process.kill(pid, 'SIGCONT') };
}

describeWithKafka('a table topic', () => {
  test('keeps a write that its new source lacks, and loses one that is lost with its node (9 to 15, 22)', async () => {
    await using cluster = await startWithTopics({
      servers: true,
      collections,
      replicators: 'each',
      started: 'gateways',
    });
    const source = 0;
    const next = 1;
    const other = 2;
    await Promise.all(
      cluster.replicators.map((replicator, at) => replicator.start(at === source ? {} : noBrokers)),
    );
    await cluster.query(
      0,
      putSql('docs', 'kept', 4) + putSql('docs', 'lost', 4) + putSql('docs', 'undeleted', 4),
    );
    await using published = await Published.start(cluster, 'docs');
    await published.isEqual();
    await cluster.converged('docs');

    await freezeEdge(cluster, source, next);
    await cluster.query(source, putSql('docs', 'kept', 5) + putSql('docs', 'only new', 5));
    await cluster.converged('docs', [source, other]);
    await freezeEdge(cluster, source, other);
    await cluster.query(source, `${putSql('docs', 'lost', 5)} delete from docs where id = 'undeleted'`);
    await eventually('the sink has the writes', () => firstsOf(published, 'undeleted').at(-1) === null);
    await cluster.replicators[source]!.stop();
    await cluster.servers[source]!.kill9();
    cluster.places = [next, other];
    await cluster.replicators[next]!.stop();
    await cluster.replicators[next]!.start();

    await published.reaches({ state: 'following', publisher: 'n2' });
    await published.isEqual();
    expect(new Set(firstsOf(published, 'kept').slice(1))).toEqual(new Set([5]));
    expect(new Set(firstsOf(published, 'only new'))).toEqual(new Set([5]));
    expect(firstsOf(published, 'lost')).toEqual([4, 5, 4]);
    expect(firstsOf(published, 'undeleted')).toEqual([4, null, 4]);

    await cluster.servers[source]!.start();
    cluster.places = [0, 1, 2];
    await cluster.replicators[source]!.start();
    await cluster.converged('docs');
    await published.isEqual();
    expect([firstsOf(published, 'lost').at(-1), firstsOf(published, 'undeleted').at(-1)]).toEqual([5, null]);
  });

  test('waits for a commit that is not visible, and for a prepared transaction (6, 7, 49)', async () => {
    const servers = { settings: { max_prepared_transactions: '10' } };
    await using cluster = await startWithTopics({ count: 1, servers, collections });
    await cluster.query(0, putSql('docs', 'k', 1));
    await using published = await Published.start(cluster, 'docs');
    await published.isEqual();

    await cluster.asSuper(0, `alter system set synchronous_standby_names = 'nobody'`);
    await cluster.asSuper(0, 'select pg_reload_conf()');
    const user = await cluster.session(0);
    await eventually('the setting counts', async () => {
      const { rows } = await user.query('show synchronous_standby_names');
      return rows[0].synchronous_standby_names === 'nobody';
    });
    const committing = user.query(putSql('docs', 'k', 2));
    const stalledSql = `select from pg_stat_activity where wait_event = 'SyncRep' and query like 'insert into docs%'`;
    await eventually('the commit waits', async () => (await countOf(cluster, 0, stalledSql)) > 0);
    const [{ lsn }] = (await cluster.query(0, 'select pg_current_wal_flush_lsn()::text as lsn')) as [
      { lsn: string },
    ];
    const sentSql = `select from pg_stat_replication where application_name like '%\\_f\\_%' and sent_lsn >= '${lsn}'`;
    await eventually('the slot has sent it', async () => (await cluster.asSuper(0, sentSql)).length > 0);
    await eventually('the lag shows the wait', async () => (await published.state()).lagMs! > 500);
    await cluster.asSuper(0, 'alter system reset synchronous_standby_names');
    await cluster.asSuper(0, 'select pg_reload_conf()');
    await committing;
    await published.isEqual();
    expect(firstsOf(published, 'k')).toEqual([1, 2]);

    await cluster.client().tableTopics.delete('docs');
    const slotsSql = 'select from pg_replication_slots where temporary';
    await eventually('no slot is left', async () => (await countOf(cluster, 0, slotsSql)) === 0);
    await user.query(`begin; ${putSql('docs', 'k', 3)} prepare transaction 'forgotten'`);
    await cluster.client().tableTopics.set('docs', {});
    await published.reaches({ problem: expect.stringContaining(`the prepared transaction 'forgotten'`) });
    await followAdvice(cluster.gateway, { code: 'table_topic_behind' }, async ({ says }) => {
      says(/remove the cause/);
      await user.query(`commit prepared 'forgotten'`);
    });
    await published.isEqual();
    expect(firstsOf(published, 'k')).toEqual([1, 2, 3]);
  });

  test('gets no delete from a node that is being filled (23, 24, 40)', async () => {
    await using cluster = await startWithTopics({ count: 1, collections });
    await cluster.query(0, fillSql('docs', 20));
    await using published = await Published.start(cluster, 'docs');
    await published.isEqual();
    // In one transaction, the table loses its rows and becomes one that waits for them. The versions wake the slot.
    await cluster.asSuper(
      0,
      `set session_replication_role = replica; create table aside as select * from docs; delete from docs;
       update pgquorum.collection set refill = true; update pgquorum.version_docs set applied = true`,
    );
    await published.reaches({ state: 'waiting', problem: expect.stringContaining('being filled') });
    await cluster.asSuper(
      0,
      `set session_replication_role = replica; insert into docs select * from aside;
       update pgquorum.collection set refill = false`,
    );
    await published.isEqual();
    expect(published.sink.messages.filter(({ value }) => value?.op !== 'r')).toEqual([]);
  });

  test('goes on when its publisher freezes, and leaves a source that applies nothing (16, 21, 46, 52)', async () => {
    await using cluster = await startWithTopics({
      servers: true,
      collections,
      replicators: 'each',
      children: 'replicators',
    });
    await using published = await Published.start(cluster, 'docs');
    const frozen = await published.source();
    const other = (frozen + 1) % 3;
    await cluster.query(other, fillSql('docs', 2000));
    cluster.replicators[frozen]!.signal('SIGSTOP');
    try {
      await cluster.query(other, putSql('docs', 'r1', 9));
      await published.reaches({ state: 'following', publisher: expect.not.stringMatching(`n${frozen + 1}`) });
    } finally {
      cluster.replicators[frozen]!.signal('SIGCONT');
    }
    await cluster.converged('docs');
    await published.isEqual();

    // The publisher stays, and reaches its source, but that node gets no changes.
    const source = await published.source();
    const writer = (source + 1) % 3;
    using edges = new DisposableStack();
    for (const origin of cluster.places)
      if (origin !== source) edges.use(await freezeEdge(cluster, origin, source));
    await cluster.query(writer, putSql('docs', 'r1', 10));
    await eventually('the write arrives', () => firstsOf(published, 'r1').at(-1) === 10, longWait);
    await published.reaches({ sources: [expect.not.stringMatching(`n${source + 1}`)] });
  });

  test('keeps no WAL and few keys while its broker is down, and catches up afterwards (43, 45, 47)', async () => {
    await using broker = await startKafka();
    await using cluster = await startWithTopics({ count: 1, collections, tableTopicBrokers: broker.brokers });
    await cluster.query(0, fillSql('docs', 10));
    await using published = await Published.start(cluster, 'docs', { format: 'debezium' });
    await published.isEqual();
    await broker.kill9();
    await cluster.query(
      0,
      `delete from docs where id = 'r1'; ${fillSql('docs', liveKeysMax + 5000, 'many')}`,
    );
    const [{ lsn }] = (await cluster.query(0, 'select pg_current_wal_lsn()::text as lsn')) as [
      { lsn: string },
    ];
    const confirmedSql = `select from pg_replication_slots
      where temporary and database = current_database() and confirmed_flush_lsn >= '${lsn}'`;
    await eventually('the slot goes on', async () => (await countOf(cluster, 0, confirmedSql)) > 0, longWait);
    await followAdvice(cluster.gateway, { code: 'table_topic_behind', cause: 'kafka' }, async () => {
      const { waitingRows } = await published.reaches({
        comparison: { cause: 'too many rows were waiting' },
      });
      expect(waitingRows).toBeLessThanOrEqual(liveKeysMax);
      await broker.start();
    });
    await published.isEqual();
  });

  test('without a replicator that has brokers, health says so', async () => {
    await using cluster = await startWithTopics({ count: 1, collections, started: 'gateways' });
    await cluster.replicator.start(noBrokers);
    await cluster.client().tableTopics.set('docs', {});
    await followAdvice(
      cluster.gateway,
      { code: 'table_topic_behind', collection: 'docs' },
      async ({ says }) => {
        says(/give the replicators the brokers/);
        await cluster.replicator.stop();
        await cluster.replicator.start();
      },
    );
  });
});
