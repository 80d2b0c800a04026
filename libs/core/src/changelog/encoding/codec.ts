/**
 * Encodes a change as a message: `pgquorum.v1.Change` in protobuf, with its key and headers. Pure: the caller passes
 * the parsed schema.
 *
 * Decoding returns exactly what was encoded, byte for byte in each column. The content type is a header, so messages in
 * other encodings can be on the same topic. A reader that does not know an encoding stops instead of skipping the
 * message.
 */
import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { crc32 } from 'node:zlib';
import protobuf, { type Root, type Type } from 'protobufjs';
import { keyText, type Change, type WriteChange } from '../../model/changes/change.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import { dotText } from '../../model/clocks/dot.ts';
import { projectRoot } from '../../platform/config/project-root.ts';
import { PgquorumError, unreachable } from '../../platform/errors/error.ts';
import { lsnText } from '../lsn.ts';
import { BackwardBytes } from './backward-bytes.ts';
import { ChangeReader } from './change-reader.ts';
import { FastChangeEncoder } from './change-encoder.ts';
import {
  ChangeMessages,
  type ChangeMessage,
  type Commit,
  type DecodedChange,
  type Envelope,
  type TransactionPlace,
} from './message.ts';
import { ProtoEncoders, type WriteMessage } from './proto-encoder.ts';
import { SharedHeaders, type RecordContent } from './record-batch.ts';
import { hasFields } from '../../model/columns/state.ts';

export const PROTOBUF = 'application/protobuf';

/** A message: its key, its value and its headers. Header values are text. */
export interface EncodedChange {
  readonly key: Buffer;
  readonly value: Buffer;
  readonly headers: Readonly<Record<string, string>>;
}

export const header = {
  id: 'id',
  collection: 'collection',
  operation: 'op',
  contentType: 'content-type',
  commitTime: 'commit-time',
  lsn: 'lsn',
  index: 'tx-index',
  last: 'tx-last',
  rowByRow: 'row-by-row',
  afterGap: 'after-gap',
  writerEpoch: 'writer-epoch',
} as const;

export class ChangeCodec {
  readonly #type: Type;
  readonly #plain: Type;
  readonly #write: WriteMessage;
  readonly #messages: ChangeMessages;
  readonly #encoder: FastChangeEncoder;
  readonly #reader: ChangeReader;
  readonly #headers = new ChangeHeaders(PROTOBUF);

  constructor(schema: Root) {
    this.#type = textAsBytes(schema).lookupType('pgquorum.v1.Change');
    this.#plain = schema.lookupType('pgquorum.v1.Change');
    const encoders = new ProtoEncoders();
    this.#write = encoders.of(schema.lookupType('pgquorum.v1.Change'));
    this.#messages = new ChangeMessages(schema);
    this.#reader = new ChangeReader(this.#type.root, encoders, this.#messages);
    this.#encoder = new FastChangeEncoder(schema, encoders, this.#messages);
  }

  encode(change: Change, commit: Commit, originName: string, place?: TransactionPlace): EncodedChange {
    const record = this.record(change, commit, originName, place);
    const bytes = new BackwardBytes(1024);
    record.writeValue(bytes);
    return {
      key: Buffer.from(record.key, 'utf8'),
      value: bytes.view(),
      headers: { ...record.headers, ...record.shared?.values },
    };
  }

  /** Like `encode`, but the value is written later, directly into the buffer that is sent. */
  record(change: Change, commit: Commit, originName: string, place?: TransactionPlace): RecordContent {
    const envelope = { id: eventId(change, commit), originName, place };
    return {
      key: messageKey(change),
      ...this.#headers.of(change, commit, envelope),
      writeValue: (into) => {
        const original = change.kind === 'write' ? change.original : undefined;
        if (change.kind === 'write' && original === undefined && FastChangeEncoder.canWrite(change))
          return this.#encoder.write(change, commit, envelope, into);
        const message = this.#messages.message(change, commit, envelope);
        if (original !== undefined) message.original = this.encode(original, commit, originName).value;
        this.#write(message, into);
      },
    };
  }

  decode(value: Buffer, contentType: string | undefined): DecodedChange {
    if (contentType !== PROTOBUF)
      throw new PgquorumError(
        'not_supported',
        `a change log message of the content type ${JSON.stringify(contentType ?? '')} cannot be read`,
      );
    const common = this.#reader.read(value);
    if (common !== null) return common;
    const message = this.#parse(value);
    const decoded = this.#messages.change(message);
    const { change } = decoded;
    if (change.kind !== 'write') return decoded;
    if (change.row !== null) this.#reader.learn(change.row.table);
    if (message.original === undefined || message.original.length === 0) return decoded;
    const original = this.decode(message.original, PROTOBUF).change as WriteChange;
    return { ...decoded, change: { ...change, original } };
  }

  /** Returns a message as readable JSON: 64-bit numbers and enum names are strings, bytes are base64. */
  inspect(value: Buffer): Record<string, unknown> {
    return this.#plain.toObject(this.#plain.decode(value), {
      longs: String,
      enums: String,
      bytes: String,
      json: true,
    });
  }

  #parse(value: Buffer): ChangeMessage {
    try {
      return this.#type.decode(value) as unknown as ChangeMessage;
    } catch (cause) {
      throw new PgquorumError('invariant_broken', 'a change log message is not a pgquorum.v1.Change', {
        cause,
      });
    }
  }
}

