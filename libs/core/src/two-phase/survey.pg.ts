/**
 * Reads what the nodes know about two-phase transactions.
 *
 * The order of the reads matters. A part is prepared before its decision, and leaves pg_prepared_xacts only after its
 * marker is visible. So a reader takes the decision first, then the prepared transactions, then the markers. If it
 * finds neither a prepared transaction nor a marker, the node has lost the part.
 */
import type pg from 'pg';
import { confirmedSql } from '../changelog/index.pg.ts';
import { nodeLockKeySql } from '../postgres/node-lock.pg.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { holdsLockSql } from '../postgres/lock-owners.pg.ts';
import { reachedSql } from '../replication/apply/reached.ts';
import type { Node } from '../nodes/index.pg.ts';
import { answersOf } from '../nodes/index.ts';
import { topologyOf, type Topology, type TopologyPart } from '../topology/index.ts';
import {
  askMs,
  decisionsPerPage,
  type Decided,
  type Holdings,
  type Overview,
  type PreparedPart,
  type WantedDecisions,
} from './port.ts';
import { preparedSql } from './prepared.pg.ts';
import type { Evidence, Trace } from './part-progress.ts';

/** At most this many parked changes of a collection are read, because a paused collection may have millions. */
const parkedReadMax = 1000;

type Client = Pick<pg.ClientBase, 'query'>;

/** Asks the nodes that are up. Leaves out those that do not answer. */
export const askUp = <T>(
  nodes: Iterable<Node>,
  ask: (client: pg.PoolClient) => Promise<T>,
): Promise<Map<Node, T>> => answersOf(nodes, askMs, (node, deadline) => node.run(deadline, ask));

/** Negative after the clock was set back, until housekeeping resets the time. */
const ageSql = (since: string): string => `date_part('epoch', clock_timestamp() - ${since}) * 1000`;

/** A time in the future counts as old too. Otherwise a clock that was set back would keep a transaction in doubt. */
const distanceSql = (since: string): string => `abs(${ageSql(since)})`;

const overviewSql = `select t.transaction_index::float8 as index,
    exists (select from pgquorum.transaction_decision) as "hasDecisions",
    exists (select from pg_locks l where ${holdsLockSql(nodeLockKeySql(`'control'`))}) as "takesProposals",
    (select coalesce(json_agg(
        json_build_object('id', p.id, 'node', p.node, 'ageMs', ${distanceSql('p.prepared')})), '[]')
      from ${preparedSql} p) as prepared
  from pgquorum.topology t`;

const nothing: Overview = { index: 0, hasDecisions: false, takesProposals: false, prepared: [] };

export const readOverview = async (client: Client): Promise<Overview> =>
  (await client.query<Overview>({ name: 'transactions overview', text: overviewSql })).rows[0] ?? nothing;

const evidenceSql = `select u.id,
    exists (select from pgquorum.transaction_marker m where m.id = u.id and m.is_committed) as "hasMarker",
    (select json_build_object('isCommitted', d.is_committed, 'index', d.index, 'ageMs', ${distanceSql('d.stored_at')})
      from pgquorum.transaction_decision d where d.id = u.id) as decision
  from unnest($1::uuid[]) u(id)`;

export const readEvidence = async (client: Client, ids: readonly string[]): Promise<Evidence[]> =>
  (await client.query<Evidence>(evidenceSql, [ids])).rows;

/** Reads a part of the topology: only the nodes, their liveness, their edges and the collections. */
export async function readPlacement(client: Client): Promise<Topology> {
  const { rows } = await client.query<TopologyPart>(
    `select p.kind, p.name, p.value from pgquorum.topology_part p
     where p.kind in ('nodes', 'liveness', 'collections', 'edges')`,
  );
  return topologyOf(0, rows);
}

const decisionsSql = `with present as materialized (
    select n.name, n.number from pgquorum.topology_node n
    where n.state not in ('removed', 'lost') and n.name <> all ($4)
  )
  select d.id, d.index::float8 as index, ${ageSql('d.stored_at')} as "ageMs",
    d.finished_index::float8 as "finishedIndex",
    (select coalesce(json_agg(p), '[]') from (
      select d.id, p.node, min(p.origin) as origin, d.is_finished as "isFinished",
        json_agg(json_build_object('collection', p.collection, 'shards', p.shards)) as collections
      from pgquorum.transaction_part p where p.id = d.id and d.is_committed group by p.node) p) as parts
  from (
    select * from pgquorum.transaction_decision d where d.index > $1 and (not d.is_finished
      or exists (select from pgquorum.transaction_part p
        where p.id = d.id and not exists (select from present n where n.name = p.node and n.number <= p.origin))
      or d.finished_index <= $2 and not exists (
        select from pgquorum.transaction_part p join present n on n.name = p.node
        where p.id = d.id and n.name <> all ($3)))
    order by d.index limit ${decisionsPerPage}
  ) d order by d.index`;

export async function readDecisions(client: Client, wanted: WantedDecisions): Promise<Decided[]> {
  const { afterIndex, expiredIndex, reached, gone } = wanted;
  return (await client.query<Decided>(decisionsSql, [afterIndex, expiredIndex, reached, gone])).rows;
}

export async function readWriteSetBytes(client: Client): Promise<number> {
  const { rows } = await client.query<{ bytes: number }>(
    'select coalesce(sum(pg_column_size(p.states)), 0)::float8 as bytes from pgquorum.transaction_part p',
  );
  return rows[0]!.bytes;
}

const holdingsSql = `select n.number, ${confirmedSql} as "isConfirmed",
    (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end
      - '0/0'::pg_lsn)::float8 as position,
    (select coalesce(json_object_agg(p.origin, p.reached), '{}') from (
      select g.origin, (${reachedSql('g')})::float8 as reached
      from pgquorum.progress g join pgquorum.source s on s.origin = g.origin and s.log = g.log
      where s.log <> 'capture' and s.state = 'ready') p) as applied,
    (select coalesce(json_agg(f), '[]') from pgquorum.collection c, lateral (
      select c.name as collection, p.origin,
        case when sum(count(*)) over () < ${parkedReadMax} then min(coalesce(p.position, 0)) else 0 end as position
      from (select * from pgquorum.parked k where k.collection = c.name order by k.origin limit ${parkedReadMax}) p
      group by p.origin) f) as parked,
    (select coalesce(
        json_object_agg(m.id || m.node, case when m.answer is null then 'redone' else 'committed' end), '{}')
      from pgquorum.transaction_marker m where m.id = any ($1::uuid[]) and m.is_committed) as markers
  from pgquorum.node n`;

export async function readHoldings(client: Client, ids: readonly string[]): Promise<Holdings> {
  const [prepared, { rows }] = await awaitAll([
    client.query<PreparedPart>(`select p.id, p.node from ${preparedSql} p`),
    client.query<Omit<Holdings, 'traceOf'> & { markers: Record<string, Trace> }>(holdingsSql, [ids]),
  ]);
  const { markers, ...rest } = rows[0]!;
  for (const { id, node } of prepared.rows) markers[id + node] ??= 'prepared';
  return { ...rest, traceOf: ({ id, node }) => markers[id + node] ?? 'none' };
}
