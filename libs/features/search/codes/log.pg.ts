/**
 * Reads the log of an edition (tables/vector-index.ts) for a gateway.
 *
 * Entries do not become visible in the order of their numbers. So a reader's position is a snapshot: the reader has all
 * entries that this snapshot sees. The others are found by their transaction ids.
 */
import type pg from 'pg';
import { typeSql } from '#core/tables/definition.ts';
import {
  appendedSql,
  codeBytes,
  entriesSql,
  estimateSql,
  isBitCode,
  logTable,
  type Codebook,
} from '#core/tables/vector-index.ts';
import { statement } from '#core/tables/write-statements.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { columnsStampSql } from '#core/postgres/columns.pg.ts';
import { readWhole } from '#core/postgres/connect.pg.ts';
import { inOneAnswer } from '#core/postgres/driver/pipeline.pg.ts';
import { runPrepared } from '#core/postgres/driver/statements.pg.ts';
import type { QueryVector } from './query-vector.ts';
import type { ScanGoal } from './scanner.ts';
import type { Candidates } from './store.ts';

/** The time limit of a statement that reads codes or fields in the background. */
export const statementMs = 30_000;

export interface Position {
  readonly snapshot: string;
  /** A snapshot means something only as long as the node shows the same incarnation. */
  readonly incarnation: string;
}

/**
 * SQL: changes whenever the node may use transaction ids a second time. A restore or a promotion brings another start
 * time. The recovery from the crash of a backend keeps that time, but resets the statistics. A machine that is set back
 * together with its memory gets another number.
 */
const incarnationSql = `concat_ws(' ', pg_postmaster_start_time(), pg_stat_get_bgwriter_stat_reset_time(),
  (select n.number from pgquorum.node n where n.only_row))`;
const positionSql = `pg_current_snapshot()::text as snapshot, ${incarnationSql} as incarnation`;

type Bind = (value: unknown) => string;
type Named = Pick<Codebook, 'number' | 'id'>;

export const isServingSql = ({ number, id }: Named, bind: Bind): string =>
  `exists (select from pgquorum.index_edition g
    where g.number = ${number} and g.id = ${bind(id)}::uuid and g.collection is not null and g.state <> 'filling')`;

export const isValidSql = ({ snapshot, incarnation }: Position, bind: Bind): string =>
  `(${incarnationSql} = ${bind(incarnation)}::text
    and pg_snapshot_xmax(pg_current_snapshot()) >= ${bind(unseenBy(snapshot).from)}::xid8)`;

/** SQL: changes when a column of the table changes, which leaves no marks. */
export const stampSql = ({ number }: Named): string =>
  `(select g.id || ' ' || ${columnsStampSql('g.relation')} from pgquorum.index_edition g where g.number = ${number})`;

/**
 * SQL: whether the log still has an entry or a mark for each row that has changed since the position. `stamp` is SQL
 * for the stamp of that time.
 */
export const hasAllMarksSql = (edition: Named, { snapshot }: Position, stamp: string, bind: Bind): string =>
  `((${stampSql(edition)} = ${stamp} and (select g.marks_after < ${bind(snapshot.split(':')[0])}::xid8
    from pgquorum.index_edition g where g.number = ${edition.number})) is true)`;

export const follows = (after: Position, before: Position): boolean =>
  after.incarnation === before.incarnation &&
  BigInt(unseenBy(after.snapshot).from) >= BigInt(unseenBy(before.snapshot).from);

/** A snapshot does not see the transactions that were `running`, nor those `from` this id on. */
function unseenBy(snapshot: string): { readonly from: string; readonly running: readonly string[] } {
  const [, from, running] = snapshot.split(':') as [string, string, string];
  return { from, running: running === '' ? [] : running.split(',') };
}

/**
 * SQL: the entries and marks that a position lacks. A log that pg_restore has loaded may have ids that this server has
 * not reached yet. Every reader has these entries from its first reading. A transaction that still runs is left out, or
 * each search would step over all the invisible entries of a long load.
 */
