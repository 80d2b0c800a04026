/**
 * Reads the states of a collection from a node. It also reads closed conflict records, because a record that was
 * resolved here may still be open elsewhere. changelog/wal/reread.pg.ts explains why a state is read in one snapshot
 * and why the source then waits for the disk.
 */
import type pg from 'pg';
import { keepPace } from '../../platform/bandwidth/keep-pace.ts';
import type { Pace } from '../../platform/bandwidth/pace.ts';
import { OriginCatalog, type PublishedCollection } from '../../changelog/wal/catalog.pg.ts';
import { isRowless, readStates } from '../../changelog/wal/reread.pg.ts';
import { partsBySize, stateSizeSql } from '../../changelog/wal/state-size.pg.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { bytesReadBy } from '../../postgres/session.pg.ts';
import { keyText, type ConflictChange, type KeyTexts, type StatePlace } from '../../model/changes/change.ts';
import {
  conflictChange,
  conflictJsonSql,
  keepsSiblingsSql,
  recordFromJson,
  type ConflictJson,
} from '../../model/changes/conflict-record.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import type { StateBatch, StateSource } from './port.ts';

/** The size limit of a batch. A row that is larger than `bytes` is a batch of its own. */
export interface BatchLimit {
  readonly rows: number;
  readonly bytes: number;
}

const usualLimit: BatchLimit = { rows: 500, bytes: 8 * 1024 * 1024 };

export interface NodeSourceOptions {
  readonly limit?: BatchLimit | undefined;
  /** Each batch waits for the bandwidth limit, and all bytes received for it count. */
  readonly pacing?: { readonly pace: Pace; readonly signal: AbortSignal } | undefined;
}

/**
 * A bandwidth limit makes batches smaller, so that the load is even. Below this size the overhead per batch is too
 * high.
 */
const pacedBytesMin = 64 * 1024;

interface KeyedBatch {
  readonly batch: Omit<StateBatch, 'next'>;
  readonly last: StatePlace | null;
}

interface SizedKey {
  readonly shard: number;
  readonly key: KeyTexts;
  readonly bytes: number;
}

/** Nothing else may use the connection while this reads. */
export class NodeSource implements StateSource {
  readonly #client: pg.Client;
  readonly #catalog: OriginCatalog;
  readonly #limit: BatchLimit;
  readonly #pacing: NodeSourceOptions['pacing'];
  #source: PublishedCollection;
  /** The next batch is not expected to hold more keys than this. */
  #likelyMax = Infinity;

  private constructor(
    catalog: OriginCatalog,
    source: PublishedCollection,
    { client, limit, pacing }: NodeSourceOptions & { readonly client: pg.Client },
  ) {
    this.#client = client;
    this.#catalog = catalog;
    this.#source = source;
    this.#limit = limit ?? usualLimit;
    this.#pacing = pacing;
  }

  static async open(
    client: pg.Client,
    collection: string,
    options: NodeSourceOptions = {},
  ): Promise<NodeSource> {
    const catalog = new OriginCatalog(client);
    await catalog.reload();
    const source = catalog.require(collection);
    if (source === undefined) throw notHere(collection);
    return new NodeSource(catalog, source, { ...options, client });
  }

  async *from(place: StatePlace, lastShard?: number): AsyncGenerator<StateBatch> {
    for (let next: StatePlace | null = place; next !== null;) {
      const { batch, last } = await this.#nextBatch(next, lastShard);
      yield { ...batch, next: last };
      next = last;
    }
  }

