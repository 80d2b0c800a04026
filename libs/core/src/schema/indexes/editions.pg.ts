/**
 * The statements by which the indexer (indexer.pg.ts) reads and changes the editions of one node. An edition is
 * one build of an asynchronous vector index: an HNSW graph, and a tail of new entries that are not yet in the graph.
 * Each function is a short step, except for `buildGraph`.
 */
import type pg from 'pg';
import { readCollection, tryLockCollections } from '../../collections/catalog.pg.ts';
import {
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
} from '../../collections/definition.ts';
import { opclassOf } from '../../collections/indexes.ts';
import { keyColumnsSql } from '../../collections/key-sql.ts';
import { replaceTriggerFunctions } from '../../collections/renew-triggers.pg.ts';
import {
  codeBytes,
  createEditionSql,
  entriesOfSql,
  entryColumnsSql,
  graphIndexName,
  graphTable,
  graphTableName,
  intoGraphSql,
  isLinkedSql,
  tailTable,
  type Edition,
} from '../../collections/vector-index.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { transaction, transactionWith } from '../../postgres/transaction.pg.ts';
import { chooseCode, type Code } from './choose-code.pg.ts';
import { reconcileIndexes, type BuildMonitor } from './reconcile.pg.ts';
import { indexedRowsMin, waitingMaxOf } from './tail-plan.ts';

/** A row of pgquorum.index_progress. */
export interface Progress {
  readonly watermark: number;
  readonly linked: number;
  readonly waitingMax: number;
}

/** A row of pgquorum.index_state. */
export interface State extends Edition, Code, Progress {
  readonly state: 'filling' | 'building' | 'ready' | 'abandoned';
  readonly source: string;
  readonly filledTo: readonly string[] | null;
  readonly measuredRows: number;
  readonly rows: number;
  readonly entries: number;
  readonly appended: number;
  readonly needsCount: boolean;
  readonly buildWaits: boolean;
  readonly hasGraph: boolean;
  /** How often the graph was scanned, according to the statistics of Postgres. */
  readonly searches: number;
}

/** A collection that has an asynchronous index, or should have one. */
export interface Indexed {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly keyLength: number;
  readonly vectors: Edition['vectors'];
  /** The vectors for the next edition. They differ from `vectors` only before a switch to another model. */
  readonly wanted: Edition['vectors'];
  /** False if the owner of the table has changed the column. */
  readonly hasVectors: boolean;
  readonly source: string;
  readonly writes: number;
  readonly estimatedRows: number;
  readonly problem: string | null;
  readonly isWanted: boolean;
  /** The asynchronous index is no longer wanted, and its replacement, if there is one, is ready for searches. */
  readonly isReplaced: boolean;
  readonly buildBytes: number;
  readonly editions: readonly State[];
}

const isWantedSql = `(c.definition #>> '{index,type}' = 'async' and c.definition -> 'dimension' <> '0')`;
const indexedSql = `pgquorum.collection c cross join lateral pgquorum.table_activity(c) a
  where (${isWantedSql} or c.name in (select g.collection from pgquorum.index_edition g))`;
/** SQL: whether to count rows and entries again, because 5% of the rows were written since the last count. */
const needsCountSql = `abs(a.writes - s.writes) > s.rows / 20 + 50`;

const hasGraphSql = `exists (select from pg_index i
  where i.indexrelid = to_regclass('pgquorum.index_graph_' || s.number || '_code') and i.indisvalid)`;

/** A condition for WorkChecks: whether the indexer has work. */
export const hasIndexWorkSql = `(exists (
    select from pgquorum.index_edition g where g.collection is null or g.state <> 'ready')
  or exists (select from ${indexedSql} and (c.index_problem is not null or coalesce((
    select bool_or(s.appended > s.watermark or s.source <> pgquorum.index_source(c) or ${needsCountSql})
    from pgquorum.index_state s where s.collection = c.name), a.rows >= ${indexedRowsMin}))))`;

