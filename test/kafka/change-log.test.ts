/** Properties of the Kafka change log beyond the contract of all change logs (test/changelog/change-log.ts). */
import { expect, jest, test } from '@jest/globals';
import { once } from 'node:events';
import net from 'node:net';
import { setTimeout as delay } from 'node:timers/promises';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import type { Change } from '#core/model/changes/change.ts';
import { codecs } from '#core/changelog/encoding/record-batch.ts';
import { eventually } from '#testing/wait.ts';
import { BatchSource, collection } from '../changelog/log-batches.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import {
  beginning,
  closing,
  codeOf,
  heldAfter,
  keysOf,
  newLog,
  openReader,
  openAppender,
  read,
  withAdmin,
} from './kafka-log-fixture.ts';

/** Starts a server that accepts connections and never answers. */
async function silentBroker() {
  const silent = net.createServer();
  silent.listen(0, '127.0.0.1');
  await once(silent, 'listening');
  const sockets = new Set<net.Socket>();
  silent.on('connection', (socket) => sockets.add(socket.on('error', () => undefined).resume()));
  closing.push(async () => {
    for (const socket of sockets) socket.destroy();
    silent.close();
  });
  const { port } = silent.address() as net.AddressInfo;
  return { address: `127.0.0.1:${port}`, sockets };
}

