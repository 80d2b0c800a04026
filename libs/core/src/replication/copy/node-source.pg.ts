/**
 * Reads the states of a collection from a node. It also reads closed conflict records, because a record that was
 * resolved on this node may still be open elsewhere. changelog/wal/reread.pg.ts explains why a state is read in one
 * snapshot and why the source then waits for the disk.
 *
 * The node may be far away. So the next list of keys and the next batches are asked for before the earlier ones have
 * arrived. On a connection with `pipeline`, the link then stays full.
 */
import type pg from 'pg';
import { applyBackpressure } from '../../platform/bandwidth/backpressure.ts';
import type { Limiter } from '../../platform/bandwidth/limiter.ts';
import {
  copyOutStates,
  isRowless,
  OriginCatalog,
  partsBySize,
  type PublishedCollection,
} from '../../changelog/index.pg.ts';
import { flushLocallyIfBehindSql } from '../../postgres/flush.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { bytesReadBy } from '../../postgres/session.pg.ts';
import { keyText, type ConflictChange, type KeyTexts, type StatePlace } from '../../model/changes/change.ts';
import {
  conflictChange,
  conflictJsonSql,
  outlastsWritesSql,
  recordFromJson,
  type ConflictJson,
} from '../../model/changes/conflict-record.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { findNeedless, listKeys, type ListedKey } from './key-list.pg.ts';
import type { StateBatch, StateSource } from './port.ts';

/** The size limit of a batch. A row that is larger than `bytes` is a batch of its own. */
export interface BatchLimit {
  readonly rows: number;
  readonly bytes: number;
}

const usualLimit: BatchLimit = { rows: 500, bytes: 8 * 1024 * 1024 };

/**
 * The keys of this many batches are listed at once, and at most this many batches are read ahead. The byte limit
 * applies to all of them together.
 */
const batchesAhead = 20;
/** The estimated size in bytes of one key in a key list, and of one version in a batch. */
const listedBytes = 100;
const versionBytes = 150;

export interface NodeSourceOptions {
  readonly limit?: BatchLimit | undefined;
  /**
   * Each batch waits until the bandwidth limit allows it, and all bytes received for the batch count towards the limit.
   */
  readonly backpressure?: { readonly limiter: Limiter; readonly signal: AbortSignal } | undefined;
  /**
   * Limits the read-ahead to the keys that the consumer takes in one second, so that states are not outdated when they
   * are merged.
   */
  readonly keysPerSecond?: number | undefined;
  /** A connection to the target. If set, `from` leaves out the states that the target does not need. */
  readonly lackedBy?: pg.Client | undefined;
  /** Once this returns true, `from` ends after the batches that it has asked for already. */
  readonly stops?: (() => boolean) | undefined;
}

/**
 * A bandwidth limit makes batches smaller, so that the load is even. But it never lowers their byte limit below this
 * size, because the overhead per batch would be too high.
 */
const limitedBytesMin = 64 * 1024;

/** A batch that is not read yet. */
interface Planned extends Pick<StateBatch, 'skipped' | 'next'> {
  readonly keys: readonly KeyTexts[];
  readonly bytes: number;
}

interface Listed {
  readonly keys: readonly ListedKey[];
  readonly isLast: boolean;
}

type Read = Omit<StateBatch, 'skipped' | 'next'>;

/** Nothing else may use the connection while states are being read. */
export class NodeSource implements StateSource {
  readonly #client: pg.Client;
  readonly #catalog: OriginCatalog;
  readonly #limit: BatchLimit;
  readonly #options: NodeSourceOptions;
  #source: PublishedCollection;
  /** How many of the bytes received on the connection were already counted towards the bandwidth limit. */
  #spentBytes: number;

