/**
 * Encodes a write in the format that Debezium's consumers and sinks read: `before`, `after`, `source`, `op`, `ts_ms`.
 * The schema is optional. Kafka Connect's JsonConverter and Debezium's transforms need it. Pure.
 *
 * For an upsert `op` is `r`, as in Debezium's snapshots: the message has the current row, whether or not the consumer
 * already has a row with that key. The change log does not have the previous row, and some readers refuse `u` without
 * `before`. A delete has `op` `d` and the key in `before`. No message has a null value.
 */
import {
  keyText,
  type Change,
  type ColumnImage,
  type TableImage,
  type WriteChange,
} from '#core/model/changes/change.ts';
import { laterColumns, shownRow } from '#core/model/changes/delta.ts';
import { versionOrder } from '#core/model/versioning/version.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { jsonObject } from './change-json.ts';
import { ChangeHeaders, eventId, type ChangeEncoder } from '#core/changelog/encoding/codec.ts';
import { jsonValue, type Commit, type RecordContent, type TransactionPlace } from '#core/changelog/index.ts';

export interface KnownTable {
  readonly schema: string;
  readonly image: TableImage;
  /** The names of the key columns, in the order of the key. */
  readonly keyColumns: readonly string[];
}

export interface DebeziumOptions {
  /** The value of `source.name` in each message. Debezium calls it the topic prefix. */
  readonly name: string;
  readonly cluster: string;
  readonly withSchema: boolean;
  /** Returns the current table of a collection. A delete needs it, because a delete carries no columns. */
  readonly tableOf: (collection: string) => KnownTable | undefined;
}

type Fields = (readonly [name: string, json: string])[];

/**
 * An extra field of the message key. Debezium has one topic per table, but our topics have all collections. Without
 * this field, equal ids in different collections would give equal keys.
 */
const collectionField = '__collection';

export class DebeziumEncoder implements ChangeEncoder {
  readonly #options: DebeziumOptions;
  readonly #headers = new ChangeHeaders('application/json');
  /** The schemas of each table. They make up most of a message, so they are created only once. */
  readonly #schemas = new WeakMap<TableImage, { readonly key: string; readonly value: string }>();

  constructor(options: DebeziumOptions) {
    this.#options = options;
  }

  record(change: Change, commit: Commit, originName: string, place?: TransactionPlace): RecordContent {
    // The writer puts a gap in place of a row that is too large. This format cannot tell consumers of a missing row.
    if (change.kind === 'gap')
      throw new PgquorumError(
        'not_supported',
        `collection ${change.collection}: ${change.reason}; raise that limit, and publishing continues with this row`,
      );
    if (change.kind !== 'write')
      throw new PgquorumError('invariant_broken', `a change of kind ${change.kind} has no Debezium format`);
    const table = this.#table(change);
    const image = shownRow(change)?.table ?? table.image;
    const key = jsonObject([
      [collectionField, JSON.stringify(change.collection)],
      ...keyFields(change, image, table.keyColumns),
    ]);
    const value = jsonObject(this.#envelope(change, { commit, originName, image, table, place }));
    const id = eventId(change, commit);
    return {
      key: this.#wrapped(image, 'key', key),
      ...this.#headers.of(change, commit, { id, place }),
      writeValue: (into) => into.text(this.#wrapped(image, 'value', value)),
    };
  }

  /**
   * Returns the table of the change. If the collection was dropped meanwhile, derives the columns from the change's row
   * or key.
   */
  #table(change: WriteChange): KnownTable {
    const known = this.#options.tableOf(change.collection);
    if (known !== undefined) return known;
    const image = shownRow(change)?.table ?? {
      collection: change.collection,
      columns: change.key.map((_, at): ColumnImage => ({
        name: at === 0 ? 'id' : `key${at}`,
        type: 'text',
        isKey: true,
      })),
    };
    return {
      schema: 'public',
      image,
      keyColumns: image.columns.filter(({ isKey }) => isKey).map(({ name }) => name),
    };
  }

  #wrapped(image: TableImage, part: 'key' | 'value', payload: string): string {
    if (!this.#options.withSchema) return payload;
    let schemas = this.#schemas.get(image);
    if (schemas === undefined) {
      // The schema name leaves out the node, so that the key of a row, with its schema, is the same in all topics.
      const name = `pgquorum.${this.#options.cluster}.${image.collection}`;
      schemas = {
        key: JSON.stringify(keySchema(image, name)),
        value: JSON.stringify(envelopeSchema(image, name)),
      };
      this.#schemas.set(image, schemas);
    }
    return `{"schema":${schemas[part]},"payload":${payload}}`;
  }