const listSql = `select c.name, c.definition, cardinality(c.key_columns) as "keyLength",
    pgquorum.indexed_vectors(c.definition) as vectors, pgquorum.index_source(c) as source, a.writes::float8,
    pgquorum.wanted_vectors(c.definition) as wanted,
    pgquorum.has_vectors(c.relation, pgquorum.indexed_vectors(c.definition)) as "hasVectors",
    a.rows::float8 as "estimatedRows", c.index_problem as problem, ${isWantedSql} as "isWanted",
    not ${isWantedSql} and (c.definition ? 'attached' or c.definition #>> '{index,type}' = 'none' or exists (
      select from pg_index i join pg_class r on r.oid = i.indexrelid join pg_am m on m.oid = r.relam
      where i.indrelid = c.relation and i.indisvalid and i.indpred is null and m.amname in ('hnsw', 'ivfflat'))
    ) as "isReplaced",
    pg_size_bytes(current_setting('maintenance_work_mem'))::float8 as "buildBytes",
    (select coalesce(json_agg(json_build_object('number', s.number, 'vectors', s.vectors,
      'quantization', s.quantization, 'candidates', s.candidates, 'state', s.state, 'source', s.source,
      'filledTo', s.filled_to, 'measuredRows', s.measured_rows, 'rows', s.rows, 'entries', s.entries,
      'watermark', s.watermark, 'linked', s.linked, 'waitingMax', s.waiting_max, 'appended', s.appended,
      'needsCount', ${needsCountSql}, 'buildWaits', coalesce(s.phase like 'waiting%', false),
      'hasGraph', ${hasGraphSql},
      'searches', pg_stat_get_numscans(to_regclass('pgquorum.index_graph_' || s.number || '_code')))), '[]')
      from pgquorum.index_state s where s.collection = c.name) as editions
  from ${indexedSql} and not exists (select from pgquorum.changed_table t where t.collection = c.name)
  order by c.name`;

export async function listIndexed(client: pg.Client): Promise<Indexed[]> {
  return (await client.query<Indexed>({ name: 'indexed collections', text: listSql })).rows;
}

/**
 * Returns the editions to drop. Returns none while pg_dump runs, because pg_dump fails if a table is dropped before
 * pg_dump has locked it.
 */
export async function listRetired(client: pg.Client): Promise<{ number: number; relation: string }[]> {
  const { rows } = await client.query<{ number: number; relation: string }>(
    `select g.number, g.relation::oid::text as relation from pgquorum.index_edition g
     where g.collection is null and not exists (
       select from pg_stat_activity a where a.datname = current_database() and a.application_name = 'pg_dump')`,
  );
  return rows;
}

/** Runs `work`, and updates the triggers. Returns false if somebody else is changing collections. */
const withTriggers = (client: pg.Client, name: string, work: () => Promise<boolean>): Promise<boolean> =>
  transaction(client, async () => {
    if (!(await tryLockCollections(client)) || !(await work())) return false;
    await replaceTriggerFunctions(client, name);
    return true;
  });

/** Runs a transaction whose commit does not wait for the disk. If a crash undoes it, the indexer repeats the work. */
const locally = <T>(client: pg.Client, work: () => Promise<T>): Promise<T> =>
  transactionWith(client, { settings: { synchronous_commit: 'off', enable_seqscan: 'off' } }, work);

/**
 * Creates a new edition. While it is being filled, writers skip its tail and insert into its graph. That is cheap,
 * because the graph has no index yet.
 */
