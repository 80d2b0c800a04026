/**
 * Measures a table topic with rows of 768 dimensions: its first snapshot beside that of Debezium's connector for
 * Postgres, a comparison that finds nothing, the memory of the publisher, and the time from a commit to a consumer.
 *
 *     BENCH_ROWS=1000000 npm run bench table-topics
 */
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { Kafka, logLevel } from 'kafkajs';
import type { TableTopicState } from '#core/health/index.ts';
import { TopologyStore } from '#core/topology/index.pg.ts';
import { tableTopicName, topicsSetting } from '#features/change-streams/table-topics/topics.ts';
import { startKafka } from '#testing/broker.kafka.ts';
import { startConnect } from '#testing/connect.ts';
import { connectAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { finish, median, quantile, rate, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { awaitIndexes, startIndexers } from './setup/indexer.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { rowId, RowSource, upsertMany, upsertOne } from './setup/rows.ts';
import { clusterName, makeCollection, settle, startPair } from './setup/servers.ts';
import { byIndex, index } from './setup/vector-index.ts';

const rows = size('ROWS', 100_000);
const liveRows = { perSecond: 500, seconds: 10 };
const patiently = { withinMs: 3_600_000, everyMs: 50 };

title(`${whole(rows)} rows of 768 dimensions`);
const debezium = await connectAvailable('postgres');
if (debezium.kind === 'unavailable') throw new Error(debezium.reason);
await using broker = await startKafka();
await using pair = await startPair('wal');
const kafka = new Kafka({ brokers: broker.brokers, logLevel: logLevel.NOTHING });
const admin = kafka.admin();
const source = await RowSource.of(pair.atOrigin);
const sizes = { quarter: Math.ceil(rows / 4), whole: rows };
for (const [name, count] of Object.entries(sizes)) {
  await makeCollection(pair.servers.nodes, name, index);
  for (const batch of source.batches(name, count, 500)) await upsertMany(pair.atOrigin, name, batch);
}
// The peer has no brokers, so the origin's replicator publishes. Between two publishers, the peer has no majority, and
// would warn of that.
await using _peer = await ReplicatorProcess.start({
  pair,
  serves: [pair.peer.name],
  settings: { PGQUORUM_LOG_LEVEL: 'error' },
});
await eventually(
  'the peer has all rows',
  async () =>
    (await pair.atPeer.query('select from whole where id = $1', [rowId('whole', rows - 1)])).rowCount === 1,
  patiently,
);
if (byIndex(true, false)) {
  await using _ = startIndexers([pair.origin]);
  for (const name of Object.keys(sizes)) await awaitIndexes(pair.servers.nodes, name);
}
await settle(pair.servers.nodes, { skipsToast: true });

const startPublisher = () =>
  ReplicatorProcess.start({
    pair,
    serves: [pair.origin.name],
    settings: { PGQUORUM_TABLE_TOPICS_BROKERS: broker.brokers.join(',') },
  });

/** Publishes only this collection, or none. Returns what the report of its publisher has in `since`. */
async function choose(collection: string | null): Promise<string> {
  const since = new Date().toISOString();
  await using store = new TopologyStore(pair.cluster);
  const choices = collection && { [collection]: { format: 'debezium-schema', partitions: 1, since } };
  await store.set(topicsSetting, () => choices, 'a benchmark');
  return since;
}

const compared = (since: string) =>
  eventually(
    'the comparison has ended',
    async () => {
      const sql = 'select topics -> 0 as topic from pgquorum.table_topic_report';
      const topic = (await pair.atOrigin.query<{ topic: TableTopicState }>(sql)).rows[0]?.topic;
      return topic?.since === since && topic.lastComparison;
    },
    { ...patiently, everyMs: 500 },
  );

/** The rate from the first message of a topic to its last, so that the start of a JVM does not count. */
async function rateOf(
  topic: string,
  count: number,
  failure: () => string | null = () => null,
): Promise<number> {
  const reaches = async (offset: number): Promise<number> => {
    const hasIt = async () => failure() ?? Number((await admin.fetchTopicOffsets(topic))[0]!.high) >= offset;
    const outcome = await eventually(`${topic} has ${offset} messages`, hasIt, patiently);
    if (outcome !== true) throw new Error(String(outcome));
    return performance.now();
  };
  const beganMs = await reaches(1);
  return rate(count, (await reaches(count)) - beganMs);
}

async function measureOurs(collection: keyof typeof sizes) {
  await using publisher = await startPublisher();
  const topic = tableTopicName(clusterName, collection);
  const since = await choose(collection);
  const snapshot = await rateOf(topic, sizes[collection]);
  await compared(since);
  const { tookMs, differences } = await compared(await choose(collection));
  if (differences > 0) throw new Error(`a comparison has found ${differences} differences`);
  const memory = publisher.memory().highest;
  await choose(null);
  await publisher[Symbol.asyncDispose]();
  await admin.deleteTopics({ topics: [topic] });
  return { snapshot, comparison: rate(sizes[collection], tookMs), memory };
}

/** Debezium has large batches, a large heap, and a topic that is not flushed. */
async function measureDebezium(round: number, jars: string): Promise<number> {
  const { hostname, port, username, password, pathname } = new URL(pair.origin.superUrl);
  const topic = `debezium${round}.public.whole`;
  await admin.createTopics({
    topics: [{ topic, configEntries: [{ name: 'cleanup.policy', value: 'compact' }] }],
  });
  const connector = Object.entries({
    name: 'source',
    'connector.class': 'io.debezium.connector.postgresql.PostgresConnector',
    'database.hostname': hostname,
    'database.port': port,
    'database.user': username,
    'database.password': decodeURIComponent(password),
    'database.dbname': pathname.slice(1),
    'plugin.name': 'pgoutput',
    'topic.prefix': `debezium${round}`,
    'table.include.list': 'public.whole',
    'snapshot.mode': 'initial_only',
    'max.batch.size': 2048,
    'max.queue.size': 8192,
    'poll.interval.ms': 10,
    'producer.override.batch.size': 900_000,
    'producer.override.linger.ms': 20,
  }).map(([name, value]) => `${name}=${value}`);
  await using worker = await startConnect({
    folder: join(pair.servers.folder, `connect${round}`),
    jars,
    brokers: broker.brokers,
    connectors: [connector.join('\n')],
    javaOptions: ['-Xms3g', '-Xmx3g', '-XX:+UseParallelGC'],
  });
  const found = await rateOf(topic, rows, () => worker.failure());
  await admin.deleteTopics({ topics: [topic] });
  return found;
}

/** Each row is a transaction of its own. Returns the ms from the start of each insert to its message. */
async function measureLatencies(): Promise<number[]> {
  await makeCollection(pair.servers.nodes, 'live', index);
  await using _ = await startPublisher();
  await compared(await choose('live'));
  const sentMs = new Map<string, number>();
  const latencies: number[] = [];
  const consumer = kafka.consumer({ groupId: 'bench' });
  await consumer.subscribe({ topic: tableTopicName(clusterName, 'live'), fromBeginning: true });
  await consumer.run({
    autoCommit: false,
    eachBatch: async ({ batch }) => {
      for (const { key } of batch.messages)
        latencies.push(performance.now() - sentMs.get(JSON.parse(String(key)).payload.id)!);
    },
  });
  const count = liveRows.perSecond * liveRows.seconds;
  const beganMs = performance.now();
  for (let at = 0; at < count; at += 1) {
    const earlyMs = beganMs + (1000 * at) / liveRows.perSecond - performance.now();
    if (earlyMs > 0) await sleep(earlyMs);
    sentMs.set(rowId('live', at), performance.now());
    await upsertOne(pair.atOrigin, 'live', rowId('live', at), source.vector());
  }
  say(`  ${whole(rate(count, performance.now() - beganMs))} rows were written a second`);
  await eventually('all rows have arrived', () => latencies.length >= count);
  await consumer.disconnect();
  return latencies;
}

const ours: Awaited<ReturnType<typeof measureOurs>>[] = [];
const theirs: number[] = [];
for (let round = 0; round < rounds; round += 1) {
  ours.push(await measureOurs('whole'));
  theirs.push(await measureDebezium(round, debezium.jars));
  say(`  round ${round + 1}: ${whole(ours.at(-1)!.snapshot)} rows/s, and Debezium ${whole(theirs.at(-1)!)}`);
}
const of = (what: keyof (typeof ours)[number]): number => median(ours.map((found) => found[what]));
const quarter = await measureOurs('quarter');
const latencies = await measureLatencies();
await admin.disconnect();

show({
  name: 'the first snapshot',
  value: `${whole(of('snapshot'))} rows/s`,
  ratio: of('snapshot') / median(theirs),
  against: 'Debezium',
  limit: { atLeast: 1 },
});
show({
  name: 'a comparison that finds nothing',
  value: `${whole(of('comparison'))} rows/s`,
  ratio: of('comparison') / (1_000_000 / 300),
  against: 'a million in five minutes',
  limit: { atLeast: 1 },
});
show({
  name: 'highest memory of the publisher',
  value: `${whole(of('memory'))} MiB`,
  ratio: of('memory') / quarter.memory,
  against: 'a quarter of the rows',
  limit: { atMost: 1.5 },
  goal: { atMost: 1.3 },
});
show({
  name: `from a commit to a consumer, ${liveRows.perSecond} rows/s`,
  value: `p50 ${median(latencies).toFixed(1)} ms, p99 ${whole(quantile(latencies, 0.99))} ms`,
  ratio: median(latencies) / 50,
  against: '50 ms',
  limit: { atMost: 1 },
});
finish();
