/**
 * Manages the topic of one origin: its options, its identity and the offsets that it still has. Each message is one
 * change. A position is an offset with its leader epoch.
 *
 * Kafka gives each topic an id when it is created. Positions are useless in another topic with the same name, so
 * everyone who stores positions stores this id with them. The code calls it the log id.
 */
import type { Admin } from '@platformatic/kafka';
import type { Position } from '../../model/changes/change.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { retry } from '../../platform/loops.ts';
import { kafkaProblem } from './address.ts';
import {
  isUnknownTopic,
  kafkaLibrary,
  rootCause,
  TopicConnection,
  type KafkaAddress,
  type KafkaObserver,
} from './client.kafka.ts';
import { logPartition, offsetPosition, type TopicExtent } from './offset-position.ts';
import type { HeldPositions } from '../port.ts';
import {
  configCommand,
  configOf,
  reviewSettings,
  type TopicConfig,
  type TopicSettings,
} from './topic-settings.ts';

const visibleWithinMs = 15_000;

/** Creates the topic if it is missing. Returns its id, and the offsets of the partitions that an appender may use. */
export const ensureTopic = (
  address: KafkaAddress,
  topic: string,
  settings: TopicSettings,
  observer: KafkaObserver = {},
): Promise<TopicExtent> =>
  withTopic(address, topic, async (connection) => {
    const isNew = !(await exists(connection)) && (await createTopic(connection, settings));
    const extent = await extentOnceVisible(connection, settings.compacted?.partitions ?? 1);
    if (extent.partitionCount > extent.partitions.size)
      observer.unusedPartitions?.({ topic, partitions: extent.partitionCount });
    if (!isNew || settings.compacted !== undefined) await reconcileConfig(connection, settings, observer);
    return extent;
  });

const exists = async (connection: TopicConnection): Promise<boolean> =>
  (await (await connection.admin()).listTopics()).includes(connection.topic);

/**
 * Waits until the topic is usable. Right after its creation, some brokers do not know it yet, and a new leader may not
 * know yet that it leads its partition.
 */
const extentOnceVisible = (connection: TopicConnection, partitionsMax: number): Promise<TopicExtent> =>
  retry(() => inspectTopic(connection, partitionsMax), {
    on: (error) => isUnknownTopic(rootCause(error)) || rootCause(error).hasStaleMetadata === true,
    everyMs: 50,
    withinMs: visibleWithinMs,
  });

/** Returns false if somebody else has just created the topic, perhaps with other options. */
async function createTopic(connection: TopicConnection, settings: TopicSettings): Promise<boolean> {
  const { topic } = connection;
  const admin = await connection.admin();
  const brokers = (await admin.metadata({ forceUpdate: true })).brokers.size;
  const replicas = settings.replication ?? Math.min(3, brokers);
  const partitions = settings.compacted?.partitions ?? 1;
  // Hosted brokers may refuse this option. `reconcileConfig` sets it afterwards, and only warns if it cannot.
  const { 'flush.messages': _, ...config } = configOf(settings, replicas);
  const configs = Object.entries(config).map(([name, value]) => ({ name, value }));
  try {
    await admin.createTopics({ topics: [{ topic, partitions, replicas }], configs });
    return true;
  } catch (error) {
    if (rootCause(error).apiId !== 'TOPIC_ALREADY_EXISTS') throw error;
    return false;
  }
}

/** Sets the options that the topic lacks, and reports options that someone has set to a value that can lose changes. */
async function reconcileConfig(
  connection: TopicConnection,
  settings: TopicSettings,
  observer: KafkaObserver,
): Promise<void> {
  const { topic } = connection;
  const { ConfigResourceTypes, ConfigSources } = await kafkaLibrary();
  const { partitions } = await connection.refresh();
  const wanted = configOf(settings, partitions[0]?.replicas.length ?? 1);
  const admin = await connection.admin();
  const [described] = await admin.describeConfigs({
    resources: [
      {
        resourceType: ConfigResourceTypes.TOPIC,
        resourceName: topic,
        configurationKeys: Object.keys(wanted),
      },
    ],
  });
  const found = (described?.configs ?? []).map(({ name, value, configSource }) => ({
    name,
    value: value ?? '',
    isOwn: configSource === ConfigSources.DYNAMIC_TOPIC_CONFIG,
  }));
  const { toSet, unsafe } = reviewSettings(found, wanted);
  const refused = await setConfig(admin, topic, 'cleanup.policy' in unsafe ? {} : toSet);
  const left = refused === null ? unsafe : { ...toSet, ...unsafe };
  // Refuse a compacted topic. Compaction removes messages without expiring an offset, and a reader that was behind
  // would have to copy all states. A topic that should be compacted loses rows if it deletes old messages. Both also
  // hold if the policy is a default of the brokers, and pgquorum may not replace it.
  if ('cleanup.policy' in left)
    throw new PgquorumError(
      'preflight_failed',
      `the topic ${topic} ${settings.compacted ? 'deletes old messages' : 'is compacted'}, so it loses changes. ` +
        `Change its configuration with ${configCommand(topic, left)}`,
    );
  if (Object.keys(left).length > 0)
    observer.unsafe?.({ topic, reason: refused?.message ?? null, command: configCommand(topic, left) });
}

/** Returns null if the options were set, or else the reason why not. */
async function setConfig(admin: Admin, topic: string, config: TopicConfig): Promise<Error | null> {
  if (Object.keys(config).length === 0) return null;
  const { ConfigResourceTypes, IncrementalAlterConfigOperationTypes } = await kafkaLibrary();
  const configs = Object.entries(config).map(([name, value]) => ({
    name,
    value,
    configOperation: IncrementalAlterConfigOperationTypes.SET,
  }));
  try {
    await admin.incrementalAlterConfigs({
      resources: [{ resourceType: ConfigResourceTypes.TOPIC, resourceName: topic, configs }],
    });
    return null;
  } catch (error) {
    const cause = rootCause(error);
    if (cause.apiId === undefined) throw error;
    return cause;
  }
}

