/**
 * Connections to Kafka through @platformatic/kafka, which provides requests, authentication and administration. Each
 * connection is for one topic and has one owner. Destroying it closes its sockets immediately, also while a request is
 * running.
 */
import type * as Main from '@platformatic/kafka';
import type { Admin, ClusterTopicMetadata, Connection, ConnectionOptions } from '@platformatic/kafka';
import type * as Requests from '@platformatic/kafka/apis';
import { backoffMs } from '../../platform/backoff.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { randomPause } from '../../platform/faults/delays.ts';
import { sleep } from '../../platform/runtime.ts';
import { connectTimeoutMs } from '../../postgres/timeouts.ts';

export type KafkaLibrary = Omit<typeof Main, keyof typeof Requests> & typeof Requests;

let loaded: Promise<KafkaLibrary> | undefined;
/**
 * Loads the library only when a broker is needed, because loading it takes as long as loading the rest of a replicator.
 */
export const kafkaLibrary = (): Promise<KafkaLibrary> => (loaded ??= loadLibrary());

const loadLibrary = async (): Promise<KafkaLibrary> => ({
  ...(await import('@platformatic/kafka')),
  ...(await import('@platformatic/kafka/apis')),
});

export interface KafkaAddress {
  readonly brokers: readonly string[];
  readonly security?: Pick<ConnectionOptions, 'tls' | 'sasl'>;
}

const requestTimeoutMs = 30_000;
const keepAliveMs = 60_000;

export class TopicConnection {
  readonly topic: string;
  readonly #address: KafkaAddress;
  readonly #clients = new Set<Admin>();
  #admin: Promise<Admin> | null = null;
  #destroyed = false;

  constructor(address: KafkaAddress, topic: string) {
    this.#address = address;
    this.topic = topic;
  }

