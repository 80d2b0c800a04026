-- Replication: which changes of other nodes are applied here, what could not be applied, and what is copied again.
--
-- An edge is the replication from one node to another: the changes of the origin, read from its change log and applied
-- here.

-- Change logs, and how far they are read
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.source (
  origin smallint not null,
  log text collate "C" not null,
  state text collate "C" not null,
  slot text collate "C",
  publication oid,
  log_id text collate "C" not null,
  synced bigint not null default 0,
  gap text collate "C" not null default '',
  problem text collate "C",
  problem_since timestamptz,
  seen_at timestamptz,
  awaited bigint,
  since bigint not null default 0,
  kind text collate "C" not null default 'full',
  read_kind text collate "C" not null default 'full',
  schema_reached bigint not null default 0,
  constraint source_pkey primary key (origin, log),
  constraint source_state check (state in ('creating', 'ready', 'resync'))
);
comment on table pgquorum.source is
  'The change logs that this node reads, one for each of its peers. With Kafka also its own WAL (log = capture), which'
  ' it sends to its topic.';
comment on column pgquorum.source.schema_reached is
  'On a learner: the last schema change of another node at which this log has arrived, with all rows before it.';
comment on column pgquorum.source.log_id is
  'Identifies the slot or topic, together with slot and publication: another one may have the same name.';
comment on column pgquorum.source.synced is
  'Counts how often reading began at a new position. A process that reports a lost position passes this count, so that'
  ' a newer position is not discarded.';
comment on column pgquorum.source.gap is
  'With Kafka, names the latest gap of the topic by a position in the WAL of the origin. Empty if there was none. The'
  ' feed puts it into every message, and a reader begins a resync if the message has another gap than this column.';
comment on column pgquorum.source.awaited is
  'After a failover without a resync: a position in the WAL of the origin. The standby may lack changes before it that'
  ' this node had acknowledged. Reads at QUORUM and ALL do not count the node until it has applied them again.';
comment on column pgquorum.source.since is 'The decision that has opened the edge.';
comment on column pgquorum.source.kind is
  'The kind that the topology has decided. full: the edge brings all changes. thin: it leaves out those of sharded'
  ' collections.';
comment on column pgquorum.source.read_kind is
  'The kind with which the log is read now. The edge reconciles it with the decided kind.';
comment on column pgquorum.source.problem is 'Why nothing is applied from this log now. Null when there is no problem.';

create view pgquorum.full_source as
  select s.origin, s.log, s.state, s.schema_reached from pgquorum.source s
  where s.log <> 'capture' and s.origin not in (select l.number from pgquorum.learner l);
comment on view pgquorum.full_source is
  'The logs of the peers that take writes. Whoever waits for all logs reads this view, because a learner may be away.';

create table pgquorum.progress (
  origin smallint not null,
  log text collate "C" not null,
  position bigint not null,
  commit_lsn bigint,
  commit_time timestamptz,
  changes bigint not null default 0,
  constraint progress_pkey primary key (origin, log)
) with (fillfactor = 50);
comment on table pgquorum.progress is
  'How far each log is applied. Written in the transaction that applied the changes.';
comment on column pgquorum.progress.commit_lsn is 'The last commit of the origin before the position.';
comment on column pgquorum.progress.commit_time is 'The time of that commit, by the clock of the origin.';

create table pgquorum.heartbeat (
  number smallint not null,
  at timestamptz not null,
  received jsonb,
  constraint heartbeat_pkey primary key (number)
) with (fillfactor = 50);
comment on table pgquorum.heartbeat is
  'This node updates its row all the time. The row is published, so other nodes see how late changes arrive even when'
  ' nobody writes.';
comment on column pgquorum.heartbeat.received is
  'While this node has an archive: the result of pgquorum.received, which the archive reads in the WAL.';

create table pgquorum.pulse (
  position bigint not null,
  at timestamptz not null,
  dot bigint not null,
  constraint pulse_pkey primary key (position)
);
comment on table pgquorum.pulse is
  'The WAL position and the counters of this node at heartbeats of the last hour: all heartbeats of the last minute,'
  ' and one or two per minute before that. Converts the position of a peer to a time.';

-- With this fillfactor, each row needs a page of its own.
create unlogged table pgquorum.disk_test (filler bytea not null) with (fillfactor = 10);
comment on table pgquorum.disk_test is
  'Each heartbeat makes this table grow by one page, which fails if the disk is full. It is emptied at 2 MB.';

