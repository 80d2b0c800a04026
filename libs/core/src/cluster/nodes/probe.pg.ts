/**
 * The regular probe of a node: whether it answers, which members it knows, and how far it has applied their changes.
 */
import type pg from 'pg';
import { quoteText } from '../../postgres/identifier.ts';
import { changedTablesSql, type ChangedTable } from '../../collections/changed-table.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { MemberRow } from '../topology/members.ts';
import { reachedSql } from '../../replication/apply/reached.ts';
import type { TopologyNode } from '../topology/topology.ts';
import { createdLate } from '../../changelog/resync-state.pg.ts';
import { graceMs, type Followed } from './catching-up.ts';
import { confirmedSql } from '../../changelog/wal/confirmed.pg.ts';
import { unwritableSql, type Unwritable } from '../../postgres/unwritable.pg.ts';

export type WitnessName = Pick<TopologyNode, 'name' | 'member'>;

export interface ProbeAnswer {
  readonly joining: boolean;
  readonly leaving: boolean;
  readonly unwritable: Unwritable | null;
  readonly members: readonly MemberRow[];
  /** Collections whose table was dropped, renamed or replaced on this node. */
  readonly changed: readonly ChangedTable[];
  /** Collections that have changes which the node could not apply yet. */
  readonly parked: readonly string[];
  readonly followed: Followed;
  /** The index of its topology. */
  readonly decided: number;
  /** The index up to which it has carried out everything. */
  readonly carriedOut: number;
  /** The witnesses in that topology, oldest first. */
  readonly witnesses: readonly WitnessName[];
  /** Collection -> the revision that the node has carried out. */
  readonly revisions: Readonly<Record<string, number>>;
}

const probeSql = `select n.joining_since is not null as joining, ${unwritableSql} as unwritable,
  exists (select from pgquorum.member m where m.number = n.number and m.change is not null) as leaving,
    (select coalesce(json_agg(json_build_object('number', m.number, 'name', m.name, 'zone', m.zone, 'spare', m.spare,
    'retired', m.retired, 'url', m.url, 'weight', m.weight, 'change', m.change)), '[]') from pgquorum.member m) as
    members,
    ${changedTablesSql} as changed, (select coalesce(max(t.index), 0)::float8 from pgquorum.topology t) as decided,
  (select coalesce(max(t.carried_out), 0)::float8 from pgquorum.topology t) as "carriedOut",
  (select coalesce(json_agg(json_build_object('name', w.name, 'member', w.member) order by w.member), '[]')
    from pgquorum.topology_node w where w.role = 'witness' and w.state <> 'removed') as witnesses,
  (select coalesce(json_object_agg(o.collection, o.revision), '{}') from pgquorum.carried_out o) as revisions,
  array(select c.name from pgquorum.collection c,
    lateral (select from pgquorum.parked p where p.collection = c.name order by p.origin, p.id limit 1) p) as parked,
    json_build_object('number', n.number, 'nowMs', extract(epoch from clock_timestamp()) * 1000, 'position',
    (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_insert_lsn() end -
    '0/0'::pg_lsn)::float8,
      'before', (select coalesce(max(b.position), 0)::float8 from pgquorum.pulse b
      where b.at < clock_timestamp() - interval '${graceMs} milliseconds'), 'started', pg_postmaster_start_time(),
      'whole', ${confirmedSql} and not exists (select from pgquorum.source s where s.state = 'resync')
      and not exists (select from pgquorum.pause u where u.missed and u.reason ^@ ${quoteText(createdLate)}),
      'beats', exists (select from pgquorum.pulse b where b.at between statement_timestamp() - interval '2 minutes'
      and statement_timestamp() + interval '2 minutes'),
      'applied', (select coalesce(json_object_agg(p.origin, json_build_object('position', p.reached, 'ms', p.at_ms)),
      '{}') from (
         select g.origin, min(${reachedSql('g')})::float8 as reached,
         case when bool_or(g.commit_time is null) then null else extract(epoch from min(g.commit_time)) * 1000 end as
         at_ms
         from pgquorum.progress g join pgquorum.source s on s.origin = g.origin and s.log = g.log
         where s.log <> 'capture' group by g.origin) p)) as followed
  from pgquorum.node n`;

/**
 * Rejects if a new, empty database has replaced the one of the node. `askedAtMs` is after the connection was opened,
 * which takes many round trips and does not make the node slow.
 */
export async function probe(pool: pg.Pool): Promise<{ answer: ProbeAnswer; askedAtMs: number }> {
  const client = await pool.connect();
  let answer: ProbeAnswer | undefined;
  try {
    const askedAtMs = performance.now();
    [answer] = (await client.query<ProbeAnswer>({ name: 'probe', text: probeSql })).rows;
    if (answer === undefined) throw new PgquorumError('node_unreachable', 'its database is new');
    return { answer, askedAtMs };
  } finally {
    client.release(answer === undefined);
  }
}
