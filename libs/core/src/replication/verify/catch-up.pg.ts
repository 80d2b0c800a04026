/**
 * Waits until everything committed so far on some nodes is applied on all others, with any kind of log. On an idle node
 * a heartbeat moves the positions beyond the mark: it reaches every stream after all earlier commits. What this reports
 * as applied is on disk.
 */
import { backoffMs } from '../../platform/backoff.ts';
import { until } from '../../platform/loops.ts';
import type pg from 'pg';
import { hasReachedSql } from '../apply/reached.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { cannotWrite } from '../../postgres/unwritable.pg.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';

export interface Reached {
  readonly node: ClusterNode;
  readonly client: Pick<pg.ClientBase, 'query'>;
}

/** A position in the WAL of a node. Everything committed before the mark was taken lies before it. */
export interface Mark {
  readonly origin: ClusterNode;
  readonly position: string;
}

/** Usually the wait is short. Each unsuccessful check makes the next pause longer. */
const pollBackoff = { firstMs: 10, maxMs: 200, growth: 1.3 };

/** Takes a mark on each of these nodes. */
export async function markNow(nodes: readonly Reached[]): Promise<Mark[]> {
  return Promise.all(
    nodes.map(async ({ node, client }) => {
      const { rows } = await client.query<{ position: string }>(
        `select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as position`,
      );
      // On an idle node nothing else would move positions beyond the mark.
      await client
        .query(
          'update pgquorum.heartbeat h set at = clock_timestamp() from pgquorum.node n where h.number = n.number',
        )
        .catch((cause: unknown) => {
          throw hasCondition(cause, 'read_only_sql_transaction')
            ? cannotWrite(node.name, 'read_only')
            : cause;
        });
      return { origin: node, ...rows[0]! };
    }),
  );
}

/**
 * Returns the origins of which one of these nodes has applied a commit of the last `withinMs`. Heartbeats count, so an
 * idle origin is among them. The time of a commit is by the clock of its origin.
 */
export async function heardWithin(nodes: readonly Reached[], withinMs: number): Promise<Set<number>> {
  const sql = `select distinct origin from pgquorum.progress
    where commit_time > clock_timestamp() - $1 * interval '1 millisecond'`;
  const found = await Promise.all(
    nodes.map(({ client }) => client.query<{ origin: number }>(sql, [withinMs])),
  );
  return new Set(found.flatMap(({ rows }) => rows.map(({ origin }) => origin)));
}

const behindSql = `select where not exists
  (select from pgquorum.source s where s.origin = $1 and ${hasReachedSql('s', '$2::bigint')})`;
/** A placeholder for the origin, used if the target has parked or missed changes. */
export const parkedPair = 'parked';
const parkedSql = `select where exists (select from pgquorum.parked where collection = any($1)
  and ($2::text[] is null or key = any($2)))
    or exists (select from pgquorum.pause where collection = any($1) and missed and origin <> all($3::int[]))`;

/** Returns the pairs [origin, target] that have not reached the marks. */
async function behind(marks: readonly Mark[], targets: readonly Reached[]): Promise<[string, string][]> {
  const found: [string, string][] = [];
  for (const { node, client } of targets)
    for (const { origin, position } of marks) {
      if (origin.number === node.number) continue;
      const { rows } = await client.query(behindSql, [origin.number, position]);
      if (rows.length > 0) found.push([origin.name, node.name]);
    }
  return found;
}

/**
 * Returns an empty list once all targets have applied everything up to the marks. After the time limit, returns the
 * pairs [origin, target] that have not. Parked changes (of a locked row, of a paused collection) are not applied
 * either, so this also waits for those of the given keys.
 */
export async function waitForCatchUp(
  marks: readonly Mark[],
  targets: readonly Reached[],
  options: {
    readonly collection: string | readonly string[];
    /** Texts of keys. If omitted, all keys of the collection count. */
    readonly keys?: readonly string[];
    /** Numbers of unreachable origins. Changes that a target has missed from them cannot be copied now. */
    readonly away?: readonly number[];
    readonly withinMs: number;
    readonly signal: AbortSignal;
  },
): Promise<[string, string][]> {
  const parked = [[options.collection].flat(), options.keys ?? null, options.away ?? []];
  const { withinMs, signal } = options;
  let missing: [string, string][] = [];
  const isCaughtUp = async (): Promise<boolean> => {
    missing = await behind(marks, targets);
    if (missing.length === 0)
      for (const { node, client } of targets)
        if ((await client.query(parkedSql, parked)).rows.length > 0) missing.push([parkedPair, node.name]);
    return missing.length === 0;
  };
  signal.throwIfAborted();
  const everyMs = (pauses: number): number => backoffMs(pollBackoff, pauses);
  if (await until(isCaughtUp, { everyMs, withinMs, stop: signal }))
    // An edge does not wait for the disk when it commits (replication/apply/lanes/early-commits.ts). Callers rely on
    // the result to delete data elsewhere, so wait for the disk here.
    await Promise.all(targets.map(({ client }) => waitFlushed(client)));
  else signal.throwIfAborted();
  return missing;
}
