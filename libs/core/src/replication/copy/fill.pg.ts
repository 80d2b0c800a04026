/**
 * Fills a target that lacks most keys, page by page, in the order of shards and keys (port.ts). Most keys of a page are
 * bulk loaded (load.pg.ts). The caller must merge the others: keys that the target already has, because they were
 * written meanwhile, and keys with CRDT fields or conflict records.
 */
import type pg from 'pg';
import { OriginCatalog, type PublishedCollection } from '../../changelog/index.pg.ts';
import { inVersions, keyColumnsSql } from '../../tables/key-sql.ts';
import { keyTextSql, versionTable } from '../../tables/trigger.ts';
import { keyTextsSql } from '../../tables/unversioned-rows.ts';
import type { KeyTexts, StatePlace } from '../../model/changes/change.ts';
import { BatchSize } from '../../platform/batch-size.ts';
import { isStatementError } from '../../postgres/classify.ts';
import { flushLocallyIfBehindSql } from '../../postgres/flush.pg.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { begin, rollBack } from '../../postgres/transaction.pg.ts';
import type { ApplySession } from '../apply/target/session.pg.ts';
import type { TargetTable } from '../apply/target/target-table.ts';
import { keyValuesSql, loadableTable, loadStates } from './load.pg.ts';
import { hasFieldsSql } from '../../model/columns/state.ts';

export interface FillOptions {
  readonly from: pg.Client;
  readonly session: ApplySession;
  readonly collection: string;
  readonly lastShard: number | undefined;
  /**
   * The number of keys in a page. The first page has `first` keys, so choose a number of keys whose states are known to
   * be small in total.
   */
  readonly keys: { readonly first: number; readonly max: number };
  readonly copied: boolean;
}

export interface FilledPage {
  /** The number of keys that are durable on the target. */
  readonly loaded: number;
  /** The keys that were not loaded. The caller must merge them before it saves `next`. */
  readonly left: readonly KeyTexts[];
  readonly next: StatePlace | null;
}

const pageMs = 1500;
/** If more than this fraction of a page cannot be bulk loaded, loading ends, and the caller merges the whole page. */
const leftShareMax = 0.25;
/** Loading ends after this many refused pages in a row, each smaller than the one before. */
const refusalsMax = 3;

/** These settings force index scans on the source. Otherwise a plan could read a whole table for each page. */
const reading = {
  isolation: 'repeatable read',
  access: 'read only',
  settings: {
    jit: 'off',
    enable_seqscan: 'off',
    enable_hashjoin: 'off',
    enable_mergejoin: 'off',
    enable_bitmapscan: 'off',
  },
} as const;

/**
 * Bulk loads pages from `start` on. Stops early if loading is not possible, or not worth it. The caller then merges
 * from the last `next`.
 */
export async function* fill(options: FillOptions, start: StatePlace): AsyncGenerator<FilledPage> {
  const catalog = new OriginCatalog(options.from);
  await catalog.reload();
  const source = catalog.find(options.collection);
  const table = source === undefined ? null : await loadableTable(options.session, source);
  if (source === undefined || table === null) return;
  const size = new BatchSize({ ...options.keys, aimMs: pageMs });
  const pages = new Pages(options, source, table);
  for (let place: StatePlace | null = start, refusals = 0; place !== null && refusals < refusalsMax;) {
    const from: StatePlace = place;
    const page = await size.run((keys) => pages.load(from, keys));
    if (page === 'crowded') return;
    if (page === 'refused') {
      size.shrink();
      refusals += 1;
      continue;
    }
    yield page;
    place = page.next;
    refusals = 0;
  }
}

interface Survey {
  readonly keys: number;
  readonly rows: number;
  readonly shards: number[];
  readonly hasRequests: boolean;
  /** The keys that must be merged (they cannot be loaded, or the target has them), and how many of them have a row. */
  readonly left: KeyTexts[];
  readonly leftRows: number;
}

class Pages {
  readonly #options: FillOptions;
  readonly #source: PublishedCollection;
  readonly #table: TargetTable;
  readonly #versions: string;
  readonly #order: string;

  constructor(options: FillOptions, source: PublishedCollection, table: TargetTable) {
    this.#options = options;
    this.#source = source;
    this.#table = table;
    this.#versions = versionTable(table);
    this.#order = `v.shard, ${keyColumnsSql(inVersions(table), 'v.')}`;
  }

