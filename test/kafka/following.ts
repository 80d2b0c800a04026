/** Runs `consumeChanges` for a test, and records what its handlers get. */
import { Kafka, logLevel } from 'kafkajs';
import { eventually } from '#testing/wait.ts';
import {
  consumeChanges,
  type ConsumeOptions,
  type Gap,
  type RowChange,
} from '#features/change-streams/consumer/index.ts';

export class Following {
  readonly changes: RowChange[] = [];
  readonly gaps: Gap[] = [];
  /** Resolves with the error that has ended the consumer, or with null. */
  readonly ended: Promise<unknown>;
  readonly #stop = new AbortController();
  readonly #brokers: string[];
  readonly #groupId: string;
  #failure: unknown;

  constructor(
    { brokers, cluster }: { brokers: string[]; cluster: string },
    options: Partial<ConsumeOptions> = {},
  ) {
    this.#brokers = brokers;
    this.#groupId = options.groupId ?? cluster;
    this.ended = consumeChanges({
      kafka: { brokers, logLevel: logLevel.NOTHING },
      cluster,
      groupId: this.#groupId,
      topicsEveryMs: 200,
      consumer: { maxWaitTimeInMs: 50, heartbeatInterval: 200 },
      signal: this.#stop.signal,
      onGap: (gap) => this.gaps.push(gap),
      ...options,
      onChange: async (change) => {
        await options.onChange?.(change);
        this.changes.push(change);
      },
    }).then(
      () => null,
      (error: unknown) => (this.#failure = error),
    );
  }

  get keys(): string[] {
    return this.changes.map(({ key }) => key);
  }

  /** Waits for the condition. Throws at once if the consumer fails. */
  async until(what: string, condition: () => boolean): Promise<void> {
    await eventually(what, () => this.#failure !== undefined || condition());
    if (this.#failure !== undefined) throw this.#failure;
  }

  has(key: string): Promise<void> {
    return this.until(`the consumer has ${key}`, () => this.keys.includes(key));
  }

  /** Waits until the group has committed this offset of the first partition. It commits after the handlers ran. */
  async hasCommitted(topic: string, offset: number): Promise<void> {
    const admin = new Kafka({ brokers: this.#brokers, logLevel: logLevel.NOTHING }).admin();
    await admin.connect();
    try {
      await eventually(`the group has committed offset ${offset}`, async () => {
        const [found] = await admin.fetchOffsets({ groupId: this.#groupId, topics: [topic] });
        return found?.partitions[0]?.offset === String(offset);
      });
    } finally {
      await admin.disconnect();
    }
  }

  async stop(): Promise<void> {
    this.#stop.abort();
    await this.ended;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }
}
