/** Transactions arrive whole through Kafka. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { KafkaLogAppender } from '#core/changelog/kafka/appender.kafka.ts';
import { topicName } from '#core/model/names.ts';
import { loadSettings } from '#testing/settings.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { eventually } from '#testing/wait.ts';
import { readTopicToEnd } from '#host/replicator/change-log.ts';
import { countedRowByRow } from '../apply/whole.ts';
import { BatchSource } from '../changelog/log-batches.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { describeWithKafka } from '../support/with-kafka.ts';

describeWithKafka('through Kafka', () => {
  let cluster: Cluster;
  let clients: [origin: pg.Client, target: pg.Client, locker: pg.Client];

  async function replicate(beside?: number): Promise<AsyncDisposable> {
    const replicator = cluster.program('replicator', { beside });
    await replicator.start();
    return replicator;
  }

  beforeAll(async () => {
    const collections = { docs: { dimension: 768 } };
    cluster = await startCluster({ count: 2, log: 'kafka', collections, started: 'nodes' });
    clients = await Promise.all([cluster.session(0), cluster.session(1), cluster.session(1)]);
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  const balances = async (): Promise<string> => {
    const { rows } = await clients[1].query<{ all: string | null }>(
      `select string_agg(metadata ->> 'balance', ' ' order by id) as all from docs`,
    );
    return rows[0]!.all ?? '';
  };
  const transfer = (from: string, to: string, amount: number) =>
    clients[0].query(
      `update docs set metadata = jsonb_build_object('balance', (metadata ->> 'balance')::int
        + case id when $1 then -$3::int else $3::int end) where id in ($1, $2)`,
      [from, to, amount],
    );

  test('a feed that is behind on busy rows tears no transfer, and neither does a row lock', async () => {
    const [origin, , locker] = clients;
    {
      await using _ = await replicate();
      await origin.query(
        `insert into docs (id, embedding, metadata)
         select id, (select array_agg(sin(n)) from generate_series(1, 768) n)::vector, '{"balance": 100}'
         from unnest('{a,b,c}'::text[]) id`,
      );
      await eventually('the accounts have arrived', async () => (await balances()) === '100 100 100');
    }
    await transfer('a', 'b', 10);
    await transfer('b', 'c', 30);
    await locker.query(`begin; select from docs where id = 'c' for update`);
    await using _ = await replicate();
    await eventually(
      'a change is parked',
      async () => (await clients[1].query('select from pgquorum.parked')).rowCount! > 0,
    );
    await eventually('a transfer has arrived', async () => (await balances()) !== '100 100 100');
    expect(await balances()).toBe('90 110 100');
    await locker.query('rollback');
    await eventually('both have arrived', async () => (await balances()) === '90 80 130');
  });

  test('a transfer is whole although one of its accounts was closed before the feed read it', async () => {
    const [origin, , locker] = clients;
    const counted = countedRowByRow();
    await transfer('a', 'b', 10);
    await origin.query('begin');
    await transfer('a', 'c', 80);
    await origin.query(`delete from docs where id = 'a'; commit`);
    await locker.query(`begin; select from docs where id = 'c' for update`);
    await using _ = await replicate();
    await eventually('the transfer has arrived', async () => (await balances()) !== '90 80 130');
    const seen = await balances();
    await locker.query('rollback');
    expect(seen).toBe('80 90 130');
    await eventually('the account is closed', async () => (await balances()) === '90 210');
    expect(counted()).toEqual({});
  });

  test('a node is lost in the middle of a transaction: nothing of it is applied, and nobody waits for it', async () => {
    const [origin, target] = cluster.numbered as [ClusterNode, ClusterNode];
    const writer = await KafkaLogAppender.open({
      kafka: { brokers: [...cluster.brokers] },
      topic: topicName(cluster.name, origin.name),
      origin: origin.number,
      originName: origin.name,
      codec: changeCodec(),
      settings: {},
    });
    const batch = new BatchSource(origin.number).batch([{ key: 'a', kind: 'delete' }]);
    const gap = { kind: 'gap', collection: 'docs', reason: 'never applied' } as const;
    const begun = { ...batch, changes: [gap, ...batch.changes], commitLsn: 2n ** 60n, position: null };
    await writer.append([begun]);
    await writer.close();
    await using _ = await replicate(1);
    await readTopicToEnd(
      { settings: loadSettings(cluster.env()) },
      origin,
      [target],
      new AbortController().signal,
    );
    expect((await clients[1].query('select from pgquorum.pause')).rowCount).toBe(0);
  });
});
