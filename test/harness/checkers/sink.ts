/**
 * The judge of table topics: a consumer of kafkajs that only replaces and deletes rows by the bytes of their keys. It
 * knows nothing of versions or headers. Its copy must end equal to the table.
 */
import { randomUUID } from 'node:crypto';
import { expect } from '@jest/globals';
import { Kafka, logLevel, type Admin, type Consumer } from 'kafkajs';
import { eventually, longWait } from '#testing/wait.ts';
import type { TableTopic } from '../../../libs/client/index.ts';
import type { Cluster } from '../cluster.ts';

type Row = Readonly<Record<string, unknown>>;

export interface SinkMessage {
  readonly partition: number;
  readonly key: string;
  /** Null for the null value that follows a delete. */
  readonly value: { readonly op: string; readonly after: Row | null } | null;
}

export class Sink implements AsyncDisposable {
  readonly rows = new Map<string, Row>();
  readonly messages: SinkMessage[] = [];
  readonly #topic: string;
  readonly #admin: Admin;
  readonly #consumer: Consumer;
  readonly #next = new Map<number, string>();

  /** Reads from the beginning. Waits until the topic exists. */
  static async start(brokers: readonly string[], topic: string): Promise<Sink> {
    const sink = new Sink(new Kafka({ brokers: [...brokers], logLevel: logLevel.NOTHING }), topic);
    await eventually(`${topic} exists`, () => sink.#admin.fetchTopicOffsets(topic), longWait);
    await sink.#consumer.subscribe({ topic, fromBeginning: true });
    await sink.#consumer.run({
      eachBatch: async ({ batch }) => {
        for (const { key, value } of batch.messages) sink.#take(batch.partition, String(key), value);
        sink.#next.set(batch.partition, String(BigInt(batch.lastOffset()) + 1n));
      },
    });
    return sink;
  }

  private constructor(kafka: Kafka, topic: string) {
    this.#topic = topic;
    this.#admin = kafka.admin();
    this.#consumer = kafka.consumer({
      groupId: `sink-${randomUUID()}`,
      maxWaitTimeInMs: 200,
      allowAutoTopicCreation: false,
      retry: { retries: 100, maxRetryTime: 1000, restartOnFailure: async () => true },
    });
  }

  #take(partition: number, key: string, bytes: Buffer | null): void {
    const json = bytes === null ? null : JSON.parse(String(bytes));
    const value: SinkMessage['value'] = json?.payload ?? json;
    this.messages.push({ partition, key, value });
    // A `d` is ignored, as by sinks for which compaction has removed it already.
    if (value === null) this.rows.delete(key);
    else if (value.after !== null) this.rows.set(key, value.after);
  }

  async isAtEnd(): Promise<boolean> {
    const ends = await this.#admin.fetchTopicOffsets(this.#topic);
    return ends.every(({ partition, high }) => high === (this.#next.get(partition) ?? '0'));
  }

  /** The values of a column in the messages of the row with this id. A delete counts as null. */
  historyOf(id: unknown, column: string): unknown[] {
    const idOf = ({ key }: SinkMessage): unknown => (JSON.parse(key).payload ?? JSON.parse(key)).id;
    const own = this.messages.filter((message) => message.value !== null && idOf(message) === id);
    return own.map(({ value }) => value!.after?.[column] ?? null);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([this.#consumer.disconnect(), this.#admin.disconnect()]);
  }
}

/** Vectors, JSON and decimal numbers are texts on one side and values on the other. */
function parsed(value: unknown): unknown {
  try {
    return typeof value === 'string' ? JSON.parse(value) : value;
  } catch {
    return value;
  }
}

const lineOf = (row: Row): string =>
  JSON.stringify(
    Object.keys(row)
      .toSorted()
      .map((name) => [name, parsed(row[name])]),
  );

/** The rows of all nodes as Postgres itself converts them, each once. */
async function linesOfTable(cluster: Cluster, collection: string): Promise<string[]> {
  const [found] = await cluster.query<{ relation: string; crdt: boolean }>(
    cluster.places[0]!,
    `select relation::text, definition -> 'conflicts' ? 'crdt' as crdt from pgquorum.collection where name = $1`,
    [collection],
  );
  const crdt = found!.crdt
    ? ` || jsonb_build_object('__crdt', pgquorum.crdt_get('${collection}', t.id))`
    : '';
  const rows = await cluster.everywhere<{ row: Row }>(
    `select to_jsonb(t)${crdt} as row from ${found!.relation} t`,
  );
  return [...new Set(rows.flat().map(({ row }) => lineOf(row)))];
}

export async function topicOf(cluster: Cluster, collection: string): Promise<TableTopic> {
  return (await cluster.client().tableTopics.list()).find((topic) => topic.collection === collection)!;
}

/** Waits until the topic needs no comparison, and the sink has read it and has exactly the rows of the table. */
export async function sinkIsEqual(cluster: Cluster, collection: string, sink: Sink): Promise<void> {
  const isEqual = async (): Promise<boolean> => {
    expect(await topicOf(cluster, collection)).toMatchObject({ state: 'following', waitingRows: 0 });
    expect(await sink.isAtEnd()).toBe(true);
    const table = new Set(await linesOfTable(cluster, collection));
    const copy = new Set([...sink.rows.values()].map(lineOf));
    const only = (a: Set<string>, b: Set<string>): string[] => [...a.difference(b)].slice(0, 5);
    expect({ lacks: only(table, copy), more: only(copy, table) }).toEqual({ lacks: [], more: [] });
    expect(sink.rows.size).toBe(table.size);
    return true;
  };
  await eventually(`the sink of ${collection} is equal to its table`, isEqual, { ...longWait, everyMs: 250 });
}
