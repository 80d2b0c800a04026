/**
 * Reads whole states again with SQL. This is needed if the WAL left out TOASTed values and the change cannot be a
 * delta, and for transactions that are too large for memory.
 *
 * Row, version and open losers come from the snapshot of one statement, and are never mixed with anything else. Two
 * things could go wrong:
 * - With synchronous replication, the WAL is decoded before the commit is visible. Then the key's clock `seen` does not
 *   yet cover the dot of the change. So the reader waits and reads again.
 * - A commit with `synchronous_commit = off` is visible before it is durable. After a crash, its dot would be used
 *   again for another write. So the states are returned only after the WAL is flushed up to the insert position that
 *   was taken after the read.
 */
import type pg from 'pg';
import { columnsFingerprintSql } from '../../postgres/expressions.ts';
import { collectionEpochOf, epochSql } from '../../tables/epoch.ts';
import { hasGivenKeySql, inVersions, keyedBy } from '../../tables/key-sql.ts';
import { isKeyedSql } from '../../tables/trigger.ts';
import {
  keyText,
  type ConflictChange,
  type ConflictRecord,
  type KeyTexts,
  type RowImage,
  type WriteChange,
} from '../../model/changes/change.ts';
import {
  advances,
  conflictChange,
  conflictJsonSql,
  recordFromJson,
  type ConflictJson,
} from '../../model/changes/conflict-record.ts';
import { covers, includes, type Clock } from '../../model/clocks/clock.ts';
import { sameDot, type HlcValue, type NodeNumber } from '../../model/clocks/dot.ts';
import type { CrdtState } from '../../model/crdt/state.ts';
import type { RememberedRequest } from '../../model/versioning/merge.ts';
import {
  versionFrom,
  type ShardNumber,
  type Version,
  type VersionFields,
} from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { selectBinary } from '../../postgres/driver/copy-out.pg.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { binaryColumnsSql, binarySql, ColumnsChanged, type PublishedCollection } from './catalog.pg.ts';
import type { ConflictRef, Reread } from './join.ts';
import { keySizesSql } from './state-size.pg.ts';
import { hasFields } from '../../model/columns/state.ts';

type Queryable = Pick<pg.ClientBase, 'query'>;

/** How long a commit may stay invisible before the stream fails and starts again. */
export const visibleWithinMs = 60_000;
const visibility = { everyMs: 5, withinMs: visibleWithinMs };
/** A conflict record that stays absent for this long was deleted. */
const deletedAfterMs = 5000;

export interface RereadResult {
  readonly states: Map<Reread, WriteChange>;
  /**
   * Keys whose version says that the row exists, but whose row is gone. The row was removed without firing the
   * triggers. There is nothing to publish.
   */
  readonly rowless: KeyTexts[];
  /** Changes whose rows were deleted because the node gave up their shard. See replica-fallback.pg.ts. */
  readonly cleaned: readonly Reread[];
}

export async function rereadWrites(
  client: pg.Client,
  source: PublishedCollection,
  wanted: readonly Reread[],
  signal: AbortSignal,
): Promise<RereadResult> {
  const found = new Map<Reread, WriteChange>();
  const rowless: KeyTexts[] = [];
  const cleaned: Reread[] = [];
  let missing = wanted;
  const visible = new EarlierCommits(client);
  const isDone = async (): Promise<boolean> => {
    const states = await readStates(
      client,
      source,
      [...new Map(missing.map(({ key }) => [keyText(key), key])).values()],
      { requests: 'none' },
    );
    const invisible: Reread[] = [];
    for (const reread of missing) {
      const state = states.get(keyText(reread.key));
      if (state === undefined || !isVisible(state, reread)) invisible.push(reread);
      else if (isRowless(source, state)) rowless.push(reread.key);
      else found.set(reread, withRequest(state, reread));
    }
    missing = invisible;
    if (missing.length === 0) return true;
    signal.throwIfAborted(); // throw, because a partial result would look complete
    missing = await withoutDropped(client, source, missing);
    if (missing.length === 0) return true;
    missing = await withoutPurged(client, source, missing);
    if (await visible.isReached(missing.some((reread) => !states.has(keyText(reread.key))))) {
      const gone = await findCleaned(client, source, { missing, states });
      missing = missing.filter((reread) => !gone.includes(reread));
      cleaned.push(...gone);
    }
    return missing.length === 0;
  };
  if (!(await until(isDone, visibility)))
    throw new PgquorumError(
      'timeout',
      `${missing.length} changes of ${source.collection} did not become visible on their origin`,
    );
  await waitFlushed(client);
  return { states: found, rowless, cleaned };
}