create function pgquorum.unwritable() returns text
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  is_read_only boolean := current_setting('default_transaction_read_only');
  for_new_sessions boolean;
  set_by text;
begin
  if pg_is_in_recovery() or exists (select from pgquorum.node n where n.pg_upgrade is not null) then
    return 'read_only';
  end if;
  -- A session keeps the settings that its database and role had when it began. What a new session gets counts.
  select split_part(c.setting, '=', 2) into for_new_sessions from pg_db_role_setting s, unnest(s.setconfig) c(setting)
    where starts_with(c.setting, 'default_transaction_read_only=')
      and s.setdatabase in (0, (select d.oid from pg_database d where d.datname = current_database()))
      and s.setrole in (0, (select r.oid from pg_roles r where r.rolname = session_user))
    order by s.setrole desc, s.setdatabase desc limit 1;
  if is_read_only <> coalesce(for_new_sessions, false) then
    select s.source into set_by from pg_settings s where s.name = 'default_transaction_read_only';
    if set_by in ('global', 'database', 'user', 'database user')
      or for_new_sessions is not null and set_by not in ('client', 'session')
    then
      is_read_only := not is_read_only;
    end if;
  end if;
  if is_read_only then return 'read_only'; end if;
  -- These sessions run only short statements. One whose commit hangs stays, also when its client has given up.
  return (
    select min(case when a.hangs then 'commits_hang' else 'disk_full' end) from (
      select a.application_name, a.state = 'active' and a.query_start < clock_timestamp() - interval '1.5 seconds'
        and (a.wait_event = 'SyncRep' or a.wait_event_type in ('IO', 'LWLock')
          and a.application_name in ('pgquorum heartbeat', 'pgquorum gateway commits')) as hangs
      from pg_stat_activity a
      where a.datname = current_database() and a.usename = session_user and a.application_name in (
        'pgquorum heartbeat', 'pgquorum heartbeat, disk full', 'pgquorum gateway commits', 'pgquorum control',
        'pgquorum locks', 'pgquorum identity')
    ) a where a.hangs or a.application_name = 'pgquorum heartbeat, disk full');
end
$$;
comment on function pgquorum.unwritable() is
  'Why this node cannot write: read_only, disk_full or commits_hang. Null if it can. Call it as the role of pgquorum.';

-- A string in Node.js can be at most half as long as a text in Postgres, and base64 turns three bytes into four
-- characters.
create function pgquorum.sendable(value bytea) returns bytea
  language plpgsql immutable strict parallel safe as $$
begin
  if octet_length(value) > 384 * 1024 * 1024 then
    raise exception 'a value of % bytes is too long to be replicated', octet_length(value) using errcode = '54000';
  end if;
  return value;
end
$$;
comment on function pgquorum.sendable(bytea) is
  'The value. Raises an error when it is too long for a replicator to read.';

-- What could not be applied
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.pause (
  collection text collate "C" not null,
  origin smallint not null,
  missed boolean not null default false,
  times bigint not null default 1,
  place jsonb,
  code text collate "C" not null,
  sqlstate text collate "C",
  reason text collate "C" not null,
  since timestamptz not null default clock_timestamp(),
  constraint pause_pkey primary key (collection, origin, missed)
);
comment on table pgquorum.pause is 'Collections that lack changes of an origin, and why.';
comment on column pgquorum.pause.missed is
  'false: the changes wait in pgquorum.parked. true: the change log of the origin lacks them, so the rows of the'
  ' origin are copied; later changes are applied meanwhile.';
comment on column pgquorum.pause.times is
  'How often changes were missed. Only a copy that began after the last time ends the pause.';
comment on column pgquorum.pause.place is 'How far the copy is, and the value of `times` when it began.';

create table pgquorum.parked (
  id bigint generated always as identity,
  origin smallint not null,
  collection text collate "C" not null,
  key text collate "C" not null,
  payload bytea not null,
  at timestamptz not null default clock_timestamp(),
  transaction bigint not null default 0,
  behind bigint not null default 0,
  commit_time timestamptz,
  position bigint,
  reached bigint,
  lacks_row boolean not null default false,
  whole_state bytea,
  constraint parked_pkey primary key (id)
);
create index parked_collection on pgquorum.parked (collection, origin, transaction, id);
create index parked_oldest on pgquorum.parked (collection, origin, commit_time nulls first);
create index parked_transaction on pgquorum.parked (transaction);
create index parked_key on pgquorum.parked (collection, origin, hashtextextended(key, 0), transaction)
  where transaction > 0;
