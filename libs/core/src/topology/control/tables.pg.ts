/**
 * The topology in the tables of one node (migrations/000011_topology.sql). The node's Raft member writes it there. Any
 * other process may store a newer topology that it has read on another node, because a decision is valid on all nodes.
 *
 * Each write is one statement, and takes no lock that users or appliers could hold.
 */
import type pg from 'pg';
import { holdsLockSql } from '../../postgres/lock-owners.pg.ts';
import { nodeLockKeySql } from '../../postgres/node-lock.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { msSql } from '../../postgres/expressions.ts';
import { noLeases } from '../lease-state.ts';
import { storeLeases } from './lease-tables.pg.ts';
import { storeDecisions } from './transaction-tables.pg.ts';
import type { TransactionDecision } from '../transaction-state.ts';
import { PostgresRaftStorage } from '../../raft/storage.pg.ts';
import { noMembers } from '../../raft/core/membership.ts';
import { snapshotOf } from '../snapshot.ts';
import {
  type Topology,
  type TopologyPart,
  eraSetting,
  noTopology,
  topologyOf,
  changedParts,
  allParts,
} from '../topology.ts';
import type { MemberStatus } from '../member-status.ts';
import { unwritableSql } from '../../postgres/unwritable.pg.ts';

type Client = Pick<pg.ClientBase, 'query'>;

const putPartsSql = `put as (
    insert into pgquorum.topology_part as p (kind, name, value)
    select g.kind, g.name, g.value from given g where g.value is not null and exists (select from moved)
    on conflict (kind, name) do update set value = excluded.value where p.value <> excluded.value
  )
  select exists (select from moved) as moved, (select t.index from pgquorum.topology t) as stored`;
const givenSql = `given as (
    select * from jsonb_to_recordset($2::jsonb) g(kind text, name text, value jsonb)
  )`;

/** $1 is the new log index, $2 the changed parts of the topology, $3 the log index that the node must have now. */
const changeSql = `with ${givenSql}, moved as (
    update pgquorum.topology set index = $1 where index = $3 returning 1
  ), gone as (
    delete from pgquorum.topology_part p using given g
    where g.value is null and p.kind = g.kind and p.name = g.name and exists (select from moved)
  ), ${putPartsSql}`;

/** Like changeSql, but $2 has all parts of the topology. Any other stored part is deleted. */
const replaceSql = `with ${givenSql}, moved as (
    update pgquorum.topology set index = $1 where index = $3 returning 1
  ), gone as (
    delete from pgquorum.topology_part p
    where (p.kind, p.name) not in (select g.kind, g.name from given g) and exists (select from moved)
  ), ${putPartsSql}`;

/** Does not use to_regclass, because the session may have cached that the table is missing. */
export async function hasTopologyTables(client: Client): Promise<boolean> {
  const { rowCount } = await client.query(
    `select from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where n.nspname = 'pgquorum' and c.relname = 'topology'`,
  );
  return rowCount === 1;
}

export async function readTopology(client: Client): Promise<Topology> {
  const { rows } = await client.query<{ index: string; parts: TopologyPart[] | null }>(
    'select t.index, (select json_agg(p) from pgquorum.topology_part p) as parts from pgquorum.topology t',
  );
  return rows[0] === undefined ? noTopology : topologyOf(Number(rows[0].index), rows[0].parts ?? []);
}

/** The log index of the node's topology. Null if the node has no topology. */
export async function storedIndex(client: Client): Promise<number | null> {
  const { rows } = await client.query<{ index: number }>('select t.index::float8 from pgquorum.topology t');
  return rows[0]?.index ?? null;
}

/**
 * Does nothing if the node has this topology or a newer one. If the node has the topology `before`, only the changes
 * are written.
 */
export async function storeTopology(client: Client, topology: Topology, before?: Topology): Promise<void> {
  const write = async (text: string, parts: readonly TopologyPart[], expected: number): Promise<boolean> => {
    const values = [topology.index, JSON.stringify(parts), expected];
    const { moved, stored } = (await client.query<{ moved: boolean; stored: string | null }>(text, values))
      .rows[0]!;
    return moved || Number(stored ?? Infinity) >= topology.index;
  };
  if (before !== undefined && (await write(changeSql, changedParts(before, topology), before.index))) return;
  for (;;) {
    const stored = (await storedIndex(client)) ?? Infinity;
    if (stored >= topology.index || (await write(replaceSql, allParts(topology), stored))) return;
  }
}