/** Whether the version says that the row exists, but the row is gone. */
export const isRowless = ({ image }: PublishedCollection, { row }: WriteChange): boolean =>
  row !== null && image.columns.some((column, at) => column.isKey && row.values[at] === null);

/**
 * Reads the current conflict records. The WAL is sent before its commit is visible to others. So a record that has not
 * reached the state named in the WAL is read again. Otherwise its old state would be published instead of the new
 * state, and the WAL would not bring the new state again.
 */
export async function rereadConflicts(
  client: pg.Client,
  wanted: readonly ConflictRef[],
  signal: AbortSignal,
): Promise<ConflictChange[]> {
  const started = monotonicMs();
  const found = new Map<string, ConflictRecord>();
  let waiting = wanted;
  const isDone = async (): Promise<boolean> => {
    const rows = await client.query<{ record: ConflictJson }>(
      `select ${conflictJsonSql('c')} as record from pgquorum.conflict c where c.id = any($1::uuid[])`,
      [wanted.filter((ref) => !found.has(ref.id)).map((ref) => ref.id)],
    );
    const records = rows.rows.map((row) => recordFromJson(row.record));
    for (const record of records)
      if (
        !advances(
          wanted.find((ref) => ref.id === record.id)!,
          record,
        )
      )
        found.set(record.id, record);
    const behind = wanted.filter((ref) => !found.has(ref.id));
    // A record that is absent may have been deleted with its collection.
    waiting =
      monotonicMs() - started < deletedAfterMs
        ? behind
        : behind.filter((ref) => records.some((record) => record.id === ref.id));
    if (waiting.length > 0) signal.throwIfAborted();
    return waiting.length === 0;
  };
  if (!(await until(isDone, visibility)))
    throw new PgquorumError(
      'timeout',
      `${waiting.length} conflict records did not become visible on their origin`,
    );
  await waitFlushed(client);
  return [...found.values()].map(conflictChange);
}

/**
 * Removes changes that are under the purge horizon. All nodes have merged them, and their versions may be gone. Such
 * changes appear when an old part of the WAL is read again.
 */
async function withoutPurged(
  client: pg.Client,
  source: PublishedCollection,
  wanted: readonly Reread[],
): Promise<readonly Reread[]> {
  const rows = await client.query<{ place: number }>(
    `select k.place::int as place
      from unnest($2::text[], $3::text[], $4::bigint[]) with ordinality k(key, origin, counter, place)
     join pgquorum.collection s on s.name = $1
     join pgquorum.horizon h on h.collection = s.name and h.shard = pgquorum.shard_of(k.key, s.shards, s.definition)
     where (h.clock ->> k.origin)::bigint >= k.counter`,
    [
      source.collection,
      wanted.map((reread) => keyText(reread.key)),
      wanted.map((reread) => String(reread.version.dot.origin)),
      wanted.map((reread) => reread.version.dot.counter),
    ],
  );
  if (rows.rows.length === 0) return wanted;
  const purged = new Set(rows.rows.map((row) => row.place - 1));
  return wanted.filter((_, at) => !purged.has(at));
}

/**
 * Detects when all transactions that were running at the first call of `isReached` have ended, so that their commits
 * are visible to new statements. From then on, a key that is absent is really absent, and not just part of a commit
 * that is not visible yet.
 *
 * `isReached` returns true only one call after it has found this out, because the states that the caller read before
 * may have been read too early.
 */
class EarlierCommits {
  private readonly client: pg.Client;
  private until: string | null = null;
  private reached = false;

  constructor(client: pg.Client) {
    this.client = client;
  }

  async isReached(asked: boolean): Promise<boolean> {
    if (!asked || this.reached) return this.reached;
    const { rows } = await this.client.query<{ until: string; reached: boolean }>(
      `select coalesce($1::text, pg_snapshot_xmax(s.now)::text) as until,
        pg_snapshot_xmin(s.now) >= coalesce($1::text::xid8, pg_snapshot_xmax(s.now)) as reached
        from (select pg_current_snapshot() as now) s`,
      [this.until],
    );
    this.until = rows[0]!.until;
    this.reached = rows[0]!.reached;
    return false;
  }
}

/**
 * Finds changes whose rows the origin has deleted because it no longer holds their shard. Every replica of the shard
 * has these changes (replication/purging/cleaner.pg.ts).
 */
