/** Reads what health needs beyond the status of a node. Replicators read the status all the time, but never this. */
import type pg from 'pg';
import { isShardLeaseSql, shardOfLeaseSql } from '../../collections/writers.ts';
import { isPgquorumError } from '../../platform/errors/error.ts';
import { pendingMigrations, type AppliedMigration, type Migration } from '../../postgres/migrations.ts';
import { mayRun, trials } from '../../postgres/rights.pg.ts';
import { msSql } from '../../postgres/time.ts';
import { memberStatusSql } from '../../cluster/control/tables.pg.ts';
import { generationSetting } from '../../cluster/topology/topology.ts';
import { readServer } from '../../membership/preflight/check-server.pg.ts';
import type { ControlFacts, NodeDetails } from './evidence.ts';
import { unwritableSql } from '../../postgres/unwritable.pg.ts';

type Client = Pick<pg.Pool, 'query'>;

const controlSql = `(select ${memberStatusSql}::jsonb || jsonb_build_object(
    'nowMs', ${msSql('clock_timestamp()')}, 'carriedOut', own.carried_out,
    'writable', ${unwritableSql} is null,
    'restartedMs', (select ${msSql('pg_postmaster_start_time()')} from pgquorum.raft r
      where r.server_started <> pg_postmaster_start_time()),
    'waitsFor', (select r.waits_for from pgquorum.raft r),
    'generation', (select s.value -> 'value' from pgquorum.topology_part s
      where s.kind = 'settings' and s.name = '${generationSetting}'),
    'nodes', (select coalesce(jsonb_agg(n.value || jsonb_build_object('liveness', l.value) order by n.name), '[]')
      from pgquorum.topology_part n left join pgquorum.topology_part l on l.kind = 'liveness' and l.name = n.name
      where n.kind = 'nodes' and not (n.value ->> 'removed')::boolean))
  from pgquorum.topology own)`;

const rowsSql = (select: string): string => `(select coalesce(json_agg(found), '[]') from (${select}) found)`;
const sinceSql = (time: string): string => `${msSql(time)} as "sinceMs"`;

const leasedSql = `select c.name as collection, (c.definition ->> 'shards')::integer as shards, t.lease_index as index,
    ${msSql('clock_timestamp()')} as "nowMs",
    ${rowsSql(`select ${shardOfLeaseSql}::integer as shard, l.holder, l.details ->> 'since' as since,
      l.details -> 'waiting' <> '[]' as "isAwaited" from pgquorum.lease l where ${isShardLeaseSql}`)} as leases,
    array(select w.shard from pgquorum.shard_writer w
      join pgquorum.lease l on l.resource = w.resource and l.epoch = w.epoch
      where w.collection = c.name and w.started = pg_postmaster_start_time()) as open
  from pgquorum.collection c join pgquorum.carried_out o on o.collection = c.name, pgquorum.topology t
  where c.definition ->> 'writes' = 'leased'`;

const detailsSql = `select pg_is_in_recovery() as "isStandby", ${controlSql} as control,
  exists (select from pg_stat_activity a where a.wait_event = 'SyncRep') as "awaitsStandby",
  ${rowsSql(`select s.origin, ${sinceSql('coalesce(r.started_at, s.problem_since)')} from pgquorum.source s
    left join pgquorum.resync r on r.origin = s.origin and r.log = s.log and s.state = 'resync'
    where coalesce(r.started_at, s.problem_since) is not null`)} as sources,
  ${rowsSql(`select origin, collection, sqlstate, reason, ${sinceSql('since')} from pgquorum.pause`)} as pauses,
  ${rowsSql(`select origin, target, state, ${sinceSql('since')} from pgquorum.watched
    where kind = 'edge' and state <> 'active'`)} as watched,
  ${rowsSql(`select collection, problem, ${sinceSql('problem_since')} from pgquorum.carried_out
    where problem is not null order by collection`)} as behind,
  ${rowsSql(leasedSql)} as leased,
  (select to_json(d) from (select sqlstate, ${sinceSql('at')} from pgquorum.dead_letter order by at, id limit 1) d)
    as "oldestDeadLetter",
  array(select distinct collection from (select collection from pgquorum.dead_letter limit 10000) d
    where collection is not null) as "withDeadLetters",
  ${rowsSql(`select collection, sum(keys) as keys, bool_or(in_rows) as "inRows", ${sinceSql('min(since)')}
    from pgquorum.difference group by collection order by collection`)} as differences,
  (select coalesce(json_object_agg(c.name, ${msSql('c.unversioned_at')}), '{}') from pgquorum.collection c
    where c.unversioned_at is not null) as "unversionedMs"`;

export async function readDetails(client: Client): Promise<NodeDetails> {
  return (await client.query<NodeDetails>({ name: 'details', text: detailsSql })).rows[0]!;
}

export async function readControl(client: Client): Promise<ControlFacts | null> {
  const { rows } = await client.query<{ control: ControlFacts | null }>(`select ${controlSql} as control`);
  return rows[0]!.control;
}

/** The time of the first decision after this index. If the history has dropped it, the oldest time that it has. */
export async function readDecidedAfter(client: Client, index: number): Promise<number | undefined> {
  const { rows } = await client.query<{ ms: number | null }>(
    `select ${msSql('min(h.at)')} as ms from pgquorum.topology_history h where h.index > $1`,
    [index],
  );
  return rows[0]!.ms ?? undefined;
}

/**
 * Repeats what a process checks when it starts. The server may have been replaced since then, or another version of
 * pgquorum may have changed the schema. Returns undefined if the database fits.
 */
export async function readUnfit(client: Client, known: readonly Migration[]): Promise<string | undefined> {
  // Slots need the same right as a replication connection, which would take a WAL sender each time.
  const { problem } = await readServer(client, { mayReplicate: await mayRun(client, trials.useSlots) });
  if (problem !== null) return problem;
  const { rows } = await client.query<AppliedMigration>(
    'select number, checksum from pgquorum.migration order by number',
  );
  try {
    const [missing] = pendingMigrations(known, rows);
    return missing && `the database lacks migration ${missing.number}, which this program needs`;
  } catch (cause) {
    if (!isPgquorumError(cause)) throw cause;
    return cause.detail;
  }
}