describeWithKafka('the topic of an origin', () => {
  test('is made with settings under which no change disappears unseen', async () => {
    const log = await newLog();
    await openAppender(log);
    await openAppender(log);
    const { resources } = await withAdmin(log, (admin) =>
      admin.describeConfigs({ includeSynonyms: false, resources: [{ type: 2, name: log.topic }] }),
    );
    const found = Object.fromEntries(
      resources[0]!.configEntries.map(({ configName, configValue }) => [configName, configValue]),
    );
    expect(found).toMatchObject({
      'cleanup.policy': 'delete',
      'retention.ms': '604800000',
      'min.insync.replicas': '1',
      'max.message.bytes': '67108864',
      'message.timestamp.type': 'LogAppendTime',
      'compression.type': 'producer',
    });
    const { topics } = await withAdmin(log, (admin) => admin.fetchTopicMetadata({ topics: [log.topic] }));
    expect(topics[0]!.partitions.length).toBe(1);
  });

  test('gets those settings when somebody else made it, but for those chosen for it, which are reported', async () => {
    const log = await newLog();
    await withAdmin(log, (admin) =>
      admin.createTopics({
        waitForLeaders: true,
        topics: [
          { topic: log.topic, numPartitions: 1, configEntries: [{ name: 'retention.ms', value: '60000' }] },
        ],
      }),
    );
    const reported: string[] = [];
    await openAppender(log, { observer: { unsafe: ({ command }) => reported.push(command) } });
    const { resources } = await withAdmin(log, (admin) =>
      admin.describeConfigs({ includeSynonyms: false, resources: [{ type: 2, name: log.topic }] }),
    );
    const found = Object.fromEntries(
      resources[0]!.configEntries.map(({ configName, configValue }) => [configName, configValue]),
    );
    expect(found).toMatchObject({
      'retention.ms': '60000',
      'max.message.bytes': '67108864',
      'message.timestamp.type': 'LogAppendTime',
    });
    expect(reported).toEqual([
      `kafka-configs --alter --entity-type topics --entity-name ${log.topic} --add-config retention.ms=604800000`,
    ]);
  });

  test('is refused when it is compacted, also if that topic is being made at the same time', async () => {
    const configEntries = [{ name: 'cleanup.policy', value: 'compact' }];
    const create = (admin: Admin, topic: string): Promise<boolean> =>
      admin.createTopics({ waitForLeaders: false, topics: [{ topic, numPartitions: 1, configEntries }] });
    const earlier = await newLog();
    await withAdmin(earlier, async (admin) => {
      await create(admin, earlier.topic);
      expect(await codeOf(openAppender(earlier))).toBe('preflight_failed');
      for (let round = 0; round < 5; round += 1) {
        const log = await newLog();
        const [isCompacted, code] = await Promise.all([create(admin, log.topic), codeOf(openAppender(log))]);
        expect(code).toBe(isCompacted ? 'preflight_failed' : null);
      }
    });
  });

  test.each(['from its creation', 'later'])(
    'that has several partitions %s keeps whole transactions in the first, and is reported',
    async (when) => {
      const log = await newLog();
      const { topic } = log;
      const transactions = ['a', 'b', 'c'].map((name) =>
        Array.from({ length: 20 }, (_, at) => `${name}${at}`),
      );
      const batches = transactions.map((keys) => log.source.batch(keys.map((key) => ({ key, kind: 'put' }))));
      const ends = async (): Promise<string[]> => {
        const offsets = await withAdmin(log, (admin) => admin.fetchTopicOffsets(topic));
        return offsets.toSorted((a, b) => a.partition - b.partition).map(({ high }) => high);
      };
      if (when !== 'later')
        await withAdmin(log, (admin) => admin.createTopics({ topics: [{ topic, numPartitions: 3 }] }));
      const running = await openAppender(log);
      await running.append([batches[0]!]);
      if (when === 'later')
        await withAdmin(log, (admin) => admin.createPartitions({ topicPartitions: [{ topic, count: 3 }] }));
      await eventually('the topic has three partitions', async () => (await ends()).length === 3);
      await running.append([batches[1]!]);
      await running.close();

      const unusedPartitions = jest.fn();
      const restarted = await openAppender(log, { observer: { unusedPartitions } });
      expect(restarted.lacks(running.end)).toBe(false);
      await restarted.append([batches[2]!]);
      expect(await ends()).toEqual(['60', '0', '0']);
      const delivered = await read(openReader(log, { observer: { unusedPartitions } }), 60);
      expect(delivered.map((batch) => [keysOf([batch]), batch.rowByRow])).toEqual(
        transactions.map((keys) => [keys, undefined]),
      );
      const report = [{ topic, partitions: 3 }];
      expect(unusedPartitions.mock.calls).toEqual([report, report]);
    },
  );

  test('has the heartbeats, so that it does not look idle', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    await writer.append([log.source.heartbeat()]);
    const reader = openReader(log);
    expect((await read(reader, 1)).flatMap(({ changes }) => changes)).toEqual([{ kind: 'heartbeat' }]);
    expect(await reader.positions()).toEqual({ first: -1n, end: 0n });
  });

  test('names its latest gap to the reader', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    const before = log.source.heartbeat();
    await writer.append([before, { ...before, commitLsn: before.commitLsn + 1n, afterGap: '0/1A' }]);
    const batches = await read(openReader(log), 2);
    expect(batches.map(({ afterGap }) => afterGap)).toEqual([undefined, '0/1A']);
  });

  test.each(codecs.filter((codec) => codec !== 'none'))(
    'may hold messages compressed with %s, as the broker checks them',
    async (codec) => {
      const log = await newLog();
      const writer = await openAppender(log, { compression: codec });
      const ops = Array.from({ length: 40 }, (_, at) => ({
        key: `k${at}`,
        kind: 'put' as const,
        size: 10_000,
      }));
      const batch = log.source.batch([...ops, { key: 'gone', kind: 'delete' }]);
      await writer.append([batch]);
      const found = await read(openReader(log), batch.changes.length);
      const byKey = (changes: readonly Change[]) =>
        new Map(changes.map((change) => [change.kind === 'write' ? change.key[0] : change.kind, change]));
      expect(byKey(found.flatMap(({ changes }) => changes))).toEqual(byKey(batch.changes));
    },
  );

  test('keeps together what a transaction wrote', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    const ops = Array.from({ length: 100 }, (_, at) => ({ key: `k${at}`, kind: 'put' as const }));
    const batch = log.source.batch(ops);
    await writer.append([batch]);
    const batches = await read(openReader(log), 100);
    expect(batches).toMatchObject([
      { origin: 1, commitLsn: batch.commitLsn, commitTimeMs: batch.commitTimeMs },
    ]);
  });
});

