import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { existsSync } from 'node:fs';
import { type Admin, Kafka, logLevel } from 'kafkajs';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { startGuarded } from '#testing/guarded-server.ts';
import { eventually } from '#testing/wait.ts';
import { testRunFolder } from '#testing/test-run.ts';
import { describeWithKafka } from '../support/with-kafka.ts';

function client(brokers: string[]): Kafka {
  return new Kafka({
    clientId: 'broker-test',
    brokers,
    logLevel: logLevel.NOTHING,
    retry: { retries: 3, initialRetryTime: 50 },
  });
}

/**
 * Reads `count` messages. A broker that has just started has no group coordinator yet. The consumer then gives up, so
 * this retries with a new consumer.
 */
const readAll = (kafka: Kafka, topic: string, count: number): Promise<string[]> =>
  eventually(`${topic} is read`, async () => {
    const consumer = kafka.consumer({
      groupId: randomUUID(),
      maxWaitTimeInMs: 200,
      retry: { restartOnFailure: () => Promise.resolve(false) },
    });
    const values: string[] = [];
    const { promise, resolve, reject } = Promise.withResolvers<string[]>();
    consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error));
    const eachMessage = async ({ message }: { message: { value: Buffer | null } }): Promise<void> => {
      if (values.push(String(message.value)) === count) resolve(values);
    };
    try {
      await consumer.connect();
      await consumer.subscribe({ topic, fromBeginning: true });
      return (await Promise.all([promise, consumer.run({ eachMessage })]))[0];
    } finally {
      await consumer.disconnect();
    }
  });

async function produce(kafka: Kafka, topic: string, values: string[]): Promise<void> {
  const producer = kafka.producer();
  await producer.connect();
  try {
    await producer.send({ topic, acks: -1, messages: values.map((value) => ({ key: 'k', value })) });
  } finally {
    await producer.disconnect();
  }
}

describeWithKafka('the broker of the test run', () => {
  let kafka: Kafka;
  let admin: Admin;
  const topic = `broker-test-${process.pid}`;

  beforeAll(async () => {
    kafka = client((await sharedKafka()).brokers);
    admin = kafka.admin();
    await admin.connect();
  });
  afterAll(() => admin?.disconnect());

  test('is the same one for everybody who asks', async () => {
    expect(await sharedKafka()).toEqual(await sharedKafka());
    expect(existsSync(testRunFolder('kafka', 'server.properties'))).toBe(true);
  });

  test('keeps messages of a key in the order in which they were produced, until their topic is deleted', async () => {
    const values = Array.from({ length: 50 }, (_, index) => `value ${index}`);
    await admin.createTopics({ topics: [{ topic, numPartitions: 2 }], waitForLeaders: true });
    await produce(kafka, topic, values);
    expect(await readAll(kafka, topic, values.length)).toEqual(values);
    await admin.deleteTopics({ topics: [topic] });
    await eventually('the topic is gone', async () => !(await admin.listTopics()).includes(topic));
  });

  test('creates no topic by itself', async () => {
    await expect(produce(client((await sharedKafka()).brokers), 'nobody-made-me', ['x'])).rejects.toThrow();
    expect(await admin.listTopics()).not.toContain('nobody-made-me');
  });
});

describe('a guarded server', () => {
  test('ends, and its folder goes, when the process that is watched has been killed', async () => {
    const watched = spawn('sleep', ['60'], { stdio: 'ignore' });
    const folder = testRunFolder('guarded');
    const server = await startGuarded({
      folder,
      command: 'sleep',
      args: ['60'],
      watchedPid: watched.pid ?? 0,
    });
    expect(server.running()).toBe(true);
    watched.kill('SIGKILL');
    await eventually('its folder is gone', () => !existsSync(folder));
    expect(server.running()).toBe(false);
  });
});