/** Reads the state of a topic over its own connection, which it opens when first needed, and again after a failure. */
export class TopicStatus {
  readonly #address: KafkaAddress;
  readonly #topic: string;
  #open: TopicConnection | null = null;

  constructor(address: KafkaAddress, topic: string) {
    this.#address = address;
    this.#topic = topic;
  }

  async positions(): Promise<HeldPositions> {
    const connection = (this.#open ??= new TopicConnection(this.#address, this.#topic));
    try {
      return heldPositions(await inspectTopic(connection));
    } catch (error) {
      this.close();
      throw translate(error, this.#topic);
    }
  }

  close(): void {
    this.#open?.destroy();
    this.#open = null;
  }
}

/** Converts the offsets of a change log to positions. `first` is the position before its oldest message. */
export function heldPositions({ partitions }: TopicExtent): HeldPositions {
  const { low, lowEpoch, high, leaderEpoch } = partitions.get(logPartition)!;
  return { first: offsetPosition(low - 1n, lowEpoch), end: offsetPosition(high - 1n, leaderEpoch) };
}

const notReplica = -1;
const anyEpoch = -1;
const readUncommitted = 0;

/**
 * Reads the offsets of the first `partitionsMax` partitions: by default, those of a change log. Connects if necessary,
 * and asks again which brokers lead the partitions.
 */
export async function inspectTopic(connection: TopicConnection, partitionsMax = 1): Promise<TopicExtent> {
  const { topic } = connection;
  const { id, partitions } = await connection.refresh();
  const inspected = [...partitions.keys()].slice(0, partitionsMax);
  const list = async (timestamp: bigint) => {
    const answers = await connection.ask(inspected, (leader, led, { listOffsetsV4 }) => {
      const asked = led.map((partitionIndex) => ({
        partitionIndex,
        currentLeaderEpoch: anyEpoch,
        timestamp,
      }));
      return listOffsetsV4.api.async(leader, notReplica, readUncommitted, [
        { name: topic, partitions: asked },
      ]);
    });
    const found = answers.flatMap(({ topics }) => topics.flatMap((topicAnswer) => topicAnswer.partitions));
    return new Map(found.map((partition) => [partition.partitionIndex, partition]));
  };
  const { ListOffsetTimestamps } = await kafkaLibrary();
  const first = await list(ListOffsetTimestamps.EARLIEST);
  const end = await list(ListOffsetTimestamps.LATEST);
  return {
    // Brokers older than Kafka 2.8 have no topic ids. The library then returns the name instead.
    logId: id === undefined || id === topic ? null : id,
    partitionCount: partitions.length,
    partitions: new Map(
      inspected.map((partition) => {
        const { offset: low, leaderEpoch: lowEpoch } = first.get(partition)!;
        const { offset: high, leaderEpoch } = end.get(partition)!;
        return [partition, { low, lowEpoch, high, leaderEpoch }];
      }),
    ),
  };
}

/**
 * Returns the offset of a change log after the last message of this leader epoch or an earlier one. Returns -1 if the
 * epoch is newer than any that the leader knows.
 */
export async function epochEnd(connection: TopicConnection, leaderEpoch: number): Promise<bigint> {
  const partitions = [{ partitionIndex: logPartition, currentLeaderEpoch: anyEpoch, leaderEpoch }];
  const [answer] = await connection.ask([logPartition], (leader, _, { offsetForLeaderEpochV3 }) =>
    offsetForLeaderEpochV3.api.async(leader, notReplica, [{ name: connection.topic, partitions }]),
  );
  return answer!.topics[0]!.partitions[0]!.endOffset;
}

/** Returns the id of a topic and its newest position. Throws `not_ready` if the topic does not exist. */
export const topicEnd = (
  address: KafkaAddress,
  topic: string,
): Promise<{ logId: string; position: Position }> =>
  withTopic(address, topic, async (connection) => {
    const extent = await inspectTopic(connection);
    return { logId: extent.logId ?? '', position: heldPositions(extent).end };
  });

/** Returns null if the topic does not exist. */
export async function topicEndIfAny(address: KafkaAddress, topic: string): Promise<Position | null> {
  return (await withTopic(address, topic, exists)) ? (await topicEnd(address, topic)).position : null;
}

/** Deletes those topics that exist, and returns their names. */
export const deleteTopics = (address: KafkaAddress, topics: readonly string[]): Promise<string[]> =>
  withTopic(address, topics.join(', '), async (connection) => {
    const admin = await connection.admin();
    const there = (await admin.listTopics()).filter((topic) => topics.includes(topic));
    if (there.length > 0) await admin.deleteTopics({ topics: there });
    return there;
  });

async function withTopic<T>(
  address: KafkaAddress,
  topic: string,
  work: (connection: TopicConnection) => Promise<T>,
): Promise<T> {
  const connection = new TopicConnection(address, topic);
  try {
    return await work(connection);
  } catch (error) {
    throw translate(error, topic);
  } finally {
    connection.destroy();
  }
}

/** Converts errors of the Kafka library to PgquorumError. */
export function translate(error: unknown, topic: string): PgquorumError {
  if (error instanceof PgquorumError) return error;
  const cause = rootCause(error);
  return new PgquorumError('not_ready', kafkaProblem(topic, cause), { cause });
}