export const proposalChannel = 'pgquorum_proposal';

/** A proposal expires if no member takes it within 2 seconds, because its proposer has asked another node by then. */
const proposeSql = `insert into pgquorum.proposal (id, body, expires_at)
  values ($1, $2, clock_timestamp() + interval '2 seconds') on conflict do nothing`;

/** Gives a proposal to the Raft member of the node. */
export async function sendProposal(client: Client, id: string, proposal: object): Promise<void> {
  await awaitAll([
    client.query({ name: 'propose', text: proposeSql, values: [id, JSON.stringify(proposal)] }),
    client.query(`select pg_notify('${proposalChannel}', '')`),
  ]);
}

/** SQL: a MemberStatus, or null if the database has no topology yet. */
export const memberStatusSql = `(select json_build_object('cluster', t.cluster, 'name', t.name, 'member', t.member,
    'index', t.index, 'term', t.term, 'applied', t.applied, 'leader', t.leader, 'since', t.leader_since,
    'voters', t.voters, 'learners', t.learners, 'unwritable', ${unwritableSql},
    'reconciled', t.reconciled, 'nowMs', ${msSql('clock_timestamp()')}, 'waitsFor', r.waits_for,
    'restartedMs', case when r.server_started <> pg_postmaster_start_time()
      then ${msSql('pg_postmaster_start_time()')} end,
    'era', (select s.value -> 'value' from pgquorum.topology_part s
      where s.kind = 'settings' and s.name = '${eraSetting}'),
    'isRunning', exists (select from pg_locks l where ${holdsLockSql(nodeLockKeySql(`'control'`))}))
  from pgquorum.topology t left join pgquorum.raft r on true)`;

export async function readMemberStatus(client: Client): Promise<MemberStatus | null> {
  const { rows } = await client.query<{ status: MemberStatus | null }>(`select ${memberStatusSql} as status`);
  return rows[0]!.status;
}

/** Gives a database its first topology. May be repeated. */
export async function beginTopology(
  client: Client,
  topology: Topology,
  { cluster, name, member }: Pick<MemberStatus, 'cluster' | 'name' | 'member'>,
): Promise<void> {
  await client.query(
    'insert into pgquorum.topology (cluster, name, member) values ($1, $2, $3) on conflict do nothing',
    [cluster, name, member],
  );
  // This may be a new database for a member that has voted before. A `server_started` in the past looks like a server
  // restart, so the member asks the other voters before it votes (raft/core/recovery.ts).
  await client.query(
    `insert into pgquorum.raft (epoch, member, server_started) values (0, $1, 'epoch') on conflict do nothing`,
    [member],
  );
  await storeTopology(client, topology);
}

/**
 * Resets the Raft log of a node, with this topology as its snapshot. All voters must get the same snapshot. All leases
 * end. A process that runs the member at this moment can no longer write.
 */
export async function beginLog(
  client: pg.Client,
  topology: Topology,
  {
    member,
    term,
    voters,
    generations = 0,
    ceilingMs = 0,
    decisions = [],
  }: Pick<MemberStatus, 'member' | 'term' | 'voters'> & {
    readonly generations?: number;
    readonly ceilingMs?: number;
    readonly decisions?: readonly TransactionDecision[];
  },
): Promise<void> {
  const leases = { ...noLeases, index: topology.index, generations, ceilingMs };
  // The old log may have aborted any transaction that is still running. With `forgotten` at the new log index, the
  // cluster refuses to commit any transaction that began before that index.
  const transactions = { index: topology.index, forgotten: topology.index, decisions };
  const position = { index: topology.index, term };
  const storage = new PostgresRaftStorage({ client }, member);
  await storage.open();
  await storage.write({
    hardState: { term, vote: undefined, commit: topology.index },
    snapshot: {
      ...position,
      membership: { ...noMembers, voters },
      data: snapshotOf(topology, leases, transactions),
    },
    base: position,
    floor: position,
  });
  await storeDecisions(client, transactions);
  await storeTopology(client, topology);
  await storeLeases(client, leases);
  await client.query(
    `update pgquorum.topology set term = $1, applied = $2, leader = null, voters = $3, learners = '{}'`,
    [term, topology.index, voters],
  );
}