export async function beginEdition(
  client: pg.Client,
  { name, wanted: vectors, source, writes }: Indexed,
): Promise<boolean> {
  const collection = await readCollection(client, name);
  // Check the collections lock before measuring. A migration may hold it for long, and each measurement would be
  // wasted.
  if (collection === null || !(await tryLockCollections(client))) return false;
  const rows = await countRows(client, collection.table, vectors);
  const { quantization, candidates } = await chooseCode(client, { ...collection, vectors, rows });
  return withTriggers(client, name, async () => {
    const made = await client.query<{ number: number }>(
      `with made as (
         insert into pgquorum.index_edition (number, collection, relation, vectors, source,
           quantization, candidates, measured_rows, rows, writes)
         select nextval('pgquorum.index_number'), c.name, c.relation, $3, $2, $4, $5, $6, $6, $7
         from pgquorum.collection c where c.name = $1 and pgquorum.index_source(c) = $2 returning number)
       insert into pgquorum.index_progress (edition, round, watermark, linked, waiting_max)
       select number, 0, 0, 0, 0 from made returning edition as number`,
      [name, source, JSON.stringify(vectors), quantization, candidates, rows, writes],
    );
    if (made.rows[0] === undefined) return false;
    const { table } = (await readCollection(client, name))!;
    await client.query(createEditionSql(table, { ...made.rows[0], vectors }, quantization));
    return true;
  });
}

/** Retires editions, and lets `ready` serve searches from now on. Returns false if the call has to be repeated. */
export function retireEditions(
  client: pg.Client,
  name: string,
  retired: readonly State[],
  ready?: State,
): Promise<boolean> {
  return withTriggers(client, name, async () => {
    const { rowCount } = await client.query(
      `update pgquorum.index_edition g set collection = case when g.number = $3 then g.collection end,
        state = case when g.number = $3 and g.state = 'building' then 'ready' else g.state end
       where g.collection = $1 and (g.number = any($2) or g.number = $3)`,
      [name, retired.map(({ number }) => number), ready?.number ?? null],
    );
    return rowCount! > 0;
  });
}

const fillRows = 2000;

/**
 * Copies the next rows into the edition, in the order of their keys. A row that is written meanwhile gets its entry
 * from the trigger. Returns the edition as it is afterwards.
 */
export async function fillBatch(client: pg.Client, table: CollectionTable, edition: State): Promise<State> {
  const { number, vectors, quantization, filledTo, rows } = edition;
  const keys = table.key.map(({ name }) => `n.${quoteName(name)}`);
  const keyParameters = table.key.map(({ type }, at) => `($1::jsonb ->> ${at})::${type}`).join(', ');
  const isNext = filledTo === null ? `$1::jsonb = 'null'` : `(${keys.join(', ')}) > (${keyParameters})`;
  return locally(client, async () => {
    const filled = await client.query<Pick<State, 'filledTo'> & { isFull: boolean }>(
      `with batch as materialized (
         select ${keyColumnsSql(table, 'n.')}, n.${quoteName(vectors.column)} from ${quoteTable(tableNameOf(table))} n
         where ${isNext} order by ${keys.join(', ')} limit ${fillRows}
       ), added as (
         ${intoGraphSql(number, keys.length, entriesOfSql(table, edition, 'batch'))} returning 1
       ) update pgquorum.index_edition set entries = entries + (select count(*) from added),
         filled_to = (select jsonb_build_array(${keys.map((key) => `${key}::text`).join(', ')}) from batch n
           order by ${keys.map((key) => `${key} desc`).join(', ')} limit 1)
       where number = ${number}
       returning filled_to as "filledTo", (select count(*) from batch) = ${fillRows} as "isFull"`,
      [JSON.stringify(filledTo)],
    );
    // Stop at the first batch that is not full. If users keep inserting higher keys, no batch is ever empty.
    if (filled.rows[0]?.isFull === true) return { ...edition, filledTo: filled.rows[0].filledTo };
    const waitingMax = waitingMaxOf({ rows, codeBytes: codeBytes(vectors, quantization) });
    await client.query(
      `update pgquorum.index_edition set state = 'building' where number = $1 and state = 'filling'`,
      [number],
    );
    await client.query(saveProgressSql, [number, 0, 0, waitingMax]);
    return { ...edition, state: 'building' };
  });
}

const saveProgressSql = `with last as (delete from pgquorum.index_progress p where p.edition = $1 and p.round =
    (select max(l.round) from pgquorum.index_progress l where l.edition = $1) returning p.round)
  insert into pgquorum.index_progress (edition, round, watermark, linked, waiting_max)
  select $1, round + 1, $2, $3, $4 from last`;

