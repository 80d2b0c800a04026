/** `consumeChanges` of `pgquorum/kafka`, on a real broker. For a broker's power failure, see outage.test.ts. */
import { randomBytes } from 'node:crypto';
import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from '@jest/globals';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import { codecs } from '#core/changelog/encoding/record-batch.ts';
import type { ConflictRecord } from '#core/model/changes/change.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { eventually } from '#testing/wait.ts';
import {
  GapError,
  MemoryVersions,
  MessageError,
  type ConsumeOptions,
} from '#features/change-streams/consumer/index.ts';
import { Following } from '../../kafka/following.ts';
import { Origin, writeOf, type OriginOptions, type Write } from '../../kafka/origin.ts';
import { describeWithKafka } from '../../support/with-kafka.ts';

describeWithKafka('consumeChanges', () => {
  let brokers: string[];
  let admin: Admin;
  let cluster: string;
  const opened: AsyncDisposable[] = [];

  beforeAll(async () => {
    ({ brokers } = await sharedKafka());
    admin = new Kafka({ brokers, logLevel: logLevel.NOTHING }).admin();
    await admin.connect();
  });
  afterAll(() => admin.disconnect());
  beforeEach(() => void (cluster = `c${randomBytes(4).toString('hex')}`));
  afterEach(
    async () => void (await Promise.all(opened.splice(0).map((resource) => resource[Symbol.asyncDispose]()))),
  );

  const keep = <T extends AsyncDisposable>(resource: T): T => (opened.push(resource), resource);
  const node = async (number: number, options: Partial<OriginOptions> = {}): Promise<Origin> =>
    keep(await Origin.open({ brokers, cluster, name: `n${number}`, number, ...options }));
  const follow = (options?: Partial<ConsumeOptions>): Following =>
    keep(new Following({ brokers, cluster }, options));
  const put = (key: string, hlc = 100n, shard = 1): Write => ({ key, title: String(hlc), hlc, shard });
  /** Deletes all messages that the topic has now, as retention does. */
  const expire = async ({ topic }: Origin): Promise<void> =>
    admin.deleteTopicRecords({ topic, partitions: await admin.fetchTopicOffsets(topic) });
  const membersOfGroup = async (): Promise<number> => {
    const [group] = (await admin.describeGroups([cluster])).groups;
    return group!.state === 'Stable' ? group!.members.length : 0;
  };

  test('drops repeated and older changes, and finds the topics of nodes that come later', async () => {
    const consumer = follow({ collections: ['docs'] });
    const n1 = await node(1, { copies: 2 });
    await n1.write(put('a', 200n), { key: 'b', hlc: 200n }, { ...put('other'), collection: 'notes' });
    await consumer.has('b');
    const n2 = await node(2, { copies: 2 });
    await n2.write(put('a', 100n), put('b', 100n), put('a', 300n), put('end'));
    await consumer.has('end');
    expect(consumer.changes.map(({ origin, key, row }) => [origin, key, row?.metadata['title']])).toEqual([
      ['n1', 'a', '200'],
      ['n1', 'b', undefined],
      ['n2', 'a', '300'],
      ['n2', 'end', '100'],
    ]);
    expect(consumer.gaps).toEqual([]);
  });

  test('reads every compression', async () => {
    for (const [at, compression] of codecs.entries())
      await (await node(at + 1, { compression })).write(put(compression));
    const consumer = follow();
    for (const compression of codecs) await consumer.has(compression);
  });

  test('reports the gaps that nodes mark', async () => {
    const n1 = await node(1);
    await n1.write(put('a'));
    await n1.append({ kind: 'gap', collection: 'docs', reason: 'not published' });
    const consumer = follow();
    await consumer.until('it has both', () => consumer.keys.includes('a') && consumer.gaps.length > 0);
    expect(consumer.changes).toMatchObject([{ key: 'a', row: { embedding: [1, 0.5, 0] } }]);
    expect(consumer.gaps).toMatchObject([
      { kind: 'marked', origin: 'n1', collection: 'docs', reason: 'not published' },
    ]);
  });

  test('operations on CRDT fields and conflicts reach their own handlers', async () => {
    const write = writeOf(put('a'));
    const { collection, key, shard, version } = write;
    const operation = {
      ...write,
      version: { ...version, crdt: { '1.1': { ops: { 1: 2 } } } },
      seen: { 1: 2 },
    };
    const record: ConflictRecord = {
      id: 'c1',
      collection,
      key,
      shard,
      kind: 'update-update',
      loser: version,
      row: '{"id": "a"}',
      winner: version,
      state: 'resolved',
      stateHlc: version.hlc,
      stateOrigin: version.dot.origin,
      decidedBy: 'user',
      reason: '',
    };
    await (await node(1)).append(write, operation, { kind: 'conflict', collection, key, shard, record });
    const others: unknown[] = [];
    const consumer = follow({
      onCrdt: (change) => others.push(change),
      onConflict: (change) => others.push(change),
    });
    await consumer.until('it has both', () => others.length === 2);
    expect(consumer.keys).toEqual(['a']);
    expect(others).toMatchObject([
      { crdt: operation.version.crdt, seen: { 1: '2' } },
      { op: 'conflict', conflict: { id: 'c1', state: 'resolved', loserRow: { id: 'a' } } },
    ]);
  });

  test('a handler that throws ends it, and the next run begins with that change', async () => {
    await (await node(1)).write(put('a'), put('b'), put('c'));
    const versions = new MemoryVersions();
    const failure = new Error('the disk is full');
    const first = follow({ versions, onChange: ({ key }) => (key === 'b' ? Promise.reject(failure) : null) });
    expect(await first.ended).toBe(failure);
    expect(first.keys).toEqual(['a']);
    expect([versions.get('docs', 'a') !== undefined, versions.get('docs', 'b')]).toEqual([true, undefined]);
    const second = follow();
    await second.has('c');
    expect([second.keys, second.gaps]).toEqual([['b', 'c'], []]);
  });

  test('a damaged message ends every run', async () => {
    const n1 = await node(1);
    await n1.write(put('a'));
    const producer = new Kafka({ brokers, logLevel: logLevel.NOTHING }).producer();
    await producer.connect();
    const headers = { op: 'upsert', 'content-type': 'application/protobuf' };
    await producer.send({ topic: n1.topic, messages: [{ value: 'nonsense', headers }] });
    await producer.disconnect();
    for (const keys of [['a'], []]) {
      const consumer = follow();
      expect(await consumer.ended).toEqual(expect.any(MessageError));
      expect([await consumer.ended, consumer.keys]).toMatchObject([{ offset: '2' }, keys]);
    }
  });

  test('after a restart, a store of the program drops what memory has forgotten', async () => {
    const n1 = await node(1);
    const n2 = await node(2);
    const held = new Map<string, string>();
    const versions = {
      get: async (collection: string, key: string) => held.get(collection + key),
      set: async (collection: string, key: string, order: string) => held.set(collection + key, order),
    };
    const both = (): Following[] => [follow({ versions }), follow({ groupId: `${cluster}-memory` })];
    await n1.write(put('a', 200n));
    for (const consumer of both()) await consumer.has('a').then(() => consumer.stop());
    await n2.write(put('a', 100n), put('end'));
    const after = both();
    for (const consumer of after) await consumer.has('end');
    expect(after.map(({ keys }) => keys)).toEqual([['end'], ['a', 'end']]);
  });

  test('one member of a group gets all changes of a row, and another one takes over without loss', async () => {
    const nodes = [await node(1), await node(2)];
    const members = [follow(), follow()];
    await eventually('both are members', async () => (await membersOfGroup()) === 2);
    const all = (): string[] => members.flatMap((member) => member.keys).toSorted();
    const arrived = (key: string) => eventually(key, () => all().includes(key));
    await nodes[0]!.write(put('a', 200n)).then(() => arrived('a'));
    await nodes[1]!.write(put('a', 100n), put('b', 100n)).then(() => arrived('b'));
    expect(members.map((member) => member.keys.length).toSorted((a, b) => a - b)).toEqual([0, 2]);
    await members.find(({ keys }) => keys.length > 0)!.stop();
    await nodes[0]!.write(put('c')).then(() => arrived('c'));
    expect(all()).toEqual(['a', 'b', 'c']);
    expect(members.flatMap(({ gaps }) => gaps)).toEqual([]);
  });

  test('an empty partition that is added while it runs is no gap', async () => {
    const n1 = await node(1);
    const consumer = follow();
    await n1.write(put('before'));
    await consumer.has('before');
    await admin.createPartitions({ topicPartitions: [{ topic: n1.topic, count: 2 }] });
    await eventually('the group has an offset in the new partition', async () => {
      const [offsets] = await admin.fetchOffsets({ groupId: cluster, topics: [n1.topic] });
      return offsets!.partitions.some(({ partition, offset }) => partition === 1 && offset === '0');
    });
    await n1.write(put('after'));
    await consumer.has('after');
    expect(consumer.gaps).toEqual([]);
  });

  test('what retention removed while it was away ends every run, until a handler has taken the gap', async () => {
    const n1 = await node(1);
    await n1.append(writeOf(put('a')));
    const first = follow();
    await first.has('a').then(() => first.stop());
    await n1.write(put('lost'));
    await expire(n1);
    const failure = new Error('the rows cannot be read');
    expect(await follow({ onGap: undefined }).ended).toEqual(expect.any(GapError));
    expect(await follow({ onGap: () => Promise.reject(failure) }).ended).toBe(failure);
    const taking = follow();
    const fresh = follow({ groupId: `${cluster}-new` });
    await n1.write(put('b'));
    await Promise.all([taking, fresh].map((consumer) => consumer.has('b').then(() => consumer.stop())));
    expect(taking.gaps).toMatchObject([
      { kind: 'removed', origin: 'n1', reason: expect.stringMatching(/ 1 to 2 /) },
    ]);
    expect(fresh.gaps).toMatchObject([{ kind: 'removed', reason: expect.stringMatching(/ 0 to 2 /) }]);
  });

  test('it is no gap if retention removes only what was read', async () => {
    const n1 = await node(1);
    await n1.append(writeOf(put('a')));
    const first = follow();
    await first.has('a').then(() => first.stop());
    await expire(n1);
    await n1.write(put('b'));
    const second = follow();
    await second.has('b');
    expect(second.gaps).toEqual([]);
  });

  test.each([
    ['a message follows', true],
    ['no message follows', false],
  ])('retention that overtakes a slow handler is a gap, also in the next run, if %s', async (_, follows) => {
    const n1 = await node(1);
    await n1.write(put('a'));
    const overtake = async (): Promise<void> => {
      await n1.write(put('lost'));
      await expire(n1);
      if (follows) await n1.write(put('b'));
    };
    const slow = follow({
      onChange: overtake,
      onGap: undefined,
      ...(follows ? { topicsEveryMs: 600_000 } : {}),
    });
    expect(await slow.ended).toMatchObject({ name: 'GapError', gap: { kind: 'removed' } });
    expect(slow.keys).toEqual(['a']);
    expect(await follow({ onGap: undefined }).ended).toEqual(expect.any(GapError));
  });

  test('a topic that is deleted is a gap, and the other topics go on', async () => {
    const n1 = await node(1);
    const n2 = await node(2);
    await n1.write(put('a'));
    const consumer = follow();
    await consumer.has('a');
    await admin.deleteTopics({ topics: [n1.topic] });
    await consumer.until('it reports the gap', () => consumer.gaps.length > 0);
    await n2.write(put('b'));
    await consumer.has('b');
    await (await node(1)).write(put('c'));
    await consumer.has('c');
    expect(consumer.gaps).toMatchObject([{ kind: 'replaced', origin: 'n1' }]);
  });
});