  #envelope(change: WriteChange, about: About): Fields {
    const { image, table, commit } = about;
    const keys = new Map(keyFields(change, image, table.keyColumns));
    const before = image.columns.map(({ name }) => [name, keys.get(name) ?? 'null'] as const);
    const row = shownRow(change);
    const after = image.columns.map(
      ({ name, type }, at) => [name, jsonValue(type, row?.values[at] ?? null, 'debezium')] as const,
    );
    return [
      ['before', row === null ? jsonObject(before) : 'null'],
      ['after', row === null ? 'null' : jsonObject(after)],
      ['source', this.#source(change, about)],
      ['transaction', 'null'],
      ['op', row === null ? '"d"' : '"r"'],
      ['ts_ms', String(Math.floor(commit.commitTimeMs))],
    ];
  }

  /**
   * The `source` object: Debezium's fields, the fields that order the writes of a key from several nodes, and the
   * change's place in its transaction. Debezium's own field `transaction` stays null, because Debezium cannot mark the
   * end of a transaction without a separate topic.
   */
  #source(change: WriteChange, { commit, originName, table, place }: About): string {
    const { version, collection, shard } = change;
    const { epoch, hlc, dot } = version;
    const later = laterColumns(change);
    const { name, cluster } = this.#options;
    const id = eventId(change, commit);
    return jsonObject([
      ['version', '"1"'],
      ['connector', '"pgquorum"'],
      ['name', JSON.stringify(name)],
      ['ts_ms', String(Math.floor(commit.commitTimeMs))],
      ['snapshot', '"false"'],
      ['db', JSON.stringify(cluster)],
      ['schema', JSON.stringify(table.schema)],
      ['table', JSON.stringify(collection)],
      ['lsn', String(commit.commitLsn)],
      ['id', JSON.stringify(id)],
      ['key', JSON.stringify(keyText(change.key))],
      ['shard', String(shard)],
      ['origin', JSON.stringify(originName)],
      ['epoch', String(epoch)],
      ['hlc', String(hlc)],
      ['origin_number', String(dot.origin)],
      ['counter', String(dot.counter)],
      ['order', `"${versionOrder([String(epoch), String(hlc), dot.origin, String(dot.counter)])}"`],
      ['tx_index', String(place?.index ?? 0)],
      ['tx_last', String(place?.last ?? true)],
      // In a topic with several partitions a change has no place, and stands alone.
      ['row_by_row', JSON.stringify(place === undefined ? 'partitions' : (place.rowByRow ?? null))],
      ['later_columns', later.length === 0 ? 'null' : JSON.stringify(later)],
    ]);
  }
}

interface About {
  readonly commit: Commit;
  readonly originName: string;
  readonly image: TableImage;
  readonly table: KnownTable;
  readonly place: TransactionPlace | undefined;
}

/**
 * Creates the fields of the message key from `change.key`, not from the row. The fields are in the column order of the
 * table, so that a delete has exactly the same key as the upserts before it.
 */
function keyFields(change: WriteChange, image: TableImage, keyColumns: readonly string[]): Fields {
  return image.columns.flatMap(({ name, type }) => {
    const at = keyColumns.indexOf(name);
    return at < 0 ? [] : [[name, keyJson(type, change.key[at] ?? '')] as const];
  });
}

const dayMs = 86_400_000;

export function keyJson(type: string, text: string): string {
  if (/^(int[248]|oid)$/.test(type)) return text;
  if (/^float[48]$/.test(type) && Number.isFinite(Number(text))) return text;
  if (type === 'bool') return String(text === 't' || text === 'true');
  if (type === 'date') return String(daysOf(text));
  if (type === 'timestamptz') return JSON.stringify(text.replace(' ', 'T').replace('+00', 'Z'));
  if (type === 'timestamp') return microsOf(text);
  if (type === 'bytea')
    return JSON.stringify(Buffer.from(text.replace(/^\\x/, ''), 'hex').toString('base64'));
  return JSON.stringify(text);
}

/** The days since 1970. Postgres has more years than `Date`, but the calendar repeats every 400 years. */
function daysOf(date: string): number {
  const [, digits, month, day, era] = /^(\d+)-(\d\d)-(\d\d)( BC)?$/.exec(date) ?? [];
  if (digits === undefined) return date === 'infinity' ? 0x7fffffff : -0x80000000;
  const year = era === undefined ? Number(digits) : 1 - Number(digits);
  const cycles = Math.floor((year - 2000) / 400);
  return Date.UTC(year - 400 * cycles, Number(month) - 1, Number(day)) / dayMs + 146_097 * cycles;
}

