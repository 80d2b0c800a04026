/** The tests of table topics share these helpers. docs/internals/table-topics.md has the numbers in their names. */
import { expect } from '@jest/globals';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { TableTopic, TableTopicRequest } from '../../../libs/client/index.ts';
import { Sink, sinkIsEqual, topicOf } from '../../harness/checkers/sink.ts';
import { startCluster, type Cluster, type ClusterOptions } from '../../harness/cluster.ts';

/** The nodes replicate by WAL. */
export async function startWithTopics(options: ClusterOptions = {}): Promise<Cluster> {
  const brokers = options.tableTopicBrokers ?? (await sharedKafka()).brokers;
  return startCluster({ ...options, tableTopicBrokers: brokers });
}

export const kafkaOf = ({ tableTopicBrokers }: Cluster): Kafka =>
  new Kafka({ brokers: [...tableTopicBrokers], logLevel: logLevel.NOTHING });

export async function withAdmin<T>(cluster: Cluster, work: (admin: Admin) => Promise<T>): Promise<T> {
  const admin = kafkaOf(cluster).admin();
  return work(admin).finally(() => admin.disconnect());
}

export const putSql = (table: string, id: string, value: number): string =>
  `insert into ${table} (id, embedding) values ('${id}', '[${value},0,1]')
   on conflict (id) do update set embedding = excluded.embedding;`;

export const fillSql = (table: string, count: number, prefix = 'r'): string =>
  `insert into ${table} (id, embedding) select '${prefix}' || n, array[n, 0, 1] from generate_series(1, ${count}) n`;

/** A collection whose topic is switched on, with a sink that runs all the time. */
export class Published implements AsyncDisposable {
  readonly collection: string;
  readonly topic: string;
  sink: Sink;
  readonly #cluster: Cluster;

  static async start(
    cluster: Cluster,
    collection: string,
    choice: TableTopicRequest = {},
  ): Promise<Published> {
    const { topic } = await cluster.client().tableTopics.set(collection, choice);
    return new Published(cluster, collection, topic, await Sink.start(cluster.tableTopicBrokers, topic));
  }

  private constructor(cluster: Cluster, collection: string, topic: string, sink: Sink) {
    this.#cluster = cluster;
    this.collection = collection;
    this.topic = topic;
    this.sink = sink;
  }

  state(): Promise<TableTopic> {
    return topicOf(this.#cluster, this.collection);
  }

  /** Waits until the state has these fields. */
  reaches(fields: Record<string, unknown>): Promise<TableTopic> {
    const matches = async (): Promise<TableTopic> => {
      const state = await this.state();
      expect(state).toMatchObject(fields);
      return state;
    };
    return eventually(`the topic has ${JSON.stringify(fields)}`, matches, { ...longWait, everyMs: 200 });
  }

  isEqual(): Promise<void> {
    return sinkIsEqual(this.#cluster, this.collection, this.sink);
  }

  /** Waits until a comparison has ended after `cause`, and the sink is equal. Returns that comparison. */
  async comparesAfter(cause: () => Promise<unknown>): Promise<NonNullable<TableTopic['lastComparison']>> {
    const before = (await this.reaches({ state: 'following' })).lastComparison!.endedAt;
    await cause();
    const endedAt = expect.not.stringContaining(before);
    const { lastComparison } = await this.reaches({ state: 'following', lastComparison: { endedAt } });
    await this.isEqual();
    return lastComparison!;
  }

  /** Empties the sink, and reads the topic from its beginning. */
  async resetSink(): Promise<void> {
    await this.sink[Symbol.asyncDispose]();
    this.sink = await Sink.start(this.#cluster.tableTopicBrokers, this.topic);
  }

  /** The index of the only source. */
  async source(): Promise<number> {
    const { sources } = await this.reaches({ state: 'following', sources: [expect.any(String)] });
    return this.#cluster.nodes.findIndex(({ name }) => name === sources[0]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.sink[Symbol.asyncDispose]();
    await this.#cluster.client().tableTopics.delete(this.collection);
  }
}
