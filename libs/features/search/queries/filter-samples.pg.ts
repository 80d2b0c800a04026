/**
 * Estimates how many rows of a node pass a filter, from a random sample of the table's pages. Applications use the same
 * filters again and again, so a result is kept for some seconds. An outdated result can make a search slower, but not
 * incomplete.
 */
import type pg from 'pg';
import { monotonicMs } from '#core/platform/runtime.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { runPrepared } from '#core/postgres/driver/statements.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { inOneAnswer } from '#core/postgres/driver/pipeline.pg.ts';
import { statement } from '#core/tables/write-statements.ts';
import type { SearchRequest } from './request.ts';
import { sampleStatement, tableStatement, type Sample } from '#core/rows/filters/sample.ts';
import type { Wanted } from './statement.ts';
import { shapeOf } from '#core/rows/index.ts';
import { rowsFound } from './plan.ts';
import { tenantStatement, type TenantFacts } from './tenant-sql.ts';

/**
 * How long results are cached. Facts about the table expire soon, so that searches quickly avoid an index that misses
 * rows. The selectivity of a filter changes slowly.
 */
const keptMs = { table: 1000, sample: 10_000 };
const keptMax = 1000;
/** The longest filter whose sample is cached, in characters. Longer filters are hardly ever repeated. */
const filterMax = 2000;

type Counts = Pick<Sample, 'rows' | 'passing' | 'found' | 'share'>;
type Table = Omit<Sample, 'rows' | 'passing' | 'found'> & {
  /** Whether the table has a vector index, even one that misses rows. */
  readonly hasVectorIndex: boolean;
};

class Remembered<T> {
  readonly #found = new Map<string, { readonly value: T; readonly untilMs: number }>();
  readonly #keptMs: number;

  constructor(keptMs: number) {
    this.#keptMs = keptMs;
  }

  get(key: string): T | undefined {
    const found = this.#found.get(key);
    return found !== undefined && monotonicMs() < found.untilMs ? found.value : undefined;
  }

  set(key: string, value: T): T {
    if (this.#found.size >= keptMax) this.#found.clear();
    this.#found.set(key, { value, untilMs: monotonicMs() + this.#keptMs });
    return value;
  }
}

export interface Sampled {
  /** The node's name. */
  readonly node: string;
  readonly collection: CollectionRow;
  readonly request: SearchRequest;
  readonly shards: Wanted['shards'];
}

type OfTenant = Pick<Sampled, 'node' | 'collection'> & { readonly tenant: string };

/** `ms` is the time that Postgres has just spent on the sample. It is 0 if the sample was remembered. */
export type TimedSample = Sample & { readonly ms: number };

export class FilterSamples {
  readonly #tables = new Remembered<Table>(keptMs.table);
  readonly #samples = new Remembered<Counts>(keptMs.sample);
  /**
   * For each shape of a filter (the filter without its values), the recent sample in which indexes found the most rows.
   */
  readonly #shapes = new Remembered<Counts>(keptMs.sample);
  readonly #largeTenants = new Remembered<TenantFacts>(keptMs.sample);

  /** Returns the facts about the table that need no sample. */
  async tableOf(
    client: pg.ClientBase,
    { node, collection }: Pick<Sampled, 'node' | 'collection'>,
    timeoutMs: number,
  ): Promise<Table> {
    const place = placeOf(node, collection);
    const known = this.#tables.get(place);
    if (known !== undefined) return known;
    const { rows } = await inTime(client, timeoutMs, () => readTable(client, collection));
    return this.#tables.set(place, rows[0]!);
  }

  /** Returns the cached facts of a tenant that was recently measured as large. Otherwise undefined. */
  largeTenant({ node, collection, tenant }: OfTenant): TenantFacts | undefined {
    return this.#largeTenants.get(`${placeOf(node, collection)} ${tenant}`);
  }

  async measureTenant(
    client: pg.ClientBase,
    { node, collection, tenant }: OfTenant,
    timeoutMs: number,
  ): Promise<TenantFacts> {
    const { text, values } = tenantStatement(collection, tenant);
    const { rows } = await inTime(client, timeoutMs, () => client.query<TenantFacts>(text, values));
    const facts = rows[0]!;
    return facts.isLarge ? this.#largeTenants.set(`${placeOf(node, collection)} ${tenant}`, facts) : facts;
  }

  /**
   * A recent sample of a filter that differs only in its values. Null if there is none, or if this filter has a sample
   * of its own.
   */
  async ofSimilar(client: pg.ClientBase, sampled: Sampled, timeoutMs: number): Promise<Sample | null> {
    const table = await this.tableOf(client, sampled, timeoutMs);
    const { filter } = sampled.request;
    if (this.#samples.get(keyOf(sampled, table, filter)) !== undefined) return null;
    const similar = this.#shapes.get(keyOf(sampled, table, shapeOf(filter)));
    return similar === undefined ? null : { ...table, ...similar };
  }

  async of(client: pg.ClientBase, sampled: Sampled, timeoutMs: number): Promise<TimedSample> {
    const { collection, request, shards } = sampled;
    const table = await this.tableOf(client, sampled, timeoutMs);
    const key = keyOf(sampled, table, request.filter);
    const known = this.#samples.get(key);
    if (known !== undefined) return { ...table, ...known, ms: 0 };
    const { text, values } = sampleStatement(collection, request, { shards, ...table });
    const { rows } = await inTime(client, timeoutMs, () =>
      client.query<Pick<TimedSample, 'rows' | 'passing' | 'found' | 'ms'>>(text, [...values]),
    );
    const { ms, ...counted } = rows[0]!;
    const counts = { ...counted, share: table.share };
    if (key.length <= filterMax) this.#samples.set(key, counts);
    const shape = keyOf(sampled, table, shapeOf(request.filter));
    const before = this.#shapes.get(shape);
    if (shape.length <= filterMax && (before === undefined || rowsFound(counts) > rowsFound(before)))
      this.#shapes.set(shape, counts);
    return { ...table, ...counted, ms };
  }
}

const placeOf = (node: string, { name, createdAt }: CollectionRow): string =>
  `${node} ${name} ${createdAt.getTime()}`;

/**
 * The cache key of a sample. The key stays the same until the table has grown to about twice its size, or shrunk to
 * half.
 */
const keyOf = ({ node, collection, shards }: Sampled, { share }: Table, filter: unknown): string =>
  JSON.stringify([placeOf(node, collection), filter, shards, Math.round(Math.log2(share))]);

function readTable(client: pg.ClientBase, collection: CollectionRow): Promise<pg.QueryResult<Table>> {
  const { text, values } = tableStatement(collection);
  return runPrepared(client, { ...statement(text), values });
}

const timeoutStatement = statement(`select set_config('statement_timeout', $1, true)`);

/** Runs `send` with `statement_timeout` set to `timeoutMs`. */
async function inTime<T>(client: pg.ClientBase, timeoutMs: number, send: () => Promise<T>): Promise<T> {
  const [, answer] = await inOneAnswer(client, () =>
    awaitAll([runPrepared(client, { ...timeoutStatement, values: [String(timeoutMs)] }), send()]),
  );
  return answer;
}