create index parked_queue on pgquorum.parked (origin, behind, transaction) where transaction > 0;
create index parked_lacking on pgquorum.parked (origin, position nulls first) where lacks_row;
create index parked_lacking_by_id on pgquorum.parked (id) where lacks_row;
comment on table pgquorum.parked is
  'Changes that wait for a paused collection, a lock or another row, or behind an earlier transaction that does.';
comment on column pgquorum.parked.transaction is
  'The same for all changes of one transaction of the origin, and greater for later ones. 0: the change is applied on'
  ' its own, and nothing waits behind it.';
comment on column pgquorum.parked.commit_time is 'By the clock of the origin. Null for a state that was copied.';
comment on column pgquorum.parked.position is 'Where the origin committed the change, in its WAL.';
comment on column pgquorum.parked.reached is
  'How far this node had read the origin''s WAL when it parked the change. Beyond position if Kafka has repeated it.';
comment on column pgquorum.parked.lacks_row is
  'The payload leaves out values, and whole_state is not stored yet. The change could be lost with its origin.';
comment on column pgquorum.parked.whole_state is
  'If the payload leaves out values: a state of the key that has seen the change, encoded like the payload.';
comment on column pgquorum.parked.behind is
  'The transaction is not tried while this earlier one is parked. 0: it has failed itself, and is tried again.';

create table pgquorum.dead_letter (
  id bigint generated always as identity,
  origin smallint not null,
  log text collate "C" not null,
  position bigint,
  change text collate "C",
  commit_time timestamptz,
  collection text collate "C" not null,
  key text collate "C" not null,
  code text collate "C",
  sqlstate text collate "C",
  message text collate "C" not null,
  payload bytea not null,
  at timestamptz not null default clock_timestamp(),
  tries integer not null default 0,
  tried_at timestamptz,
  lacks_row boolean not null default false,
  whole_state bytea,
  constraint dead_letter_pkey primary key (id)
);
-- Includes the payload, because a whole state that was read later contains more than the write of the same name.
create unique index dead_letter_change on pgquorum.dead_letter (origin, change, sha256(payload));
create index dead_letter_listing on pgquorum.dead_letter (at desc, id desc);
create index dead_letter_oldest on pgquorum.dead_letter (collection, origin, position nulls first);
create index dead_letter_by_key on pgquorum.dead_letter (collection, key, at desc);
create index dead_letter_lacking on pgquorum.dead_letter (origin, position nulls first) where lacks_row;
create index dead_letter_lacking_by_id on pgquorum.dead_letter (id) where lacks_row;
comment on table pgquorum.dead_letter is
  'Changes that cannot be applied here. An operator can read them, and replay them once the cause is gone.';
comment on column pgquorum.dead_letter.position is 'Where the origin committed the change, in its WAL.';
comment on column pgquorum.dead_letter.change is
  'Names the change, however often it is delivered. Null for a state that was copied.';
comment on column pgquorum.dead_letter.lacks_row is 'As in pgquorum.parked.';
comment on column pgquorum.dead_letter.whole_state is 'As in pgquorum.parked.';
comment on column pgquorum.dead_letter.tries is
  'How many replays have failed. code, sqlstate and message are those of the last one.';

-- Copying what was missed
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.resync (
  origin smallint not null,
  log text collate "C" not null,
  reason text collate "C" not null,
  phase text collate "C" not null,
  went_back boolean not null default false,
  collection text collate "C",
  shard integer,
  after_key jsonb,
  copied bigint not null default 0,
  written bigint not null default 0,
  refused bigint not null default 0,
  total bigint,
  started_at timestamptz not null default clock_timestamp(),
  constraint resync_pkey primary key (origin, log),
  constraint resync_phase check (phase in ('noting', 'copying'))
) with (fillfactor = 50);
comment on table pgquorum.resync is
  'Edges into this node that have missed changes. First a new position in the change log is noted, then all states of'
  ' the origin are copied while the log is read from there. The row is deleted when everything is copied.';
comment on column pgquorum.resync.after_key is 'Copying continues after this key, in this collection and shard.';
comment on column pgquorum.resync.went_back is
  'This node went back to an earlier state, and may lack writes that it has acknowledged. Reads at QUORUM and ALL do'
  ' not count it until they are copied.';

