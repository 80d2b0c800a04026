/**
 * One member of a consumer group, for a fixed list of topics. It passes on the messages of its partitions one at a
 * time, and reports a gap if messages are missing.
 *
 * If the offset of a group is not in the topic any more, kafkajs overwrites it and reads on from the beginning. So the
 * partitions are paused after each assignment, until their offsets are checked. After that, a gap is detected by
 * comparing the offset of each message with that of the previous message.
 *
 * If a topic has lost its newest messages, Kafka gives their offsets to other messages. To detect this, the id of the
 * last message is committed with the offset, and that message is read again after each assignment, and when the
 * partition has a new leader.
 */
import { isDeepStrictEqual } from 'node:util';
import kafkajs, {
  type Admin,
  type Consumer,
  type ConsumerConfig,
  type EachBatchPayload,
  type Kafka,
  type KafkaMessage,
  type PartitionAssigner,
} from 'kafkajs';
import { clearTimer, pause, setRepeatingTimer } from '#core/platform/runtime.ts';
import { WorkQueue } from '#core/platform/work-queue.ts';
import { header } from '#core/changelog/encoding/codec.ts';
import { gapIn, headerOf, type Gap, type Partition, type ReceivedMessage } from './message.ts';

/** The settings and state of a consumer that are kept when a new `Member` replaces the old one. */
export interface Group {
  readonly kafka: Kafka;
  readonly config: ConsumerConfig;
  readonly pattern: RegExp;
  readonly topicsEveryMs: number;
  /**
   * The partitions whose offsets this process has committed. Kafka forgets the offsets of a deleted topic, so this map
   * is needed to report the deletion as a gap.
   */
  readonly read: Map<string, Partition>;
  onMessage(message: ReceivedMessage): Promise<void>;
  onGap(gap: Gap): Promise<void>;
}

interface Position extends Partition {
  next: bigint;
  /** The id of the message before `next`. Null if it is unknown. */
  lastId: string | null;
  /** Kafka's partition leader epoch of the last message that was seen. */
  epoch?: number | undefined;
}

/**
 * Special offsets. Kafka returns -1 for a group without an offset. kafkajs commits -2 when it overwrites an offset that
 * is no longer in the topic.
 */
const noOffset = -1n;
const overwritten = -2n;

const nameOf = ({ topic, partition }: Partition): string => `${topic} ${partition}`;
const epochOf = (message: KafkaMessage): number | undefined =>
  (message as { batchContext?: { partitionLeaderEpoch: number } }).batchContext?.partitionLeaderEpoch;
const commitOf = ({ partition, next, lastId }: Position) => ({
  partition,
  offset: String(next),
  metadata: lastId,
});
const removed = (position: Position, until: bigint): Gap =>
  gapIn(
    position,
    'removed',
    `Kafka has removed the offsets ${position.next} to ${until - 1n} before they were read`,
  );

/** Whether the name or the type of an error of kafkajs matches, or that of an error that it wraps. */
export const isCausedBy = (error: unknown, pattern: RegExp): boolean =>
  error instanceof Error &&
  (pattern.test(`${error.name} ${(error as { type?: string }).type}`) || isCausedBy(error.cause, pattern));

export class Member {
  hasJoined = false;
  readonly #group: Group;
  readonly #admin: Admin;
  readonly #consumer: Consumer;
  readonly #ended = new AbortController();
  /**
   * The position in each assigned partition. Each assignment creates a new map. Work for an earlier assignment notices
   * that the map was replaced, and stops.
   */
  #positions = new Map<string, Position>();
  readonly #queue = new WorkQueue();
  #kafkaFailure: Error | null = null;
  #handlerFailure: { readonly error: unknown } | null = null;