describeWithKafka('the writer', () => {
  test('reports a gap instead of a change that is too large for the topic, and continues', async () => {
    const log = await newLog();
    await withAdmin(log, (admin) =>
      admin.createTopics({
        waitForLeaders: false,
        topics: [
          {
            topic: log.topic,
            numPartitions: 1,
            configEntries: [{ name: 'max.message.bytes', value: '50000' }],
          },
        ],
      }),
    );
    const writer = await openAppender(log);
    await writer.append([
      log.source.batch([
        { key: 'a', kind: 'put' },
        { key: 'large', kind: 'put', size: 60_000 },
      ]),
    ]);
    // No broker accepts a request of this size.
    await writer.append([log.source.batch([{ key: 'larger', kind: 'put', size: 110_000_000 }])]);
    await writer.append([log.source.batch([{ key: 'b', kind: 'put' }])]);
    const batches = await read(openReader(log), 4);
    expect(batches.map(({ rowByRow }) => rowByRow)).toEqual(['size', 'size', undefined]);
    const found = batches.flatMap(({ changes }) => changes);
    const reason = expect.stringMatching(/^a row of \d+ bytes is larger than the topic/);
    const gap = { kind: 'gap', collection, reason };
    expect(found).toMatchObject([{ key: ['a'] }, gap, gap, { key: ['b'] }]);
  });

  test('sends what is too large together in smaller requests', async () => {
    const log = await newLog();
    await withAdmin(log, (admin) =>
      admin.createTopics({
        waitForLeaders: false,
        topics: [
          {
            topic: log.topic,
            numPartitions: 1,
            configEntries: [{ name: 'max.message.bytes', value: '50000' }],
          },
        ],
      }),
    );
    const writer = await openAppender(log);
    const keys = Array.from({ length: 20 }, (_, at) => `k${at}`);
    await writer.append([log.source.batch(keys.map((key) => ({ key, kind: 'put', size: 8_000 })))]);
    await writer.append([log.source.batch([{ key: 'after', kind: 'put' }])]);
    const found = keysOf(await read(openReader(log), 21));
    expect([...new Set(found)]).toEqual([...keys, 'after']);
  });

  test('rejects what is under way when it is closed', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    const under = codeOf(writer.append([log.source.batch([{ key: 'a', kind: 'put' }])]));
    await writer.close();
    expect(await under).toBe('shutting_down');
    expect(await codeOf(writer.append([]))).toBe('shutting_down');
  });

  test('ends when somebody deletes the topic; the next writer uses another topic, and readers notice', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    await writer.append([log.source.batch([{ key: 'a', kind: 'put' }])]);
    const reader = openReader(log);
    const held = heldAfter(await read(reader, 1));
    await withAdmin(log, (admin) => admin.deleteTopics({ topics: [log.topic] }));
    const change = log.source.batch([{ key: 'b', kind: 'put' }]);
    await expect(writer.append([change])).rejects.toThrow(
      /not_ready: the topic .* was deleted and created again/,
    );
    const next = await openAppender(log);
    expect(next.lacks(writer.end)).toBe(false);
    await next.append([change]);
    expect(await codeOf(read(openReader(log, { logId: reader.logId }), 1, held))).toBe('position_lost');
    expect(keysOf(await read(openReader(log), 1))).toEqual(['b']);
  });
});

