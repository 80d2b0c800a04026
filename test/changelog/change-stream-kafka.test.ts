/**
 * Change streams for external consumers, with Kafka as the change log. The stream is the same as with the WAL, can be
 * resumed at another gateway while a node is down, and returns 410 if the topic was replaced.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import type { INestApplicationContext } from '@nestjs/common';
import { Kafka, logLevel } from 'kafkajs';
import { createLogger } from '#core/platform/observability/logger.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { topicName } from '#core/model/names.ts';
import { startReplicator } from '../../apps/replicator/src/app.module.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { allOf } from '../imports/line-client.ts';
import { ChangeListener, listen } from './change-listener.ts';
import { settingsFor, startGateway, type TestGateway } from '../support/gateway-fixture.ts';

const availability = await kafkaAvailable();
const describeWithKafka = availability.kind === 'available' ? describe : describe.skip;

describeWithKafka('streams of changes from Kafka', () => {
  let fresh: FreshNodes;
  let env: Record<string, string>;
  let replicator: INestApplicationContext;
  let gateway: TestGateway;
  const start = () => startGateway({ nodes: fresh.nodes, cluster: fresh.cluster, env });
  const base = (): string => `http://127.0.0.1:${gateway.gateway.httpPort}`;

  beforeAll(async () => {
    const { brokers } = await sharedKafka();
    fresh = await freshNodes({ count: 2 });
    env = { PGQUORUM_KAFKA_BROKERS: brokers.join(','), PGQUORUM_KAFKA_PARTITIONS: '3' };
    replicator = await startReplicator(
      settingsFor(fresh.nodes, fresh.cluster, env),
      createLogger({ app: 'test', level: 'silent' }),
    );
    gateway = await start();
    await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3 } });
  });

  afterAll(async () => {
    await gateway[Symbol.asyncDispose]();
    await replicator.close().catch(() => undefined); // a test has already closed it
    await fresh[Symbol.asyncDispose]();
  });

  const insert = (node: number, ids: readonly string[]) =>
    gateway.sql(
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
    for (const { transaction } of first.changes)
      expect(transaction).toEqual({ index: 0, last: true, rowByRow: 'partitions' });
    await first.close();
    await gateway[Symbol.asyncDispose]();
    gateway = await start();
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
    await replicator.close(); // otherwise it would recreate the topic itself
    const topic = topicName(fresh.cluster, 'n2');
    const admin = new Kafka({
      brokers: env['PGQUORUM_KAFKA_BROKERS']!.split(','),
      logLevel: logLevel.NOTHING,
    }).admin();
    await admin.connect();
    await admin.deleteTopics({ topics: [topic] });
    await eventually('it is gone', async () => !(await admin.listTopics()).includes(topic));
    await eventually('another one is there', async () => {
      await admin.createTopics({ topics: [{ topic, numPartitions: 3 }], waitForLeaders: false });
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
