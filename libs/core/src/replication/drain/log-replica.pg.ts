/**
 * Reads the log positions of a node in Postgres (drain.ts). The session must not be in a transaction, because taking a
 * barrier commits a heartbeat.
 */
import type pg from 'pg';
import type { FoundNode } from '../../model/node-numbers.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import type { Session } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { cannotWrite } from '../../postgres/unwritable.pg.ts';
import { expediteChannel } from '../apply/lanes/edge.pg.ts';
import { edgesIndexSql, hasAppliedSql } from '../apply/reached.ts';
import type { Barrier, LogReplica, Unapplied } from './drain.ts';

export interface Reached {
  readonly node: Pick<ClusterNode, 'name' | 'number'>;
  readonly client: Pick<pg.ClientBase, 'query'>;
}

const barrierSql = `select (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as position,
  ${edgesIndexSql} as index`;

export const beatSql =
  'update pgquorum.heartbeat h set at = clock_timestamp() from pgquorum.node n where h.number = n.number';

const lackingSql = `select b.origin from unnest($1::integer[], $2::bigint[], $3::bigint[]) b(origin, position, index)
  where not ${hasAppliedSql('b')}`;

const unappliedSql = `select case
  when exists (select from pgquorum.pause where collection = any($1) and missed and origin <> all($3::int[]))
    then 'infinity'::float8
  else (select coalesce(max(id), 0) from pgquorum.parked where collection = any($1) and id <= $4
    and ($2::text[] is null or key = any($2))) end as last`;

/** How often a caller that keeps waiting runs `expediteSql`. The effect of one run lasts a second. */
export const expediteEveryMs = 400;
export const expediteSql = `select pg_notify('${expediteChannel}', o) from unnest($1::text[]) o
  where not pg_is_in_recovery()`;

export class PostgresLog implements LogReplica {
  readonly name: string;
  readonly number: number;
  readonly client: Reached['client'];

  constructor({ node, client }: Reached) {
    this.name = node.name;
    this.number = node.number;
    this.client = client;
  }

  async barrier(): Promise<Barrier> {
    const { name, number, client } = this;
    const { rows } = await client.query<Omit<Barrier, 'origin'>>(barrierSql);
    await client.query(beatSql).catch((cause: unknown) => {
      throw hasCondition(cause, 'read_only_sql_transaction') ? cannotWrite(name, 'read_only') : cause;
    });
    return { origin: { name, number }, ...rows[0]! };
  }

  async lacking(barriers: readonly Barrier[]): Promise<Barrier[]> {
    const { rows } = await this.client.query<{ origin: number }>(lackingSql, [
      barriers.map(({ origin }) => origin.number),
      barriers.map(({ position }) => position),
      barriers.map(({ index }) => index),
    ]);
    return barriers.filter(({ origin }) => rows.some((row) => row.origin === origin.number));
  }

  async expedite(origins: readonly string[]): Promise<void> {
    await this.client.query(expediteSql, [origins]);
  }

  async lastUnapplied({ collections, keys, away }: Unapplied, upTo: number): Promise<number> {
    const values = [collections, keys ?? null, away ?? [], Math.min(upTo, Number.MAX_SAFE_INTEGER)];
    return (await this.client.query<{ last: number }>(unappliedSql, values)).rows[0]!.last;
  }

  flush(): Promise<void> {
    return waitFlushed(this.client);
  }
}

export const logsOf = (nodes: readonly Reached[]): PostgresLog[] =>
  nodes.map((node) => new PostgresLog(node));

/** For a caller that knows only the addresses of its nodes. */
export const reachedOn = (
  sessions: readonly Session<NodeAddress>[],
): Promise<(Session<ClusterNode> & { readonly cluster: string })[]> =>
  awaitAll(
    sessions.map(async ({ name, client, node: address }) => {
      const { rows } = await client.query<FoundNode & { cluster: string }>(
        'select n.cluster, n.name, n.number, n.spare from pgquorum.node n',
      );
      const { cluster, ...node } = rows[0]!;
      return { cluster, name, client, node: { ...node, address } };
    }),
  );

/**
 * Returns the origins that have made a commit within the last `withinMs` which one of these nodes has applied.
 * Heartbeats count, so an idle origin is among them. The time of a commit is by the clock of its origin.
 */
export async function heardWithin(nodes: readonly Reached[], withinMs: number): Promise<Set<number>> {
  const sql = `select origin from pgquorum.progress
    where abs(extract(epoch from clock_timestamp() - commit_time)) * 1000 < $1`;
  const found = await Promise.all(
    nodes.map(({ client }) => client.query<{ origin: number }>(sql, [withinMs])),
  );
  return new Set(found.flatMap(({ rows }) => rows.map(({ origin }) => origin)));
}