export async function saveProgress(
  client: pg.Client,
  before: State,
  { watermark, linked, waitingMax }: Progress,
): Promise<void> {
  if (watermark === before.watermark && linked === before.linked && waitingMax === before.waitingMax) return;
  await locally(client, () => client.query(saveProgressSql, [before.number, watermark, linked, waitingMax]));
}

/**
 * Builds the HNSW index of an edition concurrently, because a concurrent build has no transaction id. A build with a
 * transaction id would hold back all replication slots for as long as it runs. The build uses no parallel workers: they
 * would take the cores from the users, and overflow a buffer in pgvector before 0.8.2.
 */
export async function buildGraph(
  client: pg.Client,
  { index }: CollectionDefinition,
  { number, vectors, quantization }: State,
  monitor: BuildMonitor,
): Promise<void> {
  const options = 'm' in index ? `with (m = ${index.m}, ef_construction = ${index.efConstruction})` : '';
  const name = graphIndexName(number);
  const statement = `create index ${name} on ${graphTable(number)}
    using hnsw (code public.${opclassOf(vectors, quantization)}) ${options} where ${isLinkedSql}`;
  await client.query('set max_parallel_maintenance_workers = 0; set statement_timeout = 0');
  await reconcileIndexes(client, graphTableName(number), [{ kind: 'present', name, statement }], {
    dropWithinMs: 1000,
    monitor,
  });
}

export interface TailFacts {
  readonly waiting: number;
  /** The lowest entry number in the tail, or infinity if the tail is empty. */
  readonly first: number;
  readonly appended: number;
}

export async function readTail(client: pg.Client, { number, watermark }: State): Promise<TailFacts> {
  const { rows } = await locally(client, () =>
    client.query<TailFacts>(
      `select count(*)::float8 as waiting, coalesce(min(t.number)::float8, 'infinity') as first,
         coalesce(pg_sequence_last_value('${tailTable(number)}_number'), 0)::float8 as appended
       from ${tailTable(number)} t where t.number > $1`,
      [watermark],
    ),
  );
  return rows[0]!;
}

const linkRows = 50;

/**
 * Moves a batch of entries from the tail into the graph. A single statement does that, so every snapshot sees each
 * entry exactly once. Returns true if the tail is empty now.
 */
export async function linkBatch(
  client: pg.Client,
  { keyLength }: Indexed,
  { number, watermark }: State,
): Promise<boolean> {
  const tail = tailTable(number);
  const entry = entryColumnsSql(keyLength);
  const { rowCount } = await locally(client, () =>
    client.query(
      `with moved as (delete from ${tail} t where t.number = any(array(
         select n.number from ${tail} n where n.number > $1 order by n.number limit ${linkRows})) returning *)
       ${intoGraphSql(number, keyLength, `select ${entry} from moved`)}`,
      [watermark],
    ),
  );
  return rowCount! < linkRows;
}

/**
 * Counts the rows and the entries. Returns the edition as it is afterwards. If entries are missing, rows were
 * written while the triggers were off. The edition's `source` is then cleared, which makes the indexer replace it.
 */
export async function recount(client: pg.Client, { name, writes }: Indexed, edition: State): Promise<State> {
  const { number, vectors } = edition;
  const collection = await readCollection(client, name);
  if (collection === null) return edition;
  // Count both in one snapshot. Otherwise the entries of rows that are inserted meanwhile would look outdated.
  const { rows, entries } = await transactionWith(client, { isolation: 'repeatable read' }, async () => ({
    rows: await countRows(client, collection.table, vectors),
    entries:
      (await countIn(client, graphTable(number), 'code')) +
      (await countIn(client, tailTable(number), 'code')),
  }));
  await client.query(
    `update pgquorum.index_edition set rows = $2, entries = $3, writes = $4,
       source = case when $3::bigint < 0.9 * $2::bigint then '' else source end where number = $1`,
    [number, rows, entries, writes],
  );
  return { ...edition, rows, entries };
}

/**
 * Measures again how many candidates a search needs, because the table has grown. Returns true if another quantization
 * would suit the table better.
 */
