/** The statements on a node's queue of rows that wait for an embedding (tables/embedder-sql.ts). */
import type pg from 'pg';
import { confirmedSql } from '#core/changelog/index.pg.ts';
import { tableNameOf, type CollectionTable, type EmbeddedColumn } from '#core/tables/definition.ts';
import { digestSql, hasColumnsSql, textSql, waitsSql } from '#core/tables/embedder-sql.ts';
import { isVersionOfSql, keyColumnsSql, sameKeySql } from '#core/tables/key-sql.ts';
import { hasIdSql, idSql, keyPartsSql } from '#core/tables/row-address.ts';
import { shardSql, versionTable } from '#core/tables/trigger.ts';
import { backoffSql } from '#core/platform/backoff.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { becomeReplica } from '#core/postgres/rights.pg.ts';
import { transaction } from '#core/postgres/transaction.pg.ts';
import { textOfBytes } from '#core/quorum/index.ts';
import { vectorFields } from '#core/tables/embedder.ts';

/** Shorter than deadlock_timeout, so that a deadlock never aborts a user's transaction. */
const lockWithinMs = 200;
const scanRows = 5000;
const checkedRows = 1000;
/** A longer text is not read, because no model accepts it. */
export const textBytesMax = 1024 * 1024;
const afterRefusals = { firstMs: 60_000, maxMs: 6 * 3_600_000, growth: 4 };
/** A blocked row usually waits only for replication, or for a node that is briefly away. */
const whileBlocked = { firstMs: 500, maxMs: 600_000, growth: 1.2 };
/** A blocked row counts as failed after this many attempts, which take about a minute. */
const blockedAttemptsMax = 18;

const rowsOf = (table: CollectionTable): string => quoteTable(tableNameOf(table));

export const queueConnection = { application: 'pgquorum embedder', answerWithinMs: 60_000, byKey: true };

/**
 * Marks all updates of the session as derived writes (model/versioning/derived.ts). Like replication, the session skips
 * users' triggers if its role may do so.
 *
 * Postgres 18 crashes if a statement has locked a row that was just updated, and prunes partitions after that lock's
 * part of the plan has ended (docs/internals/decisions.md). Statements of this file would do that.
 */
export async function prepareSession(client: pg.Client): Promise<void> {
  await client.query(
    `set lock_timeout = ${lockWithinMs}; set pgquorum.derives = on; set pgquorum.scope = node;
     set enable_partition_pruning = off`,
  );
  await becomeReplica(client, 'session');
}

/** SQL: the collections whose table this node still has to scan. */
export const unscannedSql = `array(select c.name from pgquorum.collection c
  where c.definition ?| '{embedder,nextEmbedder}' and not exists (select from pgquorum.embedding_scan s
    where s.collection = c.name and s.is_done and s.source = pgquorum.embedding_source(c)))`;

/** SQL: whether an embedder of the collection `c` is pending. */
export const isPendingSql = `c.definition @? '$.*.isPending'`;

/** SQL: the collections with an entry that is due. */
export const dueSql = `array(select c.name from pgquorum.collection c
  where c.definition ?| '{embedder,nextEmbedder}' and not c.definition ? 'readOnly'
    and not coalesce(c.definition -> 'embedder', c.definition -> 'nextEmbedder') ? 'isPending'
    and (select min(q.due_at) from pgquorum.embedding_queue q where q.collection = c.name) <= statement_timestamp())`;

/** False if the table's owner has dropped or changed a column that the embedder uses. */
export async function hasColumns(client: pg.Client, table: CollectionTable): Promise<boolean> {
  return (await client.query(`select where ${hasColumnsSql(table)}`)).rowCount === 1;
}

/**
 * Scans the next keys, and queues the rows that need an embedding. A change of the embedder deletes the scan's row in
 * pgquorum.embedding_scan. If such a change commits during this call, the stored `source` is that of the old
 * definition, so the scan begins again.
 */
