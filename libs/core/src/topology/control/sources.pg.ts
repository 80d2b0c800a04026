/**
 * Reconciles the sources and slots of one node with the edges of the topology (topology/edges.ts). A source is a row of
 * pgquorum.source, and stands for a peer whose changes the node reads. A new source has no position yet: its edge gets
 * one when it starts (replication/resync/prepare-edge.ts).
 */
import type pg from 'pg';
import { slotPrefix, type EdgeKind, type LogKind } from '../../model/names.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import type { Topology } from '../topology.ts';

const briefWait = { settings: { lock_timeout: '2s' } };

const peersSql = `select m.number, p.kind, p.since
  from jsonb_to_recordset($1::jsonb) p(name text, kind text, since bigint)
  join pgquorum.member m on m.name = p.name and not m.spare and not m.retired`;

/**
 * Deletes the sources whose edges are closed. Parked changes and their pause stay, because they are applied without an
 * edge.
 */
const closeSql = `with closed as (
    delete from pgquorum.source s where s.log <> 'capture'
      and (s.origin, s.since) not in (select p.number, p.since from (${peersSql}) p) returning s.origin
  ), positions as (
    delete from pgquorum.progress g using closed c where g.origin = c.origin
  ), resyncs as (
    delete from pgquorum.resync r using closed c where r.origin = c.origin
  )
  delete from pgquorum.pause u using closed c where u.origin = c.origin and u.missed`;

/** An open edge keeps its log. During a move to Kafka, that may differ from the log of the node. */
const openSql = `with changed as (
    update pgquorum.source s set kind = p.kind from (${peersSql}) p where s.origin = p.number and s.kind <> p.kind
  )
  insert into pgquorum.source (origin, log, state, slot, log_id, since, kind, read_kind)
  select p.number, n.log, 'creating', case n.log when 'wal' then $2 || p.number || '_' || n.number end, '',
    p.since, p.kind, p.kind
  from (${peersSql}) p, pgquorum.node n where not exists (select from pgquorum.source s where s.origin = p.number)
  on conflict (origin, log) do nothing`;

/**
 * Skips a joining node that has no sources yet. That node gets its first sources together with its collections
 * (membership/startup/join.pg.ts).
 */
export async function reconcileSources(client: pg.Client, topology: Topology, name: string): Promise<void> {
  const { rowCount } = await client.query(
    `select from pgquorum.node n where n.edges_index < $1 and (n.joining_since is null or n.edges_index >= 0)`,
    [topology.edges.get(name)?.index ?? 0],
  );
  if (rowCount === 1) await transactionWith(client, briefWait, () => putSources(client, topology, name));
}

/** Call this in a transaction. pgquorum.member must already list the nodes of this topology. */
export async function putSources(client: pg.Client, topology: Topology, name: string): Promise<void> {
  const { index = 0, peers = {} } = topology.edges.get(name) ?? {};
  const { rows } = await client.query<{ cluster: string }>(
    'update pgquorum.node set edges_index = $1 where edges_index < $1 returning cluster',
    [index],
  );
  if (rows[0] === undefined) return;
  const edgesJson = JSON.stringify(Object.entries(peers).map(([peer, edge]) => ({ name: peer, ...edge })));
  await client.query(closeSql, [edgesJson]);
  await client.query(openSql, [edgesJson, slotPrefix(rows[0].cluster)]);
}

/** A source that the node should read. Its edge restarts when any of these fields changes. */
export interface WantedSource {
  readonly origin: string;
  readonly since: number;
  readonly kind: EdgeKind;
  readonly log: LogKind;
}

const wantedSql = `(select coalesce(json_agg(json_build_object('origin', m.name, 'since', s.since, 'kind', s.kind,
    'log', s.log) order by m.name), '[]')::text
  from pgquorum.source s join pgquorum.member m on m.number = s.origin where s.log <> 'capture')`;

/** Calls `onChange` with the sources of the node, at first and after each change. */
export async function watchSources(
  node: NodeAddress,
  onChange: (sources: readonly WantedSource[]) => void,
  schedule: Schedule,
): Promise<void> {
  await using checks = WorkChecks.on(node);
  let known = '';
  await every(schedule, async () => {
    const text = await checks.ask<string>(wantedSql);
    if (text !== known) onChange(JSON.parse(text) as WantedSource[]);
    known = text;
  });
}