export function unseenSql({ number }: Named, { snapshot }: Position, bind: Bind): string {
  const { from, running } = unseenBy(snapshot);
  const all = `select * from ${logTable(number)}`;
  return `(${all} where xid >= ${bind(from)}::xid8 and xid < pg_snapshot_xmax(pg_current_snapshot())
    union all ${all} where xid = any(array(select x from unnest(${bind(`{${running.join()}}`)}::xid8[]) x
      where pg_visible_in_snapshot(x, pg_current_snapshot()))))`;
}

/** SQL: the estimate of the entry `e`. */
export function boundEstimateSql({ vectors }: Codebook, query: QueryVector, bind: Bind): string {
  const bits = (packed: Buffer): string => {
    const value = Buffer.allocUnsafe(4 + packed.length);
    packed.copy(value, value.writeInt32BE(vectors.dimension));
    return `${bind(value)}::varbit`;
  };
  const number = (value: number): string => `${bind(value)}::float8`;
  if (query.kind === 'whole') {
    const { code } = query;
    return estimateSql(
      vectors,
      code instanceof Float32Array ? `${bind(`[${code.join()}]`)}::${typeSql.vector}` : bits(code),
    );
  }
  const { planes, step, shift, weight, spread } = query;
  return estimateSql(vectors, {
    planes: planes.map(bits),
    step: number(step),
    shift: number(shift),
    weight: number(weight),
    spread: number(spread),
  });
}

/** Returns null if the node does not have this edition. */
export async function readCodebook(client: pg.ClientBase, { number, id }: Named): Promise<Codebook | null> {
  const { rows } = await client.query<Codebook>(
    'select number, id, vectors, centre, noise from pgquorum.index_edition where number = $1 and id = $2',
    [number, id],
  );
  return rows[0] ?? null;
}

/** The comments on pgquorum.index_edition explain the numbers. */
export interface LogHead extends Position {
  readonly entries: number;
  readonly removed: number;
  readonly noise: number;
  readonly appended: number;
}

const headStatement = statement(`select ${positionSql}, entries::float8, removed::float8, noise,
    ${appendedSql}::float8 as appended
  from pgquorum.index_edition s where number = $1 and id = $2 and collection is not null and state <> 'filling'`);

/** Returns null if the edition does not serve searches. */
export const readHead = async (client: pg.ClientBase, { number, id }: Named): Promise<LogHead | null> =>
  (await runPrepared<LogHead>(client, { ...headStatement, values: [number, id] })).rows[0] ?? null;

/** The entries after (`xid`, `number`), of transactions before `end`. */
export interface Range {
  readonly xid: string;
  readonly number: string;
  readonly end: string;
}

/** The ranges that lead from one position to a later one, in order. Without a first position, the whole log. */
export function rangesBetween(before: Position | null, after: Position): Range[] {
  if (before === null) return [{ xid: '0', number: '0', end: String(2n ** 63n) }];
  const { from, running } = unseenBy(before.snapshot);
  const stillRunning = new Set(unseenBy(after.snapshot).running);
  const ended = running.filter((xid) => !stillRunning.has(xid));
  return [
    ...ended.map((xid) => ({ xid, number: '0', end: String(BigInt(xid) + 1n) })),
    { xid: from, number: '0', end: unseenBy(after.snapshot).from },
  ];
}

export interface LogPage {
  /** The entries, in the format that store.ts reads. */
  readonly entries: Buffer;
  readonly count: number;
  /** The ranges that are left to read. */
  readonly ranges: readonly Range[];
}

const pageBytes = 2 ** 18;