export function scanBatch(client: pg.Client, table: CollectionTable): Promise<void> {
  const keys = keyColumnsSql(table, 't.');
  return transaction(client, async () => {
    const { rows } = await client.query<{ reached: string | null }>(
      `insert into pgquorum.embedding_scan as s (collection, source)
       select c.name, pgquorum.embedding_source(c) from pgquorum.collection c
       where c.name = $1 and pgquorum.embedded_columns(c.definition) = $2
       on conflict (collection) do update set source = excluded.source,
         reached = case when s.source = excluded.source then s.reached end
       returning s.reached`,
      [table.collection, table.embedded!.columns.map(({ name }) => name)],
    );
    if (rows[0] === undefined) return;
    const isNext =
      rows[0].reached === null ? '$2::text is null' : `(${keys}) > (${keyPartsSql(table, '$2::text')})`;
    await client.query(
      `with batch as materialized (
         select ${idSql(table, 't')} as key, ${shardSql(table, 't.')} as shard, ${waitsSql(table, 't')} as waits,
           row_number() over (order by ${keys}) as place
         from ${rowsOf(table)} t where ${isNext} order by ${keys} limit ${scanRows}
       ), added as (
         insert into pgquorum.embedding_queue (collection, key, shard)
         select $1, b.key, b.shard from batch b where b.waits on conflict do nothing
       ) update pgquorum.embedding_scan set problem = null, (reached, is_done) = (
         select min(b.key), count(*) = 0 from batch b where b.place = ${scanRows}) where collection = $1`,
      [table.collection, rows[0].reached],
    );
  });
}

/**
 * Deletes queue entries whose row needs no embedding, for example after a truncate. A write that makes a row need an
 * embedding also changes the row's queue entry. So this function locks the entries first, and then checks the rows
 * again: it cannot miss such a write. Returns the key after which to go on, or null at the end.
 */
export function checkEntries(
  client: pg.Client,
  table: CollectionTable,
  after: string,
): Promise<string | null> {
  const isStale = `not exists (select from ${rowsOf(table)} t
    where ${hasIdSql(table, 't', 'q.key')} and ${waitsSql(table, 't')} offset 0)`;
  return transaction(client, async () => {
    const { rows } = await client.query<{ stale: string[]; last: string | null }>(
      `with batch as (select q.key from pgquorum.embedding_queue q where q.collection = $1 and q.key > $2
         order by q.key limit ${checkedRows})
       select (select max(key) from batch having count(*) = ${checkedRows}) as last, array(
         select q.key from pgquorum.embedding_queue q where q.collection = $1
           and q.key = any (array(select key from batch)) and ${isStale} for update skip locked) as stale`,
      [table.collection, after],
    );
    const { stale, last } = rows[0]!;
    if (stale.length > 0)
      await client.query(
        `delete from pgquorum.embedding_queue q where q.collection = $1 and q.key = any ($2) and ${isStale}`,
        [table.collection, stale],
      );
    return last;
  });
}

export interface WaitingRow {
  readonly key: string;
  /** Null if the text is too long. */
  readonly text: string | null;
  readonly digest: string;
  /** The vector columns that are still null. Empty if the queue entry is stale. */
  readonly lacks: readonly string[];
  readonly hasFailed: boolean;
}

export async function readDue(
  client: pg.Client,
  table: CollectionTable,
  { shards, limit }: { readonly shards: readonly number[]; readonly limit: number },
): Promise<WaitingRow[]> {
  const text = textSql(table, 't');
  const lacking = table.embedded!.columns.map(
    ({ name }, at) => `case when t.${quoteName(name)} is null then ($3::text[])[${at + 1}] end`,
  );
  const { rows } = await client.query<WaitingRow>(
    `select q.key, r.text, r.digest, coalesce(r.lacks, '{}') as lacks, q.error is not null as "hasFailed"
     from (select * from pgquorum.embedding_queue q where q.collection = $1 and q.due_at <= statement_timestamp()
       and q.shard = any ($2::integer[]) order by q.due_at limit ${limit}) q
     left join lateral (
       select case when octet_length(${text}) <= ${textBytesMax} then ${text} end as text, ${digestSql(text)} as digest,
         array_remove(array[${lacking.join(', ')}], null) as lacks
       from ${rowsOf(table)} t where ${hasIdSql(table, 't', 'q.key')} and ${waitsSql(table, 't')} offset 0) r on true`,
    [table.collection, shards, table.embedded!.columns.map(({ name }) => name)],
  );
  return rows;
}

/** Those of the keys whose rows wait for an embedding on this node. */
export async function stillWaiting(
  client: pg.Client,
  collection: string,
  keys: readonly string[],
): Promise<string[]> {
  const sql =
    'select q.key from pgquorum.embedding_queue q where q.collection = $1 and q.key = any ($2::text[])';
  return (await client.query<{ key: string }>(sql, [collection, keys])).rows.map(({ key }) => key);
}