async function findCleaned(
  client: pg.Client,
  source: PublishedCollection,
  { missing, states }: { missing: readonly Reread[]; states: ReadonlyMap<string, unknown> },
): Promise<readonly Reread[]> {
  const gone = missing.filter((reread) => !states.has(keyText(reread.key)));
  if (gone.length === 0) return [];
  const { rows } = await client.query<{ key: string }>(
    `select k.key from unnest($2::text[]) k(key) join pgquorum.collection s on s.name = $1
     join pgquorum.shard_role r on r.collection = s.name and r.shard = pgquorum.shard_of(k.key, s.shards, s.definition)
     where r.role in ('leaving', 'none')
     and not exists (select from pgquorum.shard_map m where m.collection = s.name and m.shard = r.shard
     and r.epoch <> m.epoch)`,
    [source.collection, gone.map((reread) => keyText(reread.key))],
  );
  const cleaned = new Set(rows.map((row) => row.key));
  return gone.filter((reread) => cleaned.has(keyText(reread.key)));
}

/** Removes the changes of a table that was dropped. `source` is that table, or a later one with its name. */
async function withoutDropped(
  client: pg.Client,
  source: PublishedCollection,
  wanted: readonly Reread[],
): Promise<readonly Reread[]> {
  const { rows } = await client.query<{ epoch: string }>(
    `select ${epochSql('$2')}::text as epoch from pg_class where oid = $1`,
    [source.versionsOid, source.collection],
  );
  return rows.flatMap(({ epoch }) =>
    wanted.filter(({ version }) => collectionEpochOf(version) >= BigInt(epoch)),
  );
}

export function withRequest(state: WriteChange, { version }: Reread): WriteChange {
  const losers = state.losers.map((record) => record.loser);
  return { ...state, requests: overwrittenRequest(version, { winner: state.version, losers }) };
}

type StateRow = unknown[];

export const latestRequestsMax = 16;
/**
 * No index sorts the requests of a key by time. So the query reads at most this many requests, and takes the latest of
 * them.
 */
const searchedRequestsMax = 200;

/**
 * SQL: the gateway requests that pgquorum.request remembers for a key, except the request that wrote its current
 * version. `own` is the SQL for `ReadOptions.request`.
 */
function requestsSql(
  which: ReadOptions['requests'],
  { collection, key, own }: { readonly collection: string; readonly key: string; readonly own: string },
): string {
  if (which === 'none') return 'null';
  const all = `select * from pgquorum.request r where r.collection = ${collection} and r.key = ${key}
    and (r.origin, r.counter) <> (v.origin, v.counter)`;
  const latest = `(select * from (${all} limit ${searchedRequestsMax}) r where ${isKeyedSql('r.request')} and r.hlc > 0
    order by r.hlc desc limit ${latestRequestsMax}) union ${all} and r.request = ${own}::uuid and r.hlc > 0`;
  return `(select jsonb_agg(jsonb_build_array(r.request, r.origin, r.counter::text, r.hlc::text, r.clock))
    from (${which === 'all' ? all : latest}) r)`;
}

type RequestJson = [request: string, origin: number, counter: string, hlc: string, clock: Clock | null];

interface ReadOptions {
  /**
   * Selects which gateway requests of overwritten writes a state includes. A key may have one request for each write of
   * a whole day.
   * - `all`: for copying states, where no particular write is being sent.
   * - `none`: for re-reads. The log contains each request anyway.
   * - `latest`: for states that reach a node before the log brings them. Includes the latest requests with an
   *   idempotency key, and always `request`.
   */
  readonly requests: 'all' | 'none' | 'latest';
  readonly request?: string | undefined;
  /** If set, the statement is prepared under the name that this returns, once per connection. */
  readonly nameOf?: (text: string) => string;
}

/** Throws ColumnsChanged if the table was altered. */
export async function readStates(
  client: Queryable,
  source: PublishedCollection,
  keys: readonly KeyTexts[],
  options: ReadOptions,
): Promise<Map<string, WriteChange>> {
  const columns = source.keyColumns.map((_, at) => at);
  const names = columns.map((at) => `k${at}`).join(', ');
  // A single key gets its own statement. For an array of unknown length the planner expects many keys, so with one key
  // the server would plan the statement anew each time.
  const wanted: WantedKeys =
    keys.length === 1
      ? {
          sql: `(select ${columns.map((at) => `$${at + 1}::text as k${at}`).join(', ')}) k`,
          values: keys[0]!,
          more: 'false',
        }
      : {
          sql: `unnest(${columns.map((at) => `$${at + 1}::text[]`).join(', ')}) k(${names})`,
          values: columns.map((at) => keys.map((key) => key[at])),
          more: 'false',
        };
  return (await readWanted(client, source, wanted, options)).states;
}

/**
 * Reads the states of the first keys that fit into `bytesMax`, but at least one, and returns the keys that are left. It
 * sends its single statement at once, so calls can be pipelined.
 */