  private constructor(
    catalog: OriginCatalog,
    source: PublishedCollection,
    { client, ...options }: NodeSourceOptions & { readonly client: pg.Client },
  ) {
    this.#client = client;
    this.#catalog = catalog;
    this.#source = source;
    this.#limit = options.limit ?? usualLimit;
    this.#options = options;
    this.#spentBytes = bytesReadBy(client);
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
    const ahead: { readonly planned: Planned; readonly batch: Promise<StateBatch> }[] = [];
    const hasCapacity = (next: Planned): boolean => {
      const all = [next, ...ahead.map(({ planned }) => planned)];
      return (
        all.length <= batchesAhead &&
        all.reduce((sum, { bytes }) => sum + bytes, 0) <= this.#bytesMax &&
        all.reduce((sum, { keys }) => sum + keys.length, 0) <= (this.#options.keysPerSecond ?? Infinity)
      );
    };
    for await (const planned of this.#plan(place, lastShard)) {
      while (ahead.length > 0 && !hasCapacity(planned)) yield await ahead.shift()!.batch;
      if (this.#options.stops?.() === true) break;
      await this.#applyBackpressure();
      ahead.push({ planned, batch: awaitedLater(this.#readPlanned(planned)) });
    }
    while (ahead.length > 0) yield await ahead.shift()!.batch;
  }

  async *of(keys: readonly KeyTexts[]): AsyncGenerator<StateBatch> {
    for (let at = 0; at < keys.length; at += this.#limit.rows) {
      const page = keys.slice(at, at + this.#limit.rows).map((key) => ({ key }));
      await this.#applyBackpressure();
      for (const part of await this.#counted(partsBySize(this.#client, this.#source, page, this.#bytesMax))) {
        await this.#applyBackpressure();
        yield { ...(await this.#counted(this.#read(part.map(({ key }) => key)))), skipped: 0, next: null };
      }
    }
  }

  /** Cuts the lists of keys into batches. Several small shards may share a batch. */
  async *#plan(place: StatePlace, lastShard: number | undefined): AsyncGenerator<Planned> {
    const { lackedBy } = this.#options;
    await this.#applyBackpressure();
    for (let listing = this.#list(place, lastShard); ;) {
      const { keys, isLast } = await listing;
      if (!isLast) {
        await this.#applyBackpressure();
        listing = awaitedLater(this.#list(placeOf(keys.at(-1)!), lastShard));
      }
      const needless = lackedBy === undefined ? new Set() : await findNeedless(lackedBy, this.#source, keys);
      let open = { keys: [] as KeyTexts[], bytes: 0, skipped: 0 };
      for (const [at, listed] of keys.entries()) {
        if (needless.has(listed)) {
          open.skipped += 1;
          continue;
        }
        const bytes = listed.bytes + versionBytes;
        const isFull = open.keys.length === this.#limit.rows || open.bytes + bytes > this.#batchBytesMax;
        if (isFull && open.keys.length > 0) {
          yield { ...open, next: placeOf(keys[at - 1]!) };
          open = { keys: [], bytes: 0, skipped: 0 };
        }
        open.keys.push(listed.key);
        open.bytes += bytes;
      }
      yield { ...open, next: isLast ? null : placeOf(keys.at(-1)!) };
      if (isLast) return;
    }
  }

  async #list(place: StatePlace, lastShard: number | undefined): Promise<Listed> {
    const { rows } = this.#limit;
    const list = async (keysMax: number, withSizes: boolean): Promise<Listed> => {
      const withDigests = this.#options.lackedBy !== undefined;
      const keys = await this.#reading((source) =>
        this.#counted(listKeys(this.#client, source, { place, lastShard, keysMax, withSizes, withDigests })),
      );
      return { keys, isLast: keys.length < keysMax };
    };
    try {
      return await list(Math.min(rows * batchesAhead, Math.ceil(this.#bytesMax / listedBytes)), true);
    } catch (cause) {
      // One of the rows may be too long to be sent. In a list without sizes, each row becomes a batch of its own, which
      // isolates that row.
      if (!hasCondition(cause, 'program_limit_exceeded')) throw cause;
    }
    return list(rows, true).catch((cause: unknown) => {
      if (!hasCondition(cause, 'program_limit_exceeded')) throw cause;
      return list(rows, false);
    });
  }

  async #applyBackpressure(): Promise<void> {
    const { backpressure } = this.#options;
    if (backpressure !== undefined) await applyBackpressure(backpressure.limiter, backpressure.signal);
  }

  /** Counts the bytes that have arrived towards the bandwidth limit. */
  #counted<T>(read: Promise<T>): Promise<T> {
    return read.finally(() => {
      const bytes = bytesReadBy(this.#client);
      this.#options.backpressure?.limiter.spend(bytes - this.#spentBytes);
      this.#spentBytes = bytes;
    });
  }

  /** The most bytes that are asked for at a time. */
  get #bytesMax(): number {
    const limited = this.#options.backpressure?.limiter.askBytesMax ?? Infinity;
    return Math.min(this.#limit.bytes, Math.max(limitedBytesMin, limited));
  }

  /**
   * The byte limit of one batch. It is usually smaller than `#bytesMax`, so that several batches can be in the pipeline
   * together.
   */
  get #batchBytesMax(): number {
    return Math.min(this.#bytesMax, Math.max(limitedBytesMin, this.#limit.bytes / 4));
  }

  async #readPlanned({ keys, skipped, next }: Planned): Promise<StateBatch> {
    try {
      return { ...(await this.#counted(this.#read(keys))), skipped, next };
    } catch (cause) {
      // A row that is too long is alone in its batch, unless it has grown since it was listed.
      if (!hasCondition(cause, 'program_limit_exceeded') || keys.length > 1) throw cause;
      return { ...this.#empty, unsendable: keys, skipped, next };
    }
  }

  async #reading<T>(read: (source: PublishedCollection) => Promise<T>): Promise<T> {
    const { collection } = this.#source;
    const found = await this.#catalog.reading(collection, (source) => read((this.#source = source)));
    if (found === undefined) throw notHere(collection);
    return found;
  }

  /** Reads the states and conflict records of these keys, usually in one round trip. */
  async #read(keys: readonly KeyTexts[]): Promise<Read> {
    if (keys.length === 0) return this.#empty;
    const [states, usual] = await this.#reading((source) =>
      awaitAll([copyOutStates(this.#client, source, keys), this.#otherRecords(keys, [])]),
    );
    const stateless = keys.filter((key) => !states.has(keyText(key)));
    const records = stateless.length === 0 ? usual : await this.#otherRecords(keys, stateless);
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

  get #empty(): Read {
    return { collection: this.#source.collection, changes: [], states: 0, rowless: [], unsendable: [] };
  }

  /**
   * Reads conflict records that no state carries: closed ones, and those of keys without a state (rows that returned
   * after a purge). It also reads siblings, the records that stay open after later writes. If siblings came as part of
   * a state, a node that has a later write of the key would regard them as superseded.
   *
   * When this returns, the records and everything that was read before them are on the disk.
   */
  async #otherRecords(keys: readonly KeyTexts[], stateless: readonly KeyTexts[]): Promise<ConflictChange[]> {
    const records = this.#client.query<{ record: ConflictJson }>(
      `select ${conflictJsonSql('c')} as record from pgquorum.conflict c where c.collection = $1
        and c.key = any($2::text[])
        and (c.state <> 'open' or c.key = any($3::text[]) or ${outlastsWritesSql('c')})`,
      [this.#source.collection, keys.map(keyText), stateless.map(keyText)],
    );
    const [{ rows }] = await Promise.all([records, this.#client.query(flushLocallyIfBehindSql)]);
    return rows.map((row) => conflictChange(recordFromJson(row.record)));
  }
}

const placeOf = ({ shard, key }: ListedKey): StatePlace => ({ shard, after: key });

const notHere = (collection: string): PgquorumError =>
  new PgquorumError('schema_drift', `this node has no collection ${collection}`);

function awaitedLater<T>(promise: Promise<T>): Promise<T> {
  promise.catch(() => undefined); // the error is thrown when the promise is awaited, unless the consumer stops first
  return promise;
}