  async admin(): Promise<Admin> {
    const kafka = await kafkaLibrary();
    if (this.#destroyed) throw new Error('the connection was closed by this process');
    return (this.#admin ??= this.#firstToAnswer(kafka).catch((error: unknown) => {
      this.#admin = null;
      throw error;
    }));
  }

  /**
   * Asks all listed brokers at once, and keeps the client of the first that answers. The library would always take the
   * first broker that accepts the connection, even if that broker hangs.
   */
  async #firstToAnswer(kafka: KafkaLibrary): Promise<Admin> {
    const ask = async (broker: string): Promise<Admin> => {
      const client = new kafka.Admin({
        clientId: 'pgquorum',
        bootstrapBrokers: [broker],
        ...this.#address.security,
        connectTimeout: connectTimeoutMs(),
        requestTimeout: requestTimeoutMs,
        keepAlive: { initialDelay: keepAliveMs },
        // The library must not retry. Our class `Retries` does that instead, because its pauses can be aborted.
        retries: 0,
      });
      this.#clients.add(client);
      await client.metadata({});
      return client;
    };
    let first: Admin | undefined;
    try {
      return (first = await Promise.any(this.#address.brokers.map(ask)));
    } finally {
      for (const client of this.#clients) if (client !== first) this.#close(client);
    }
  }

  /** Asks which brokers lead the partitions now. Throws if the topic does not exist. */
  async refresh(): Promise<ClusterTopicMetadata> {
    const admin = await this.admin();
    await randomPause();
    const { topics } = await admin.metadata({ topics: [this.topic], forceUpdate: true });
    return topics.get(this.topic)!;
  }

  /**
   * Sends a request to each leader broker, for those of `partitions` that the broker led at the last `refresh`. Waits
   * for all answers, then throws the first error.
   */
  async ask<T>(
    partitions: readonly number[],
    request: (leader: Connection, led: number[], kafka: KafkaLibrary) => Promise<T>,
  ): Promise<T[]> {
    const kafka = await kafkaLibrary();
    const admin = await this.admin();
    const found = admin.currentMetadata?.topics.get(this.topic)?.partitions ?? [];
    const missing = partitions.find((partition) => found[partition] === undefined);
    if (missing !== undefined)
      throw new PgquorumError(
        'not_ready',
        `the topic ${this.topic} has no partition ${missing}: the topic was deleted and created again`,
      );
    const byLeader = [...Map.groupBy(partitions, (partition) => found[partition]!.leader)];
    const answers = await Promise.allSettled(
      byLeader.map(async ([node, led]) => {
        const leader = await admin.connections.get(admin.currentMetadata!.brokers.get(node)!);
        await randomPause();
        return request(leader, led, kafka);
      }),
    );
    return answers.map((answer) => {
      if (answer.status === 'rejected') throw answer.reason;
      return answer.value;
    });
  }

  /** Closes the sockets at once. Running requests are rejected. */
  destroy(): void {
    this.#destroyed = true;
    for (const client of this.#clients) this.#close(client);
  }

  #close(client: Admin): void {
    this.#clients.delete(client);
    const sockets = [...client.connections].map(([, { socket }]) => socket);
    // Destroy the sockets too. `close` alone would wait until everything is sent, and a frozen broker accepts nothing.
    void client.close();
    for (const socket of sockets) socket?.destroy();
  }
}

/** Returns the original error, without the errors that the library wrapped around it. */
export function rootCause(error: unknown): KafkaError {
  let found = error instanceof Error ? error : new Error(String(error));
  for (let inner: unknown = found; inner instanceof Error;) {
    found = inner;
    inner = inner instanceof AggregateError ? inner.errors[0] : inner.cause;
  }
  return found;
}

export interface KafkaError extends Error {
  readonly code?: string;
  /** The name of the error in Kafka's protocol, if a broker returned it. */
  readonly apiId?: string;
  /** Set if another broker leads the partition now. */
  readonly hasStaleMetadata?: boolean;
}

/** Whether the error means that the topic was deleted, or that not every broker knows the topic yet. */
export const isUnknownTopic = ({ apiId, code }: KafkaError): boolean =>
  apiId === 'UNKNOWN_TOPIC_OR_PARTITION' || code === 'PLT_KFK_USER';

/** Callbacks for problems that do not stop the Kafka reader or appender, so that status and logs can show them. */
export interface KafkaObserver {
  failed?(problem: {
    readonly topic: string;
    readonly doing: 'reading' | 'appending';
    readonly error: Error;
    readonly retryInMs: number;
  }): void;
  /** Called if a topic has lost messages at its end. The topic is read again from its new end. */
  wentBack?(found: { readonly topic: string; readonly from: bigint; readonly to: bigint }): void;
  /** Called if the topic has the beginning of a transaction without its end. That beginning is ignored. */
  brokenOff?(found: { readonly topic: string; readonly commitLsn: bigint; readonly changes: number }): void;
  /**
   * Called if a topic has options with which changes can be lost. `reason` says why pgquorum could not correct them.
   */
  unsafe?(found: { readonly topic: string; readonly reason: string | null; readonly command: string }): void;
  /** Called if the topic of a change log has several partitions. Only the first one is written and read. */
  unusedPartitions?(found: { readonly topic: string; readonly partitions: number }): void;
  /** Called when the operation works again after failures. */
  recovered?(now: { readonly topic: string; readonly doing: 'reading' | 'appending' }): void;
}

/** Pauses between the attempts of one operation, and reports its failures and its recovery. */
export class Retries {
  readonly #about: { topic: string; doing: 'reading' | 'appending' };
  readonly #observer: KafkaObserver;
  #failures = 0;

  constructor(about: { topic: string; doing: 'reading' | 'appending' }, observer: KafkaObserver) {
    this.#about = about;
    this.#observer = observer;
  }

  /** Returns early, without an error, if the signal aborts. */
  async wait(error: Error, signal: AbortSignal): Promise<void> {
    const retryInMs = backoffMs(retryBackoff, this.#failures++);
    this.#observer.failed?.({ ...this.#about, error, retryInMs });
    await sleep(retryInMs, signal).catch((reason: unknown) => {
      if (!signal.aborted) throw reason;
    });
  }

  succeeded(): void {
    if (this.#failures === 0) return;
    this.#failures = 0;
    this.#observer.recovered?.(this.#about);
  }
}

const retryBackoff = { firstMs: 50, maxMs: 2_000 };
