/**
 * Checks that everything that one node has of a collection has reached the other nodes, and is the same there. It reads
 * in key order, batch by batch, while writes continue. This works because a node never forgets a version that it has
 * seen. So each version that is read on one node must be seen by the other nodes after some time. If two nodes have the
 * same version, their rows must be equal too, when version and row are read in one snapshot.
 *
 * Usually the checksum of a range of keys is the same on all nodes. The keys are compared one by one only if the
 * checksums differ.
 */
import { BatchSize } from '#core/platform/batch-size.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { batchMs, type Filling } from './backfill.pg.ts';
import type { CollectionTable } from '#core/tables/definition.ts';
import { hasJsonKeySql, inVersions, isVersionOfSql, keyColumnsSql } from '#core/tables/key-sql.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { keyTextsSql, rowHashSql } from '#core/tables/unversioned-rows.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { keyValuesSql } from '#core/replication/index.pg.ts';

const pollMs = 100;

/** The keys after `after`, up to and including `last`. Null: no bound on that side. */
type KeyRange = Readonly<Record<'after' | 'last', readonly string[] | null>>;

/** SQL: the rows of the version table in a range of keys. */
function versionsIn(table: CollectionTable, { after, last }: KeyRange): string {
  const keys = keyColumnsSql(inVersions(table), 'v.');
  const types = table.key.map(({ type }) => type);
  const from = after === null ? 'true' : `(${keys}) > (${keyValuesSql(types, after)})`;
  return `select * from ${versionTable(table)} v
    where ${from} and ${last === null ? 'true' : `(${keys}) <= (${keyValuesSql(types, last)})`} order by ${keys}`;
}

const withRowsSql = (table: CollectionTable, range: KeyRange, max: number | 'all' = 'all'): string =>
  `(${versionsIn(table, range)} limit ${max}) v
    left join ${quoteTable({ schema: table.schema, name: table.table })} t on ${isVersionOfSql(table, 'v', 't')}`;

const endSql = (table: CollectionTable, after: KeyRange['after'], keys: number): string =>
  `select ${keyTextsSql(inVersions(table), 'v.')} as key
    from (${versionsIn(table, { after, last: null })} offset ${keys - 1} limit 1) v`;

/**
 * SQL: the checksum of a range. It reads at most `keysMax` keys, because another node may have far more in the range.
 */
const sumSql = (
  table: CollectionTable,
  columns: readonly string[],
  range: KeyRange,
  keysMax: number,
): string =>
  `select count(*)::int as keys,
    sum(hashtextextended(row(${keyColumnsSql(inVersions(table), 'v.')}, v.origin, v.counter,
    ${columns
      .toSorted()
      .map((name) => `t.${quoteName(name)}`)
      .join(', ')})::text collate "C", 0))::text as sum
    from ${withRowsSql(table, range, keysMax)}`;

const versionsSql = (table: CollectionTable, columns: readonly string[], range: KeyRange): string =>
  `select ${keyTextsSql(inVersions(table), 'v.')} as key, v.origin, v.counter::text as counter,
    ${rowHashSql(columns, 't')} as row from ${withRowsSql(table, range)}`;

/**
 * $1: the rows from versionsSql as JSON. Returns the versions that have not arrived, and those that have arrived
 * with a different row.
 */
const unlikeSql = (table: CollectionTable, columns: readonly string[]): string => {
  const match = (of: CollectionTable, alias: string) => hasJsonKeySql(of, alias, `u.version -> 'key'`);
  return `select u.version, v.origin is not null
    and coalesce((coalesce(v.seen, v.clock) ->> (u.version ->> 'origin'))::bigint, 0) >=
    (u.version ->> 'counter')::bigint as arrived
    from jsonb_array_elements($1::jsonb) u(version)
    left join ${versionTable(table)} v on ${match(inVersions(table), 'v')}
    left join ${quoteTable({ schema: table.schema, name: table.table })} t on ${match(table, 't')}
    where v.origin is null
    or coalesce((coalesce(v.seen, v.clock) ->> (u.version ->> 'origin'))::bigint, 0) < (u.version ->> 'counter')::bigint
      or (v.origin = (u.version ->> 'origin')::smallint and v.counter = (u.version ->> 'counter')::bigint
      and ${rowHashSql(columns, 't')} <> u.version ->> 'row')`;
};

