/**
 * Reads the report of a node (report.ts). Replicators read the section `NodeFacts` all the time. So its query must not
 * scan the locks or the sessions of the server, nor look up each table, and returns only what has changed. The other
 * sections are read on demand: a caller names those that it needs, and gets them in one statement.
 */
import type pg from 'pg';
import { memberStatusSql } from '../../topology/index.pg.ts';
import {
  isKnownSql,
  nodeStateSql,
  RepeatedQuery,
  repeatedQuerySql,
  versionsSql,
} from '../../nodes/index.pg.ts';
import { limitsSql } from '../../nodes/throttle-store.pg.ts';
import {
  addReplicaJob,
  removeReplicaJob,
  resizeJob,
  schemaChangesSetting,
  settingSql,
} from '../../topology/index.ts';
import { lastFailureSql } from '../../two-phase/index.pg.ts';
import { brokenIndexesSql } from '../../tables/index-state.ts';
import { changedTablesSql } from '../../tables/changed-table.ts';
import { childTablesSql, unversionedWritesSql } from '../../tables/unversioned-writes.ts';
import { shardLeasesSql, writerLease, writerSetting } from '../../tables/writers.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { absentStandbysSql, migrationRoleSql, msSql, rowsSql } from '../../postgres/expressions.ts';
import { unconfirmed } from '../../membership/index.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { foreignKeyColumns, foreignKeysFrom } from '../../tables/foreign-keys.ts';
import { clashColumns, needsDecisionSql } from '../../replication/index.ts';
import { reachedSql } from '../../replication/apply/reached.ts';
import { localTablesSql } from '../../ddl/existing/local-tables.ts';
import { changeFactorJob, moveJob, rebalanceJob, takeShardsJob } from '../../rebalancing/index.ts';
import { incidentWindowMs, lostWritesWindowMs, type NodeFacts, type Report } from './report.ts';

const countedMax = 10_000;

/** Every two-phase transaction is in doubt for a moment. It is reported only after this time. */
const usualDoubtMs = 1000;

/** SQL: `InDoubtFacts`, or null if there is none. The collections come from the locks of the server. */
export const inDoubtSql = (partsMax: number, { withCollections = false } = {}): string => `(
  with doubted as materialized (
    select d.id, d.node, d.state, ${msSql('d.since')} as "sinceMs",
      round(${msSql('statement_timestamp() - d.since')}) as "ageMs" ${withCollections ? ', d.collections' : ''}
    from pgquorum.transaction_in_doubt d where d.since < statement_timestamp() - interval '${usualDoubtMs} ms')
  select json_build_object('count', count(distinct a.id), 'oldest', (select json_agg(o) from (
    select f.*, ${lastFailureSql('f.id')} as problem
    from (select * from doubted order by "sinceMs", id limit ${partsMax}) f) o))
  from doubted a having count(*) > 0)`;

/** An invalidated slot counts as missing. It keeps no WAL, and would otherwise look like a slot without lag. */
const slotsSql = `select s.slot_name, s.active, s.restart_lsn from pg_replication_slots s
  where s.database = current_database() and s.wal_status is distinct from 'lost'`;

/** Reads pg_replication_slots only once, so that `steady` and `moving` below list the same slots. */
const head = `with slot as materialized (${slotsSql})`;