create table pgquorum.gap (
  collection text collate "C" not null,
  reason text collate "C" not null,
  for_consumers boolean not null default false,
  at timestamptz not null default clock_timestamp(),
  constraint gap_pkey primary key (collection)
);
comment on table pgquorum.gap is
  'Collections of which this node did not publish all changes. The rows are published: nodes that read one copy the'
  ' collection from here.';
comment on column pgquorum.gap.for_consumers is
  'Only consumers outside the cluster lack the changes. The nodes get them in another way, and copy nothing.';

create function pgquorum.report_gap(collection text, reason text) returns void
  language sql set search_path = pg_catalog, pg_temp as $$
  insert into pgquorum.gap as g (collection, reason, for_consumers, at) values ($1, $2, true, transaction_timestamp())
  on conflict (collection) do update set reason = excluded.reason, for_consumers = true, at = excluded.at
  where g.at <> excluded.at
$$;
comment on function pgquorum.report_gap(text, text) is
  'Tells the consumers of the change log to copy a collection again, or with * all of them. Once per transaction.';
revoke execute on function pgquorum.report_gap from public;

-- The collections' tables, and their tables of versions, are added when they are made.
create publication pgquorum for table pgquorum.heartbeat, pgquorum.conflict, pgquorum.gap,
  pgquorum.request_record where (not applied)
  with (publish = 'insert, update', publish_via_partition_root);

-- The same publication without the sharded collections, for nodes that share no shard with this one.
create publication pgquorum_thin for table pgquorum.heartbeat, pgquorum.conflict, pgquorum.gap,
  pgquorum.request_record where (not applied)
  with (publish = 'insert, update', publish_via_partition_root);

-- Topics, and streams for other programs
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.sent (
  position bigint not null,
  log_end text collate "C" not null,
  constraint sent_pkey primary key (position)
);
comment on table pgquorum.sent is
  'With Kafka: up to this position in its WAL this node had sent everything to its topic, which then ended at log_end.'
  ' When the topic has lost its end, sending begins again at such a position.';

create unlogged table pgquorum.table_topic_report (
  only_row boolean not null default true,
  epoch bigint not null,
  topics jsonb not null,
  constraint table_topic_report_pkey primary key (only_row),
  constraint table_topic_report_only_row check (only_row)
) with (fillfactor = 50);
comment on table pgquorum.table_topic_report is
  'The state of the table topics, as the replicator of this node has last reported it while it published them.';
comment on column pgquorum.table_topic_report.epoch is
  'The epoch of the publisher''s lease. The report is out of date if the lease has another epoch now.';

create table pgquorum.change_anchor (
  only_row boolean not null default true,
  slot text collate "C" not null,
  log_id text collate "C" not null,
  publication oid not null,
  used_at timestamptz not null,
  constraint change_anchor_pkey primary key (only_row),
  constraint change_anchor_only_row check (only_row)
);
comment on table pgquorum.change_anchor is
  'Without Kafka: the slot that keeps the changes of this node for programs that follow them. Each stream reads a copy'
  ' of it. The first stream makes the slot; it is dropped when no stream was open for long.';
comment on column pgquorum.change_anchor.log_id is 'Positions are valid only for the slot with this id.';

-- Applying changes in one pipeline
--
-- The applier sends the usual batch together with its commit, without reading first. Its statements check that no merge
-- is needed, and call these functions.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.columns_fingerprint(of_table oid) returns text
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return (
    select sum(hashtextextended(
      concat_ws(' ', m.attrelid, m.attnum, m.attname, m.atttypid, m.atttypmod, m.attgenerated), 0
    ))::text from pg_attribute m where m.attrelid = of_table and m.attnum > 0
  );
end
$$;
comment on function pgquorum.columns_fingerprint(oid) is
  'A text that changes when a column of the table is added, dropped, renamed or gets another type.';

create function pgquorum.is_plain(of_table regclass, columns_fingerprint text) returns boolean
  language plpgsql volatile set search_path = pg_catalog, pg_temp as $$
declare
  fires "char" := case current_setting('session_replication_role') when 'replica' then 'R' else 'O' end;
