/** Simulates a node without Postgres. Writes rows with chosen versions to its topic, with the replicator's writer. */
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import type { Codec } from '#core/changelog/encoding/record-batch.ts';
import { KafkaLogAppender } from '#core/changelog/kafka/appender.kafka.ts';
import type { Change, WriteChange } from '#core/model/changes/change.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';
import { topicName } from '#core/model/names.ts';
import type { Epoch, ShardNumber } from '#core/model/versioning/version.ts';

export interface Write {
  readonly collection?: string;
  readonly key: string;
  /** A write without a title is a delete. */
  readonly title?: string;
  readonly hlc: bigint;
  readonly shard?: number;
}

export interface OriginOptions {
  readonly brokers: string[];
  readonly cluster: string;
  readonly name: string;
  readonly number: number;
  /** How often each batch is appended. 2 simulates the duplicates after a crash. */
  readonly copies?: number;
  readonly compression?: Codec;
}

const columns = [
  { name: 'id', type: 'text', isKey: true },
  { name: 'embedding', type: 'vector', isKey: false },
  { name: 'metadata', type: 'jsonb', isKey: false },
];

/** The vector [1, 0.5, 0] in pgvector's binary format. */
const embedding = Buffer.from('000300003f8000003f00000000000000', 'hex');

export function writeOf(write: Write, origin = 1, counter = 1): WriteChange {
  const { collection = 'docs', key, title, hlc, shard = 1 } = write;
  const deleted = title === undefined;
  const values = [Buffer.from(key), embedding, Buffer.from(`\x01{"title": "${title}"}`)];
  return {
    kind: 'write',
    collection,
    key: [key],
    shard: shard as ShardNumber,
    version: {
      epoch: 0n as Epoch,
      hlc: hlc as HlcValue,
      dot: { origin: origin as NodeNumber, counter },
      clock: { [origin]: counter },
      deleted,
      request: null,
      crdt: null,
    },
    row: deleted ? null : { table: { collection, columns }, values },
    seen: null,
    losers: [],
    requests: [],
  };
}

export class Origin {
  readonly topic: string;
  readonly #options: OriginOptions;
  readonly #writer: KafkaLogAppender;
  #counter = 0;

  static async open(options: OriginOptions): Promise<Origin> {
    const { brokers, cluster, name, number, compression } = options;
    const topic = topicName(cluster, name);
    const writer = await KafkaLogAppender.open({
      kafka: { brokers },
      topic,
      origin: number as NodeNumber,
      originName: name,
      codec: changeCodec(),
      settings: {},
      compression,
    });
    return new Origin(options, topic, writer);
  }

  private constructor(options: OriginOptions, topic: string, writer: KafkaLogAppender) {
    this.topic = topic;
    this.#options = options;
    this.#writer = writer;
  }

  /** Appends the writes, and a heartbeat after them. */
  write(...writes: Write[]): Promise<void> {
    const { number } = this.#options;
    const changes = writes.map((write) => writeOf(write, number, (this.#counter += 1)));
    return this.append(...changes, { kind: 'heartbeat' });
  }

  append(...changes: Change[]): Promise<void> {
    const { number, copies = 1 } = this.#options;
    const lsn = BigInt((this.#counter += 1));
    const commit = { origin: number as NodeNumber, commitTimeMs: Date.now(), commitLsn: lsn };
    const batch = { ...commit, changes, position: lsn, bytes: 0 };
    return this.#writer.append(Array.from({ length: copies }, () => batch));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#writer.close();
  }
}