const steady = `${nodeStateSql},
  'identity', case when n.started is distinct from pg_postmaster_start_time()
    then coalesce(n.identity_problem, ${quoteText(unconfirmed.restarted)}) end,
  'sources', (select coalesce(json_agg(json_build_object(
       'origin', s.origin, 'log', s.log, 'state', s.state, 'slot', s.slot,
       'sinceMs', ${msSql('coalesce(r.started_at, s.problem_since)')},
       'problem', coalesce('resync: ' || r.reason || coalesce('; it waits: ' || s.problem, ''), s.problem))), '[]')
     from pgquorum.source s
     left join pgquorum.resync r on r.origin = s.origin and r.log = s.log and s.state = 'resync'),
  'slots', (select coalesce(json_agg(json_build_object('name', slot_name, 'active', active) order by slot_name), '[]')
     from slot),
  'pauses', (select coalesce(json_agg(json_build_object(
       'origin', origin, 'collection', collection, 'code', code, 'reason', reason, 'sqlstate', sqlstate,
       'sinceMs', ${msSql('since')})), '[]') from pgquorum.pause),
  'parked', (select coalesce(json_agg(json_build_object(
       'origin', o.origin, 'count', o.waiting, 'oldestMs', ${msSql('o.oldest')})), '[]')
     from (select p.origin, count(*) as waiting, min(p.at) as oldest
       from (select origin, at from pgquorum.parked order by id limit ${countedMax}) p group by p.origin) o),
  'brokenIndexes', ${brokenIndexesSql},
  'unversioned', ${unversionedWritesSql},
  'joiningShards', (select count(*) from pgquorum.shard_role where role = 'joining'),
  'leavingShards', (select count(*) from pgquorum.shard_role where role = 'leaving'),
  'shards', (select count(*) from pgquorum.shard_role where role = 'replica'),
  'openConflicts', (select count(*) from (select from pgquorum.conflict where state = 'open' limit ${countedMax}) c),
  'deadLetters', (select count(*) from (select from pgquorum.dead_letter limit ${countedMax}) d),
  'clashes', (select count(*) from (select from pgquorum.clash limit ${countedMax}) x),
  'orphans', (select coalesce(sum(orphans), 0) from pgquorum.reference_check),
  'inDoubt', ${inDoubtSql(5)},
  'limits', (${limitsSql})`;

const baseSql = `floor(${msSql('statement_timestamp()')})`;
/**
 * SQL: a time as the number of ms before `baseSql`. This needs fewer digits than a timestamp, and keeps the answer
 * small.
 */
const beforeSql = (time: string): string => `${baseSql} - floor(${msSql(time)})`;

/** The fields that change between most readings. $2 is the WAL position of the last heartbeat that the client has. */
const moving = `${baseSql}, ${beforeSql('clock_timestamp()')},
  case when pg_is_in_recovery() then null else (pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::text end,
  (select ${beforeSql('h.at')} from pgquorum.heartbeat h where h.number = n.number),
  (select last_value::float8 from pgquorum.dot),
  (select coalesce(json_agg(json_build_array(${beforeSql('p.at')}, p.dot, p.position) order by p.position), '[]')
    from pgquorum.pulse p where p.position > case when ${isKnownSql} then $2::bigint else -1 end),
  (select coalesce(json_agg(json_build_array(p.origin, p.log, p.reached, p.commit_time_ms, p.changes)), '[]')
    from (select origin, log, (${reachedSql('g')})::float8 as reached, changes::text as changes,
        ${beforeSql('commit_time')} as commit_time_ms
      from pgquorum.progress g) p),
  array(select case when pg_is_in_recovery() then null else greatest(0, pg_current_wal_lsn() - restart_lsn)::float8 end
    from slot order by slot_name),
  (select json_build_array(${beforeSql('c.at')}, c.found) from pgquorum.clock_view c)`;

type Steady = Omit<
  NodeFacts,
  'nowMs' | 'flushPosition' | 'heartbeatMs' | 'dot' | 'pulses' | 'progress' | 'slots' | 'clocks'
> & { readonly slots: readonly Omit<NodeFacts['slots'][number], 'kept'>[] };
type Moving = [
  baseMs: number,
  now: number,
  flushPosition: string | null,
  heartbeat: number | null,
  dot: number,
  pulses: NodeFacts['pulses'],
  progress: [origin: number, log: string, reached: number, commit: number | null, changes: string][],
  kept: (number | null)[],
  clocks: [at: number, found: NonNullable<NodeFacts['clocks']>['found']] | null,
];

const query = { name: 'facts', text: repeatedQuerySql({ head, steady, moving }) };