begin
  return exists (
    select from pg_class r where r.oid = of_table and r.relkind = 'r' and not r.relhassubclass
      and (is_plain.columns_fingerprint is null or pgquorum.columns_fingerprint(r.oid) = is_plain.columns_fingerprint)
      and not exists (
        select from pg_trigger g where g.tgrelid = r.oid and g.tgenabled in ('A', fires)
          and g.tgname not like 'pgquorum\_%' and g.tgname not in ('!pgquorum_guard', '~pgquorum_text')
      )
      -- Postgres refuses "on conflict" if the table has a rule on update, even an inactive one.
      and not exists (
        select from pg_rewrite w where w.ev_class = r.oid and (w.ev_enabled in ('A', fires) or w.ev_type = '2')
      )
      and not exists (select from pg_index i where i.indrelid = r.oid and i.indisunique and not i.indimmediate)
  );
end
$$;
comment on function pgquorum.is_plain(regclass, text) is
  'Whether the table has these columns and no deferrable unique constraint, and a write of this session fires no'
  ' foreign key, no rule and no trigger of a user. It is volatile, so it sees what was committed while the statement'
  ' waited for its lock on the table. A null fingerprint accepts any columns.';

create function pgquorum.refuse_duplicate(constraint_name text) returns integer
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'duplicate key value violates unique constraint "%"', constraint_name using errcode = '23505';
end
$$;
comment on function pgquorum.refuse_duplicate(text) is
  'Raises the error of a deferrable unique constraint, which Postgres does not check in the role of a replica.';

create function pgquorum.is_planned_plain(of_table regclass, columns_fingerprint text) returns boolean
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return pgquorum.is_plain(of_table, columns_fingerprint);
end
$$;
comment on function pgquorum.is_planned_plain(regclass, text) is
  'Like is_plain, but costs nothing once a statement is planned. Postgres plans again whenever the table is altered.';

-- An error would do the same, but the server would log it. The client has bound its COMMIT to the portal
-- pgquorum_commit, and runs that portal last. This function puts an empty query in its place.
create function pgquorum.refuse_commit(reason text) returns integer
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  portal refcursor := 'pgquorum_commit';
begin
  if not exists (select from pg_cursors c where c.name = portal::text) then
    raise exception 'the transaction must be repeated: %', reason using errcode = 'PQ050';
  end if;
  close portal;
  open portal for select where false;
  if current_setting('pgquorum.refused', true) is distinct from 'on' then
    perform set_config('pgquorum.refused', 'on', true);
    raise notice 'the transaction must be repeated: %', reason using errcode = 'PQ050';
  end if;
  return -1;
end
$$;
comment on function pgquorum.refuse_commit(text) is
  'Prevents a commit that was sent together with the statements of its transaction, because a condition does not hold.'
  ' Returns -1. The client then rolls back.';

-- Constraints between rows that different nodes wrote
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.clash (
  collection text collate "C" not null,
  key text collate "C" not null,
  key_texts jsonb not null,
  other text collate "C" not null,
  other_texts jsonb not null,
  index_name text collate "C" not null,
  since timestamptz not null default clock_timestamp(),
  problem text collate "C",
  tried_at timestamptz,
  constraint clash_pkey primary key (collection, key),
  constraint clash_collection foreign key (collection) references pgquorum.collection (name) on delete cascade
);
comment on table pgquorum.clash is
  'Keys whose changes are parked or dead letters here, because the row of another key has their unique value.';
comment on column pgquorum.clash.other is 'The key of the row that has the value on this node.';
comment on column pgquorum.clash.problem is 'Why the rule of the collection could not resolve the clash at tried_at.';

create table pgquorum.reference_check (
  collection text collate "C" not null,
  foreign_key text collate "C" not null,
  parent text collate "C" not null,
  writes bigint,
  missing text[] collate "C" not null,
  orphans bigint not null,
  since timestamptz,
  last_parked bigint not null default 0,
  constraint reference_check_pkey primary key (collection, foreign_key),
  constraint reference_check_collection foreign key (collection) references pgquorum.collection (name) on delete cascade
);
comment on table pgquorum.reference_check is
  'For each foreign key between two collections: how many rows had no parent on this node when it was last checked.';
comment on column pgquorum.reference_check.writes is
  'The writes that the statistics of both tables had counted. The check is repeated when this differs, or is null.';
comment on column pgquorum.reference_check.last_parked is
  'The newest parked change at the time of the check. Changes up to this id may contain the missing parents.';
comment on column pgquorum.reference_check.missing is
  'Hashes of some of the missing parents. Rows count as orphans only if one of these is still missing at the next'
  ' check.';