export interface Embedded extends Pick<WaitingRow, 'key' | 'digest'> {
  /** In the binary format of pgvector. */
  readonly embedding: Buffer;
}

/** SQL: whether the node `n` may write embeddings. */
export const mayDeriveSql = `${confirmedSql} and n.former is null`;

const isSameSql = (name: string): string =>
  `e.embedder -> '${name}' is not distinct from $6::jsonb -> '${name}'`;

/** SQL: whether the column `$5` of the collection `$1` still has the embedder `$6`. */
const hasEmbedderSql = `exists (select from pgquorum.collection c, lateral (select c.definition ->
    case when c.definition #>> '{nextEmbedder,into}' = $5 then 'nextEmbedder' else 'embedder' end as embedder) e
  where c.name = $1 and $5 = any (pgquorum.embedded_columns(c.definition)) and not e.embedder ? 'isPending'
    and ${vectorFields.map(isSameSql).join(' and ')})`;

/** SQL: the dot of the loser of the record `c`, and the dot of its source if it is a derived write. */
const lostDotsSql = `select c.loser_origin, c.loser_counter union all
  select split_part(source, '.', 1)::int, split_part(source, '.', 2)::bigint
  from pgquorum.derived_from(c.loser_request, c.loser_counter) source`;

/**
 * Writes the embeddings of the rows whose text is unchanged, if the column still uses the same model. Skips rows that
 * another transaction is writing. Writes nothing on a node that may have been restored from a backup, because the dots
 * of its versions may still change. `blocked` are the keys that this node must not write, because one of its own writes
 * has lost in an open conflict (model/versioning/derived.ts).
 */
export async function writeEmbeddings(
  client: pg.Client,
  table: CollectionTable,
  { name, vectorType, embedder }: EmbeddedColumn,
  embedded: readonly Embedded[],
): Promise<{ written: string[]; blocked: string[] }> {
  if (embedded.length === 0) return { written: [], blocked: [] };
  const column = quoteName(name);
  const { rows } = await client.query<{ written: string[]; blocked: string[] }>(
    `with found as materialized (
       select u.key as __id, u.embedding as __embedding, s.* from pgquorum.node n,
         unnest($2::text[], $3::text[], $4::text[]) u (key, digest, embedding), lateral (
         select ${keyColumnsSql(table, 't.')}, t.xmin as __xmin, exists (
           select from ${versionTable(table)} v, pgquorum.conflict c, lateral (${lostDotsSql}) d (origin, counter)
           where ${isVersionOfSql(table, 'v', 't')} and c.collection = $1 and c.key = u.key collate "C"
             and c.state = 'open' and d.origin = n.number
             and d.counter > coalesce((v.clock ->> n.number::text)::bigint, 0)) as __is_blocked
         from ${rowsOf(table)} t where ${hasIdSql(table, 't', 'u.key')} and t.${column} is null
           and ${digestSql(textSql(table, 't'))} = u.digest offset 0) s
       where ${mayDeriveSql} and ${hasEmbedderSql}
     ), locked as materialized (
       select f.* from found f, lateral (select from ${rowsOf(table)} t
         where ${sameKeySql(table, 't', 'f')} and t.xmin = f.__xmin for no key update skip locked) l
       where not f.__is_blocked
     ), written as (
       update ${rowsOf(table)} t set ${column} = f.__embedding::public.${vectorType} from locked f
       where ${sameKeySql(table, 't', 'f')} returning f.__id
     ) select array(select __id from written) as written, array(select __id from found where __is_blocked) as blocked`,
    [
      table.collection,
      embedded.map(({ key }) => key),
      embedded.map(({ digest }) => digest),
      embedded.map(({ embedding }) => textOfBytes(embedding)),
      name,
      JSON.stringify(embedder),
    ],
  );
  return rows[0]!;
}

export interface Offer extends Embedded {
  /** Whether the table has accepted this embedding for this row before. */
  readonly wasAccepted: boolean;
}

/**
 * Stores embeddings for the next updates of their rows on this node (tables/embedder-sql.ts). An offer must not
 * make such an update fail. So if a constraint checks the column, only embeddings that it has accepted are stored.
 */