export async function readFitting(
  client: Queryable,
  source: PublishedCollection,
  keys: readonly KeyTexts[],
  bytesMax: number,
): Promise<{ states: Map<string, WriteChange>; left: readonly KeyTexts[] }> {
  const wanted = {
    sql: `(select * from (select s.*, sum(s.bytes) over w as through, row_number() over w as nth,
        sum(s.bytes) over () > ${Math.floor(bytesMax)} as more from (${keySizesSql(source)} offset 0) s
        window w as (order by s.place)) s where s.nth = 1 or s.through <= ${Math.floor(bytesMax)}) k`,
    values: source.keyColumns.map((_, at) => keys.map((key) => key[at])),
    more: 'k.more',
  };
  const { states, hasMore } = await readWanted(client, source, wanted, { requests: 'none' });
  const last = keys.findLastIndex((key) => states.has(keyText(key)));
  return { states, left: hasMore ? keys.slice(last + 1) : [] };
}

interface WantedKeys {
  /** A relation `k` with the texts of the keys in the columns k0, k1 and so on. */
  readonly sql: string;
  /** One parameter for each column of the key. */
  readonly values: readonly unknown[];
  /** SQL: whether the relation has left out keys. */
  readonly more: string;
}

/** The parts of the query for states. `fields` are all selected values except the columns of the row `t`. */
function statesSql(
  source: PublishedCollection,
  wanted: Omit<WantedKeys, 'values'>,
  {
    collection,
    requests,
    own = 'null',
  }: Pick<ReadOptions, 'requests'> & { collection: string; own?: string },
): { readonly fields: string; readonly from: string } {
  const { keyColumns } = source;
  const keyed = keyedBy(source);
  const names = keyColumns.map((_, at) => `k.k${at}`).join(', ');
  const keyExpression = keyColumns.length === 1 ? names : `pgquorum.key_text(${names})`;
  const table = quoteTable({ schema: source.schema, name: source.table });
  return {
    fields: `(select ${columnsFingerprintSql(`${quoteText(table)}::regclass`)}), ${wanted.more}, ${names},
      v.epoch::text, v.hlc::text, v.origin, v.counter::text, v.clock, v.seen, v.deleted, v.shard, v.request, v.crdt,
      (select jsonb_agg(${conflictJsonSql('c')}) from pgquorum.conflict c where c.collection = ${collection}
      and c.key = ${keyExpression} and c.state = 'open'),
      ${requestsSql(requests, { collection, key: keyExpression, own })}`,
    from: `${wanted.sql}
      join pgquorum.${quoteName(`version_${source.collection}`)} v on ${hasGivenKeySql(inVersions(keyed), 'v', 'k')}
      left join ${table} t on ${hasGivenKeySql(keyed, 't', 'k')}`,
  };
}

async function readWanted(
  client: Queryable,
  source: PublishedCollection,
  wanted: WantedKeys,
  { requests, request, nameOf }: ReadOptions,
): Promise<{ states: Map<string, WriteChange>; hasMore: boolean }> {
  const values = [...wanted.values];
  const collection = `$${values.push(source.collection)}`;
  const own = requests === 'latest' ? `$${values.push(request ?? null)}` : 'null';
  const { fields, from } = statesSql(source, wanted, { requests, collection, own });
  const text = `select ${fields}, ${binaryColumnsSql(source, 't')} from ${from}`;
  const name = nameOf?.(text);
  const { rows } = await client.query<StateRow>({
    ...(name === undefined ? {} : { name }),
    text,
    values,
    rowMode: 'array',
  });
  const blocks = new Base64Blocks();
  return {
    states: statesOf(source, rows, (value) => blocks.decode(value as string)),
    hasMore: rows[0]?.[1] === true,
  };
}

/**
 * Like `readStates` with all requests, for many keys. The values are read in binary with COPY, because base64 would
 * make them a third longer. This function sends its single statement at once, so calls can be pipelined.
 */
export async function copyOutStates(
  client: Queryable,
  source: PublishedCollection,
  keys: readonly KeyTexts[],
): Promise<Map<string, WriteChange>> {
  // The keys are written as literals, because `copy` takes no parameters.
  const arrays = source.keyColumns.map(
    (_, at) => `array[${keys.map((key) => quoteText(key[at]!)).join(',')}]::text[]`,
  );
  const sql = `unnest(${arrays.join(', ')}) k(${arrays.map((_, at) => `k${at}`).join(', ')})`;
  const collection = quoteText(source.collection);
  const { fields, from } = statesSql(source, { sql, more: 'false' }, { requests: 'all', collection });
  const columns = source.columns.map((column) => binarySql(source, column, 't')).join(', ');
  const found = await selectBinary(client, `select json_build_array(${fields}), ${columns} from ${from}`);
  const rows = found.map(([json, ...values]) => [...(JSON.parse(json!.toString()) as unknown[]), ...values]);
  return statesOf(source, rows, (value) => value as Buffer);
}