/** Converts a timestamp to microseconds since 1970. Infinity, and years before 1 or after 9999, are sent as text. */
function microsOf(timestamp: string): string {
  const [, day, time, fraction = ''] = /^(\d{4}-\d\d-\d\d) ([\d:]+)(?:\.(\d+))?$/.exec(timestamp) ?? [];
  if (day === undefined) return JSON.stringify(timestamp);
  return String(BigInt(Date.parse(`${day}T${time}Z`)) * 1000n + BigInt(fraction.padEnd(6, '0')));
}

/* Creates the schemas of Debezium messages for the JsonConverter of Kafka Connect. */

interface Schema {
  readonly type: string;
  readonly name?: string;
  readonly items?: Schema;
  readonly optional?: boolean;
}

const integers: Readonly<Record<string, Schema>> = {
  int2: { type: 'int16' },
  int4: { type: 'int32' },
  int8: { type: 'int64' },
  oid: { type: 'int64' },
  date: { type: 'int32', name: 'io.debezium.time.Date' },
  timestamp: { type: 'int64', name: 'io.debezium.time.MicroTimestamp' },
};

const others: Readonly<Record<string, Schema>> = {
  float4: { type: 'float' },
  float8: { type: 'double' },
  bool: { type: 'boolean' },
  timestamptz: { type: 'string', name: 'io.debezium.time.ZonedTimestamp' },
  json: { type: 'string', name: 'io.debezium.data.Json' },
  jsonb: { type: 'string', name: 'io.debezium.data.Json' },
  uuid: { type: 'string', name: 'io.debezium.data.Uuid' },
  vector: {
    type: 'array',
    name: 'io.debezium.data.DoubleVector',
    items: { type: 'double', optional: false },
  },
  halfvec: { type: 'array', name: 'io.debezium.data.FloatVector', items: { type: 'float', optional: false } },
};

const asText = new Set([
  'text',
  'varchar',
  'bpchar',
  'name',
  'citext',
  'numeric',
  'sparsevec',
  'bit',
  'varbit',
]);

/** Unknown types are sent in Postgres's binary format. */
const schemaOf = (type: string): Schema =>
  integers[type] ?? others[type] ?? (asText.has(type) ? { type: 'string' } : { type: 'bytes' });

const fieldOf = ({ name, type, isKey }: ColumnImage): object => ({
  ...schemaOf(type),
  optional: !isKey,
  field: name,
});

const keySchema = ({ columns }: TableImage, name: string): object => ({
  type: 'struct',
  fields: [field(collectionField, 'string'), ...columns.filter(({ isKey }) => isKey).map(fieldOf)],
  optional: false,
  name: `${name}.Key`,
});

const field = (name: string, type: string, optional = false): object => ({ type, optional, field: name });

const sourceFields = [
  field('version', 'string'),
  field('connector', 'string'),
  field('name', 'string'),
  field('ts_ms', 'int64'),
  { ...field('snapshot', 'string', true), default: 'false' },
  field('db', 'string'),
  field('schema', 'string'),
  field('table', 'string'),
  field('lsn', 'int64', true),
  field('id', 'string'),
  field('key', 'string'),
  field('shard', 'int32'),
  field('origin', 'string'),
  field('epoch', 'int64'),
  field('hlc', 'int64'),
  field('origin_number', 'int32'),
  field('counter', 'int64'),
  field('order', 'string'),
  field('tx_index', 'int64'),
  field('tx_last', 'boolean'),
  field('row_by_row', 'string', true),
  { ...field('later_columns', 'array', true), items: { type: 'string', optional: false } },
];

/** The schema name must end in `.Envelope`: Debezium's transforms recognize change messages by this suffix. */
function envelopeSchema({ columns }: TableImage, name: string): object {
  const row = { type: 'struct', fields: columns.map(fieldOf), optional: true, name: `${name}.Value` };
  const transaction = ['id', 'total_order', 'data_collection_order'].map((fieldName, at) =>
    field(fieldName, at === 0 ? 'string' : 'int64'),
  );
  return {
    type: 'struct',
    fields: [
      { ...row, field: 'before' },
      { ...row, field: 'after' },
      { type: 'struct', fields: sourceFields, optional: false, name: `${name}.Source`, field: 'source' },
      {
        type: 'struct',
        fields: transaction,
        optional: true,
        name: 'event.block',
        version: 1,
        field: 'transaction',
      },
      field('op', 'string'),
      field('ts_ms', 'int64', true),
    ],
    optional: false,
    name: `${name}.Envelope`,
    version: 2,
  };
}
