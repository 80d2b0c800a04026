/** The producer of the change log relies on Kafka to recognize repeated batches. */
import { beforeAll, expect, test } from '@jest/globals';
import { AcknowledgedOffsets } from '#core/changelog/kafka/acknowledged.ts';
import { BackwardBytes } from '#core/changelog/encoding/backward-bytes.ts';
import { KafkaProducer, type PartitionBatch } from '#core/changelog/kafka/producer.kafka.ts';
import { writeBatchHeader, writeRecords } from '#core/changelog/encoding/record-batch.ts';
import { ensureTopic } from '#core/changelog/kafka/topic.kafka.ts';
import { eventually } from '#testing/wait.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { closing, newLog, openAppender, withAdmin } from './kafka-log-fixture.ts';

const partitions = 4;

function batchOf(partition: number, count: number, valueBytes = 10): PartitionBatch {
  const bytes = new BackwardBytes(256);
  writeRecords(bytes, count, (index) => ({
    key: `k${index}`,
    headers: {},
    writeValue: (into) => into.bytes(Buffer.alloc(valueBytes, index)),
  }));
  writeBatchHeader(bytes, { count, recordBytes: bytes.length, timeMs: Date.now(), codec: 'none' });
  return { partition, count, bytes: bytes.view(), state: 'waiting' };
}

/** Resets the state of a batch, as if the answer had been lost. */
const again = (batch: PartitionBatch): PartitionBatch => Object.assign(batch, { state: 'waiting' });

async function newTopic(
  configEntries: { name: string; value: string }[] = [],
): Promise<{ readonly producer: KafkaProducer; readonly ends: () => Promise<bigint[]> }> {
  const log = await newLog();
  await withAdmin(log, (admin) =>
    admin.createTopics({
      waitForLeaders: true,
      topics: [{ topic: log.topic, numPartitions: partitions, configEntries }],
    }),
  );
  const inspect = () => ensureTopic(log.kafka, log.topic, { compacted: { partitions } });
  const producer = new KafkaProducer(
    log.kafka,
    log.topic,
    new AcknowledgedOffsets(log.topic, await inspect()),
  );
  closing.push(async () => producer.disconnect());
  const ends = async () => {
    // A broker that has just become the leader of a new topic may answer for a moment that it is not the leader.
    const extent = await eventually('the topic can be asked', inspect);
    return [...extent.partitions.values()].map(({ high }) => high);
  };
  return { producer, ends };
}

/**
 * Waits until the broker assigns producer ids, which it does not do right after its start. The writer retries
 * automatically.
 */
async function namesAreGivenOut(): Promise<void> {
  const log = await newLog();
  const writer = await openAppender(log);
  await writer.append([log.source.heartbeat()]);
}

describeWithKafka('a batch that Kafka has already', () => {
  beforeAll(namesAreGivenOut);

  test('is acknowledged once more and not kept twice, over the same connection and over a new one', async () => {
    const { producer, ends } = await newTopic();
    const first = batchOf(0, 3);
    const second = batchOf(2, 5);
    await producer.send([first, second]);
    expect([first.state, second.state]).toEqual(['durable', 'durable']);
    await producer.send([again(first), again(second)]);
    producer.disconnect();
    await producer.send([again(first), again(second)]);
    expect([first.state, second.state]).toEqual(['durable', 'durable']);
    expect(await ends()).toEqual([3n, 0n, 5n, 0n]);
  });

  test('is kept again under a new name, which is what makes the log at least once', async () => {
    const { producer, ends } = await newTopic();
    const batch = batchOf(1, 2);
    await producer.send([batch]);
    producer.forget();
    await producer.send([again(batch)]);
    expect(await ends()).toEqual([0n, 4n, 0n, 0n]);
  });

  test('does not keep those after it from being numbered on', async () => {
    const { producer, ends } = await newTopic();
    for (let round = 0; round < 20; round += 1) {
      const batch = batchOf(3, 1 + (round % 4));
      await producer.send([batch]);
      if (round % 5 === 0) await producer.send([again(batch)]);
    }
    expect(await ends()).toEqual([0n, 0n, 0n, 50n]);
  });
});

describeWithKafka('a batch that Kafka refuses', () => {
  test('says why, and those beside it are durable', async () => {
    const { producer, ends } = await newTopic([{ name: 'max.message.bytes', value: '1000' }]);
    const good = batchOf(0, 1);
    const bad = batchOf(1, 1, 2000);
    await expect(producer.send([good, bad])).rejects.toThrow();
    expect(good.state).toBe('durable');
    expect(bad.state).toMatchObject({ apiId: 'MESSAGE_TOO_LARGE' });
    const smaller = batchOf(1, 4);
    await producer.send([smaller]);
    expect(await ends()).toEqual([1n, 4n, 0n, 0n]);
  });

  test('of a partition that the topic does not have tells that it was made anew', async () => {
    const { producer } = await newTopic();
    await expect(producer.send([batchOf(9, 1)])).rejects.toThrow(/not_ready.*no partition 9/);
  });
});