/** Reads the next entries of the ranges. Returns null if `head` is no longer valid. */
export async function readPage(
  client: pg.ClientBase,
  codebook: Codebook,
  { head, ranges }: { readonly head: Position; readonly ranges: readonly Range[] },
): Promise<LogPage | null> {
  const values: unknown[] = [];
  const bind: Bind = (value) => `$${values.push(value)}`;
  const column = (name: keyof Range): string => bind(ranges.map((range) => range[name]));
  const limit = Math.ceil(pageBytes / (codeBytes(codebook) + 40));
  const text = `select ${isValidSql(head, bind)} as "isValid", count(*)::int,
      (array_agg(e.xid))[count(*)]::text as xid, (array_agg(e.number))[count(*)]::text as number,
      string_agg(int8send(e.digest) || float8send(e.base) || float8send(e.scale) || int4send(length(e.bytes)) || e.bytes
        || substr(${isBitCode(codebook) ? 'varbit_send' : 'public.vector_send'}(e.code), 5), '') as entries
    from (select e.* from unnest(${column('xid')}::xid8[], ${column('number')}::bigint[], ${column('end')}::xid8[])
        r (xid, number, "end"),
      lateral (select *, textsend(e.key) as bytes from ${entriesSql(codebook.number)} e
        where (e.xid, e.number) > (r.xid, r.number) and e.xid < r."end" order by e.xid, e.number limit ${limit}) e
      limit ${limit}) e`;
  type Read = Omit<Range, 'end'> & { isValid: boolean; count: number; entries: Buffer | null };
  const { isValid, count, entries, xid, number } = await readInOrder<Read>(client, {
    ...statement(text),
    values,
  });
  if (!isValid) return null;
  const left = count < limit ? [] : ranges.filter(({ end }) => BigInt(end) > BigInt(xid));
  return {
    entries: entries ?? Buffer.alloc(0),
    count,
    ranges: left.map((range, at) => (at === 0 ? { ...range, xid, number } : range)),
  };
}

/** Without these settings, Postgres might read and sort the whole rest for each page. */
const inOrder =
  statement(`select set_config('enable_sort', 'off', true), set_config('enable_memoize', 'off', true),
  set_config('plan_cache_mode', 'force_generic_plan', true), set_config('jit', 'off', true)`);

/** Returns the only row of a statement that reads a page. A statement with a name is prepared. */
export async function readInOrder<R extends pg.QueryResultRow>(
  client: pg.ClientBase,
  { name, text, values }: { readonly name?: string; readonly text: string; readonly values: unknown[] },
): Promise<R> {
  const [, { rows }] = await inOneAnswer(client, () =>
    awaitAll([
      runPrepared(client, { ...inOrder, values: [] }),
      name === undefined ? client.query<R>(text, values) : runPrepared<R>(client, { name, text, values }),
    ]),
  );
  return rows[0]!;
}

/** Lets Postgres scan the log, for a gateway that lacks the codes. */
export async function scanLog(
  client: pg.ClientBase,
  codebook: Codebook,
  query: QueryVector,
  { count }: Pick<ScanGoal, 'count'>,
): Promise<Candidates & { readonly position: Position }> {
  const values: unknown[] = [];
  const bind: Bind = (value) => `$${values.push(value)}`;
  const text = `select ${positionSql}, coalesce(json_agg(e.key), '[]') as keys,
      coalesce(array_agg(e.estimate), '{}') as estimates, coalesce(array_agg(e.scale), '{}') as scales
    from (select e.key, e.scale, ${boundEstimateSql(codebook, query, bind)} as estimate
      from ${entriesSql(codebook.number)} e order by estimate limit ${bind(count)}::int) e`;
  type Read = Position & { keys: string[]; estimates: number[]; scales: number[] };
  const { keys, estimates, scales, ...position } = (await readWhole<Read>(client, text, values)).rows[0]!;
  const spread = query.kind === 'signs' ? query.spread : 0;
  const bound = keys.length < count ? Infinity : estimates.at(-1)!;
  return {
    keys,
    estimates,
    deviations: scales.map((scale) => scale * spread),
    bound,
    judgedUpTo: Infinity,
    compared: null,
    late: null,
    position,
  };
}