  constructor(group: Group) {
    this.#group = group;
    this.#admin = group.kafka.admin();
    this.#consumer = group.kafka.consumer({
      maxWaitTimeInMs: 500,
      ...group.config,
      allowAutoTopicCreation: false,
      partitionAssigners: [byPartitionNumber],
      retry: { retries: 2, ...group.config.retry, restartOnFailure: async () => false },
    });
    const { CRASH, GROUP_JOIN } = this.#consumer.events;
    this.#consumer.on(CRASH, ({ payload }) => this.#fail(payload.error));
    this.#consumer.on(GROUP_JOIN, ({ payload }) => this.#assigned(payload.memberAssignment));
  }

  /**
   * Runs until the signal aborts or the topics change. An error of Kafka is returned, and an error of a handler is
   * thrown.
   */
  async run(signal: AbortSignal): Promise<Error | null> {
    const end = (): void => this.#ended.abort();
    signal.addEventListener('abort', end);
    await this.#consume().catch((error: Error) => this.#fail(error));
    end();
    signal.removeEventListener('abort', end);
    await this.#queue.ended();
    await Promise.allSettled([this.#consumer.disconnect(), this.#admin.disconnect()]);
    if (this.#handlerFailure !== null) throw this.#handlerFailure.error;
    return this.#kafkaFailure;
  }

  async #consume(): Promise<void> {
    const { kafka, pattern, read, topicsEveryMs } = this.#group;
    const { signal } = this.#ended;
    await this.#admin.connect();
    const partitionCounts = await this.#partitionCounts();
    const topics = [...partitionCounts.keys()].toSorted();
    for (const [name, partition] of read) {
      if (topics.includes(partition.topic)) continue;
      if (!(await this.#report(gapIn(partition, 'replaced', 'the topic was deleted')))) return;
      read.delete(name);
    }
    if (topics.length === 0) kafka.logger().warn(`no topic matches ${pattern} yet: check the cluster's name`);
    if (topics.length > 0) {
      await this.#consumer.connect();
      await this.#consumer.subscribe({ topics, fromBeginning: true });
      const eachBatch = (payload: EachBatchPayload): Promise<void> => this.#batch(payload);
      await this.#consumer.run({ autoCommit: false, eachBatchAutoResolve: false, eachBatch });
    }
    // The pause ends early when the member ends.
    for (;;) {
      await pause(topicsEveryMs, signal);
      if (signal.aborted) return;
      // By itself, kafkajs takes up to five minutes to notice a new partition.
      if (!isDeepStrictEqual(await this.#partitionCounts(), partitionCounts)) return;
      if (await this.#wasOverwritten()) return;
    }
  }

  /** Maps each topic that the group reads to the number of its partitions. */
  async #partitionCounts(): Promise<Map<string, number>> {
    const { topics } = await this.#admin.fetchTopicMetadata();
    const wanted = topics.filter(({ name }) => this.#group.pattern.test(name));
    return new Map(wanted.map(({ name, partitions }) => [name, partitions.length]));
  }

  async #committed(partitions: readonly Partition[]): Promise<Position[]> {
    if (partitions.length === 0) return [];
    const topics = [...new Set(partitions.map(({ topic }) => topic))];
    const found = await this.#admin.fetchOffsets({ groupId: this.#group.config.groupId, topics });
    return partitions.map(({ topic, partition }) => {
      const { offset, metadata } = found
        .find((topicOffsets) => topicOffsets.topic === topic)!
        .partitions.find((partitionOffset) => partitionOffset.partition === partition)!;
      return { topic, partition, next: BigInt(offset), lastId: metadata };
    });
  }

  /**
   * Whether kafkajs has overwritten an offset of the group. If Kafka has removed unread messages and no new message
   * follows them, this is the only sign of the gap.
   */
  async #wasOverwritten(): Promise<boolean> {
    return (await this.#committed([...this.#positions.values()])).some(({ next }) => next < 0n);
  }

  /**
   * Pauses the assigned partitions until their offsets are checked. kafkajs calls this before it fetches, but does not
   * await it.
   */
  #assigned(assignment: Readonly<Record<string, number[]>>): void {
    const topics = Object.entries(assignment).map(([topic, partitions]) => ({ topic, partitions }));
    this.#consumer.pause(topics);
    // Once the member has ended, send no request: it would connect again, and keep the process alive.
    if (this.#ended.signal.aborted) return;
    const positions = (this.#positions = new Map());
    const assigned = topics.flatMap(({ topic, partitions }) =>
      partitions.map((partition) => ({ topic, partition })),
    );
    this.#queue
      .add(async () => {
        for (const position of await this.#committed(assigned)) await this.#begin(position, positions);
        this.hasJoined = true;
      })
      .catch((error: Error) => {
        // Errors from a rebalance are ignored, because a new assignment follows. Leaving the group would cause another
        // rebalance.
        if (!isCausedBy(error, /REBALANCE_IN_PROGRESS|ILLEGAL_GENERATION/)) this.#fail(error);
      });
  }

  async #begin(position: Position, positions: Map<string, Position>): Promise<void> {
    const { topic, partition } = position;
    const isCurrent = (): boolean => positions === this.#positions && !this.#ended.signal.aborted;
    const extent = (await this.#admin.fetchTopicOffsets(topic)).find(
      (offsets) => offsets.partition === partition,
    )!;
    const low = BigInt(extent.low);
    const high = BigInt(extent.high);
    if (!isCurrent()) return;
    const gap = gapAtStart(position, { low, high, wasRead: this.#group.read.has(nameOf(position)) });
    if (gap !== null && (!(await this.#report(gap)) || positions !== this.#positions)) return;
    if (gap !== null || position.next === noOffset) {
      Object.assign(position, { next: low, lastId: null });
      await this.#consumer.commitOffsets([{ topic, ...commitOf(position) }]);
    }
    if (!isCurrent()) return;
    this.#group.read.set(nameOf(position), { topic, partition });
    positions.set(nameOf(position), position);
    const again = position.lastId !== null && position.next > low ? 1n : 0n;
    this.#consumer.seek({ topic, partition, offset: String(position.next - again) });
    this.#consumer.resume([{ topic, partitions: [partition] }]);
  }

  async #batch(payload: EachBatchPayload): Promise<void> {
    // Sends heartbeats while a slow handler runs, so that the member stays in the group. Their errors are ignored,
    // because the heartbeat after the handler reports a failure.
    const beat = (): void => void payload.heartbeat().catch(() => undefined);
    const timer = setRepeatingTimer(beat, this.#group.config.heartbeatInterval ?? 3000);
    await this.#queue.add(() => this.#take(payload)).finally(() => clearTimer(timer));
  }

  async #take(payload: EachBatchPayload): Promise<void> {
    const { topic, messages } = payload.batch;
    const position = this.#positions.get(nameOf(payload.batch));
    if (position === undefined || payload.isStale() || this.#goesBack(position, messages[0]!)) return;
    const isCurrent = (): boolean => this.#positions.get(nameOf(position)) === position;
    const from = position.next;
    try {
      for (const message of messages) {
        if (this.#ended.signal.aborted || !isCurrent() || !(await this.#pass(position, message))) return;
        payload.resolveOffset(message.offset);
        await payload.heartbeat();
      }
    } finally {
      if (isCurrent() && position.next !== from)
        await payload.commitOffsetsIfNecessary({
          topics: [{ topic, partitions: [commitOf(position)] }],
        });
    }
  }

  /**
   * A new leader of the partition may lack messages that the previous leader has sent. So after a change of leader,
   * this seeks back by one offset to check the last message again, and returns true.
   */
  #goesBack(position: Position, first: KafkaMessage): boolean {
    const { topic, partition, next, lastId, epoch } = position;
    const found = epochOf(first);
    if (lastId === null || BigInt(first.offset) !== next || epoch === undefined || found === epoch)
      return false;
    position.epoch = found;
    this.#consumer.seek({ topic, partition, offset: String(next - 1n) });
    return true;
  }

  /** Returns false if a handler has failed. */
  async #pass(position: Position, message: KafkaMessage): Promise<boolean> {
    const { topic, partition, next, lastId } = position;
    const offset = BigInt(message.offset);
    const id = headerOf(message, header.id) ?? null;
    const isAgain = offset === next - 1n && id === lastId;
    position.epoch = isAgain ? Math.max(position.epoch ?? 0, epochOf(message) ?? 0) : epochOf(message);
    if (isAgain) return true;
    if (offset !== next) {
      const reason = `offset ${offset} now has another message than the one that was read`;
      if (
        !(await this.#report(offset > next ? removed(position, offset) : gapIn(position, 'replaced', reason)))
      )
        return false;
      Object.assign(position, { next: offset, lastId: null });
    }
    if (!(await this.#handle(() => this.#group.onMessage({ ...message, topic, partition })))) return false;
    Object.assign(position, { next: offset + 1n, lastId: id });
    return true;
  }

  #report(gap: Gap): Promise<boolean> {
    return this.#handle(() => this.#group.onGap(gap));
  }

  /** Keeps the errors of handlers away from kafkajs, which would wrap some of them and retry others. */
  async #handle(handler: () => Promise<void>): Promise<boolean> {
    try {
      await handler();
      return true;
    } catch (error) {
      this.#handlerFailure ??= { error };
      this.#ended.abort();
      return false;
    }
  }

  #fail(error: Error): void {
    if (!this.#ended.signal.aborted) this.#kafkaFailure = error;
    this.#ended.abort();
  }
}

/**
 * Returns the gap before the first message to read, or null. A group without an offset may be new, or Kafka may have
 * forgotten its offset. In both cases, messages that Kafka has removed count as a gap.
 */
function gapAtStart(
  position: Position,
  { low, high, wasRead }: { low: bigint; high: bigint; wasRead: boolean },
): Gap | null {
  const { next } = position;
  if (next === overwritten)
    return gapIn(position, 'removed', 'the offset of the group was no longer in the topic');
  if (next === noOffset && wasRead)
    return gapIn(position, 'replaced', 'the topic was deleted and created again');
  if (next > high) return gapIn(position, 'replaced', `the partition ends before offset ${next}`);
  return low > 0n && next < low ? removed({ ...position, next: next < 0n ? 0n : next }, low) : null;
}

/**
 * Gives a member the same partitions of all topics. So one process sees all changes of a row, and can compare
 * them. kafkajs's own assigner would spread them over the members.
 */
const byPartitionNumber: PartitionAssigner = ({ cluster }) => {
  const { MemberAssignment, MemberMetadata } = kafkajs.AssignerProtocol;
  const name = 'pgquorum';
  const common = { version: 0, userData: Buffer.alloc(0) };
  return {
    name,
    version: common.version,
    protocol: ({ topics }) => ({ name, metadata: MemberMetadata.encode({ ...common, topics }) }),
    assign: async ({ members, topics }) =>
      members
        .map(({ memberId }) => memberId)
        .toSorted()
        .map((memberId, at) => {
          const partitionsOf = (topic: string): number[] =>
            cluster
              .findTopicPartitionMetadata(topic)
              .map(({ partitionId }) => partitionId)
              .filter((partition) => partition % members.length === at);
          const assignment = Object.fromEntries(topics.map((topic) => [topic, partitionsOf(topic)]));
          return { memberId, memberAssignment: MemberAssignment.encode({ ...common, assignment }) };
        }),
  };
};
