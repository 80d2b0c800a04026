/**
 * Encodes rows in the format that Debezium's consumers and sinks read: `before`, `after`, `source`, `op`, `ts_ms`. The
 * schema is optional. Kafka Connect's JsonConverter and Debezium's sinks need it. Pure.
 *
 * A row has the `op` `r`, as in Debezium's snapshots: the message has the current row, whether or not the consumer
 * already has a row with that key. The previous row is not known, and some readers refuse `u` without `before`. A
 * delete has the `op` `d` and the key in `before`.
 *
 * Values arrive as Postgres prints them. A type that Debezium's format has no form for stays such a text, which a
 * database can read again.
 */
import type { KeyTexts } from '#core/model/changes/change.ts';
import type { TopicFormat } from './topics.ts';

export interface TopicColumn {
  readonly name: string;
  /** The name of the base type, such as `int4`. */
  readonly type: string;
}

export interface TopicTable {
  readonly cluster: string;
  readonly topic: string;
  readonly schema: string;
  readonly collection: string;
  readonly columns: readonly TopicColumn[];
  readonly keyColumns: readonly string[];
}

export class DebeziumEncoder {
  /**
   * Describes the bytes of the messages' keys. Compaction compares these bytes, so a topic must never have keys of two
   * shapes.
   */
  readonly keyShape: string;
  readonly #table: TopicTable;
  readonly #key: readonly TopicColumn[];
  readonly #keyObject: (texts: readonly (string | null)[]) => string;
  readonly #rowObject: (texts: readonly (string | null)[]) => string;
  /** The parts that are the same in all messages. The schemas are null in the format without them. */
  readonly #schemas: { readonly key: string; readonly value: string } | null;
  readonly #source: string;

  constructor(table: TopicTable, format: TopicFormat) {
    const { cluster, topic, schema, collection, columns, keyColumns } = table;
    this.#table = table;
    // A key keeps its bytes when its column grows from `integer` to `bigint`, or from `varchar` to `text`.
    this.#key = keyColumns.map((name) => {
      const { type } = columns.find((column) => column.name === name)!;
      return { name, type: type.replace(/^int[24]$/, 'int8').replace(/^varchar$/, 'text') };
    });
    this.#keyObject = objectWriter(this.#key);
    this.#rowObject = objectWriter(columns);
    const keyTypes = this.#key.map(({ name, type }) => `${name} ${type}`);
    this.keyShape = `${format} (${keyTypes.join(', ')})`;
    const keySchema = struct(`${topic}.Key`, false, fieldsOf(this.#key, keyColumns));
    this.#schemas =
      format === 'debezium'
        ? null
        : { key: JSON.stringify(keySchema), value: JSON.stringify(envelopeSchema(table)) };
    const source = {
      version: '1',
      connector: 'pgquorum',
      name: topic,
      db: cluster,
      schema,
      table: collection,
    };
    this.#source = JSON.stringify(source).slice(0, -1);
  }

  key(key: KeyTexts): string {
    return this.#wrapped('key', this.#keyObject(key));
  }

  /** `texts` is null if there is no row with this key. `writtenMs` is the time of its last write. */
  value(key: KeyTexts, texts: readonly (string | null)[] | null, writtenMs: number, nowMs: number): string {
    const { columns, keyColumns } = this.#table;
    const onlyKey = () => this.#rowObject(columns.map(({ name }) => key[keyColumns.indexOf(name)] ?? null));
    const rows =
      texts === null
        ? `"before":${onlyKey()},"after":null`
        : `"before":null,"after":${this.#rowObject(texts)}`;
    const source = `${this.#source},"ts_ms":${writtenMs}}`;
    const op = texts === null ? 'd' : 'r';
    return this.#wrapped('value', `{${rows},"source":${source},"op":"${op}","ts_ms":${nowMs}}`);
  }

  #wrapped(part: 'key' | 'value', payload: string): string {
    return this.#schemas === null ? payload : `{"schema":${this.#schemas[part]},"payload":${payload}}`;
  }
}

function objectWriter(columns: readonly TopicColumn[]): (texts: readonly (string | null)[]) => string {
  const names = columns.map(({ name }) => `${JSON.stringify(name)}:`);
  const writers = columns.map(({ type }) => formOf(type).json ?? JSON.stringify);
  return (texts) => {
    let json = '';
    for (const [at, text] of texts.entries())
      json += `${at === 0 ? '{' : ','}${names[at]}${text === null ? 'null' : writers[at]!(text)}`;
    return `${json}}`;
  };
}

// The forms of values
// -----------------------------------------------------------------------------

