/** Lists and counts conflict records. A record exists on all nodes that hold its shard. */
import type pg from 'pg';
import type { Node, Nodes } from '../../nodes/index.pg.ts';
import { listCollections, readCollection, type CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { hasJsonKeySql, inVersions } from '../../tables/key-sql.ts';
import { columnsSql, rowTextsSql, type TableColumn } from '../../tables/row-statements.ts';
import { versionTable } from '../../tables/trigger.ts';
import { conflictJsonSql } from '../../model/changes/conflict-record.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { makeCursor } from '../../platform/requests/list-query.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import {
  checkConflictId,
  filterConditions,
  type ConflictFilter,
  type ConflictQuery,
  type ListPosition,
} from './query.ts';
import { readAttempts } from './resolver-attempts.pg.ts';
import { conflictView, type ConflictView, type CurrentVersion, type StoredConflict } from './view.ts';

/**
 * With the filter `noise`, at most this many records are read for a page. So a page may have fewer items than the
 * limit. Its cursor points to where the reading stopped.
 */
const noiseScanMax = 5000;

export interface ConflictCount {
  readonly collection: string;
  readonly state: string;
  readonly kind: string;
  readonly count: number;
}

/** `foundAt` has microseconds, so that the next page begins exactly where the previous page ends. */
const selectSql = `select ${conflictJsonSql('c')} as record,
  to_char(c.found_at at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') as "foundAt" from pgquorum.conflict c`;

export class ConflictStore {
  readonly #nodes: Nodes;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  /**
   * Lists the records, newest first. Each node has its own time for when it found a conflict. So after a failover, a
   * page may repeat a record.
   */
  async list(
    query: ConflictQuery,
    deadline: Deadline,
  ): Promise<{ items: ConflictView[]; nextCursor?: string }> {
    const pages = await queryScopes(this.#stableOrder(), deadline, (client, scope) =>
      readPage(client, { ...query, scope }),
    );
    const { rows, more } = mergePages(pages, query.limit, positionOf);
    return {
      items: await this.#views(rows, deadline),
      ...(more === null ? {} : { nextCursor: makeCursor(more.foundAt, more.id) }),
    };
  }

  /** Returns one record, with the current row and version of its key. Row and version come from the same snapshot. */
  async get(id: string, deadline: Deadline): Promise<ConflictView> {
    const values = [checkConflictId(id)];
    let failed: unknown = null;
    for (const node of this.#stableOrder()) {
      try {
        const [found] = await node.run(deadline, async (client) =>
          compared(
            client,
            (await client.query<StoredConflict>(`${selectSql} where c.id = $1`, values)).rows,
            { withRow: true },
          ),
        );
        if (found !== undefined) return (await this.#views([found], deadline))[0]!;
      } catch (cause) {
        if (!isNodeFailure(cause)) throw cause;
        failed = cause;
      }
    }
    if (failed !== null && this.#nodes.live.length === 0)
      throw new PgquorumError('replicas_unavailable', 'no node can be read', { cause: failed });
    throw new PgquorumError('conflict_not_found', `conflict ${id}`);
  }

  /** Counts by collection, state and kind. */
  async count(
    filter: ConflictFilter,
    deadline: Deadline,
  ): Promise<{ items: ConflictCount[]; total: number }> {
    const counts = await queryScopes(this.#stableOrder(), deadline, (client, scope) =>
      countOn(client, { ...filter, scope }),
    );
    const items = addCounts(counts.flat());
    return { items, total: items.reduce((sum, { count }) => sum + count, 0) };
  }

  async #views(rows: readonly ComparedConflict[], deadline: Deadline): Promise<ConflictView[]> {
    const open = rows.filter(({ record }) => record.state === 'open').map(({ record }) => record.id);
    const attempts = await readAttempts(this.#nodes, open, deadline);
    return rows.map((row) =>
      conflictView({ ...row, attempt: attempts.get(row.record.id) ?? null }, (number) =>
        this.#nodes.nameOf(number),
      ),
    );
  }

  /** The nodes, in the same order for every page, so that usually the same node answers. */
  #stableOrder() {
    return this.#nodes.inOrder(
      this.#nodes.full.map((node) => node.name),
      'nearest',
    );
  }
}

type ComparedConflict = StoredConflict & {
  readonly noise: boolean | null;
  readonly current: CurrentVersion | null;
};

interface Scoped {
  readonly scope: ListScope | null;
}

/** Adds up the counts of several nodes, sorted as a single node sorts them. */
function addCounts(counts: readonly ConflictCount[]): ConflictCount[] {
  const groups = Map.groupBy(counts, ({ collection, state, kind }) =>
    JSON.stringify([collection, state, kind]),
  );
  return [...groups]
    .toSorted(([a], [b]) => (a < b ? -1 : 1))
    .map(([, same]) => ({ ...same[0]!, count: same.reduce((sum, { count }) => sum + count, 0) }));
}

async function readPage(
  client: pg.ClientBase,
  query: ConflictQuery & Scoped,
): Promise<Page<ComparedConflict>> {
  const kept: ComparedConflict[] = [];
  let after = query.after;
  for (let scanned = 0; ;) {
    const rows = await readRows(client, query, after);
    const page = rows.slice(0, query.limit);
    for (const row of await compared(client, page)) {
      if (query.noise !== null && row.noise !== query.noise) continue;
      kept.push(row);
      if (kept.length === query.limit) {
        const position = positionOf(row);
        return { rows: kept, more: row.record.id === rows.at(-1)!.record.id ? null : position };
      }
    }
    if (rows.length <= query.limit) return { rows: kept, more: null };
    after = positionOf(page.at(-1)!);
    scanned += page.length;
    if (scanned >= noiseScanMax) return { rows: kept, more: after };
  }
}

const positionOf = (row: StoredConflict): ListPosition => ({ foundAt: row.foundAt, id: row.record.id });

/** Reads one record more than the limit, which shows whether there is a next page. */
async function readRows(
  client: pg.ClientBase,
  query: ConflictQuery & Scoped,
  after: ListPosition | null,
): Promise<StoredConflict[]> {
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const conditions = [scopeCondition(query.scope, bind), ...filterConditions(query, bind)];
  if (after !== null) {
    const foundAt = bind(after.foundAt);
    conditions.push(
      `(c.found_at < ${foundAt}::timestamptz or (c.found_at = ${foundAt}::timestamptz and c.id > ` +
        `${bind(after.id)}::uuid))`,
    );
  }
  const text = `${selectSql} where ${conditions.join(' and ')} order by c.found_at desc, c.id limit ${query.limit + 1}`;
  return (await client.query<StoredConflict>(text, values)).rows;
}

/** Adds the current version of each key, and whether the conflict is noise (see `noiseSql`). */
async function compared(
  client: pg.ClientBase,
  rows: readonly StoredConflict[],
  { withRow = false } = {},
): Promise<ComparedConflict[]> {
  const found = new Map<string, { noise: boolean; current: CurrentVersion | null }>();
  for (const [name, records] of Map.groupBy(rows, (row) => row.record.collection)) {
    const collection = await readCollection(client, name);
    if (collection === null) continue;
    const options = await noiseOptions(client, collection);
    const row = withRow
      ? `, 'row', case when not v.deleted then ${rowTextsSql(options.columns, 't')} end`
      : '';
    const { rows: facts } = await client.query<{
      id: string;
      noise: boolean;
      current: CurrentVersion | null;
    }>(
      `select c.id, ${noiseSql(options)} as noise,
         case when v.hlc is not null then
         jsonb_build_object('hlc', v.hlc::text, 'origin', v.origin, 'counter', v.counter::text, 'clock', v.clock,
         'deleted', v.deleted${row}) end as current
       from ${currentJoinSql(options)} where c.id = any($1::uuid[])`,
      [records.map((row) => row.record.id)],
    );
    for (const fact of facts) found.set(fact.id, fact);
  }
  return rows.map((row) => ({ ...row, noise: null, current: null, ...found.get(row.record.id) }));
}

async function noiseOptions(
  client: pg.ClientBase,
  { table, definition }: CollectionRow,
): Promise<NoiseOptions> {
  const { rows: columns } = await client.query<TableColumn>(columnsSql, [table.schema, table.table]);
  const { cosineTolerance, counters = [] } = definition.conflicts;
  return { table, columns, cosineTolerance, counters };
}

async function countOn(client: pg.ClientBase, filter: ConflictFilter & Scoped): Promise<ConflictCount[]> {
  if (filter.noise === null)
    return countFrom(client, filter, { from: 'pgquorum.conflict c', conditions: [] });
  const collections =
    filter.collection === null
      ? await listCollections(client)
      : [await readCollection(client, filter.collection)].filter((collection) => collection !== null);
  const counts: ConflictCount[] = [];
  for (const collection of collections) {
    const options = await noiseOptions(client, collection);
    const only = { ...filter, collection: collection.name };
    const conditions = [`(${noiseSql(options)}) = ${filter.noise}`];
    counts.push(...(await countFrom(client, only, { from: currentJoinSql(options), conditions })));
  }
  return counts;
}

async function countFrom(
  client: pg.ClientBase,
  filter: ConflictFilter & Scoped,
  { from, conditions }: { readonly from: string; readonly conditions: readonly string[] },
): Promise<ConflictCount[]> {
  const values: unknown[] = [];
  const bind = (value: unknown): string => `$${values.push(value)}`;
  const where = [scopeCondition(filter.scope, bind), ...filterConditions(filter, bind), ...conditions];
  const { rows } = await client.query<Omit<ConflictCount, 'count'> & { count: string }>(
    `select c.collection, c.state, c.kind, count(*)::text as count from ${from} where ${where.join(' and ')}
      group by 1, 2, 3 order by 1, 2, 3`,
    values,
  );
  return rows.map((row) => ({ ...row, count: Number(row.count) }));
}

/*
 * Decides which node lists which conflict records, so that all nodes together list each record once.
 *
 * If every node holds every shard, any node has all records, and it is enough to ask one node. Records of a collection
 * with a shard map are only on the replicas of their shards. The records of a shard are listed by its first reachable
 * replica.
 */

export interface ListScope {
  readonly me: string;
  /** Names of the nodes that are asked, including this one. */
  readonly asked: readonly string[];
  /** True if this node lists the records of collections without a shard map. */
  readonly first: boolean;
}

/**
 * Condition: this node is the one that lists the record `c` of pgquorum.conflict. If the scope is null, all records
 * pass.
 */
function scopeCondition(scope: ListScope | null, bind: (value: unknown) => string): string {
  if (scope === null) return 'true';
  return `coalesce((select (select r.name from unnest(m.replicas) with ordinality r(name, place)
    where r.name = any(${bind(scope.asked)}::text[]) order by r.place limit 1) is not distinct from ${bind(scope.me)}
    from pgquorum.shard_map m where m.collection = c.collection and m.shard = c.shard), ${scope.first})`;
}

/** Returns the results of all nodes that were asked. If a node fails, asks the others again without it. */
async function queryScopes<T>(
  nodes: readonly Node[],
  deadline: Deadline,
  work: (client: pg.PoolClient, scope: ListScope | null) => Promise<T>,
): Promise<T[]> {
  let left = nodes;
  let lost: unknown;
  while (left.length > 0) {
    const [first] = left;
    try {
      const all = await first!.run(deadline, async (client) =>
        (await hasMap(client)) ? null : { listed: await work(client, null) },
      );
      if (all !== null) return [all.listed];
    } catch (cause) {
      if (!isNodeFailure(cause)) throw cause;
      lost = cause;
      left = left.slice(1);
      continue;
    }
    const usable = left.filter((node) => node === first || node.isUp);
    const asked = usable.map(({ name }) => name);
    const answers = await Promise.allSettled(
      usable.map((node) =>
        node.run(deadline, (client) => work(client, { me: node.name, asked, first: node === first })),
      ),
    );
    const failed = usable.filter((_, at) => answers[at]!.status === 'rejected');
    const causes = answers.flatMap((answer) =>
      answer.status === 'rejected' ? [answer.reason as unknown] : [],
    );
    const other = causes.find((cause) => !isNodeFailure(cause));
    if (other !== undefined) throw other;
    if (failed.length === 0) return answers.map((answer) => (answer as PromiseFulfilledResult<T>).value);
    lost = causes[0];
    left = usable.filter((node) => !failed.includes(node));
  }
  throw new PgquorumError('replicas_unavailable', 'no node could serve the request', { cause: lost });
}

async function hasMap(client: pg.PoolClient): Promise<boolean> {
  const { rows } = await client.query<{ mapped: boolean }>(
    'select exists (select from pgquorum.shard_map) as mapped',
  );
  return rows[0]!.mapped;
}

/* Merges pages of several nodes into one. Each node lists different records. */

export interface Page<Row> {
  readonly rows: readonly Row[];
  /** There may be more records after this position. Null: there are none. */
  readonly more: ListPosition | null;
}

/** Newest first, then by id. */
const isBefore = (a: ListPosition, b: ListPosition): boolean =>
  a.foundAt === b.foundAt ? a.id < b.id : a.foundAt > b.foundAt;

/**
 * If a node has more records than fit on its page, these further records are not known yet. So the merged page ends at
 * the earliest end among the nodes' pages.
 */
function mergePages<Row>(
  pages: readonly Page<Row>[],
  limit: number,
  positionOf: (row: Row) => ListPosition,
): Page<Row> {
  const ends = pages.flatMap(({ more }) => (more === null ? [] : [more]));
  const end = ends.reduce<ListPosition | null>(
    (first, position) => (first === null || isBefore(position, first) ? position : first),
    null,
  );
  const known = pages
    .flatMap(({ rows }) => rows)
    .filter((row) => end === null || !isBefore(end, positionOf(row)))
    .toSorted((a, b) => (isBefore(positionOf(a), positionOf(b)) ? -1 : 1));
  const rows = known.slice(0, limit);
  return { rows, more: known.length > limit ? positionOf(rows.at(-1)!) : end };
}

/*
 * Builds the SQL that tells whether a conflict is noise: the losing row equals the current one, or their vectors are
 * within the collection's tolerance of each other. If only some columns of the losing write have lost and the others
 * were merged, only the lost columns are compared.
 */

export interface NoiseOptions {
  readonly table: CollectionTable;
  readonly columns: readonly TableColumn[];
  readonly cosineTolerance: number | undefined;
  readonly counters: readonly string[];
}

/** Joins the records `c` with the current row `t` and version `v` of their keys. */
function currentJoinSql({ table }: NoiseOptions): string {
  const on = (of: CollectionTable, alias: string) => hasJsonKeySql(of, alias, 'c.key_texts');
  return (
    `pgquorum.conflict c left join ${quoteTable({ schema: table.schema, name: table.table })} t ` +
    `on ${on(table, 't')} left join ${versionTable(table)} v on ${on(inVersions(table), 'v')}`
  );
}

/** SQL: whether the conflict is noise. Never null. Uses the aliases of `currentJoinSql`. */
function noiseSql({ table, columns, cosineTolerance, counters }: NoiseOptions): string {
  const absent = `t.${quoteName(table.key[0]!.name)} is null`;
  const close = columns.flatMap(({ name, vector, sparse }) => {
    const type = sparse === true ? 'sparsevec' : vector;
    return cosineTolerance === undefined || type === null
      ? []
      : [vectorsSql({ name, type }, cosineTolerance)];
  });
  // If neither row has a vector, every comparison is null. Such rows do not count as near.
  const near = close.length === 0 ? 'false' : `coalesce(least(${close.join(', ')}), false)`;
  // A conflict of two inserts is never noise if a counter column of the loser is not zero. That value may be the first
  // increment, which is lost even if the winner has inserted the same value.
  const counted = counters.map((name) => `c.loser_row ->> ${quoteText(name)} ~ '[1-9]'`);
  return `case when c.loser_deleted or ${absent} then c.loser_deleted
    and ${absent}
    when c.kind = 'insert-insert' and (${counted.join(' or ') || 'false'}) then false
    when c.loser_crdt #> '{columns,lost,0}' is not null and c.kind <> 'insert-insert'
      then ${rowTextsSql(columns, 't')} @> (select jsonb_object_agg(l, c.loser_row -> l)
        from jsonb_array_elements_text(c.loser_crdt #> '{columns,lost}') l)
    else c.loser_row = ${rowTextsSql(columns, 't')} or ${near} end`;
}

/**
 * True if the vectors are near, null if neither row has one. Vectors of different dimensions are not near; they occur
 * after the type of the column was changed.
 */
function vectorsSql({ name, type }: { name: string; type: string }, tolerance: number): string {
  const lost = `(c.loser_row ->> ${quoteText(name)})::public.${quoteName(type)}`;
  const now = `t.${quoteName(name)}`;
  // pgvector shows the dimension of a sparse vector only in its text: `{1:0.5}/3`.
  const dims = (value: string) =>
    type === 'sparsevec' ? `split_part(${value}::text, '/', 2)` : `public.vector_dims(${value})`;
  return `case when ${lost} is null and ${now} is null then null when ${lost} is null or ${now} is null then false
    when ${dims(lost)} <> ${dims(now)} then false else ${lost} operator(public.<=>) ${now} <= ${tolerance}::float8 end`;
}