  async load(place: StatePlace, keys: number): Promise<FilledPage | 'crowded' | 'refused'> {
    const { from, session, copied } = this.#options;
    let isOpen = true;
    const beforeCommit = (): Promise<unknown> => {
      isOpen = false;
      return awaitAll([from.query('commit'), from.query(flushLocallyIfBehindSql)]);
    };
    try {
      const [, next] = await awaitAll([begin(from, reading), this.#endOf(place, keys)]);
      const range = this.#rangeSql(place, next);
      const leftMax = Math.floor(keys * leftShareMax);
      const taken = await this.#takenIn(range, leftMax + 1);
      const found = taken.length > leftMax ? null : await this.#survey(range, taken);
      if (found === null || found.left.length > leftMax) return 'crowded';
      const { shards, hasRequests: withRequests, left } = found;
      const chosen = left.length === 0 ? range : `${range} and not ${this.#isAmongSql(left)}`;
      const load = {
        from,
        source: this.#source,
        chosen,
        rows: found.rows - found.leftRows,
        hasTombstones: found.rows < found.keys,
        shards,
        withRequests,
        copied,
        beforeCommit,
      };
      return (await loadStates(session, this.#table, load))
        ? { loaded: found.keys - left.length, left, next }
        : 'refused';
    } catch (cause) {
      // For example, the table is being altered. The caller then merges the page, and a merge reports such an error
      // better.
      if (!isStatementError(cause)) throw cause;
      return 'refused';
    } finally {
      if (isOpen) await rollBack(from);
    }
  }

  /** Returns where a page of `keys` keys ends if it begins at `place`. Null if fewer keys remain. */
  async #endOf(place: StatePlace, keys: number): Promise<StatePlace | null> {
    const { rows } = await this.#options.from.query<StatePlace>(
      `select v.shard, ${keyTextsSql(inVersions(this.#table), 'v.')} as after from (select ${this.#order}
        from ${this.#versions} v where ${this.#rangeSql(place, null)}
        order by ${this.#order} offset ${keys - 1} limit 1) v`,
    );
    return rows[0] ?? null;
  }

  #rangeSql(first: StatePlace, last: StatePlace | null): string {
    const placeSql = ({ shard, after }: StatePlace): string =>
      `(${shard}, ${keyValuesSql(this.#source.keyTypes, after!)})`;
    return [
      first.after === null ? `v.shard >= ${first.shard}` : `(${this.#order}) > ${placeSql(first)}`,
      last === null
        ? `v.shard <= ${this.#options.lastShard ?? this.#table.shards}`
        : `(${this.#order}) <= ${placeSql(last)}`,
    ].join(' and ');
  }

  /**
   * Returns the keys of the range that the target already has. If the target sorts keys differently, this query misses
   * some. The load then fails on the target's primary key.
   */
  async #takenIn(range: string, max: number): Promise<KeyTexts[]> {
    const { rows } = await this.#options.session.client.query<{ key: KeyTexts }>(
      `select ${keyTextsSql(inVersions(this.#table), 'v.')} as key
       from ${this.#versions} v where ${range} limit ${max}`,
    );
    return rows.map(({ key }) => key);
  }

  async #survey(range: string, taken: readonly KeyTexts[]): Promise<Survey> {
    const keyed = inVersions(this.#table);
    const collection = quoteText(this.#table.collection);
    const records = `select from pgquorum.conflict c where c.collection = ${collection}`;
    const isLeft = `${hasFieldsSql} or ${taken.length === 0 ? 'false' : this.#isAmongSql(taken)}
      or (exists (${records}) and exists (${records} and c.key = ${keyTextSql(keyed, 'v.')} offset 0))`;
    const { rows } = await this.#options.from.query<Survey>(
      `select count(*)::int as keys, count(*) filter (where not v.deleted)::int as rows,
        coalesce(array_agg(distinct v.shard), '{}') as shards,
        coalesce(json_agg(${keyTextsSql(keyed, 'v.')}) filter (where v.__left), '[]') as left,
        count(*) filter (where v.__left and not v.deleted)::int as "leftRows",
        exists (select from pgquorum.request r where r.collection = ${collection}) as "hasRequests"
       from (select ${this.#order}, v.deleted, ${isLeft} as __left from ${this.#versions} v where ${range} offset 0) v`,
    );
    return rows[0]!;
  }

  /**
   * SQL: the version `v` has one of these keys. In this form, Postgres looks each row up in a hash table of the keys.
   */
  #isAmongSql(keys: readonly KeyTexts[]): string {
    const values = keys.map((key) => `(${keyValuesSql(this.#source.keyTypes, key)})`);
    return `((${keyColumnsSql(inVersions(this.#table), 'v.')}) in (select * from (values ${values.join(', ')}) k))`;
  }
}
