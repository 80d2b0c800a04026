/**
 * The messages of a cluster's topics as consumers get them. The messages have the same fields as
 * the gateway's change stream, because the same code builds both.
 */
import { changeCodec, eventId, header, PROTOBUF } from '#core/changelog/encoding/codec.ts';
import { changeJson } from '../formats/change-json.ts';
import { anyCollection } from '#core/model/changes/change.ts';
import { topicName } from '#core/model/names.ts';
import { versionOrder } from '#core/model/versioning/version.ts';
import type { Metadata, TransactionPlace } from '../../../client/types.ts';

/** Matches the topics of all nodes of a cluster. */
export function topicsOf(cluster: string): RegExp {
  const name = topicName(cluster, '\0');
  return new RegExp(`^${name.replaceAll(/[^\w\0]/g, '\\$&').replace('\0', '[^.]+')}$`);
}

/**
 * A row of a collection that pgquorum has created with dense vectors. Other tables need a type of your own, and so does
 * a collection that has moved to another model, because that gives the column of the vectors a new name.
 */
export interface VectorRow {
  readonly id: string;
  readonly embedding: number[] | null;
  readonly metadata: Metadata;
}

export interface ChangeVersion {
  /** The value for `If-Match`. */
  readonly text: string;
  readonly epoch: string;
  readonly hlc: string;
  readonly originNumber: number;
  readonly counter: string;
  /** Which earlier writes of the row this write had seen. */
  readonly clock: Readonly<Record<string, string>>;
}

interface AboutRow {
  /** The id of the change. It stays the same if the message is delivered again. */
  readonly id: string;
  readonly collection: string;
  /** The key of the row. A composite key is a JSON array with the text of each key column. */
  readonly key: string;
  readonly shard: number;
  /** The node whose topic has the message. */
  readonly origin: string;
  readonly committedAt: string;
  readonly lsn: string;
  readonly transaction: TransactionPlace;
}

interface Write extends AboutRow {
  readonly version: ChangeVersion;
  /** The version as digits of a fixed length. Of two changes of a row, the one with the greater text is newer. */
  readonly order: string;
  /** Columns that this change did not write, and that have the values of a later change. */
  readonly laterColumns?: readonly string[];
  /** The state of the CRDT fields. */
  readonly crdt?: Readonly<Record<string, unknown>>;
  /** Which writes of the row the origin node had seen. Set only if they are more than those in `version.clock`. */
  readonly seen?: Readonly<Record<string, string>>;
}

export interface Upsert<Row = VectorRow> extends Write {
  readonly op: 'upsert';
  readonly row: Row;
}

export interface Delete extends Write {
  readonly op: 'delete';
  readonly row: null;
}

export type RowChange<Row = VectorRow> = Upsert<Row> | Delete;

/** A write or an API call has closed a conflict record. */
export interface ConflictMessage extends AboutRow {
  readonly op: 'conflict';
  readonly conflict: {
    readonly id: string;
    readonly kind: string;
    readonly state: 'open' | 'superseded' | 'resolved' | 'restored';
    readonly loser: ChangeVersion;
    /** The columns of the losing row, in the text format of Postgres. Null if the losing write was a delete. */
    readonly loserRow: Readonly<Record<string, string | null>> | null;
    /** The `text` of the winner's version. */
    readonly winner: string;
    readonly decidedBy: string;
    readonly reason: string;
  };
}

/** Changes may be missing. A consumer that needs all rows reads them again. */
export interface Gap {
  readonly op: 'gap';
  /**
   * - `marked`: a node says in its topic that rows have changed without a message.
   * - `removed`: Kafka has removed messages that the group had not read.
   * - `replaced`: the topic has lost its newest messages, or was deleted.
   */
  readonly kind: 'marked' | 'removed' | 'replaced';
  /** The collection whose changes may be missing. Null if any collection may be affected. */
  readonly collection: string | null;
  /** The node whose topic has the gap. */
  readonly origin: string;
  readonly topic: string;
  readonly partition: number;
  readonly reason: string;
}

/** A heartbeat, or an operation that a later release of pgquorum has added. */
export interface Skipped {
  readonly op: 'skip';
}

export type Message<Row = VectorRow> = RowChange<Row> | ConflictMessage | Gap | Skipped;

