/** A collection as one source has it: the statement that reads its rows for the topic, and the hash of a row. */
import { hash } from 'node:crypto';
import type pg from 'pg';
import { messageBytesMax } from '#core/changelog/index.ts';
import { hasAcknowledgedSql, type PublishedCollection } from '#core/changelog/index.pg.ts';
import { keyText, type KeyTexts } from '#core/model/changes/change.ts';
import type { HlcValue } from '#core/model/clocks/dot.ts';
import { hlcMs } from '#core/model/clocks/hlc.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { wallClockMs } from '#core/platform/runtime.ts';
import { columnsFingerprintSql } from '#core/postgres/expressions.ts';
import { quoteName, quoteTable, quoteText } from '#core/postgres/identifier.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { epochSql } from '#core/tables/epoch.ts';
import { hasGivenKeySql, inVersions, keyedBy } from '#core/tables/key-sql.ts';
import { DebeziumEncoder } from './debezium.ts';
import type { TopicMessage } from './topic.kafka.ts';
import { tableTopicName, type TopicFormat } from './topics.ts';

/**
 * SQL, with `n` as the row of pgquorum.node: whether the node may be a source. A node that is being filled must not,
 * because each row that it lacks would be deleted in all sinks. Nor may a learner, which can lag without limit.
 */
export const isSoundSql = `(${hasAcknowledgedSql} and n.joining_since is null and n.former is null
  and not n.learners ? n.name)`;

/** SQL: the version `v` as digits that sort like versions (`versionOrder`). Empty if there is none. */
export const orderSql = `concat(lpad(v.epoch::text, 19, '0'), lpad(v.hlc::text, 19, '0'),
  lpad(v.origin::text, 10, '0'), lpad(v.counter::text, 16, '0'))`;

/** Raise this number when the messages of unchanged rows change. All rows are then sent again. */
const encoderVersion = 1;
/** The name of the column with the values of the CRDT fields. */
const crdtColumn = '__crdt';
/** One statement reads about this much, as Postgres stores it. The JSON of vectors is three times as long. */
const readBytesMax = 1024 * 1024;

export interface TableOptions {
  readonly cluster: string;
  readonly format: TopicFormat;
  readonly published: PublishedCollection;
  readonly definition: CollectionDefinition;
  readonly epoch: number;
}

export interface RowsRead {
  /** How many of the first keys were read. The others did not fit. */
  readonly count: number;
  readonly messages: readonly TopicMessage[];
  /** The texts of keys whose rows are larger than any message may be. */
  readonly tooLarge: readonly string[];
}

type ReadRow = [
  isReplica: boolean,
  isTooLarge: boolean,
  order: string,
  hlc: string | null,
  hash: string,
  ...texts: (string | null)[],
];

export class SourceTable {
  readonly collection: string;
  readonly definition: CollectionDefinition;
  readonly keyed: ReturnType<typeof keyedBy>;
  /** The quoted names of the table and of its version table. */
  readonly rows: string;
  readonly versions: string;
  readonly encoder: DebeziumEncoder;
  /**
   * SQL: the hash of the row `t` with the version `v`, or an empty text if there is no row. It covers all that a
   * message has of the row, because rows also change without a new version: by CRDT operations, merges and DDL.
   */
  readonly hashSql: string;
  /** Fewer keys are read at once if the schema makes each message long. */
  readonly #keysMax: number;
  readonly #read: { readonly name: string; readonly text: string };

  constructor(options: TableOptions) {
    const { cluster, format, published, definition } = options;
    const { collection, schema, table, keyColumns } = published;
    this.collection = collection;
    this.definition = definition;
    this.keyed = keyedBy(published);
    this.rows = quoteTable({ schema, name: table });
    this.versions = quoteTable({ schema: 'pgquorum', name: `version_${collection}` });
    const columns = columnsOf(options);
    const topic = tableTopicName(cluster, collection);
    this.encoder = new DebeziumEncoder({ cluster, topic, schema, collection, columns, keyColumns }, format);
    this.hashSql = hashSqlOf(columns);
    this.#keysMax = Math.ceil((4 * readBytesMax) / this.encoder.value([], null, 0, 0).length);
    const text = this.#readSql(options, columns);
    this.#read = { name: `table topic ${hash('sha256', text, 'base64url')}`, text };
  }

