/**
 * Creates change logs in Kafka for one test, each with its own topic. Everything that was opened is closed after the
 * test.
 */
import { afterEach } from '@jest/globals';
import { randomUUID } from 'node:crypto';
import { Kafka, logLevel, type Admin } from 'kafkajs';
import { beforeAll, type LogBatch, type Position } from '#core/model/changes/change.ts';
import type { KafkaObserver } from '#core/changelog/kafka/client.kafka.ts';
import { KafkaLogReader } from '#core/changelog/kafka/reader.kafka.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { KafkaLogAppender, type KafkaAppenderOptions } from '#core/changelog/kafka/appender.kafka.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { BatchSource } from '../changelog/log-batches.ts';

export const beginning = beforeAll;

export interface Log {
  readonly kafka: { readonly brokers: string[] };
  readonly topic: string;
  readonly source: BatchSource;
}

/** Functions that are called after the test, in reverse order. */
export const closing: (() => Promise<unknown>)[] = [];
afterEach(async () => {
  for (const close of closing.splice(0).reverse()) await close();
}, 60_000);

export const newLog = async (): Promise<Log> => ({
  kafka: await sharedKafka(),
  topic: `pgquorum.test.${randomUUID()}`,
  source: new BatchSource(),
});

export async function openAppender(
  { kafka, topic, source }: Log,
  extra: Partial<KafkaAppenderOptions> = {},
): Promise<KafkaLogAppender> {
  const writer = await KafkaLogAppender.open({
    kafka,
    topic,
    origin: source.origin,
    originName: 'eu',
    codec: changeCodec(),
    settings: {},
    ...extra,
  });
  closing.push(() => writer.close());
  return writer;
}

export function openReader(
  { kafka, topic, source }: Log,
  extra: { observer?: KafkaObserver; logId?: string | null } = {},
): KafkaLogReader {
  const reader = new KafkaLogReader({ kafka, topic, origin: source.origin, codec: changeCodec(), ...extra });
  closing.push(() => reader.close());
  return reader;
}

export async function withAdmin<T>(
  { kafka }: Pick<Log, 'kafka'>,
  use: (admin: Admin) => Promise<T>,
): Promise<T> {
  const admin = new Kafka({ brokers: kafka.brokers, logLevel: logLevel.NOTHING }).admin();
  await admin.connect();
  try {
    return await use(admin);
  } finally {
    await admin.disconnect();
  }
}

/** Reads until this many changes were delivered. Fails after the deadline. */
export async function read(
  reader: KafkaLogReader,
  count: number,
  from: Position = beginning,
  deadlineMs = 300_000,
): Promise<LogBatch[]> {
  const batches: LogBatch[] = [];
  let changes = 0;
  for await (const batch of reader.read({ from, signal: AbortSignal.timeout(deadlineMs) })) {
    batches.push(batch);
    changes += batch.changes.length;
    if (changes >= count) return batches;
  }
  throw new Error(`${changes} changes of ${count} arrived within ${deadlineMs} ms`);
}

export const keysOf = (batches: readonly LogBatch[]): string[] =>
  batches
    .flatMap(({ changes }) => changes)
    .flatMap((change) => (change.kind === 'write' ? [change.key[0]!] : []));
export const heldAfter = (batches: readonly LogBatch[]): Position => batches.at(-1)!.position!;

export async function codeOf(work: Promise<unknown>): Promise<string | null> {
  return work.then(
    () => null,
    (error: unknown) => (isPgquorumError(error) ? error.code : String(error)),
  );
}