/** The schema of a value, as Kafka Connect's JsonConverter reads it, and its JSON. By default that is a string. */
interface Form {
  readonly type: string;
  readonly name?: string;
  readonly items?: { readonly type: string; readonly optional: false };
  readonly json?: (text: string) => string;
}

const same = (text: string): string => text;
/** JSON has no NaN and no infinity. Debezium sends them as strings too. */
const floatJson = (text: string): string => (Number.isFinite(Number(text)) ? text : `"${text}"`);
const vectorOf = (type: string, name: string): Form => ({
  type: 'array',
  name,
  items: { type, optional: false },
  json: same,
});

const forms = new Map<string, Form>(
  Object.entries({
    int2: { type: 'int16', json: same },
    int4: { type: 'int32', json: same },
    int8: { type: 'int64', json: same },
    oid: { type: 'int64', json: same },
    float4: { type: 'float', json: floatJson },
    float8: { type: 'double', json: floatJson },
    bool: { type: 'boolean', json: same },
    bytea: { type: 'bytes', json: (text) => `"${Buffer.from(text.slice(2), 'hex').toString('base64')}"` },
    date: { type: 'int32', name: 'io.debezium.time.Date', json: (text) => String(daysOf(text)) },
    timestamp: { type: 'int64', name: 'io.debezium.time.MicroTimestamp', json: microsOf },
    timestamptz: {
      type: 'string',
      name: 'io.debezium.time.ZonedTimestamp',
      json: (text) => `"${text.replace(' ', 'T').replace('+00', 'Z')}"`,
    },
    json: { type: 'string', name: 'io.debezium.data.Json' },
    jsonb: { type: 'string', name: 'io.debezium.data.Json' },
    uuid: { type: 'string', name: 'io.debezium.data.Uuid' },
    vector: vectorOf('double', 'io.debezium.data.DoubleVector'),
    halfvec: vectorOf('float', 'io.debezium.data.FloatVector'),
  } satisfies Record<string, Form>),
);

const formOf = (type: string): Form => forms.get(type) ?? { type: 'string' };

const dayMs = 86_400_000;

/** The days since 1970. Postgres has more years than `Date`, but the calendar repeats every 400 years. */
function daysOf(date: string): number {
  const [, digits, month, day, era] = /^(\d+)-(\d\d)-(\d\d)( BC)?$/.exec(date) ?? [];
  if (digits === undefined) return date === 'infinity' ? 0x7fffffff : -0x80000000;
  const year = era === undefined ? Number(digits) : 1 - Number(digits);
  const cycles = Math.floor((year - 2000) / 400);
  return Date.UTC(year - 400 * cycles, Number(month) - 1, Number(day)) / dayMs + 146_097 * cycles;
}

/** The microseconds since 1970. Infinity has the numbers that Debezium gives it. */
function microsOf(timestamp: string): string {
  const [, date, time, fraction = '', era = ''] = /^(\S+) ([\d:]+)(?:\.(\d+))?( BC)?$/.exec(timestamp) ?? [];
  if (date === undefined) return timestamp === 'infinity' ? '9223372036825200000' : '-9223372036832400000';
  const ms = BigInt(daysOf(date + era)) * BigInt(dayMs) + BigInt(Date.parse(`1970-01-01T${time}Z`));
  return String(ms * 1000n + BigInt(fraction.padEnd(6, '0')));
}

// The schemas of messages
// -----------------------------------------------------------------------------

const struct = (name: string, optional: boolean, fields: readonly object[]): object => ({
  type: 'struct',
  fields,
  optional,
  name,
});

const fieldsOf = (columns: readonly TopicColumn[], keyColumns: readonly string[]): object[] =>
  columns.map(({ name, type }) => {
    const { json: _, ...schema } = formOf(type);
    return { ...schema, optional: !keyColumns.includes(name), field: name };
  });

const field = (name: string, type = 'string'): object => ({ type, optional: false, field: name });

/** The name must end in `.Envelope`: Debezium's sinks and transforms recognize change messages by this suffix. */
function envelopeSchema({ topic, columns, keyColumns }: TopicTable): object {
  const row = struct(`${topic}.Value`, true, fieldsOf(columns, keyColumns));
  const texts = ['version', 'connector', 'name', 'db', 'schema', 'table'].map((name) => field(name));
  return struct(`${topic}.Envelope`, false, [
    { ...row, field: 'before' },
    { ...row, field: 'after' },
    { ...struct(`${topic}.Source`, false, [...texts, field('ts_ms', 'int64')]), field: 'source' },
    field('op'),
    field('ts_ms', 'int64'),
  ]);
}