  /**
   * Reads the present rows of the keys, and encodes them. A key without a row becomes a delete. The same statement
   * checks that the node is still a replica, because a node that has given up a shard has no rows of it either.
   */
  async read(client: pg.Client, wanted: readonly KeyTexts[]): Promise<RowsRead> {
    const keys = wanted.slice(0, this.#keysMax);
    const shards = keys.map((key) => shardOf(keyText(key), this.definition));
    const values = [shards, ...this.keyed.key.map((_, at) => keys.map((key) => key[at]))];
    const { rows } = await client.query<ReadRow>({ ...this.#read, values, rowMode: 'array' });
    const nowMs = Math.floor(wallClockMs());
    const messages: TopicMessage[] = [];
    const tooLarge: string[] = [];
    for (const [at, [isReplica, isTooLarge, order, hlc, rowHash, ...texts]] of rows.entries()) {
      if (!isReplica)
        throw new PgquorumError('not_ready', `the source of ${this.collection} or its table has changed`);
      const key = keys[at]!;
      const writtenMs = hlc === null ? nowMs : hlcMs(BigInt(hlc) as HlcValue);
      if (isTooLarge) tooLarge.push(keyText(key));
      else
        messages.push({
          key: this.encoder.key(key),
          value: this.encoder.value(key, rowHash === '' ? null : texts, writtenMs, nowMs),
          headers: { key: keyText(key), order, hash: rowHash },
        });
    }
    return { count: rows.length, messages, tooLarge };
  }

  #readSql({ published, epoch }: TableOptions, columns: readonly Column[]): string {
    const name = quoteText(this.collection);
    const { keyed } = this;
    const arrays = keyed.key.map((_, at) => `$${at + 2}::text[]`).join(', ');
    const names = keyed.key.map((_, at) => `k${at}`).join(', ');
    const isSame = `(select ${isSoundSql} and not c.refill and ${epochSql(name)} = ${epoch}
      and c.relation = ${quoteText(this.rows)}::regclass
      and ${columnsFingerprintSql('c.relation')} = ${quoteText(published.columnsFingerprint)}
      from pgquorum.node n, pgquorum.collection c where c.name = ${name})`;
    const shards = `array(select r.shard from pgquorum.shard_role r
      where r.collection = ${name} and r.role = 'replica')`;
    const bytes = published.columns.map((column) => bytesSql(`t.${quoteName(column.name)}`)).join(' + ');
    const rowsOfKeys = (keys: string): string =>
      `left join ${this.rows} t on ${hasGivenKeySql(keyed, 't', keys)}`;
    const fits = `k.bytes <= ${messageBytesMax}`;
    return `select ${isSame} and k.shard = any (${shards}), not ${fits}, ${orderSql}, v.hlc::text, ${this.hashSql},
        ${columns.map(({ sql }) => `case when ${fits} then ${sql}::text end`).join(', ')}
      from (
        select u.*, ${bytes} as bytes, sum(${bytes}) over (order by u.place) as through
        from unnest($1::integer[], ${arrays}) with ordinality u (shard, ${names}, place) ${rowsOfKeys('u')}
      ) k ${rowsOfKeys('k')} left join ${this.versions} v on ${hasGivenKeySql(inVersions(keyed), 'v', 'k')}
      where k.through - k.bytes < ${readBytesMax} order by k.place`;
  }
}

interface Column {
  readonly name: string;
  readonly type: string;
  /** SQL for the value, and for something that has the same information and is cheaper to compute. */
  readonly sql: string;
  readonly hashedSql: string;
}

function columnsOf({ published, definition }: TableOptions): Column[] {
  const columns = published.columns.map(({ name, type, send }): Column => {
    const sql = `t.${quoteName(name)}`;
    const isVector = ['vector', 'halfvec', 'sparsevec'].includes(type);
    return { name, type, sql, hashedSql: isVector ? `sha256(${send}(${sql}))` : sql };
  });
  const { crdt } = definition.conflicts;
  if (crdt === undefined) return columns;
  const sql = `pgquorum.crdt_values(v.crdt, ${quoteText(JSON.stringify(crdt))})`;
  return [...columns, { name: crdtColumn, type: 'jsonb', sql, hashedSql: sql }];
}

/** The columns are sorted, because their order may differ between nodes. */
function hashSqlOf(columns: readonly Column[]): string {
  const sorted = columns.toSorted((a, b) => (a.name < b.name ? -1 : 1));
  const shape = hash(
    'sha256',
    JSON.stringify([encoderVersion, sorted.map(({ name, type }) => [name, type])]),
  );
  const of = (text: string): string =>
    `hashtextextended((${text}) collate "C", ${parseInt(shape.slice(0, 12), 16)})`;
  const values = sorted.map(({ hashedSql }) => of(`${hashedSql}::text`));
  return `case when t.tableoid is null then '' else to_hex(${of(`array[${values.join(', ')}]::text`)}) end`;
}

/** Only a compressed value must be read to know its size. */
const bytesSql = (value: string): string =>
  `coalesce(case when pg_column_compression(${value}) is null then pg_column_size(${value})
    else octet_length(${value}::text) end, 0)::bigint`;
