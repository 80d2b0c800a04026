/**
 * A broker dies. If it returns with its data, or without the last messages, there is no gap. If it has lost all data,
 * there is a gap for all readers. All nodes are written to all the time, and must have the same data at the end. This
 * runs only in the long form, because it needs its own broker, which it starts three times.
 */
import { describe, expect, test } from '@jest/globals';
import { startKafka } from '#testing/broker.kafka.ts';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { topicName } from '#core/model/names.ts';
import { KafkaScene } from './gaps/scene.ts';

const availability = await kafkaAvailable();
const long = process.env['PGQUORUM_TEST_LONG'] === '1';
const describeLong = long && availability.kind === 'available' ? describe : describe.skip;

describeLong('with Kafka as the change log', () => {
  test('a broker that returns with its data is no gap; lost data is noticed, shown and repaired', async () => {
    await using broker = await startKafka();
    await using scene = await KafkaScene.start(broker.brokers);
    const { replicators } = scene;
    const before = await scene.resyncs();
    await broker.kill9();
    const meanwhile = await scene.written(1);
    await broker.start();
    for (const at of [0, 2]) await scene.arrived(at, () => meanwhile);
    expect(await scene.resyncs()).toEqual(before);

    // A power failure: the last acknowledged messages are lost. One node has read them, another one has not.
    await replicators[2]!.kill('SIGKILL');
    const sizes = broker.logSizes(topicName(scene.cluster, 'n1'));
    const cut = await scene.written(0);
    await scene.arrived(1, () => cut);
    await broker.kill9();
    broker.loseSince(sizes);
    await broker.start();
    replicators[2]!.start();
    for (const at of [1, 2]) {
      await scene.arrived(at, () => cut);
      const later = await scene.written(0);
      await scene.arrived(at, () => later);
    }
    expect(await scene.happened(0, 'sent again')).toBeGreaterThan(0);
    expect(await scene.resyncs()).toEqual(before);

    // Messages that were in the topics and not yet read by every node are lost.
    await replicators[2]!.kill('SIGKILL');
    const missed = await scene.written(0);
    await scene.arrived(1, () => missed);
    await broker.kill9();
    await broker.loseData();
    const reason = /created again|has no partition|no longer has partition|ends before/;
    await scene.showsAndMends({ from: 'n1', to: 1, reason }, () => broker.start());
    expect(await scene.isThere(2, missed)).toBe(false);
    replicators[2]!.start();
    await scene.arrived(2, () => missed);
    await scene.allReady();
    await scene.finish();
  });
});