/**
 * A pulse is a past heartbeat. The node deletes most of its old pulses, so a reader that has collected this many
 * discards them, and reads the node's whole list again.
 */
const pulsesMax = 500;

/** Reads the facts of one node. Calls must not overlap. */
export class FactsReader {
  readonly #query = new RepeatedQuery<Steady, Moving>();
  #pulses: NodeFacts['pulses'] = [];

  async read(client: Querying): Promise<NodeFacts> {
    const had = this.#pulses.length < pulsesMax ? this.#pulses : [];
    const found = await this.#query.ask(client, query, had.at(-1)?.[2] ?? -1);
    const [baseMs, now, flushPosition, heartbeat, dot, newPulses, edges, kept, view] = found.moving;
    const timeOf = (before: number | null): number | null => (before === null ? null : baseMs - before);
    const nowMs = baseMs - now;
    const heartbeatMs = timeOf(heartbeat);
    const clocks = view && { atMs: baseMs - view[0], found: view[1] };
    const added = newPulses.map(([at, dots, position]) => [baseMs - at, dots, position] as const);
    // If the steady part has changed, the answer has all pulses. So old pulses are also dropped if the WAL position
    // went back: that needs a restart, and a restart changes the steady part.
    const pulses = (this.#pulses = found.hasChanged ? added : [...had, ...added]);
    const progress = edges.map(([origin, log, reached, commit, changes]) => {
      return { origin, log, reached, commitTimeMs: timeOf(commit), changes };
    });
    const slots = found.steady.slots.map((slot, at) => ({ ...slot, kept: kept[at]! }));
    return { ...found.steady, nowMs, flushPosition, heartbeatMs, dot, pulses, progress, slots, clocks };
  }
}

const sinceSql = (time: string): string => `${msSql(time)} as "sinceMs"`;

const leasedSql = `select c.name as collection, (c.definition ->> 'shards')::integer as shards, t.lease_index as index,
    ${msSql('clock_timestamp()')} as "nowMs",
    ${rowsSql(`select s.shard, l.holder, l.details ->> 'since' as since,
      l.details -> 'waiting' <> '[]' as "isAwaited" from ${shardLeasesSql}`)} as leases,
    array(select w.shard from pgquorum.shard_writer w
      join pgquorum.lease l on l.resource = w.resource and l.epoch = w.epoch
      where w.collection = c.name and w.started = pg_postmaster_start_time()) as open
  from pgquorum.collection c join pgquorum.reconciled o on o.collection = c.name, pgquorum.topology t
  where c.definition ->> 'writes' = 'leased'`;

const writerSql = `(select json_build_object('index', t.lease_index, 'holder', l.holder,
    'heldMs', ${msSql(`clock_timestamp() - (l.details ->> 'since')::timestamptz`)},
    'isMoving', l.details -> 'waiting' <> '[]' and ${settingSql(writerSetting)} #> '{last,epoch}' = to_jsonb(l.epoch),
    'isOpen', pg_sequence_last_value('pgquorum.writer_open') = l.epoch,
    'problem', (select w.problem from pgquorum.writer_note w where w.epoch = l.epoch),
    'awaited', (select w.awaited from pgquorum.writer_note w where w.epoch = l.epoch),
    'hasLateChange', pgquorum.has_late_change(),
    'unknown', ${rowsSql('select c.node, c.successor from pgquorum.cut c where c.is_unknown')},
    'late', ${rowsSql(`select r.node, count(distinct (r.origin, r.position)) as transactions,
      ${sinceSql('min(r.commit_time)')} from (select * from pgquorum.late_row limit ${countedMax}) r group by 1`)})
  from pgquorum.topology t left join pgquorum.lease l on l.resource = '${writerLease}'
  where ${settingSql(writerSetting)} is not null and not pg_is_in_recovery())`;

const placedSql = `select c.name as collection, coalesce(o.revision, 0) as revision, c.shards,
    c.definition ->> 'consistency' as consistency, c.definition @> '{"readOnly": true}' as "isReadOnly",
    jsonb_build_object('copies', coalesce(c.definition -> 'copies', '1'),
      'zones', coalesce(c.definition -> 'zones', '1')) as demand,
    ${rowsSql(`select m.shard, m.epoch, m.replicas, m.next from pgquorum.shard_map m
      where m.collection = c.name`)} as map
  from pgquorum.collection c left join pgquorum.reconciled o on o.collection = c.name`;

const lostCountedMax = 5000;

/** The old writer finds these conflicts too, and has no record of its late commits. So the timestamps decide. */
const isLateLoserSql = `exists (select from pgquorum.cut u where u.number = r.loser_origin and r.loser_request is null
  and r.loser_hlc >> 16 < u.ceiling_ms and r.winner_hlc >> 16 >= u.ceiling_ms)`;

/**
 * `LostWritesFacts`. Reads only the newest conflict records of each collection, up to a limit. Four kinds of losers do
 * not count as lost writes: losers that the strategy vector-clock keeps; losers that go to a custom resolver, unless a
 * write has closed their record before the resolver ran; rows that existed before their table was attached; and late
 * commits of a failed writer, which are a problem of their own.
 */
export const lostWritesSql = `select c.name as collection,
    c.definition @> '{"conflicts": {"lostWrites": "accept"}}' as "isAccepted", l.counts,
    case when c.definition ? 'attached' then json_build_object('rules', c.definition -> 'conflicts',
      'possible', pgquorum.possible_counters(c.relation)) end as merging,
    case when l.read < ${lostCountedMax} then ${lostWritesWindowMs}
      else greatest(1000, ${msSql('statement_timestamp() - l.oldest')}) end as "spanMs"
  from pgquorum.collection c, lateral (
    select json_agg(json_build_array(g.shard, g.loser_origin, g.lost)) filter (where g.lost > 0) as counts,
      sum(g.read) as read, min(g.oldest) as oldest
    from (
      select r.shard, r.loser_origin, count(*) as read, min(r.found_at) as oldest,
        count(*) filter (where r.loser_hlc >> 16 >= ${msSql('c.created_at')} and not ${isLateLoserSql}
          and (r.state = 'superseded' or c.definition #>> '{conflicts,strategy}' <> 'custom')) as lost
      from (select k.shard, k.loser_origin, k.loser_hlc, k.loser_request, k.winner_hlc, k.state, k.found_at
        from pgquorum.conflict k where k.collection = c.name and k.lost
          and k.found_at between statement_timestamp() - interval '${lostWritesWindowMs} ms' and statement_timestamp()
        order by k.found_at desc limit ${lostCountedMax}) r
      group by r.shard, r.loser_origin) g) l
  where c.definition #>> '{conflicts,strategy}' <> 'vector-clock' and l.counts is not null`;

/** An index is also invalid while it is built or dropped concurrently, which is no problem. */
const invalidIndexesSql = `select json_build_object('name', format('%I.%I', n.nspname, r.relname), 'problem', u.problem)
  from pg_index i join pg_class r on r.oid = i.indexrelid join pg_namespace n on n.oid = r.relnamespace
  left join pgquorum.index_build u on u.index = r.oid
  where not i.indisvalid and r.relkind = 'i' and r.oid not in (select l.index from pgquorum.leftover_index l)
    and (${settingSql(schemaChangesSetting)})::jsonb -> 'schemas' ? n.nspname::text
    and (u.problem is not null or u.index is null and not exists (
      select from pg_locks l join pg_stat_activity a on a.pid = l.pid and a.datname = current_database()
      where l.relation = i.indrelid and a.usesysid is not null
        and (l.mode = 'ShareUpdateExclusiveLock' or a.application_name like 'pgquorum schema change%')))`;

const schemasSql = `json_build_object('setting', ${settingSql(schemaChangesSetting)},
  'invalidIndexes', array(${invalidIndexesSql}),
  'number', (select coalesce(max(c.number), 0) from pgquorum.schema_change c),
  'closedSinceMs', (select ${msSql('min(q.since)')} from pgquorum.quiesce q where q.state = 'closed'),
  'hasPermit', exists (select from pgquorum.quiesce q where q.expires_at > clock_timestamp()))`;

/**
 * SQL: whether the server has no free connection. Client sessions are recognized by having a database and a user,
 * because Postgres hides backend_type from other roles. WAL senders do not count against max_connections.
 */
const isFullSql = `(select count(*) from pg_stat_activity a where a.datid is not null and a.usesysid is not null
    and a.pid not in (select r.pid from pg_stat_replication r))
  >= current_setting('max_connections')::integer - current_setting('superuser_reserved_connections')::integer
    - current_setting('reserved_connections')::integer`;

const largeObjectsSql = `select c.name as collection, format('%I.%I', c.table_schema, c.table_name) as "table",
    quote_ident(a.name) as "column"
  from pgquorum.collection c join ${columnsFrom('typeOid')} a on a.relation = c.relation
  where exists (select from pg_largeobject_metadata) and pgquorum.names_large_objects(a."typeOid") order by 1, 3`;

/** Applications also keep the numbers of large objects in columns of other types. Hibernate uses text. */
const ownsLargeObjectsSql = `exists (select from pg_shdepend d
  where d.refclassid = 'pg_authid'::regclass and d.refobjid = ${migrationRoleSql} and d.deptype = 'o'
    and d.classid = 'pg_largeobject'::regclass
    and d.dbid = (select b.oid from pg_database b where b.datname = current_database()))`;

const unfitRulesSql = `select c.name as collection, w.reason
  from pgquorum.collection c, pgquorum.why_not_merged(c.relation, c.definition -> 'conflicts') w (reason)
  where c.definition -> 'conflicts' ?| '{counters,together}' and w.reason is not null
    and exists (select from pg_class r where r.oid = c.relation) order by 1`;

const movesSql = `select m.collection, count(*) as shards from pgquorum.shard_map m where m.next is not null
  group by 1 order by 1`;

const recentSql = (happened: string): string => `pgquorum.event e
  where e.type = 'resync' and e.body ->> 'happened' = '${happened}'
    and e.at between statement_timestamp() - interval '${incidentWindowMs} ms' and statement_timestamp()`;

const resyncsSql = `select r.origin, r.reason, r.went_back as "wentBack" from pgquorum.resync r
  union select (e.body ->> 'from')::smallint, e.body ->> 'reason', e.body @> '{"wentBack": true}'
    from ${recentSql('started')}`;

/** Former numbers match too, because a slot keeps its name when a node gets another number. */
const slotsForSql = `select m.name from pgquorum.member m
  join (${slotsSql}) s on s.slot_name ~ ('^pgquorum_.+_[0-9]+_' || m.number || '$')`;

const detailsSql = `select pg_is_in_recovery() as "isStandby", ${rowsSql(movesSql)} as moves,
  exists (select from pg_stat_activity a where a.wait_event = 'SyncRep') as "awaitsStandby",
  ${absentStandbysSql} as "absentStandbys",
  ${rowsSql(resyncsSql)} as resyncs, exists (select from ${recentSql('renumbered')}) as "isRenumbered",
  array(${slotsForSql}) as "slotsFor",
  pg_size_bytes(nullif(current_setting('max_slot_wal_keep_size'), '-1')) as "walKeptMaxBytes",
  (select case when n.pg_upgrade ? 'drained' then 'done' else 'begun' end from pgquorum.node n
    where n.pg_upgrade is not null) as preparation,
  ${isFullSql} as "isFull",
  ${rowsSql(`select origin, target, state, ${sinceSql('since')} from pgquorum.watched
    where kind = 'edge' and state <> 'active'`)} as watched,
  ${rowsSql(`select collection, problem, ${sinceSql('problem_since')} from pgquorum.reconciled
    where problem is not null order by collection`)} as behind,
  ${changedTablesSql} as "changedTables", ${childTablesSql} as children,
  ${localTablesSql} as local,
  ${rowsSql(`${placedSql} where c.definition ?| '{copies,zones}' order by c.name`)} as demanding,
  ${ownsLargeObjectsSql} as "ownsLargeObjects",
  ${rowsSql(largeObjectsSql)} as "largeObjects",
  ${rowsSql(leasedSql)} as leased, ${schemasSql} as schemas, ${rowsSql(lostWritesSql)} as "lostWrites",
  ${rowsSql(unfitRulesSql)} as "unfitRules", ${writerSql} as writer,
  ${rowsSql(`select sequence, problem, ${sinceSql('since')} from pgquorum.sequence_problem order by 1`)} as sequences,
  exists (select from pgquorum.collection c where c.definition #> '{attached,withSchema}' = 'true'
    union all select from pgquorum.topology_part p where p.kind = 'settings' and p.name = '${schemaChangesSetting}')
    as "hasWholeSchema",
  ${versionsSql} as versions,
  (select to_json(d) from (select l.id::text, l.sqlstate, ${sinceSql('l.at')} from pgquorum.dead_letter l
    where not exists (select from pgquorum.clash x
      where (x.collection, x.key) = (l.collection, l.key) and ${needsDecisionSql})
    order by l.at, l.id limit 1) d) as "oldestDeadLetter",
  ${rowsSql(`select distinct on (x.collection) ${clashColumns}, count(*) over (partition by x.collection)
    from (select * from pgquorum.clash limit ${countedMax}) x where ${needsDecisionSql}
    order by x.collection, x.since`)} as clashes,
  ${rowsSql(`select ${foreignKeyColumns}, k.orphans as rows, ${sinceSql('k.since')} from ${foreignKeysFrom}
    join pgquorum.reference_check k on k.collection = c.name and k.foreign_key = f.conname
    where k.orphans > 0`)} as orphans,
  array(select distinct collection from (select collection from pgquorum.dead_letter limit ${countedMax}) d
    where collection is not null) as "withDeadLetters",
  ${rowsSql(`select collection, sum(keys) as keys, bool_or(in_rows) as "inRows", ${sinceSql('min(since)')}
    from pgquorum.difference group by collection order by collection`)} as differences,
  (select coalesce(json_object_agg(c.name, ${msSql('c.unversioned_at')}), '{}') from pgquorum.collection c
    where c.unversioned_at is not null) as "unversionedMs"`;

const jobKinds = [
  addReplicaJob,
  removeReplicaJob,
  moveJob,
  takeShardsJob,
  rebalanceJob,
  resizeJob,
  changeFactorJob,
].map(({ kind }) => kind);

const sectionsSql = (furtherDetails: readonly string[]): Readonly<Record<keyof Report, string>> => ({
  member: memberStatusSql,
  versions: versionsSql,
  details: `(select to_json(details) from (${[detailsSql, ...furtherDetails].join(', ')}) details)`,
  placed: rowsSql(`${placedSql} order by c.name`),
  jobs: rowsSql(`select j.id, j.kind from pgquorum.job j
    where j.state in ('waiting', 'running') and j.kind in (${jobKinds.map(quoteText).join(', ')})`),
});

/**
 * `furtherDetails` has select lists for the section `details`. The statement has a name, so that a connection plans it
 * only once. Planning takes much longer than running it.
 */
export async function readReport<S extends keyof Report>(
  client: Pick<pg.ClientBase, 'query'>,
  sections: readonly S[],
  furtherDetails: readonly string[] = [],
): Promise<Pick<Report, S>> {
  const sql = sectionsSql(furtherDetails);
  const { rows } = await client.query<Pick<Report, S>>({
    name: `report ${sections.join(' ')} ${furtherDetails.length}`,
    text: `select ${sections.map((section) => `${sql[section]} as ${section}`).join(', ')}`,
  });
  return rows[0]!;
}
