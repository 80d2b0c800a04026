/**
 * Checks that everything that one node has of a collection has reached the other nodes, and is the same there. It reads
 * in key order, batch by batch, while writes continue. This works because what a node has seen only grows. So each
 * version that is found must be seen on the other nodes after some time. If two nodes have the same version, their rows
 * must be equal too, when version and row are read in one snapshot.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import type { Filling } from './backfill.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { hasJsonKeySql, inVersions, isVersionOfSql, keyColumnsSql } from '../../collections/key-sql.ts';
import { versionTable } from '../../collections/trigger.ts';
import { keyTextsSql, rowHashSql } from '../../collections/unversioned-rows.ts';

const pollMs = 100;

const nextVersionsSql = (table: CollectionTable, columns: readonly string[], after: boolean): string => {
  const keys = keyColumnsSql(inVersions(table), 'v.');
  const place = table.key.map(({ type }, at) => `$${at + 1}::text::${type}`).join(', ');
  return `select ${keyTextsSql(inVersions(table), 'v.')} as key, v.origin, v.counter::text as counter,
    ${rowHashSql(columns, 't')} as row
    from ${versionTable(table)} v
      left join ${quoteTable({ schema: table.schema, name: table.table })} t on ${isVersionOfSql(table, 'v', 't')}
    ${after ? `where (${keys}) > (${place})` : ''} order by ${keys} limit $${after ? table.key.length + 1 : 1}`;
};

/**
 * $1: the rows from nextVersionsSql as JSON. Returns the versions that have not arrived, and those that have arrived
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

interface VersionMark {
  readonly key: string[];
  readonly origin: number;
  readonly counter: string;
  readonly row: string;
}

export async function verifyAttached(filling: Filling, node: number): Promise<void> {
  const { job, progress, clients, table, columns, batchRows } = filling;
  const others = [...clients.keys()].filter((other) => other !== node);
  for (let { after } = progress.placeOn(node); ;) {
    job.signal.throwIfAborted();
    const { rows } = await clients[node]!.query<VersionMark>(
      nextVersionsSql(table, columns, after !== null),
      [...(after ?? []), batchRows],
    );
    if (rows.length === 0) return;
    await Promise.all(others.map((other) => arrived(filling, { node, other }, rows)));
    after = rows.at(-1)!.key;
    await progress.note({ node, after }, { done: rows.length });
  }
}

async function arrived(
  { job, nodes, clients, table, columns, stallMs }: Filling,
  { node, other }: { readonly node: number; readonly other: number },
  marks: readonly VersionMark[],
): Promise<void> {
  const [from, to] = [nodes[node]!.name, nodes[other]!.name];
  let wanted = marks;
  let deadline = monotonicMs() + stallMs;
  const haveArrived = async (): Promise<boolean> => {
    const unlike = await clients[other]!.query<{ version: VersionMark; arrived: boolean }>(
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