export interface Partition {
  readonly topic: string;
  readonly partition: number;
}

/** A message as kafkajs or Nest has received it. */
export interface ReceivedMessage extends Partition {
  readonly offset: string;
  readonly value: unknown;
  readonly headers?: Readonly<Record<string, { toString(): string } | null | undefined>>;
}

/** A message is damaged, or has a format that this version does not know. */
export class MessageError extends Error {
  override readonly name = 'MessageError';
  readonly topic: string;
  readonly partition: number;
  readonly offset: string;

  constructor({ topic, partition, offset }: ReceivedMessage, cause: Error) {
    super(`topic ${topic}, partition ${partition}, offset ${offset} cannot be read: ${cause.message}`, {
      cause,
    });
    this.topic = topic;
    this.partition = partition;
    this.offset = offset;
  }
}

export const headerOf = ({ headers }: Pick<ReceivedMessage, 'headers'>, name: string): string | undefined =>
  headers?.[name]?.toString();

export const gapIn = (
  { topic, partition }: Partition,
  kind: Gap['kind'],
  reason: string,
  collection: string | null = null,
): Gap => ({ op: 'gap', kind, collection, origin: topic.split('.')[2] ?? '', topic, partition, reason });

const operations = new Set(['upsert', 'delete', 'conflict', 'gap']);

export function decodeMessage<Row = VectorRow>(message: ReceivedMessage): Message<Row> {
  try {
    return decode(message) as Message<Row>;
  } catch (cause) {
    throw new MessageError(message, cause as Error);
  }
}

function decode(message: ReceivedMessage): Message {
  const { value } = message;
  if (value === null || value === undefined) throw new Error('it has no value');
  if (!Buffer.isBuffer(value))
    throw new Error(
      'its bytes were converted to text, which damages them. Give Nest `parser: { keepBinary: true }`',
    );
  const op = headerOf(message, header.operation);
  if (op === undefined)
    throw new Error(`it has no header ${header.operation}, so pgquorum has not written it`);
  if (!operations.has(op)) return { op: 'skip' };
  const content = contentOf(value, message);
  if (content.op !== op || content.id !== headerOf(message, header.id))
    throw new Error('its value does not match its headers');
  if (content.op === 'gap')
    return gapIn(
      message,
      'marked',
      content.reason,
      content.collection === anyCollection ? null : content.collection,
    );
  if (content.op === 'conflict') return content;
  const { epoch, hlc, originNumber, counter } = content.version;
  if ((content.op === 'upsert') !== Boolean(content.row))
    throw new Error('its row does not match its operation');
  return { ...content, order: versionOrder([epoch, hlc, originNumber, counter]) };
}

type Content =
  | Omit<Upsert, 'order'>
  | Omit<Delete, 'order'>
  | ConflictMessage
  | { op: 'gap'; id: string; collection: string; reason: string };

function contentOf(value: Buffer, message: ReceivedMessage): Content {
  const type = headerOf(message, header.contentType);
  if (type !== PROTOBUF)
    throw new Error(`this version does not know the content type ${JSON.stringify(type ?? '')}`);
  const commit = changeCodec().decode(value, PROTOBUF);
  const { change, originName: origin, place } = commit;
  if (change.kind === 'heartbeat') throw new Error('its value is a heartbeat');
  if (change.kind === 'schema') throw new Error('its value is a schema change');
  if (change.kind === 'request') throw new Error('its value is the record of a request');
  if (change.kind === 'gap') return { ...change, op: 'gap', id: eventId(change, commit) };
  const nameOf = (number: number): string => (number === commit.origin ? origin : String(number));
  return parseJson(changeJson(change, { commit, origin, nameOf, place })) as Content;
}

const longInteger = /(?<![\d".])\d{16}/;

/**
 * Whole numbers that a double cannot hold become bigints. A reviver is slow, so it is used only if the text may contain
 * such a number.
 */
const parseJson = (text: string): unknown =>
  longInteger.test(text)
    ? JSON.parse(text, (_, value: unknown, context?: { source: string }) =>
        typeof value === 'number' &&
        Math.abs(value) > Number.MAX_SAFE_INTEGER &&
        /^-?\d+$/.test(context!.source)
          ? BigInt(context!.source)
          : value,
      )
    : JSON.parse(text);
