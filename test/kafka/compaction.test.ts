/**
 * An operator enables compaction for a topic. Readers that are behind must notice that messages are gone, and other
 * readers must continue.
 */
import { expect, test } from '@jest/globals';
import { randomUUID } from 'node:crypto';
import { Kafka, logLevel } from 'kafkajs';
import { KafkaLogReader } from '#core/changelog/kafka/reader.kafka.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { KafkaLogAppender } from '#core/changelog/kafka/appender.kafka.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { eventually } from '#testing/wait.ts';
import { BatchSource } from '../changelog/log-batches.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { beginning, codeOf, heldAfter, keysOf, read } from './kafka-log-fixture.ts';

const topic = `pgquorum.test.${randomUUID()}`;
const compactConfig = {
  'cleanup.policy': 'compact',
  'segment.ms': '100',
  'min.cleanable.dirty.ratio': '0',
  'min.compaction.lag.ms': '0',
};

describeWithKafka('a topic that is compacted behind our back', () => {
  test('is position_lost only for readers that missed lost messages; a new writer refuses the topic', async () => {
    const kafka = await sharedKafka();
    const source = new BatchSource();
    const options = {
      kafka,
      topic,
      origin: source.origin,
      originName: 'eu',
      codec: changeCodec(),
      settings: {},
    };
    const writer = await KafkaLogAppender.open(options);
    const reader = () => new KafkaLogReader(options);
    const put = (keys: readonly string[]) =>
      writer.append(keys.map((key) => source.batch([{ key, kind: 'put' }])));
    await put(Array.from({ length: 30 }, (_, at) => `k${at % 3}`));
    await writer.append([source.batch([{ key: 'k0', kind: 'delete' }])]);
    const batches = await read(reader(), 31);
    const held = heldAfter(batches);
    const admin = new Kafka({ brokers: kafka.brokers, logLevel: logLevel.NOTHING }).admin();
    await admin.connect();
    await admin.alterConfigs({
      validateOnly: false,
      resources: [
        {
          type: 2,
          name: topic,
          configEntries: Object.entries(compactConfig).map(([name, value]) => ({ name, value })),
        },
      ],
    });
    await admin.disconnect();
    let rounds = 0;
    // Kafka never compacts the active segment. The first message after `segment.ms` starts a new segment.
    await eventually(
      'messages are gone',
      async () => {
        await put([`later-${(rounds += 1)}`]);
        return (await codeOf(read(reader(), 1, beginning, 5000))) === 'position_lost';
      },
      { everyMs: 300 },
    );
    expect(keysOf(await read(reader(), 1, held))[0]).toBe('later-1');
    expect(await codeOf(KafkaLogAppender.open(options))).toBe('preflight_failed');
    await writer.close();
  });
});