function statesOf(
  source: PublishedCollection,
  rows: readonly StateRow[],
  bytesOf: (value: unknown) => Buffer,
): Map<string, WriteChange> {
  if (rows.some(([fingerprint]) => fingerprint !== source.columnsFingerprint))
    throw new ColumnsChanged(source);
  const states = rows.map((row) => toChange(source, row.slice(2), bytesOf));
  return new Map(states.map((state) => [keyText(state.key), state]));
}

/**
 * Decodes values into large blocks. This needs one allocation for about a hundred rows, and values are not scattered
 * over the memory of the process. The first block is small: memory outside the heap triggers full garbage collections,
 * and a gateway reads one row for each write.
 */
class Base64Blocks {
  private block = Buffer.alloc(0);
  private used = 0;
  private nextBytes = firstBlockBytes;

  decode(value: string): Buffer {
    const bytesMax = Math.ceil((value.length * 3) / 4);
    if (bytesMax > blockBytes / 4) return Buffer.from(value, 'base64');
    if (this.used + bytesMax > this.block.length) {
      this.block = Buffer.allocUnsafe(Math.max(bytesMax, this.nextBytes));
      this.nextBytes = Math.min(blockBytes, this.nextBytes * 4);
      this.used = 0;
    }
    const start = this.used;
    this.used += this.block.write(value, start, 'base64');
    return this.block.subarray(start, this.used);
  }
}

/**
 * Whether the commit of the change is visible. The key's `seen` only grows, and covers every committed dot. A later
 * collection of the same name has other writes, so the epochs must match.
 */
export function isVisible(state: WriteChange, { version, seen }: Reread): boolean {
  if (collectionEpochOf(state.version) !== collectionEpochOf(version)) return false;
  const now = state.seen ?? state.version.clock;
  return covers(now, version.dot) && (seen === null || includes(now, seen));
}

const blockBytes = 256 * 1024;
const firstBlockBytes = 1024;

type StateFields = [
  ...version: VersionFields,
  clock: Clock,
  seen: Clock | null,
  deleted: boolean,
  shard: number,
  request: string | null,
  crdt: CrdtState,
  losers: ConflictJson[] | null,
  requests: RequestJson[] | null,
  ...columns: unknown[],
];

function toChange(
  source: PublishedCollection,
  row: StateRow,
  bytesOf: (value: unknown) => Buffer,
): WriteChange {
  const width = source.keyColumns.length;
  const key = row.slice(0, width) as string[];
  const fields = row.slice(width) as StateFields;
  const [, , , , clock, seen, deleted, shard, request, crdt, losers, requests, ...columns] = fields;
  const image: RowImage | null = deleted
    ? null
    : {
        table: source.image,
        values: columns.map((value) => (value === null ? null : bytesOf(value))),
      };
  return {
    kind: 'write',
    collection: source.collection,
    key,
    shard: shard as ShardNumber,
    version: versionFrom(fields, { clock, deleted, request, crdt }),
    row: image,
    seen,
    losers: (losers ?? []).map(recordFromJson),
    requests: (requests ?? []).map(rememberedOf),
  };
}

const rememberedOf = ([request, origin, counter, hlc, clock]: RequestJson): RememberedRequest => ({
  request,
  dot: { origin: origin as NodeNumber, counter: Number(counter) },
  hlc: BigInt(hlc) as HlcValue,
  ...(clock === null ? {} : { clock }),
});

/**
 * Decides which gateway request is sent with a whole state that was read again for a write. Pure; the simulation uses
 * it too.
 *
 * The write may have been overwritten since, and its request with it. Another node may have run the same request too. A
 * node that receives only the state could not recognize that write as a duplicate, and would keep it as an open
 * conflict. Sending the request of the given write is enough: requests of other writes are sent with those writes, at
 * their own positions in the log.
 */
export function overwrittenRequest(
  written: Version,
  { winner, losers }: { readonly winner: Version; readonly losers: readonly Version[] },
): RememberedRequest[] {
  const { request, dot, hlc, clock } = written;
  if (request === null || [winner, ...losers].some((version) => sameDot(version.dot, dot))) return [];
  return [{ request, dot, hlc, ...(hasFields(winner.crdt) && { clock }) }];
}
