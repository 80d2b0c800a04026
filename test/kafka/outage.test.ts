/** The Kafka change log while its broker crashes or stops, and returns with all messages or without the last ones. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { randomUUID } from 'node:crypto';
import { setTimeout as delay } from 'node:timers/promises';
import type { KafkaObserver } from '#core/changelog/kafka/client.kafka.ts';
import type { KafkaLogAppender } from '#core/changelog/kafka/appender.kafka.ts';
import { collectGarbage } from '#testing/garbage.ts';
import { startKafka, type KafkaBroker } from '#testing/broker.kafka.ts';
import { eventually } from '#testing/wait.ts';
import { BatchSource } from '../changelog/log-batches.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { Following } from './following.ts';
import {
  beginning,
  heldAfter,
  keysOf,
  openReader,
  openAppender,
  read,
  type Log,
} from './kafka-log-fixture.ts';
import { Origin, writeOf } from './origin.ts';

test('a reader keeps nothing of its failed attempts to connect', async () => {
  const errors: WeakRef<Error>[] = [];
  const observer: KafkaObserver = { failed: ({ error }) => errors.push(new WeakRef(error)) };
  const log = { kafka: { brokers: ['127.0.0.1:1'] }, topic: 'unreachable', source: new BatchSource() };
  const stop = new AbortController();
  const reading = openReader(log, { observer }).read({ from: beginning, signal: stop.signal }).next();
  await eventually('five attempts have failed', () => errors.length >= 5);
  collectGarbage();
  // An error holds on to the client and the buffers of its attempt.
  expect(errors.slice(0, 3).filter((error) => error.deref() !== undefined)).toHaveLength(0);
  stop.abort();
  expect(await reading).toMatchObject({ done: true });
});

describeWithKafka('while the broker is killed and comes back', () => {
  let broker: KafkaBroker;
  beforeAll(async () => {
    broker = await startKafka();
  });
  afterAll(() => broker?.[Symbol.asyncDispose]());
  const newLog = (): Log => ({
    kafka: { brokers: broker.brokers },
    topic: `pgquorum.test.${randomUUID()}`,
    source: new BatchSource(),
  });

  test('no change is lost, none overtakes another one of its key, and both sides tell of it', async () => {
    const log = newLog();
    const failed = new Set<string>();
    const recovered = new Set<string>();
    const observer: KafkaObserver = {
      failed: ({ doing }) => failed.add(doing),
      recovered: ({ doing }) => recovered.add(doing),
    };
    const writer = await openAppender(log, { observer });
    const rounds = 300;
    const keys = Array.from({ length: 10 }, (_, at) => `k${at}`);
    const counters = new Map<string, number[]>();
    const giveUp = new AbortController();
    const reading = (async () => {
      for await (const { changes } of openReader(log, { observer }).read({
        from: beginning,
        signal: giveUp.signal,
      })) {
        for (const change of changes) {
          if (change.kind !== 'write') continue;
          const found = counters.get(change.key[0]!) ?? [];
          found.push(change.version.dot.counter);
          counters.set(change.key[0]!, found);
        }
        if (keys.every((key) => new Set(counters.get(key)).size >= rounds)) return;
      }
    })();

    const appends: Promise<void>[] = [];
    for (let round = 0; round < rounds; round += 1) {
      appends.push(writer.append([log.source.batch(keys.map((key) => ({ key, kind: 'put', size: 500 })))]));
      await delay(5);
      if (round === 100) await broker.kill9();
      if (round === 150) await broker.start();
      if (round === 220) {
        await broker.stop();
        await broker.start();
      }
    }
    await Promise.all(appends);
    // The reader's timeout starts only now, because the reader can do nothing while the broker starts.
    const timer = setTimeout(() => giveUp.abort(), 110_000);
    await reading.finally(() => clearTimeout(timer));
    for (const key of keys) {
      const found = counters.get(key) ?? [];
      const first = found.filter((counter, at) => found.indexOf(counter) === at);
      expect(first).toEqual(first.toSorted((a, b) => a - b));
      expect(first.length).toBe(rounds);
    }
    // The broker still has the messages from before the kill and the stop.
    const again = keysOf(await read(openReader(log), rounds * keys.length));
    expect(again.length).toBeGreaterThanOrEqual(rounds * keys.length);
    expect(failed).toEqual(new Set(['reading', 'appending']));
    expect(recovered).toEqual(new Set(['reading', 'appending']));
  });

  test('the writer notices lost messages before it appends more, and readers go back to that point', async () => {
    const log = newLog();
    const keys = (name: string, count: number) => Array.from({ length: count }, (_, at) => `${name}${at}`);
    const put = (writer: KafkaLogAppender, names: readonly string[]) =>
      writer.append([log.source.batch(names.map((key) => ({ key, kind: 'put', size: 500 })))]);
    const wentBack: bigint[][] = [];
    const observer: KafkaObserver = { wentBack: ({ from, to }) => wentBack.push([from, to]) };

    const writer = await openAppender(log);
    await put(writer, keys('kept', 40));
    const kept = writer.end;
    const first = openReader(log);
    const behind = heldAfter(await read(first, 40));
    const { logId } = first;
    const sizes = broker.logSizes(log.topic);
    await put(writer, keys('lost', 100));
    const upToDate = heldAfter(await read(openReader(log, { logId }), 100, behind));
    const lost = writer.end;
    await broker.kill9();
    broker.loseSince(sizes);
    await broker.start();

    await expect(put(writer, ['later'])).rejects.toThrow(
      /not_ready: the topic .* has lost messages at its end/,
    );
    const next = await openAppender(log);
    expect([next.lacks(kept), next.lacks(lost)]).toEqual([false, true]);
    const after = [...keys('lost', 100), ...keys('later', 400)];
    await put(next, after);
    for (const from of [behind, upToDate]) {
      const found = keysOf(await read(openReader(log, { logId, observer }), after.length, from));
      expect(found.toSorted()).toEqual(after.toSorted());
    }
    expect(wentBack).toEqual([[140n, 40n]]);
  });

  test('consumeChanges reports a topic that has lost its end, also if it has grown again', async () => {
    const scene = { brokers: broker.brokers, cluster: 'cut' };
    const put = (key: string) => ({ key, title: key, hlc: 1n });
    await using before = await Origin.open({ ...scene, name: 'n1', number: 1 });
    await before.write(put('kept'));
    const sizes = broker.logSizes(before.topic);
    await before.append(writeOf(put('lost')));
    for (const groupId of ['early', 'late']) {
      await using away = new Following(scene, { groupId });
      await away.has('lost');
    }
    // The consumer `running` notices the outage. The consumer `slow` stays in its handler, and notices nothing.
    const busy = Promise.withResolvers<void>();
    const grown = Promise.withResolvers<void>();
    const onChange = ({ key }: { key: string }) => key === 'lost' && (busy.resolve(), grown.promise);
    await using running = new Following(scene, { groupId: 'running' });
    await using slow = new Following(scene, { groupId: 'slow', onChange, topicsEveryMs: 600_000 });
    try {
      // Without the commit, the consumer would read the new messages from an earlier offset, and have no gap.
      await Promise.all([running.hasCommitted(before.topic, 3), busy.promise]);
      await broker.kill9();
      broker.loseSince(sizes);
      await broker.start();
      await using early = new Following(scene, { groupId: 'early' });
      await early.until('it reports the gap', () => early.gaps.length > 0);
      expect(early.gaps).toMatchObject([{ kind: 'replaced', reason: 'the partition ends before offset 3' }]);
      await using after = await Origin.open({ ...scene, name: 'n1', number: 1 });
      await after.write(put('instead'), put('end'));
    } finally {
      grown.resolve();
    }
    await using late = new Following(scene, { groupId: 'late' });
    for (const [name, consumer] of Object.entries({ late, slow, running })) {
      await consumer.has('end');
      expect(consumer.keys).toContain('instead');
      expect({ name, keys: consumer.keys, gaps: consumer.gaps }).not.toMatchObject({ gaps: [] });
    }
    expect([...late.gaps, ...slow.gaps]).toMatchObject([{ kind: 'replaced' }, { kind: 'replaced' }]);
  });
});