interface VersionRef {
  readonly key: string[];
  readonly origin: number;
  readonly counter: string;
  readonly row: string;
}

export async function verifyAttached(filling: Filling): Promise<void> {
  const { progress, clients } = filling;
  for (let { node } = progress.at; node < clients.length; node += 1)
    if (await verifyFrom(filling, node)) return;
}

/**
 * Returns true if all nodes were found to have the same versions and rows, so that the other nodes need no pass of
 * their own.
 */
async function verifyFrom(filling: Filling, node: number): Promise<boolean> {
  const { job, progress, clients, table, columns, batchRows } = filling;
  const others = [...clients.keys()].filter((other) => other !== node);
  const size = new BatchSize({ ...batchRows, aimMs: batchMs });
  let { after } = progress.placeOn(node);
  let isAllSame = after === null;
  const verify = async (keys: number): Promise<{ keys: number; last: KeyRange['last'] }> => {
    const end = await clients[node]!.query<{ key: string[] }>(endSql(table, after, keys));
    const range = { after, last: end.rows[0]?.key ?? null };
    const sums = await awaitAll(
      clients.map((client) =>
        client.query<{ keys: number; sum: string | null }>(sumSql(table, columns, range, keys + 1)),
      ),
    );
    const own = sums[node]!.rows[0]!;
    const differing = others.filter((other) => own.keys > keys || sums[other]!.rows[0]!.sum !== own.sum);
    if (differing.length > 0) {
      isAllSame = false;
      const { rows } = await clients[node]!.query<VersionRef>(versionsSql(table, columns, range));
      await awaitAll(differing.map((other) => arrived(filling, { node, other }, rows)));
    }
    return { keys: own.keys, last: range.last };
  };
  for (let counted = 0; ;) {
    job.signal.throwIfAborted();
    const { keys, last } = await size.run(verify);
    // If all nodes are the same, the remaining nodes need no pass of their own. Count their passes as done, because the
    // total of the job's progress includes those passes.
    const done = keys + (last === null && isAllSame ? (counted + keys) * (clients.length - 1 - node) : 0);
    counted += keys;
    await progress.note(last === null ? {} : { node, after: last }, { done });
    if (last === null) return isAllSame;
    after = last;
  }
}

async function arrived(
  { job, nodes, clients, table, columns, stallMs }: Filling,
  { node, other }: { readonly node: number; readonly other: number },
  versions: readonly VersionRef[],
): Promise<void> {
  const from = nodes[node]!.name;
  const to = nodes[other]!.name;
  let wanted = versions;
  let deadline = monotonicMs() + stallMs;
  const haveArrived = async (): Promise<boolean> => {
    const unlike = await clients[other]!.query<{ version: VersionRef; arrived: boolean }>(
      unlikeSql(table, columns),
      [JSON.stringify(wanted)],
    );
    const different = unlike.rows.filter((row) => row.arrived);
    if (different.length > 0)
      throw new PgquorumError(
        'attach_incomplete',
        `${different.length} rows of ${table.collection} have the same version on ${from} and ` +
          `${to}, but different values`,
        { extra: { from, to, keys: different.slice(0, 5).map(({ version }) => version.key) } },
      );
    if (unlike.rows.length === 0) return true;
    if (unlike.rows.length < wanted.length) deadline = monotonicMs() + stallMs;
    wanted = unlike.rows.map(({ version }) => version);
    if (monotonicMs() > deadline)
      throw new PgquorumError(
        'attach_incomplete',
        `${wanted.length} rows of ${table.collection} on ${from} are missing on ${to}, and none ` +
          `has arrived for ${Math.round(stallMs / 1000)} s`,
        { extra: { from, to, keys: wanted.slice(0, 5).map(({ key }) => key) } },
      );
    return false;
  };
  await until(haveArrived, { everyMs: pollMs, signal: job.signal });
}