export async function remeasure(
  client: pg.Client,
  { name }: Indexed,
  { number, vectors, rows, quantization }: State,
): Promise<boolean> {
  const collection = await readCollection(client, name);
  if (collection === null) return false;
  const code = await chooseCode(client, { ...collection, vectors, rows });
  const isSame = code.quantization === quantization;
  // If another quantization is better, clear `source`. That makes the indexer replace the edition.
  await client.query(
    `update pgquorum.index_edition set measured_rows = $2, candidates = greatest(candidates, $3),
       source = case when $4 then source else '' end where number = $1`,
    [number, rows, isSame ? code.candidates : 0, isSame],
  );
  return !isSame;
}

/** The most pages that a count reads. A larger table is sampled. */
const countedPages = 10_000;

const countRows = (
  client: pg.Client,
  table: CollectionTable,
  { column }: Edition['vectors'],
): Promise<number> => countIn(client, quoteTable(tableNameOf(table)), quoteName(column));

/** Counts the values in a column that are not null. For a large table the result is an estimate. */
async function countIn(client: pg.Client, table: string, column: string): Promise<number> {
  const { rows } = await client.query<{ count: number }>(
    `with sample as (select least(1, ${countedPages} * 8192.0 / greatest(1, sum(pg_relation_size(r)))) as share
       from unnest(pgquorum.tree_of($1::regclass)) r)
     select round(count(t.${column}) / (select share from sample))::float8 as count
     from ${table} t tablesample system (100 * (select share from sample))`,
    [table],
  );
  return rows[0]!.count;
}

/**
 * Whether the collection is large enough for an edition. The indexer relies on the statistics, which are lost in a
 * crash. So this analyzes the table if its statistics show too few rows.
 */
export async function checkLarge(client: pg.Client, name: string): Promise<boolean> {
  const table = (await readCollection(client, name))?.table;
  if (table === undefined) return false;
  const target = quoteTable(tableNameOf(table));
  const { rows } = await client.query<{ isKnown: boolean }>(
    `select a.rows >= ${indexedRowsMin} as "isKnown" from pgquorum.collection c, pgquorum.table_activity(c) a
     where c.name = $1 and exists (select from ${target} offset ${indexedRowsMin - 1})`,
    [name],
  );
  if (rows[0]?.isKnown === false) await client.query(`analyze (skip_locked) ${target}`);
  return rows.length > 0;
}

export interface IndexProgress {
  /** The index fits the definition, and most rows are in its graph. */
  readonly isBuilt: boolean;
  /** The progress of the build, from 0 to 1. */
  readonly share: number;
  readonly problem: string | null;
}

/** Reads the progress of the indexer on one node. A collection without an asynchronous index counts as built. */
export async function readIndexProgress(client: pg.Client, name: string): Promise<IndexProgress> {
  const { rows } = await client.query<Omit<IndexProgress, 'isBuilt'> & { isBuilt: boolean | null }>(
    `select coalesce(i.build_progress, 0) as share, i.problem, (
       select g.state = 'ready' and g.source = pgquorum.index_source(c) and i.waiting <= g.rows / 4 + ${indexedRowsMin}
       from pgquorum.serving_edition(c.name) g) as "isBuilt"
     from pgquorum.vector_index i join pgquorum.collection c on c.name = i.collection
     where c.name = $1 and ${isWantedSql}`,
    [name],
  );
  if (rows[0] === undefined) return { isBuilt: true, share: 1, problem: null };
  return { ...rows[0], isBuilt: rows[0].isBuilt ?? !(await checkLarge(client, name)) };
}

/** For a switch to another embedding model: whether the column of that model has its vector index, or needs none. */
export async function hasNextGraph(client: pg.Client, name: string): Promise<boolean> {
  const { rows } = await client.query(
    `select from pgquorum.collection c where c.name = $1 and ${isWantedSql} and not exists (
       select from pgquorum.index_state s
       where s.collection = c.name and s.source = pgquorum.index_source(c) and ${hasGraphSql})`,
    [name],
  );
  return rows.length === 0 || !(await checkLarge(client, name));
}