/** Creates the message headers, which are the same in all formats. */
export class ChangeHeaders {
  readonly #contentType: string;
  readonly #scratch = new BackwardBytes(256);
  /**
   * A cache of the shared headers that were encoded last. Changes with the same commit, collection and operation reuse
   * them.
   */
  #last: { commit: Commit; operation: string; collection: string | null; shared: SharedHeaders } | undefined;

  constructor(contentType: string) {
    this.#contentType = contentType;
  }

  of(
    change: Change,
    commit: Commit,
    { id, place }: Omit<Envelope, 'originName'>,
  ): Pick<RecordContent, 'headers' | 'shared'> {
    const operation = operationText(change);
    const collection = 'collection' in change ? change.collection : null;
    let last = this.#last;
    if (last?.commit !== commit || last.operation !== operation || last.collection !== collection) {
      const shared = new SharedHeaders(this.#values(commit, operation, collection), this.#scratch);
      this.#last = last = { commit, operation, collection, shared };
    }
    const headers: Record<string, string> = { [header.id]: id };
    if (place !== undefined) headers[header.index] = String(place.index);
    if (place?.last === true) headers[header.last] = 'true';
    if (place?.rowByRow !== undefined) headers[header.rowByRow] = place.rowByRow;
    return { headers, shared: last.shared };
  }

  #values(commit: Commit, operation: string, collection: string | null): Record<string, string> {
    return {
      [header.operation]: operation,
      [header.contentType]: this.#contentType,
      [header.commitTime]: new Date(commit.commitTimeMs).toISOString(),
      [header.lsn]: lsnText(commit.commitLsn),
      ...(collection === null ? {} : { [header.collection]: collection }),
      ...(commit.afterGap === undefined ? {} : { [header.afterGap]: commit.afterGap }),
      ...(commit.writerEpoch === undefined ? {} : { [header.writerEpoch]: String(commit.writerEpoch) }),
    };
  }
}

/**
 * A copy of the schema in which `ColumnValue.text` has the type `bytes` instead of `string`. Both types have the same
 * encoding. Most texts are passed on to Postgres unchanged, so they need not be decoded.
 */
function textAsBytes(schema: Root): Root {
  const copy = protobuf.Root.fromJSON(schema.toJSON());
  copy.lookupType('pgquorum.v1.ColumnValue').fields['text']!.type = 'bytes';
  return copy;
}

/** The id of an event. It is the same for each delivery, and unique among all events of the log. */
export function eventId(change: Change, commit: Commit): string {
  switch (change.kind) {
    case 'write': {
      const hash = crc32(`${change.collection}\0${keyText(change.key)}`)
        .toString(16)
        .padStart(8, '0');
      const id = `${dotText(change.version.dot)}.${hash}`;
      // An operation on CRDT fields keeps the version of the row, so the id needs a hash of the vector clock `seen` to
      // be unique.
      return !hasFields(change.version.crdt) || change.seen === null ? id : `${id}.${clockHash(change.seen)}`;
    }
    case 'conflict': {
      const { id, state, stateHlc, stateOrigin } = change.record;
      return `conflict.${id}.${state}.${stateHlc}.${stateOrigin}`;
    }
    case 'heartbeat':
      return `heartbeat.${commit.origin}.${commit.commitLsn}`;
    case 'schema':
      return `schema.${commit.origin}.${change.number}`;
    case 'request':
      return `request.${change.record.request}.${change.record.kind}.${change.record.name}`;
    case 'gap':
      return `gap.${commit.origin}.${commit.commitLsn}.${change.collection}`;
    default:
      return unreachable(change);
  }
}

function clockHash(clock: Clock): string {
  const counters = Object.entries(clock).toSorted(([a], [b]) => Number(a) - Number(b));
  return createHash('sha256').update(JSON.stringify(counters)).digest('hex').slice(0, 16);
}

/**
 * The Kafka key. For a row, it is the collection, a zero byte, and the row's key. A heartbeat has only the zero byte.
 * Its key is not null, because a topic may require a key.
 */
export function messageKey(change: Change): string {
  if (change.kind === 'heartbeat') return '\0';
  // Each schema change and each request has its own key, so that compaction removes none of them.
  if (change.kind === 'schema') return `\0${change.number}`;
  if (change.kind === 'request') return `\0${change.record.request}`;
  return `${change.collection}\0${change.kind === 'gap' ? '' : keyText(change.key)}`;
}

function operationText(change: Change): string {
  if (change.kind !== 'write') return change.kind;
  return change.version.deleted ? 'delete' : 'upsert';
}

/* The .proto file with the schema of the change log. Consumers and the gRPC server use the same file. */

export const changeProtoFile = join(projectRoot, 'libs/core/proto/pgquorum/v1/change.proto');

let codec: ChangeCodec | undefined;
let schema: Root | undefined;

const changeSchema = (): Root => (schema ??= protobuf.parse(readFileSync(changeProtoFile, 'utf8')).root);

/** The codec of this process. Parsing the schema takes a few milliseconds, so it is done only once. */
export const changeCodec = (): ChangeCodec => (codec ??= new ChangeCodec(changeSchema()));

/** The type `pgquorum.v1.Change` as consumers see it. */
export const changeType = (): Type => changeSchema().lookupType('pgquorum.v1.Change');