  /** Several small shards may share a batch. */
  #nextBatch({ shard, after }: StatePlace, lastShard: number | undefined): Promise<KeyedBatch> {
    const values: unknown[] = [shard];
    const beyond =
      after === null
        ? 'v.shard >= $1'
        : `(v.shard, ${this.#keyList}) > ($1, ${this.#bindKey(after, values)})`;
    const upTo = lastShard === undefined ? '' : ` and v.shard <= $${values.push(lastShard)}`;
    return this.#paced(() => this.#batchOf(`${beyond}${upTo}`, values, this.#limit.rows));
  }

  async *of(keys: readonly KeyTexts[]): AsyncGenerator<StateBatch> {
    for (let at = 0; at < keys.length; at += this.#limit.rows) {
      const page = keys.slice(at, at + this.#limit.rows).map((key) => ({ key }));
      const parts = await this.#paced(() => partsBySize(this.#client, this.#source, page, this.#bytesMax));
      for (const part of parts)
        yield { ...(await this.#paced(() => this.#read(part.map(({ key }) => key)))), next: null };
    }
  }

  async #paced<T>(read: () => Promise<T>): Promise<T> {
    if (this.#pacing === undefined) return read();
    const { pace, signal } = this.#pacing;
    await keepPace(pace, signal);
    const before = bytesReadBy(this.#client);
    try {
      return await read();
    } finally {
      pace.spend(bytesReadBy(this.#client) - before);
    }
  }

  get #bytesMax(): number {
    return Math.min(this.#limit.bytes, Math.max(pacedBytesMin, this.#pacing?.pace.askBytesMax ?? Infinity));
  }

  /**
   * Returns the first states that match the condition. `last` is null if there are no more. A row that cannot be sent
   * is found by halving the batch.
   */
  async #batchOf(where: string, values: unknown[], rowsMax: number): Promise<KeyedBatch> {
    const rows = Math.min(rowsMax, this.#likelyMax);
    try {
      return await this.#sendable(where, values, rows);
    } catch (cause) {
      // The text would be longer than 1 GB, for example because JSON escapes many characters of a value.
      if (!hasCondition(cause, 'program_limit_exceeded')) throw cause;
      this.#likelyMax = Math.max(1, rows >> 1);
      if (rows > 1) return this.#batchOf(where, values, rowsMax);
      const [last] = await this.#pageOf(where, values, { rows, size: '0' });
      return { batch: { ...this.#empty, unsendable: [last!.key] }, last: placeOf(last!) };
    }
  }

  async #sendable(where: string, values: unknown[], rows: number): Promise<KeyedBatch> {
    const page = await this.#pageOf(where, values, { rows, size: stateSizeSql(this.#source) });
    const fitting = fit(page, this.#bytesMax);
    const done = fitting.length === page.length && page.length < rows;
    // The sizes of keys that do not fit are read again for the next batch, which costs time and bandwidth. So ask for
    // fewer keys.
    this.#likelyMax = fitting.length < page.length ? 2 * fitting.length : Infinity;
    return {
      batch: await this.#read(fitting.map((one) => one.key)),
      last: done ? null : placeOf(fitting.at(-1)!),
    };
  }

  async #read(keys: readonly KeyTexts[]): Promise<Omit<StateBatch, 'next'>> {
    if (keys.length === 0) return this.#empty;
    const { collection } = this.#source;
    const states = await this.#catalog.reading(collection, (source) => {
      this.#source = source;
      return readStates(this.#client, source, keys, { requests: 'all' });
    });
    if (states === undefined) throw notHere(collection);
    const stateless = keys.filter((key) => !states.has(keyText(key)));
    const records = await this.#otherRecords(keys, stateless);
    await waitFlushed(this.#client);
    const { rowless = [], whole = [] } = Object.groupBy(states.values(), (state) =>
      isRowless(this.#source, state) ? 'rowless' : 'whole',
    );
    return {
      ...this.#empty,
      changes: [...whole, ...records],
      states: whole.length,
      rowless: rowless.map((change) => change.key),
    };
  }

  get #empty(): Omit<StateBatch, 'next'> {
    return { collection: this.#source.collection, changes: [], states: 0, rowless: [], unsendable: [] };
  }

  /**
   * Reads conflict records that no state carries: closed ones, and those of keys without a state (rows that returned
   * after a purge). Also siblings: they stay open after later writes, but a node that has such a write would regard
   * them as superseded if they came as part of a state.
   */
  async #otherRecords(keys: readonly KeyTexts[], stateless: readonly KeyTexts[]): Promise<ConflictChange[]> {
    const { rows } = await this.#client.query<{ record: ConflictJson }>(
      `select ${conflictJsonSql('c')} as record from pgquorum.conflict c where c.collection = $1
        and c.key = any($2::text[])
        and (c.state <> 'open' or c.key = any($3::text[]) or ${keepsSiblingsSql('c.collection')})`,
      [this.#source.collection, keys.map(keyText), stateless.map(keyText)],
    );
    return rows.map((row) => conflictChange(recordFromJson(row.record)));
  }

  async #pageOf(
    where: string,
    values: readonly unknown[],
    { rows, size }: { readonly rows: number; readonly size: string },
  ): Promise<SizedKey[]> {
    const order = `v.shard, ${this.#keyList}`;
    const result = await this.#client.query<unknown[]>({
      text: `select v.shard, ${this.#keyTexts('v')}, ${size}
        from (select v.* from ${this.#versions} v where ${where} order by ${order} limit $${values.length + 1}) v
        left join ${this.#table} t on ${this.#sameKey} order by ${order}`,
      values: [...values, rows],
      rowMode: 'array',
    });
    return result.rows.map((row) => this.#sized(row));
  }

  #sized([shard, ...row]: unknown[]): SizedKey {
    return { shard: Number(shard), key: row.slice(0, -1) as string[], bytes: Number(row.at(-1)) };
  }

  get #keyList(): string {
    return this.#source.keyColumns.map((name) => `v.${quoteName(name)}`).join(', ');
  }

  /** Adds a key to `values` and returns its parameters. */
  #bindKey(key: KeyTexts, values: unknown[]): string {
    return key.map((text, at) => `$${values.push(text)}::text::${this.#source.keyTypes[at]}`).join(', ');
  }

  get #versions(): string {
    return `pgquorum.${quoteName(`version_${this.#source.collection}`)}`;
  }

  get #table(): string {
    return quoteTable({ schema: this.#source.schema, name: this.#source.table });
  }

  get #sameKey(): string {
    return this.#source.keyColumns.map((name) => `t.${quoteName(name)} = v.${quoteName(name)}`).join(' and ');
  }

  #keyTexts(alias: string): string {
    return this.#source.keyColumns.map((name) => `${alias}.${quoteName(name)}::text`).join(', ');
  }
}

const placeOf = ({ shard, key }: SizedKey): StatePlace => ({ shard, after: key });

const notHere = (collection: string): PgquorumError =>
  new PgquorumError('schema_drift', `this node has no collection ${collection}`);

/** Returns the first keys that fit into one batch, at least one. */
function fit(keys: readonly SizedKey[], bytesMax: number): readonly SizedKey[] {
  let bytes = 0;
  const end = keys.findIndex((one, at) => (bytes += one.bytes) > bytesMax && at > 0);
  return end === -1 ? keys : keys.slice(0, end);
}
