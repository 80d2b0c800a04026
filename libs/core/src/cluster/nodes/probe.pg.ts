/**
 * The probe: whether a node answers, who it is, and whether it can serve. Every process probes every node once a
 * second, with one statement. Status and health need more, and read the report (health/status/report.pg.ts).
 */
import type pg from 'pg';
import { createdWhileAbsent } from '../../changelog/resync-state.pg.ts';
import { confirmedSql } from '../../changelog/wal/confirmed.pg.ts';
import { changedTablesSql, type ChangedTable } from '../../collections/changed-table.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { msSql } from '../../postgres/time.ts';
import { unwritableSql } from '../../postgres/unwritable.pg.ts';
import { reachedSql } from '../../replication/apply/reached.ts';
import { topologyOf, type TopologyPart, type NodeTopology } from '../topology/topology.ts';
import { graceMs, type Followed } from './catching-up.ts';
import type { Unwritable } from '../../postgres/cluster-node.ts';

/** Who a node is, and whether it can serve. Both the probe and the report begin with this. */
export interface NodeState {
  readonly number: number;
  readonly nowMs: number;
  /** The node is still copying its data, and serves no requests yet. */
  readonly joining: boolean;
  /** The node is being removed from the cluster. */
  readonly leaving: boolean;
  /** Null if the node can write. */
  readonly unwritable: Unwritable | null;
  /** Collections whose table was dropped, renamed or replaced on this node. */
  readonly changedTables: readonly ChangedTable[];
  readonly topology: NodeTopology;
}

/** SQL: the fields of a NodeState as arguments of json_build_object, with `n` as the row of pgquorum.node. */
export const nodeStateSql = `'number', n.number, 'nowMs', ${msSql('clock_timestamp()')},
  'joining', n.joining_since is not null,
  'leaving', exists (select from pgquorum.member m where m.number = n.number and m.change is not null),
  'unwritable', ${unwritableSql}, 'changedTables', ${changedTablesSql},
  'topology', json_build_object('index', (select coalesce(max(t.index), 0) from pgquorum.topology t), 'parts',
    (select coalesce(json_agg(p), '[]') from pgquorum.topology_part p where p.kind in ('nodes', 'liveness')))`;

/** A state as it comes from the database. */
export type StateJson<S extends NodeState> = Omit<S, 'topology'> & {
  readonly topology: { readonly index: number; readonly parts: readonly TopologyPart[] };
};

/** Throws if a new, empty database has replaced the one of the node. */
export function parseState<S extends NodeState>(
  json: StateJson<S> | null | undefined,
): Omit<S, 'topology'> & Pick<NodeState, 'topology'> {
  if (json == null) throw new PgquorumError('node_unreachable', 'its database is new');
  return { ...json, topology: topologyOf(json.topology.index, json.topology.parts) };
}

export interface ProbeAnswer extends NodeState, Followed {
  /** The node was declared lost, and was told so when it came back. Its own topology does not show that. */
  readonly isClosed: boolean;
  /** The highest node number that its statements accept. It follows the topology after a moment. */
  readonly highestNumber: number;
  /** The index up to which the node is reconciled with the topology. */
  readonly reconciled: number;
  /** Collection -> the revision that the node has. */
  readonly revisions: Readonly<Record<string, number>>;
  /** Collections that have changes which the node could not apply yet. */
  readonly parked: readonly string[];
  /** The node has a decision about a transaction, or something that looks like a prepared part. */
  readonly hasTransactions: boolean;
}

const probeSql = `select json_build_object(${nodeStateSql},
  'isClosed', (select coalesce(bool_and(m.retired), false) from pgquorum.member m where m.name = n.name),
  'highestNumber', (select coalesce(max(m.number), 0) from pgquorum.member m),
  'reconciled', (select coalesce(max(t.reconciled), 0) from pgquorum.topology t),
  'revisions', (select coalesce(json_object_agg(o.collection, o.revision), '{}') from pgquorum.reconciled o),
  'parked', array(select c.name from pgquorum.collection c,
    lateral (select from pgquorum.parked p where p.collection = c.name order by p.origin limit 1) p),
  'hasTransactions', exists (select from pgquorum.transaction_decision)
    or exists (select from pg_prepared_xact() x where x.gid ^@ 'pgquorum:'),
  'position', (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_insert_lsn() end
    - '0/0'::pg_lsn)::float8,
  'before', (select coalesce(max(b.position), 0)::float8 from pgquorum.pulse b
    where b.at < clock_timestamp() - interval '${graceMs} milliseconds'),
  'started', pg_postmaster_start_time(),
  'whole', ${confirmedSql} and not exists (select from pgquorum.source s where s.state = 'resync')
    and not exists (select from pgquorum.pause u where u.missed and u.reason ^@ ${quoteText(createdWhileAbsent)}),
  'beats', exists (select from pgquorum.pulse b
    where b.at between statement_timestamp() - interval '2 minutes' and statement_timestamp() + interval '2 minutes'),
  'applied', (select coalesce(json_object_agg(p.origin, json_build_object('position', p.reached, 'ms', p.at_ms)), '{}')
    from (select g.origin, min(${reachedSql('g')})::float8 as reached,
        case when bool_and(g.commit_time is not null) then ${msSql('min(g.commit_time)')} end as at_ms
      from pgquorum.progress g join pgquorum.source s on s.origin = g.origin and s.log = g.log
      where s.log <> 'capture' group by g.origin) p)
  ) as answer from pgquorum.node n`;

/** `askedAtMs` is after the connection was opened, which takes many round trips and does not make the node slow. */
export async function probe(pool: pg.Pool): Promise<{ answer: ProbeAnswer; askedAtMs: number }> {
  const client = await pool.connect();
  let answer: ProbeAnswer | undefined;
  try {
    const askedAtMs = performance.now();
    const { rows } = await client.query<{ answer: StateJson<ProbeAnswer> }>({
      name: 'probe',
      text: probeSql,
    });
    answer = parseState<ProbeAnswer>(rows[0]?.answer);
    return { answer, askedAtMs };
  } finally {
    client.release(answer === undefined);
  }
}
