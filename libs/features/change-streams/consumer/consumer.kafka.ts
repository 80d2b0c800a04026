/**
 * Consumes all topics of a cluster, and calls the handlers of a program. kafkajs subscribes only to topics that exist,
 * so a member of the group (member.kafka.ts) runs until the list of topics changes or Kafka fails. Then a new member
 * replaces it.
 *
 * Invariant: a version is stored, and an offset is committed, only after the handler has returned.
 */
import kafkajs, { type ConsumerConfig, type KafkaConfig } from 'kafkajs';
import { header } from '#core/changelog/encoding/codec.ts';
import { anyCollection } from '#core/model/changes/change.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import { sleep } from '#core/platform/runtime.ts';
import { addCodecs } from './compression.kafka.ts';
import { isCausedBy, Member, type Group } from './member.kafka.ts';
import {
  decodeMessage,
  headerOf,
  topicsOf,
  type ConflictMessage,
  type Gap,
  type ReceivedMessage,
  type RowChange,
  type VectorRow,
} from './message.ts';
import { MemoryVersions, type VersionStore } from './versions.ts';

/** One handler runs at a time. If it returns a promise, the consumer waits for it. */
export interface ConsumeOptions<Row = VectorRow> {
  /** The settings of kafkajs: brokers, TLS, SASL and logs. */
  readonly kafka: KafkaConfig;
  readonly groupId: string;
  /** The name of the cluster, as in PGQUORUM_CLUSTER. Default: `default`. */
  readonly cluster?: string;
  /** The collections whose changes are delivered. Default: all. */
  readonly collections?: readonly string[];
  /** Gets each upsert and delete that is newer than what `versions` has for its row. */
  readonly onChange: (change: RowChange<Row>) => unknown;
  /**
   * Called if changes may be missing. The consumer continues when this handler has returned. Without this handler, a
   * gap ends the consumer with a `GapError`.
   */
  readonly onGap?: (gap: Gap) => unknown;
  readonly onConflict?: (conflict: ConflictMessage) => unknown;
  /**
   * Gets each change with CRDT fields, whatever its version, because operations on CRDT fields do not change the
   * version.
   */
  readonly onCrdt?: (change: RowChange<Row>) => unknown;
  /** Default: `new MemoryVersions()`. */
  readonly versions?: VersionStore;
  /** Ends the consumer after the handler that is running. */
  readonly signal?: AbortSignal;
  /** How often the consumer polls for the topics of new nodes, and for new partitions. Default: 5000. */
  readonly topicsEveryMs?: number;
  /** More settings of kafkajs's consumer. */
  readonly consumer?: Omit<ConsumerConfig, 'groupId' | 'partitionAssigners' | 'allowAutoTopicCreation'>;
}

export class GapError extends Error {
  override readonly name = 'GapError';
  readonly gap: Gap;

  constructor(gap: Gap) {
    super(
      `changes of ${gap.collection ?? 'any collection'} may be missing in partition ${gap.partition} of the topic ` +
        `${gap.topic}: ${gap.reason}. To go on, pass an onGap that reads the rows again or accepts the loss`,
    );
    this.gap = gap;
  }
}

const retryBackoff = { firstMs: 250, maxMs: 10_000 };

/**
 * Resolves when the signal has stopped the consumer. Rejects with the error of a handler or of the store, with a
 * `GapError` or a `MessageError`, or if the brokers refuse the client. The next run of the group then begins with the
 * same message. Other failures of Kafka are logged, and the consumer retries without a limit.
 */
export async function consumeChanges<Row = VectorRow>(options: ConsumeOptions<Row>): Promise<void> {
  const { groupId, cluster = 'default', signal = new AbortController().signal } = options;
  addCodecs();
  const { Kafka, logLevel } = kafkajs;
  const kafka = new Kafka({ clientId: 'pgquorum-consumer', logLevel: logLevel.WARN, ...options.kafka });
  const delivery = new Delivery(options);
  const group: Group = {
    kafka,
    config: { ...options.consumer, groupId },
    pattern: topicsOf(cluster),
    topicsEveryMs: options.topicsEveryMs ?? 5000,
    read: new Map(),
    onMessage: (message) => delivery.message(message),
    onGap: (gap) => delivery.gap(gap),
  };
  for (let failures = 0; !signal.aborted;) {
    const member = new Member(group);
    const failure = await member.run(signal);
    if (member.hasJoined) failures = 0;
    if (failure === null) continue;
    if (isCausedBy(failure, refusals)) throw failure;
    const retryInMs = backoffMs(retryBackoff, failures++);
    kafka
      .logger()
      .error(`the consumer connects again in ${retryInMs} ms`, { groupId, error: failure.message });
    // If the signal aborts, the condition of the loop ends it.
    await sleep(retryInMs, signal).catch(() => undefined);
  }
}

/** Errors of Kafka that mean wrong settings or missing rights, so that a retry cannot help. */
const refusals =
  /SASLAuthentication|AUTHORIZATION_FAILED|INVALID_SESSION_TIMEOUT|INCONSISTENT_GROUP_PROTOCOL/;

class Delivery<Row> {
  readonly #options: ConsumeOptions<Row>;
  readonly #versions: VersionStore;

  constructor(options: ConsumeOptions<Row>) {
    this.#options = options;
    this.#versions = options.versions ?? new MemoryVersions();
  }

  async message(received: ReceivedMessage): Promise<void> {
    const { collections, onConflict } = this.#options;
    const collection = headerOf(received, header.collection) ?? anyCollection;
    if (collection !== anyCollection && collections?.includes(collection) === false) return;
    const message = decodeMessage<Row>(received);
    if (message.op === 'gap') await this.gap(message);
    else if (message.op === 'conflict') await onConflict?.(message);
    else if (message.op !== 'skip') await this.#change(message);
  }

  async gap(gap: Gap): Promise<void> {
    if (this.#options.onGap === undefined) throw new GapError(gap);
    await this.#options.onGap(gap);
  }

  async #change(change: RowChange<Row>): Promise<void> {
    const { collection, key, order } = change;
    if (order > ((await this.#versions.get(collection, key)) ?? '')) {
      await this.#options.onChange(change);
      await this.#versions.set(collection, key, order);
    }
    if (change.crdt !== undefined) await this.#options.onCrdt?.(change);
  }
}
