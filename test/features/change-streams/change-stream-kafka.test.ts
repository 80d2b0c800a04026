/**
 * Change streams for external consumers, with Kafka as the change log. The stream is the same as with the WAL, can be
 * resumed at another gateway while a node is down, and returns 410 if the topic was replaced.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { Kafka, logLevel } from 'kafkajs';
import { eventually } from '#testing/wait.ts';
import { topicName } from '#core/model/names.ts';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';
import { allOf } from '../import-export/line-client.ts';
import { ChangeListener, listen } from '../../changelog/change-listener.ts';

describeWithKafka('streams of changes from Kafka', () => {
  let cluster: Cluster;
  const base = (): string => cluster.gateways[0]!.url;

  beforeAll(async () => {
    cluster = await startCluster({ count: 2, log: 'kafka', collections: ['docs'] });
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  const insert = (node: number, ids: readonly string[]) =>
    cluster.query(
      node,
      `insert into docs (id, embedding) select i, '[1,2,3]' from unnest($1::text[]) i on conflict (id) do update
        set embedding = excluded.embedding`,
      [ids],
    );

  test('the first position of topics that have lost nothing can be come back with', async () => {
    const first = await eventually('the topics are there', () => listen(base(), { query: '?from=earliest' }));
    const begin = first.positionsReported[0]!;
    await first.close();
    await insert(0, ['early']);
    await using again = await listen(base(), { from: begin });
    await again.until(1);
    expect(again.keys).toEqual(['early']);
  });

  test('with until=now a stream waits for commits that are not in the topics yet', async () => {
    const client = new PgquorumClient({ url: base() });
    const from = await client.position('docs');
    const ids = Array.from({ length: 300 }, (_, at) => `until${at}`);
    await insert(1, ids);
    const keys = (await allOf(client.changes('docs', { from, until: 'now' }))).map(({ key }) => key);
    expect(new Set(keys)).toEqual(new Set(ids));
  });

  test('each change of all nodes is sent once, although all nodes have it, and another gateway continues', async () => {
    const first = await eventually('the topics are there', () => listen(base()));
    const ids = Array.from({ length: 20 }, (_, at) => `d${at}`);
    await insert(0, ids);
    await insert(1, ['e']);
    await first.until(21);
    expect(first.keys.toSorted()).toEqual([...ids, 'e'].toSorted());
    expect(first.changes.filter(({ key }) => key !== 'e').map(({ transaction }) => transaction)).toEqual(
      ids.map((_, index) => ({ index, last: index === ids.length - 1 })),
    );
    await first.close();
    await cluster.gateways[0]!.stop();
    await cluster.gateways[0]!.start();
    await insert(0, ids);
    await insert(0, ids);
    await using second = await listen(base(), { from: first.last });
    await second.until(40);
    const reported = second.changes
      .filter(({ key }) => key === 'd7')
      .map(({ version }) => Number(version.counter));
    expect(reported.length).toBe(2);
    expect(reported[1]).toBeGreaterThan(reported[0]!);
    expect(second.keys).not.toContain('e');
  });

  test('a topic that was made anew is another log: 410 position_expired', async () => {
    const before = await listen(base());
    await insert(1, ['x']);
    await before.until(1);
    await before.close();
    await cluster.replicator.stop(); // otherwise it would recreate the topic itself
    const topic = topicName(cluster.name, 'n2');
    const admin = new Kafka({ brokers: [...cluster.brokers], logLevel: logLevel.NOTHING }).admin();
    await admin.connect();
    await admin.deleteTopics({ topics: [topic] });
    await eventually('it is gone', async () => !(await admin.listTopics()).includes(topic));
    await eventually('another one is there', async () => {
      await admin.createTopics({ topics: [{ topic, numPartitions: 1 }], waitForLeaders: false });
      return (await admin.listTopics()).includes(topic);
    });
    await admin.disconnect();
    const answer = await eventually('it can be asked', async () => {
      const opened = await ChangeListener.open(base(), { from: before.last });
      if (opened instanceof ChangeListener) await opened.close();
      return opened instanceof ChangeListener || opened.status === 503 ? null : opened;
    });
    expect(answer).toMatchObject({ status: 410, code: 'position_expired' });
  });
});