export async function offerEmbeddings(
  client: pg.Client,
  table: CollectionTable,
  { name, vectorType, embedder }: EmbeddedColumn,
  offers: readonly Offer[],
): Promise<void> {
  await client.query(
    `insert into pgquorum.embedding_offer as o (collection, key, column_name, digest, embedding)
     select $1::text, u.key, $5::text, u.digest, u.embedding::public.${vectorType}::text
     from unnest($2::text[], $3::text[], $4::text[], $7::boolean[]) u (key, digest, embedding, was_accepted)
     where ${hasEmbedderSql} and (u.was_accepted or not exists (
       select from pgquorum.ties_of($8::regclass) t where t.name <> 'the embedder' and $5 = any (t.columns)))
     on conflict (collection, key, column_name) do update
     set digest = excluded.digest, embedding = excluded.embedding, since = excluded.since
     where o.digest <> excluded.digest`,
    [
      table.collection,
      offers.map(({ key }) => key),
      offers.map(({ digest }) => digest),
      offers.map(({ embedding }) => textOfBytes(embedding)),
      name,
      JSON.stringify(embedder),
      offers.map(({ wasAccepted }) => wasAccepted),
      rowsOf(table),
    ],
  );
}

/** An offer never becomes wrong, and is made again if it is still needed. So its age only limits the space. */
const isOldOfferSql = `abs(extract(epoch from statement_timestamp() - o.since)) > 300`;

/** SQL: whether the collection `c` has offers that should be deleted. */
export const hasOldOffersSql = `exists (select from pgquorum.embedding_offer o
  where o.collection = c.name and ${isOldOfferSql})`;

export async function deleteOldOffers(client: pg.Client, collection: string): Promise<void> {
  await client.query(`delete from pgquorum.embedding_offer o where o.collection = $1 and ${isOldOfferSql}`, [
    collection,
  ]);
}

export interface Unwritten extends Pick<WaitingRow, 'key' | 'digest'> {
  readonly error?: string;
  /** Whether the cause of the error is an open conflict, and not the text. */
  readonly isBlocked?: boolean;
}

/**
 * Postpones queue entries. An entry with an error waits longer after each failure. Other entries are due again after
 * `forMs`.
 */
export async function postpone(
  client: pg.Client,
  table: CollectionTable,
  entries: readonly Unwritten[],
  forMs: number,
): Promise<void> {
  if (entries.length === 0) return;
  // An error is not recorded if the text of the row has changed meanwhile.
  await client.query(
    `update pgquorum.embedding_queue e set failures = e.failures + (f.error is not null)::integer,
       error = case when f.is_blocked and e.failures < ${blockedAttemptsMax} then null
         else coalesce(f.error, e.error) end,
       due_at = clock_timestamp() + interval '1 millisecond' * case when f.error is null then $5::integer
         when f.is_blocked then ${backoffSql(whileBlocked, 'e.failures')}
         else ${backoffSql(afterRefusals, 'e.failures')} end
     from (select u.* from unnest($2::text[], $3::text[], $4::text[], $6::boolean[])
       u (key, digest, error, is_blocked), lateral (
       select from pgquorum.embedding_queue q where q.collection = $1 and q.key = u.key collate "C"
         and (u.error is null or (select ${digestSql(textSql(table, 't'))} from ${rowsOf(table)} t
           where ${hasIdSql(table, 't', 'u.key')}) = u.digest) for update skip locked) l) f
     where e.collection = $1 and e.key = f.key collate "C"`,
    [
      table.collection,
      entries.map(({ key }) => key),
      entries.map(({ digest }) => digest),
      entries.map(({ error }) => error ?? null),
      forMs,
      entries.map(({ isBlocked }) => isBlocked ?? false),
    ],
  );
}

/** Stores a problem for the health check to show. Null removes the problem. */
export async function setProblem(
  client: pg.Client,
  collection: string,
  problem: string | null,
): Promise<void> {
  await client.query(
    `insert into pgquorum.embedding_scan as s (collection, source, problem)
     select c.name, '', $2 from pgquorum.collection c where c.name = $1
       and $2 is distinct from (select o.problem from pgquorum.embedding_scan o where o.collection = $1)
     on conflict (collection) do update set problem = excluded.problem`,
    [collection, problem],
  );
}
