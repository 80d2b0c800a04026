/** Table topics while rows, tables and topics change. table-topics-faults.test.ts has the failures of processes. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import kafkajs, { type KafkaMessage } from 'kafkajs';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { followAdvice } from '../../health/health-fixture.ts';
import { asApp, startApplication } from '../../schemas/application.ts';
import { metricIn, metricsAt, metricsPortIn } from '../../support/metric-lines.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';
import { fillSql, kafkaOf, Published, putSql, startWithTopics, withAdmin } from './table-topics.ts';

const { ConfigResourceTypes, Partitioners } = kafkajs;

describeWithKafka('a table topic', () => {
  let cluster: Cluster;
  beforeAll(async () => {
    cluster = await startWithTopics({ replicatorEnv: { PGQUORUM_METRICS_PORT: '0' } });
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  const create = (name: string, more: object = {}) =>
    cluster.client().collections.put(name, { dimension: 3, shards: 4, index: { type: 'none' }, ...more });

  async function publish(name: string, rows: number, more: object = {}): Promise<Published> {
    await create(name, more);
    if (rows > 0) await cluster.query(0, fillSql(name, rows));
    const published = await Published.start(cluster, name);
    await published.isEqual();
    return published;
  }

  /** Sends a message again that the topic has, as a publisher does that has lost its lease. */
  async function lateBatchOf({ topic }: Published): Promise<() => Promise<void>> {
    const kafka = kafkaOf(cluster);
    const consumer = kafka.consumer({ groupId: `late-${topic}`, maxWaitTimeInMs: 100 });
    const first = Promise.withResolvers<KafkaMessage>();
    await consumer.subscribe({ topic, fromBeginning: true });
    await consumer.run({ eachMessage: async ({ message }) => first.resolve(message) });
    const { key, value, headers = {} } = await first.promise;
    await consumer.disconnect();
    return async () => {
      const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner });
      await producer.connect();
      await producer
        .send({ topic, messages: [{ key, value, headers }] })
        .finally(() => producer.disconnect());
    };
  }

  test('begins with the existing rows, while all nodes write the same keys (1 to 4, 27, 33, 54)', async () => {
    await create('busy');
    await cluster.query(0, fillSql('busy', 5000));
    let isOver = false;
    const writers = cluster.places.map(async (place) => {
      for (let round = 0; !isOver || round < 100; round++)
        await cluster.query(
          place,
          round % 7 === place
            ? `delete from busy where id = 'r${round % 9}'`
            : putSql('busy', `r${round % 9}`, round),
        );
    });
    await using published = await Published.start(cluster, 'busy', { format: 'debezium', partitions: 3 });
    await published.reaches({ state: 'following' }).finally(() => (isOver = true));
    await Promise.all(writers);
    await published.isEqual();
    const { sink, topic } = published;

    await withAdmin(cluster, (admin) => admin.createPartitions({ topicPartitions: [{ topic, count: 4 }] }));
    await cluster.query(1, `update busy set id = 'renamed' where id = 'r100'`);
    await cluster.converged('busy');
    await published.isEqual();
    const partitionOf = Partitioners.DefaultPartitioner();
    const partitionMetadata = [0, 1, 2].map((partitionId) => ({ partitionId, leader: 0 }) as never);
    const misplaced = sink.messages.filter(
      ({ key, partition }) =>
        partition !== partitionOf({ topic, partitionMetadata, message: { key, value: '' } }),
    );
    expect(misplaced).toEqual([]);

    await cluster.query(2, 'truncate busy');
    await cluster.converged('busy');
    await published.isEqual();
    expect(sink.rows.size).toBe(0);
    const metrics = await metricsAt(metricsPortIn(cluster.log));
    const rows = sink.messages.filter(({ value }) => value !== null).length;
    expect(metricIn(metrics, 'pgquorum_table_topic_rows_total', { collection: 'busy' })).toBe(rows);
    expect(
      metricIn(metrics, 'pgquorum_table_topic_comparisons_total', { collection: 'busy' }),
    ).toBeGreaterThan(0);
  });

  test('is compacted, and is flushed with each batch (43)', async () => {
    await using published = await publish('options', 1);
    const configNames = ['cleanup.policy', 'delete.retention.ms', 'flush.messages'];
    const resources = [{ type: ConfigResourceTypes.TOPIC, name: published.topic, configNames }];
    const found = await withAdmin(cluster, (admin) =>
      admin.describeConfigs({ resources, includeSynonyms: false }),
    );
    const entries = found.resources[0]!.configEntries.map(({ configName, configValue }) => [
      configName,
      configValue,
    ]);
    expect(Object.fromEntries(entries)).toEqual({
      'cleanup.policy': 'compact',
      'delete.retention.ms': '2592000000',
      'flush.messages': '1',
    });
    expect((await cluster.client().cluster.health()).tableTopics).toMatchObject([{ collection: 'options' }]);
  });

  test('has all rows after compaction, for a new sink and for a comparison', async () => {
    const topic = `pgquorum.${cluster.name}.table.compacted`;
    const eager = { 'segment.ms': '100', 'min.cleanable.dirty.ratio': '0.01' };
    const configEntries = Object.entries(eager).map(([name, value]) => ({ name, value }));
    await withAdmin(cluster, (admin) => admin.createTopics({ topics: [{ topic, configEntries }] }));
    await using published = await publish('compacted', 50);
    await cluster.query(0, `delete from compacted where id = 'r1'`);
    let round = 0;
    await eventually('compaction has removed the first messages', async () => {
      await cluster.query(0, `update compacted set embedding = array[${round++}, 1, 1] where id <> 'r2'`);
      await published.isEqual();
      await published.resetSink();
      await published.isEqual();
      return published.sink.historyOf('r1', 'id').length === 0;
    });
    const compared = await published.comparesAfter(() => cluster.client().tableTopics.set('compacted', {}));
    expect(compared.differences).toBe(0);
  });

  test('after a pause, gets only what differs, also without a tombstone or a version (8, 20, 36, 37, 48)', async () => {
    const conflicts = { strategy: 'crdt', crdt: { views: 'g-counter' } };
    await using published = await publish('paused', 4500, { conflicts });
    const count = `select pgquorum.counter_add('paused', 'r1', 'views', 1)`;
    await cluster.everywhere(count); // 35
    await published.isEqual();
    expect(published.sink.historyOf('r1', '__crdt').at(-1)).toBe('{"views": 3}');

    await cluster.client().tableTopics.delete('paused');
    await eventually('no slot is left', async () => {
      const sql = `select from pg_replication_slots where temporary and database = current_database()`;
      return (await cluster.everywhere(sql)).flat().length === 0;
    });
    await cluster.query(0, `${count}; ${putSql('paused', 'r2', 7)} delete from paused where id = 'r3'`);
    await cluster.converged('paused');
    for (const place of cluster.places)
      await cluster.asSuper(
        place,
        `set session_replication_role = replica;
         delete from paused where id = 'r4'; delete from pgquorum.version_paused where id = 'r4';
         update paused set embedding = '[9,9,9]' where id = 'r4500'; ${putSql('paused', 'no version', 1)}`,
      );
    const before = published.sink.messages.length;
    await cluster.client().tableTopics.set('paused', {});
    await published.isEqual();
    expect((await published.state()).lastComparison).toMatchObject({ differences: 6 });
    expect(published.sink.messages.length - before).toBe(6 + 2);
    const again = await published.comparesAfter(() => cluster.client().tableTopics.set('paused', {}));
    expect(again.differences).toBe(0);
  });

  test('follows the migrations of an ordinary table, and stops if its key changes (29 to 32, 34)', async () => {
    const { tableTopicBrokers } = cluster;
    await using shop = await startApplication({ count: 2, tableTopicBrokers });
    const migrate = (sql: string) => asApp(shop, 0, sql).then(() => shop.caughtUp());
    await migrate(`create type mood as enum ('good', 'bad');
      create table orders (id integer, line text, amount integer, mood mood, long text, primary key (line, id))`);
    await migrate(`insert into orders select n, 'line "' || n % 3, n, 'good',
      (select string_agg(md5(n || ' ' || m), '') from generate_series(1, 200) m) from generate_series(1, 30) n`);
    await using published = await Published.start(shop, 'orders');
    await published.isEqual();
    await migrate('update orders set amount = 0 where id = 1');
    await published.isEqual();
    for (const sql of [
      `alter table orders add column note text default 'new'`,
      'alter table orders rename column note to remark',
      'alter table orders alter column amount type integer using amount * 2',
      `alter type mood rename value 'good' to 'fine'`,
      'alter table orders alter column id type bigint',
      'alter table orders drop column remark',
    ])
      await published.comparesAfter(() => migrate(sql));

    await published.comparesAfter(() => migrate('alter table orders rename to purchases'));
    await published.comparesAfter(() => migrate('alter table purchases rename to orders'));

    await migrate('create table moods (id mood primary key)');
    await migrate(`insert into moods values ('bad')`);
    await using moods = await Published.start(shop, 'moods');
    await moods.isEqual();
    await published.comparesAfter(() => migrate(`alter type mood rename value 'bad' to 'sad'`));
    await moods.reaches({
      state: 'broken',
      problem: expect.stringContaining('a key that the table cannot have'),
    });

    const before = published.sink.messages.length;
    await migrate('alter table orders rename column id to number');
    await migrate('update orders set amount = 1');
    await followAdvice(shop.gateway, { code: 'table_topic_broken', collection: 'orders' }, async (advice) => {
      expect(advice.why).toMatch(/has keys as .*id int8.* but now needs .*number int8/);
      expect(await published.sink.isAtEnd()).toBe(true);
      expect(published.sink.messages.length).toBe(before);
      advice.says(/delete the topic, empty its sinks/);
      await withAdmin(shop, (admin) => admin.deleteTopics({ topics: [published.topic] }));
    });
    await published.resetSink();
    await published.isEqual();
  });

  test('gets no delete if its table is replaced by hand on the source', async () => {
    await using published = await publish('replaced', 5);
    const source = await published.source();
    const { name } = cluster.nodes[source]!;
    await cluster.query(
      source,
      'alter table replaced rename to aside; create table replaced (like aside including all)',
    );
    await cluster.client().tableTopics.set('replaced', {});
    await published.reaches({ state: 'following', sources: [expect.not.stringMatching(name)] });
    await cluster.query(source, 'drop table replaced; alter table aside rename to replaced');
    await published.isEqual();
    expect(published.sink.messages.filter(({ value }) => value?.op !== 'r')).toEqual([]);
  });

  test('of a dropped collection is left alone, and gets the rows of the next one (28)', async () => {
    await using published = await publish('reborn', 5);
    await cluster.client().collections.drop('reborn');
    await published.reaches({ state: 'no_collection' });
    expect([await published.sink.isAtEnd(), published.sink.rows.size]).toEqual([true, 5]);
    await create('reborn', { shards: 2 });
    await cluster.query(1, putSql('reborn', 'r1', 9) + putSql('reborn', 'new', 9));
    await published.isEqual();
    expect(published.sink.rows.size).toBe(2);
  });

  test('gets the writes of a time in which its versions were not published (41)', async () => {
    await using published = await publish('hidden', 2);
    const source = await published.source();
    const alter = (how: string) => `alter publication pgquorum ${how} table pgquorum.version_hidden;`;
    await published.comparesAfter(() =>
      cluster.query(source, `${alter('drop')} ${putSql('hidden', 'r1', 9)} ${alter('add')}`),
    );
    expect(published.sink.historyOf('r1', 'embedding').at(-1)).toEqual([9, 0, 1]);
  });

  test('that nobody writes is mended after a late batch, and reports a second writer (16 to 19, 53)', async () => {
    await using published = await publish('zombie', 1);
    const sendLate = await lateBatchOf(published);
    await cluster.query(0, putSql('zombie', 'r1', 5));
    await published.isEqual();
    expect(await published.comparesAfter(sendLate)).toMatchObject({ differences: 1 });
    const values = () => published.sink.historyOf('r1', 'embedding').map((vector) => (vector as number[])[0]);
    expect(values()).toEqual([1, 5, 1, 5]);
    // This time, the offset of the publisher's own next message shows the late batch.
    await published.comparesAfter(() =>
      sendLate().then(() => cluster.query(0, putSql('zombie', 'other', 1))),
    );
    await sendLate();
    await published.reaches({ state: 'broken', problem: expect.stringContaining('another program writes') });
  });

  test('that is deleted is made again, with all rows and the deletes that are known (42, 44)', async () => {
    await using published = await publish('deleted', 3);
    await cluster.query(0, `delete from deleted where id = 'r1'`);
    await published.isEqual();
    await withAdmin(cluster, (admin) => admin.deleteTopics({ topics: [published.topic] }));
    await published.reaches({ lastComparison: { cause: expect.stringContaining('other messages') } });
    await published.resetSink();
    await published.isEqual();
    expect(published.sink.historyOf('r1', 'id')).toEqual([null]);
  });

  test('goes on without a row that is too large for it, and names that row (50)', async () => {
    const topic = `pgquorum.${cluster.name}.table.large`;
    const configEntries = [{ name: 'max.message.bytes', value: '20000' }];
    await withAdmin(cluster, (admin) => admin.createTopics({ topics: [{ topic, configEntries }] }));
    await using published = await publish('large', 100);
    await cluster.query(
      0,
      `update large set metadata = jsonb_build_object('text', repeat('x', case id when 'r7' then 3000000 else 1 end))`,
    );
    await followAdvice(
      cluster.gateway,
      { code: 'table_topic_broken', collection: 'large' },
      async (advice) => {
        expect(advice.why).toContain('the row "r7" is larger');
        const isNew = ({ metadata }: Record<string, unknown>): boolean => metadata !== '{}';
        await eventually(
          'the others arrive',
          () => [...published.sink.rows.values()].filter(isNew).length === 99,
        );
        advice.says(/make the row smaller/);
        await cluster.query(0, `update large set metadata = '{}' where id = 'r7'`);
      },
    );
    await published.isEqual();
  });

  test('gets no delete while its shards move (38, 39)', async () => {
    const api = cluster.client();
    await create('moving', { replicationFactor: 1 });
    const vectors = Array.from({ length: 200 }, (_, at) => ({ id: `r${at}`, embedding: [at, 0, 1] }));
    await api.vectors.upsert('moving', vectors);
    await using published = await Published.start(cluster, 'moving');
    await published.isEqual();
    for (const { shard, replicas } of await cluster.map('moving')) {
      const from = replicas[0]!;
      const to = cluster.members.findLast(({ name }) => name !== from)!.name;
      const moved = api.jobs.wait(await api.cluster.moveShard('moving', shard, { from, to }));
      const changed = vectors.map(({ id }) => ({ id, embedding: [shard, 2, 1] }));
      await Promise.all([moved, api.vectors.upsert('moving', changed)]);
    }
    await published.isEqual();
    expect(published.sink.messages.filter(({ value }) => value?.op !== 'r')).toEqual([]);
  });

  test('cannot be switched on for a collection that does not exist', async () => {
    await expect(cluster.client().tableTopics.set('nothing', {})).rejects.toMatchObject({
      code: 'collection_not_found',
    });
  });
});