describeWithKafka('the reader', () => {
  test('waits for a topic that does not exist yet, and says so', async () => {
    const log = await newLog();
    const failures: string[] = [];
    let recovered = 0;
    const reader = openReader(log, {
      observer: { failed: ({ doing }) => failures.push(doing), recovered: () => (recovered += 1) },
    });
    const reading = read(reader, 1);
    while (failures.length < 2) await delay(20);
    const writer = await openAppender(log);
    await writer.append([log.source.batch([{ key: 'a', kind: 'put' }])]);
    expect(keysOf(await reading)).toEqual(['a']);
    expect(new Set(failures)).toEqual(new Set(['reading']));
    expect(recovered).toBe(1);
  });

  test('knows a topic that was made anew by its id, even when it has grown beyond the positions', async () => {
    const log = await newLog();
    const ops = Array.from({ length: 40 }, (_, at) => ({ key: `k${at}`, kind: 'put' as const }));
    const writer = await openAppender(log);
    await writer.append([log.source.batch(ops)]);
    const reader = openReader(log);
    const held = heldAfter(await read(reader, 40));
    const { logId } = reader;
    expect(logId).toMatch(/^[0-9a-f-]{36}$/);
    await writer.close();
    await withAdmin(log, (admin) => admin.deleteTopics({ topics: [log.topic] }));
    const anew = await openAppender(log);
    await anew.append([log.source.batch(ops), log.source.batch(ops)]);
    expect(await codeOf(read(openReader(log, { logId }), 1, held))).toBe('position_lost');
    const fresh = openReader(log);
    await read(fresh, 80);
    expect(fresh.logId).not.toBe(logId);
  });

  test('notices while it reads that the topic was made anew', async () => {
    const log = await newLog();
    const writer = await openAppender(log);
    await writer.append([log.source.batch([{ key: 'a', kind: 'put' }])]);
    const seen: string[] = [];
    const reading = codeOf(
      (async () => {
        for await (const batch of openReader(log).read({
          from: beginning,
          signal: AbortSignal.timeout(30_000),
        }))
          seen.push(...keysOf([batch]));
      })(),
    );
    while (seen.length === 0) await delay(10);
    await writer.close();
    await withAdmin(log, (admin) => admin.deleteTopics({ topics: [log.topic] }));
    const anew = await openAppender(log);
    await anew.append([
      log.source.batch(Array.from({ length: 40 }, (_, at) => ({ key: `k${at}`, kind: 'put' }))),
    ]);
    expect(await reading).toBe('position_lost');
    expect(seen).toEqual(['a']);
  });

  test('finds positions beyond the end of a topic lost, also without knowing its id', async () => {
    const log = await newLog();
    await openAppender(log);
    expect(await codeOf(read(openReader(log), 1, 5n))).toBe('position_lost');
  });

  test('stops at a message that it does not understand and names its place', async () => {
    const log = await newLog();
    await openAppender(log);
    const producer = new Kafka({ brokers: log.kafka.brokers, logLevel: logLevel.NOTHING }).producer();
    await producer.connect();
    await producer.send({
      topic: log.topic,
      messages: [{ key: 'k', value: '{}', headers: { 'content-type': 'application/json' } }],
    });
    await producer.disconnect();
    await expect(read(openReader(log), 1)).rejects.toThrow(/not_supported: offset 0: .*application\/json/);
  });

  test('ends within a second when the broker accepts connections and never answers', async () => {
    const reader = openReader({
      kafka: { brokers: [(await silentBroker()).address] },
      topic: 't',
      source: new BatchSource(),
    });
    const stop = new AbortController();
    setTimeout(() => stop.abort(), 300);
    const started = performance.now();
    for await (const _ of reader.read({ from: beginning, signal: stop.signal }))
      throw new Error('nothing can arrive');
    expect(performance.now() - started).toBeLessThan(1_300);
  });
});

describeWithKafka('if the first listed broker never answers', () => {
  test('changes are written and read through another one, and no connection to it stays open', async () => {
    const usual = await newLog();
    const silent = await silentBroker();
    const log = { ...usual, kafka: { brokers: [silent.address, ...usual.kafka.brokers] } };
    const writer = await openAppender(log);
    await writer.append([log.source.batch([{ key: 'k', kind: 'put', size: 10 }])]);
    expect(keysOf(await read(openReader(log), 1))).toEqual(['k']);
    expect(silent.sockets.size).toBeGreaterThan(0);
    await eventually('its connections are closed', () => [...silent.sockets].every(({ closed }) => closed));
  });
});
