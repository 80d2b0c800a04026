-- Schema changes: what an application's tool runs on the schema node is recorded here, and runs again on all others.
--
-- The event triggers are in the schema pgquorum_ddl, which an administrator installs
-- (libs/core/src/ddl/changes/script.ts). Nothing here is used before schema changes are switched on. All functions
-- but the trigger wait_while_closed run as pgquorum's role.

create table pgquorum.schema_change (
  number bigint not null,
  node text collate "C" not null,
  revision bigint not null,
  made_at timestamptz not null default clock_timestamp(),
  tag text collate "C" not null,
  query text collate "C" not null,
  nested boolean not null,
  ordinal integer not null,
  settings jsonb not null,
  collections jsonb not null,
  fingerprint jsonb not null,
  sequences jsonb,
  schemas jsonb,
  copies jsonb,
  index jsonb,
  signature text collate "C" not null,
  constraint schema_change_pkey primary key (number)
);
comment on table pgquorum.schema_change is 'The schema changes that have run on this node, numbered without gaps.';
comment on column pgquorum.schema_change.node is 'The node on which the application has run the statement.';
comment on column pgquorum.schema_change.revision is
  'The revision of the setting that had made that node the schema node. See pgquorum.is_late_change.';
comment on column pgquorum.schema_change.query is
  'The query string with all its statements. If nested, the text that a function has run, and the context after it.';
comment on column pgquorum.schema_change.ordinal is
  'The position of the statement in the query. Only statements that fire event triggers count.';
comment on column pgquorum.schema_change.collections is 'The collections that it has made, changed or dropped.';
comment on column pgquorum.schema_change.sequences is
  'The sequences that it has made, and the place of each node. With the tag SETVAL, the numbers that are used.';
comment on column pgquorum.schema_change.schemas is
  'The schemas that it has created or dropped, and whether each name is replicated afterwards.';
comment on column pgquorum.schema_change.copies is
  'Tables and materialized views whose rows on the other nodes are only old copies. True: they are deleted, and the new'
  ' rows follow. False: they are deleted if the statement fails because of them.';
comment on column pgquorum.schema_change.index is 'With the tag CREATE INDEX, the result of pgquorum.describe_index.';
comment on column pgquorum.schema_change.fingerprint is 'For each table that it has changed, the state afterwards.';

create table pgquorum.signing_key (
  key uuid not null default gen_random_uuid(),
  constraint signing_key_pkey primary key (key)
);
comment on table pgquorum.signing_key is
  'The secrets that sign schema changes. Nodes copy them from each other, and never send them through a change log.';

create function pgquorum.signature_of(change pgquorum.schema_change, key uuid) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select encode(sha256(uuid_send(key) || sha256(uuid_send(key)
    || convert_to((to_jsonb(change) - 'signature' - 'made_at')::text, 'UTF8'))), 'hex')
$$;
comment on function pgquorum.signature_of(pgquorum.schema_change, uuid) is
  'The value of pgquorum.schema_change.signature. It leaves out the time, which a change log rounds.';

create table pgquorum.install_template (
  key_types text[] collate "C" not null,
  version text collate "C" not null,
  definition jsonb not null,
  statements text[] collate "C" not null,
  stamp text collate "C",
  constraint install_template_pkey primary key (key_types)
);
comment on table pgquorum.install_template is
  'The statements that turn a table with such a key into a collection (libs/core/src/ddl/changes/templates.ts). The'
  ' template without a key removes a collection.';

create unlogged table pgquorum.just_made (
  transaction xid8 not null,
  relation oid not null,
  attnum smallint not null,
  constraint just_made_pkey primary key (transaction, relation, attnum)
);
comment on table pgquorum.just_made is
  'The tables (attnum 0) and columns that a transaction has made. No other node can have written to them yet.';

-- Concurrent indexes: the other nodes first get an invalid index, and build it while replication goes on
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.index_build (
  index oid not null,
  relation oid not null,
  search_path text collate "C" not null,
  is_awaited boolean not null default false,
  problem text collate "C",
  constraint index_build_pkey primary key (index)
);
comment on table pgquorum.index_build is
  'The work of libs/core/src/ddl/indexes/builds.pg.ts. A row stays until its build has left nothing behind.';
comment on column pgquorum.index_build.is_awaited is 'Whether the next schema change cannot run before this build.';

create view pgquorum.leftover_index as
  select distinct i.indexrelid as index, b.relation, r.relname::text collate "C" as name
  from pgquorum.index_build b join pg_index i on i.indrelid = b.relation join pg_class r on r.oid = i.indexrelid
  where r.relname ~ '_cc(new|old)[0-9]*$' and (not i.indisvalid or i.indexrelid > b.index);
comment on view pgquorum.leftover_index is
  'The second indexes that REINDEX CONCURRENTLY uses, and leaves if it fails. Rewriting the table makes them valid.';

create view pgquorum.unbuilt_index as
  select b.index, b.relation, r.relname::text collate "C" as name, b.problem
  from pgquorum.index_build b join pg_index i on i.indexrelid = b.index and i.indrelid = b.relation
  join pg_class r on r.oid = b.index
  where not i.indisvalid and b.index not in (select l.index from pgquorum.leftover_index l);
comment on view pgquorum.unbuilt_index is
  'The indexes that another node has created concurrently, until they are valid.';

create function pgquorum.drop_leftover_indexes() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  leftover regclass;
begin
  for leftover in select i.index from pgquorum.leftover_index i where exists (select from pg_locks l
    where l.pid = pg_backend_pid() and l.relation = i.relation and l.mode = 'AccessExclusiveLock')
  loop
    execute format('drop index %s', leftover);
  end loop;
end
$$;
comment on function pgquorum.drop_leftover_indexes() is
  'Cleans up after the builds that this transaction has interrupted, if that needs no further lock.';

create function pgquorum.needed_builds(statement text) returns setof pgquorum.index_build
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select b.* from pgquorum.index_build b where exists (
    select from pg_class r where strpos(lower(statement), lower(r.relname::text collate "default")) > 0 and case
      when r.oid = b.index then statement ~* 'using[[:space:]]+index|attach[[:space:]]+partition'
      when r.oid = b.relation then statement ~* 'including[[:space:]]+(all|indexes)|attach[[:space:]]+partition'
      else statement ~* '[[:<:]](index|unique|primary)[[:>:]]' and statement !~* 'concurrently|on[[:space:]]+only'
    end and r.oid = any (array[b.index, b.relation] || array(select pg_partition_ancestors(b.relation)::oid)))
$$;
comment on function pgquorum.needed_builds(text) is
  'The builds before whose end a statement may succeed with another result: it copies, attaches or uses their indexes.';

-- Quiesced: the other nodes are closed to writes, and all their writes have arrived
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.quiesce (
  id uuid not null,
  state text collate "C" not null,
  closed_for integer,
  is_asked boolean,
  holder integer,
  last_change bigint,
  expires_at timestamptz,
  since timestamptz not null default clock_timestamp(),
  absent text collate "C",
  merge text collate "C",
  positions jsonb,
  highest jsonb,
  constraint quiesce_pkey primary key (id),
  constraint quiesce_state check (state in ('closing', 'quiesced', 'closed'))
);
create unique index quiesce_one_permit on pgquorum.quiesce ((true)) where state <> 'closed';
comment on table pgquorum.quiesce is
  'The permit to take something away. On the schema node the state is closing, and then quiesced. On the other nodes'
  ' it is closed.';
comment on column pgquorum.quiesce.closed_for is 'On the other nodes: the member that has the permit.';
comment on column pgquorum.quiesce.is_asked is
  'On the schema node: true if statements have asked for the permit, false for "pgquorum migrate".';
comment on column pgquorum.quiesce.last_change is 'On the schema node: the last schema change before the permit.';
comment on column pgquorum.quiesce.holder is
  'On the schema node: the server process that renews this row.';

comment on column pgquorum.quiesce.absent is 'On the schema node: the nodes that are down, and so are not closed.';
comment on column pgquorum.quiesce.merge is 'On the schema node: the option --merge of the command.';
comment on column pgquorum.quiesce.positions is 'On the schema node: where each sequence stood when the command began.';
comment on column pgquorum.quiesce.highest is 'Like positions, with the highest position that any node had.';

create table pgquorum.keyless_table (
  permit uuid not null,
  relation oid not null,
  filled_on text[] collate "C",
  constraint keyless_table_pkey primary key (permit, relation)
);
comment on table pgquorum.keyless_table is
  'While there is a permit: the tables that are no collections, and have rows on other nodes than this one.';
comment on column pgquorum.keyless_table.filled_on is
  'The nodes that have rows of their own. Null if the table was a collection, so that they have copies.';

create sequence pgquorum.closed as smallint minvalue 0 start 0;
comment on sequence pgquorum.closed is
  '0: this node is open. 1: only transactions that have written may continue. 2: it is closed. Unlike a row, this is'
  ' the same in every snapshot.';

-- Not an advisory lock: any role could take that exclusively, and so stop all writers.
create table pgquorum.open_gate ();
comment on table pgquorum.open_gate is
  'Transactions that have begun to write while the node was open share a lock on this table. Closing waits for them.';

create function pgquorum.wait_while_closed() returns trigger
  language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = current_user then return null; end if;
  if pg_sequence_last_value('pgquorum.closed') = 1 then
    perform from pg_locks l where l.pid = pg_backend_pid() and l.relation = 'pgquorum.open_gate'::regclass
      and l.mode = 'RowShareLock';
    if found then return null; end if;
  end if;
  -- The statement has its lock on the table already. So it cannot outwait a change of this table.
  while pg_sequence_last_value('pgquorum.closed') > 0 loop
    perform pg_stat_clear_snapshot();
    exit when exists (select from pg_stat_activity a where a.usename = current_user and a.wait_event_type = 'Lock'
      and a.application_name ~ '^pgquorum' and pg_backend_pid() = any (pg_blocking_pids(a.pid))
      -- An index build can wait, unless a schema change waits for it. An old snapshot would not show that.
      and (a.application_name !~ '^pgquorum index build' or current_setting('transaction_isolation') <> 'read committed'
        or exists (select from pgquorum.index_build b where b.is_awaited)));
    perform pg_sleep(0.05);
  end loop;
  if coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 then
    lock table pgquorum.open_gate in row share mode;
    if coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 then return null; end if;
  end if;
  raise exception 'could not write to table % because a migration changes the schema', tg_relid::regclass
    using errcode = '40001', hint = 'Run the transaction again.';
end
$$;
comment on function pgquorum.wait_while_closed() is 'Makes writers wait while a schema change has closed this node.';
revoke execute on function pgquorum.wait_while_closed() from public;

create function pgquorum.place_wait_triggers() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  one record;
begin
  for one in
    select coalesce(w.oid, g.tgrelid)::regclass as relation, w.oid is not null as is_wanted
    from (select distinct r.oid from pgquorum.collection c cross join unnest(pgquorum.tree_of(c.relation)) t (oid)
      join pg_class r on r.oid = t.oid and (r.oid = c.relation or pg_has_role(r.relowner, 'usage'))
      where c.table_schema in (select s.name from pgquorum_ddl.replicated_schema s)) w
    full join (select g.tgrelid from pg_trigger g where g.tgname = 'pgquorum_wait' and g.tgparentid = 0
      and g.tgfoid = 'pgquorum.wait_while_closed'::regproc) g on g.tgrelid = w.oid
    -- A table that has lost its key stays closed, because its rows may still be replaced.
    where g.tgrelid is null or w.oid is null and coalesce(pg_sequence_last_value('pgquorum.closed'), 0) = 0 order by 1
  loop
    -- Another session may do the same while this one waits for the table.
    execute format(case when one.is_wanted then
      'create or replace trigger pgquorum_wait before insert or update or delete or truncate on %1$s
        for each statement execute function pgquorum.wait_while_closed();
      alter table %1$s enable always trigger pgquorum_wait'
    else 'drop trigger if exists pgquorum_wait on %s' end, one.relation);
  end loop;
end
$$;
comment on function pgquorum.place_wait_triggers() is
  'Puts wait_while_closed on the collections of replicated schemas, and on no other table.';

create function pgquorum.await_permit() returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- The other nodes open only after the row is deleted, which waits for this transaction.
  has_it constant text := 'select true from pgquorum.quiesce q where q.state = ''quiesced'' for key share';
  failure text := current_setting('pgquorum_ddl.no_permit', true);
begin
  perform pgquorum_ddl.require_role();
  if current_setting('transaction_isolation') not like 'read %' then
    -- This snapshot would show neither a new permit nor the rows of its drain.
    perform from pgquorum.quiesce q where q.state = 'quiesced' and not q.is_asked for key share;
    return found;
  end if;
  if failure <> '' then raise lock_not_available using message = failure; end if;
  perform pgquorum_ddl.ask_for_permit(has_it);
  return true;
end
$$;
comment on function pgquorum.await_permit() is
  'Asks for the permit, and keeps it until the transaction ends. False if the isolation level does not allow that.';

create function pgquorum.require_quiesced(reason text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  hint text;
begin
  if not pgquorum.await_permit() then
    raise exception 'this schema change needs the isolation level read committed, because %', reason
      using errcode = 'PQ064', detail = 'Other nodes may be writing rows that this transaction cannot see.',
      hint = 'Run the transaction again with that level, or run your tool like this: pgquorum migrate -- <command>';
  end if;
  perform setval('pgquorum_ddl.asked_too_late', 1);
exception when serialization_failure or lock_not_available then
  get stacked diagnostics hint = pg_exception_hint;
  perform setval('pgquorum_ddl.asked_too_late', extract(epoch from clock_timestamp())::bigint)
    where sqlstate = '40001' or sqlerrm like '%cannot apply changes%';
  raise exception using errcode = sqlstate, message = sqlerrm, hint = coalesce(nullif(hint, ''), 'Try again.'),
    detail = format('The statement needs that, because %s.', reason);
end
$$;
comment on function pgquorum.require_quiesced(text) is
  'Returns when the other nodes are closed and drained. The statement may have run already: then it has locked its'
  ' table, and the drain succeeds only if no change of that table was on its way.';

-- Describing a table
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.comparable(definition text) returns text
  language sql immutable
  return regexp_replace(definition, e'(::character varying(?:\\(\\d+\\))?)::text\\M|(\\])::text\\[\\]', e'\\1\\2', 'g');
comment on function pgquorum.comparable(text) is
  'A pretty definition without what pg_dump changes (libs/core/src/postgres/expressions.ts).';

create function pgquorum.index_fingerprint(of_index regclass) returns text
  language sql stable set search_path = pg_catalog, pg_temp set timezone = 'UTC' set datestyle = 'ISO, YMD'
  set intervalstyle = postgres set extra_float_digits = 1 set bytea_output = hex set quote_all_identifiers = off
  set standard_conforming_strings = on as $$
  select md5(i.indisunique || pgquorum.comparable(substring(pg_get_indexdef(i.indexrelid, 0, true) from ' ON .*')))
  from pg_index i where i.indexrelid = of_index
$$;
comment on function pgquorum.index_fingerprint(regclass) is 'A hash of the definition of an index, without its name.';

create function pgquorum.describe_index(of_index oid) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select jsonb_build_object('schema', n.nspname, 'name', r.relname, 'table', t.relname,
    'fingerprint', pgquorum.index_fingerprint(r.oid), 'needsTransaction', (i.indpred::text !~ '[{]VAR ') is true
    or exists (
      select from regexp_matches(concat(i.indexprs, i.indpred), ':consttype ([0-9]+)', 'g') m (id)
      join pg_type c on c.oid = m.id[1]::oid join pg_type e on e.oid in (c.oid, c.typelem)
      where e.typtype not in ('b', 'e') and e.typnamespace <> 'pg_catalog'::regnamespace))
  from pg_index i join pg_class r on r.oid = i.indexrelid join pg_class t on t.oid = i.indrelid
  join pg_namespace n on n.oid = r.relnamespace where i.indexrelid = of_index
$$;
comment on function pgquorum.describe_index(oid) is
  'See NewIndex in libs/core/src/replication/apply/schema/indexes.pg.ts.';

-- It is strict, because callers pass each table of the history, and most of these may be dropped.
create function pgquorum.table_fingerprint(of_table regclass) returns text
  language sql stable strict set search_path = pg_catalog, pg_temp set timezone = 'UTC' set datestyle = 'ISO, YMD'
  set intervalstyle = postgres set extra_float_digits = 1 set bytea_output = hex set quote_all_identifiers = off
  set standard_conforming_strings = on as $$
  select md5(string_agg(c.part, e'\n' order by c.part collate "C")) from (
    select concat_ws(' ', quote_ident(a.attname), format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attidentity,
      a.attgenerated, nullif(a.attcollation, 0)::regcollation, pg_get_expr(f.adbin, f.adrelid, true))
    from pg_attribute a left join pg_attrdef f on f.adrelid = a.attrelid and f.adnum = a.attnum
    where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped
    union all select k.conname || ' ' || pg_get_constraintdef(k.oid, true) from pg_constraint k
    where k.conrelid = of_table and k.contype in ('p', 'u', 'x', 'c', 'f')
    union all select r.relname || ' ' || pgquorum.index_fingerprint(r.oid)
    from pg_index i join pg_class r on r.oid = i.indexrelid
    where i.indrelid = of_table and i.indisunique and r.oid not in (select l.index from pgquorum.leftover_index l)
      and (i.indisvalid or r.oid in (select b.index from pgquorum.index_build b))
    union all select pg_get_partkeydef(of_table)
    union all select pg_get_expr(r.relpartbound, r.oid) from pg_class r where r.oid = of_table
  ) p (part), pgquorum.comparable(p.part) c (part)
$$;
comment on function pgquorum.table_fingerprint(regclass) is
  'A hash of the columns, constraints and unique indexes of a table. Null if there is no such table.';

create function pgquorum.key_of(of_table oid) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select jsonb_agg(jsonb_strip_nulls(jsonb_build_object('name', a.attname,
    'type', format_type(pgquorum.key_type(pgquorum.base_type(a.atttypid)), -1),
    'collation', (select format('%s.%I', l.collnamespace::regnamespace, l.collname) from pg_collation l
      where l.oid = a.attcollation))) order by c.place)
  from pg_constraint k, unnest(k.conkey) with ordinality c (attnum, place), pg_attribute a
  where k.conrelid = of_table and k.contype = 'p' and a.attrelid = k.conrelid and a.attnum = c.attnum
$$;
comment on function pgquorum.key_of(oid) is 'The columns of the primary key, each with the widest type of its kind.';

create function pgquorum.template_for(key jsonb) returns pgquorum.install_template
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select t from pgquorum.install_template t where t.key_types = array(
    select case when jsonb_array_length(key) = 1 and k ->> 'type' in ('bigint', 'uuid') then k ->> 'type'
      when k ->> 'type' in ('bigint', 'uuid', 'text', 'bpchar', 'boolean', 'date', 'bytea', 'numeric', 'inet',
        'real', 'double precision', 'timestamp with time zone', 'timestamp without time zone') then 'any'
      when exists (select from pg_type y where y.oid = to_regtype(k ->> 'type') and y.typtype = 'e') then 'any' else '?'
    end from jsonb_array_elements(key) k)
$$;
comment on function pgquorum.template_for(jsonb) is 'The template for a result of key_of, or null.';

create function pgquorum.why_unfit(of_table regclass) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select min(found.reason) from pg_class r join pg_namespace n on n.oid = r.relnamespace
  left join pg_constraint k on k.conrelid = r.oid and k.contype = 'p', lateral (
    select case
      when r.relreplident = 'n' then 'its replica identity is nothing: leave the default'
      when k.condeferrable then 'its primary key is deferrable: leave that out'
      when not pg_has_role(r.relowner, 'usage') then 'pgquorum lacks the rights of its owner: keep the owner'
      when r.relforcerowsecurity and row_security_active(r.oid) then
        'row-level security would hide rows from pgquorum: do not force it on the owner, or give pgquorum''s role'
        ' the attribute bypassrls on every node'
      when r.relkind = 'r' and not r.relispartition
        and exists (select from pg_inherits i where r.oid in (i.inhrelid, i.inhparent)) then
        'it belongs to an inheritance tree: use plain tables'
    end
    union all select pgquorum.why_unfit_partition(p) from unnest((pgquorum.tree_of(of_table))[2:]) p
    union all select 'it ' || pgquorum.why_unfit_identity(of_table)
    union all select format('its rule %I would act again on each node: write ENABLE RULE', w.rulename)
    from pg_rewrite w where w.ev_class = r.oid and w.ev_enabled in ('A', 'R')
    union all
    select format('column %I ', a.attname) || case
      when pgquorum.is_unreadable(t.oid) then 'has a type that Postgres cannot send or receive reliably: use text'
      when pgquorum.names_large_objects(t.oid) then
        'has a type that names large objects, which are not replicated: use bytea'
      when (a.attnum = any (k.conkey)) is not true then null
      when t.typtype = 'd' and (select b.typtype = 'e' from pg_type b where b.oid = pgquorum.base_type(t.oid)) then
        'is part of the key and has a domain over an enum, whose values Postgres cannot compare: use the enum itself'
      when t.typtype = 'e' and to_regtype('pg_catalog.' || quote_ident(t.typname)) is not null then
        'is part of the key and has an enum with the name of a built-in type: give the enum another name'
      when a.attgenerated <> '' then 'is generated and part of the key: choose another key'
      when not (select l.collisdeterministic from pg_collation l where l.oid = a.attcollation) then
        'is part of the key and has a nondeterministic collation: use "C"'
      when starts_with(a.attname, '__') then
        'is part of the key and begins with "__", like the columns that pgquorum uses next to it: choose another name'
    end from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped
  ) found (reason) where r.oid = of_table
$$;
comment on function pgquorum.why_unfit(regclass) is
  'Why a table cannot be replicated, and how to fix it. Null if it can be replicated.';

create function pgquorum.definition_for(of_table oid, definition jsonb) returns jsonb
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
  embedding record;
  metadata text;
  hnsw record;
begin
  select a.attname::text as name, a.attnum, t.typname::text as type, greatest(a.atttypmod, 0) as dimension
    into embedding from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = of_table and a.attnum > 0 and a.attgenerated = '' and (
      t.typname in ('vector', 'halfvec', 'sparsevec')
      or t.typname = 'bit' and a.attname = definition #>> '{attached,embedding}')
    order by a.attname is distinct from definition #>> '{attached,embedding}', a.attnum limit 1;
  select coalesce(min(a.attname) filter (where a.attname = definition #>> '{attached,metadata}'),
      min(a.attname) filter (where a.attname = 'metadata'), case when count(*) = 1 then min(a.attname) end)
    into metadata from pg_attribute a
    where a.attrelid = of_table and a.attnum > 0 and a.attgenerated = '' and a.atttypid = 'jsonb'::regtype;
  if embedding.name is null or embedding.type <> definition ->> 'vectorType' then
    definition := definition || '{"metric": "cosine", "index": {"type": "none"}}';
  end if;
  select replace(substring(o.opcname from '_([^_]+)_ops$'), 'ip', 'inner-product') as metric, r.reloptions::text
    into hnsw from pg_index i join pg_class r on r.oid = i.indexrelid join pg_opclass o on o.oid = i.indclass[0]
    join pg_am m on m.oid = r.relam
    where i.indrelid = of_table and i.indkey[0] = embedding.attnum and i.indpred is null and m.amname = 'hnsw'
    order by r.relname limit 1;
  if found and definition #>> '{index,type}' = 'none' then
    definition := definition || jsonb_build_object('metric', hnsw.metric, 'index', jsonb_build_object('type', 'hnsw',
      'm', coalesce(substring(hnsw.reloptions from '[{,]m=([0-9]+)')::integer, 16),
      'efConstruction', coalesce(substring(hnsw.reloptions from 'ef_construction=([0-9]+)')::integer, 64)));
  end if;
  return definition || jsonb_build_object('dimension', coalesce(embedding.dimension, 0),
    'vectorType', coalesce(embedding.type, 'vector'),
    'attached', definition -> 'attached' || jsonb_build_object('embedding', embedding.name, 'metadata', metadata));
end
$$;
comment on function pgquorum.definition_for(oid, jsonb) is
  'The definition of a collection, with the columns for embeddings and metadata that its table has now.';

-- Reconciling our objects with the tables. This runs on every node, with the same entries.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.fill_template(statement text, entry jsonb) returns text
  language plpgsql immutable set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $$
declare
  one record;
  types text := jsonb_path_query_array(entry, '$.live.table.key[*].type');
begin
  -- See keyFormats and keyPartTextSql in libs/core/src/tables/key-types.ts.
  if types !~ 'date|timestamp' then statement := replace(statement, ' set datestyle = ''ISO, YMD''', ''); end if;
  if types !~ 'timestamp' then statement := replace(statement, ' set timezone = ''UTC''', ''); end if;
  if types !~ 'real|double' then statement := replace(statement, ' set extra_float_digits = 1', ''); end if;
  if types !~ 'bytea' then statement := replace(statement, ' set bytea_output = hex', ''); end if;
  for one in select k.value as key, k.ordinality - 1 as place
    from jsonb_array_elements(entry #> '{live,table,key}') with ordinality k
  loop
    if one.key ->> 'type' <> 'numeric' then
      statement := regexp_replace(statement,
        format('trim_scale\(([a-z.]*"[a-z_]*_key_%s_?")\)', one.place),
        case when one.key ->> 'type' in ('real', 'double precision') then '(\1 + 0::real)' else '\1' end, 'g');
    end if;
    statement := replace(statement, format('pgquorum_version_key_%s_', one.place),
      pgquorum.version_key_name(one.key ->> 'name'));
    statement := replace(replace(replace(statement, format('pgquorum_key_%s_', one.place), one.key ->> 'name'),
      format('pgquorum_type_%s_', one.place), one.key ->> 'type'),
      format(' collate pgquorum_collation_%s_', one.place), coalesce(' collate ' || (one.key ->> 'collation'), ''));
  end loop;
  return replace(replace(replace(statement, 'pgquorum_schema_', coalesce(entry #>> '{live,table,schema}', 'pgquorum')),
    'pgquorum_table_', coalesce(entry #>> '{live,table,table}', '?')), 'pgquorum_name_', entry ->> 'name');
end
$$;
comment on function pgquorum.fill_template(text, jsonb) is
  'Puts the names of a collection into a statement. describe_collection has refused names that would need escapes.';

create function pgquorum.follow_rename(here pgquorum.collection, live jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  version regclass := format('pgquorum.%I', 'version_' || here.name);
  schema_now text := live ->> 'schema';
  name_now text := live ->> 'table';
  key_now text[] := array(select k ->> 'name' from jsonb_array_elements(live -> 'key') k);
  at integer := (select min(n) from generate_subscripts(key_now, 1) n where key_now[n] <> here.key_columns[n]);
  in_versions text := pgquorum.version_key_name(here.key_columns[at]);
  in_versions_now text := pgquorum.version_key_name(key_now[at]);
  body text;
begin
  if at is null and name_now = here.table_name then return; end if;
  -- The functions keep the rules of their collection. They quote every name (libs/core/src/tables/trigger.ts).
  for body in select pg_get_functiondef(g.tgfoid) from pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgrelid = here.relation and p.pronamespace = 'pgquorum'::regnamespace and g.tgname <> 'pgquorum_wait'
  loop
    body := replace(body, format('"%s"."%s"', here.table_schema, here.table_name), 'pgquorum_table_');
    if at is not null then
      body := replace(body, 'collate "C"', 'pgquorum_collation_');
      -- The version table may have another name for the column: see versionKeys in trigger.ts.
      body := replace(body, format('v."%s"', in_versions), 'v.pgquorum_version_key_');
      body := replace(body, format('/* v */"%s"', in_versions), '/* v */pgquorum_version_key_');
      body := replace(body, format('"%s"', here.key_columns[at]), format('"%s"', key_now[at]));
      body := replace(body, 'pgquorum_version_key_', format('"%s"', in_versions_now));
      body := replace(body, 'pgquorum_collation_', 'collate "C"');
    end if;
    body := replace(body, format('tg_table_name <> %L', here.table_name), format('tg_table_name <> %L', name_now));
    body := replace(body, format('I'', %L, %L)', schema_now, here.table_name),
      format('I'', %L, %L)', schema_now, name_now));
    execute replace(body, 'pgquorum_table_', format('"%s"."%s"', schema_now, name_now));
  end loop;
  if at is not null then
    execute format('alter table %s rename %I to %I', version, in_versions, in_versions_now);
    execute replace(pg_get_functiondef(format('pgquorum.%I', 'keep_request_' || here.name)::regproc),
      format('old."%s"', in_versions), format('old."%s"', in_versions_now));
  end if;
  update pgquorum.collection c set table_name = name_now, key_columns = key_now where c.name = here.name;
end
$$;
comment on function pgquorum.follow_rename(pgquorum.collection, jsonb) is
  'Renews the triggers of a collection after its table or one of its key columns was renamed.';

create function pgquorum.follow_collection(entry jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on
  set quote_all_identifiers = off set default_tablespace = '' set client_min_messages = warning as $$
declare
  here pgquorum.collection;
  is_live boolean := entry -> 'live' <> 'null';
  template pgquorum.install_template;
  statement text;
begin
  select * into here from pgquorum.collection c where c.name = entry ->> 'name';
  insert into pgquorum.former_table select r, here.key_columns, here.name
    from unnest(array[here.relation, to_regclass('pgquorum.' || quote_ident('version_' || here.name))]) r
    where r is not null on conflict (relation, key_columns) do update set collection = excluded.collection;
  if here.name is not null and is_live then
    perform pgquorum.follow_rename(here, entry #> '{live,table}');
  else
    insert into pgquorum.reconciled (collection, epoch) values (entry ->> 'name', (entry ->> 'epoch')::bigint)
      on conflict (collection) do update set epoch = excluded.epoch;
    template := pgquorum.template_for(coalesce(entry #> '{live,table,key}', '[]'));
    if template.statements is null then
      raise exception 'this node has no template for the key of collection %', entry ->> 'name' using errcode = '55000',
        hint = 'Its replicator writes the templates. Run the same version of pgquorum on all nodes.';
    end if;
    foreach statement in array template.statements loop
      execute replace(pgquorum.fill_template(statement, entry), 'pgquorum_epoch_', entry ->> 'epoch');
    end loop;
  end if;
  update pgquorum.collection c set definition = entry #> '{live,definition}'
    where c.name = entry ->> 'name' and c.definition <> entry #> '{live,definition}';
end
$$;
comment on function pgquorum.follow_collection(jsonb) is
  'Installs, renews or removes our objects for one entry of pgquorum.schema_change.collections.';

create function pgquorum.step_sequences(made jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  me integer := (select t.member from pgquorum.topology t);
  members integer[] := array(select m::integer from jsonb_array_elements(made -> 'members') m);
  free integer := (made ->> 'places')::integer - cardinality(members);
  -- A node that has joined since then takes a free place: first those that no removed node has had.
  place integer := coalesce(array_position(members, me) - 1, cardinality(members)
    + ((made ->> 'removed')::integer + me - (made ->> 'newest')::integer - 1) % greatest(free, 1));
  one record;
begin
  if place >= (made ->> 'places')::integer then
    raise exception 'the new sequences have no numbers left for this node' using errcode = 'PQ062';
  end if;
  for one in select * from jsonb_to_recordset(made -> 'all')
    as s (name text, first numeric, increment numeric, range numeric, last_range numeric)
  loop
    execute format('alter sequence %s ', one.name::regclass) || case
      when one.range is null then format('increment by %s start with %s restart',
        one.increment * (made ->> 'places')::integer, one.first + one.increment * place)
      when place = 0 and one.range = 0 then format('maxvalue %s', pgquorum.range_end(one.last_range))
      else format('minvalue %s maxvalue %s %s', (one.range + place) * 100000000 - one.range % 20,
        pgquorum.range_end(case place when 0 then one.last_range else one.range + place end),
        case when place > 0 then
          format('increment by %s start with %s restart', one.increment, (one.range + place) * 100000000 + 1) end) end;
  end loop;
end
$$;
comment on function pgquorum.step_sequences(jsonb) is 'Gives this node numbers of its own in each new sequence.';

create function pgquorum.repartitioned_by_migration() returns setof pgquorum.collection
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return query select c.* from pgquorum.repartitioned() c
    where c.table_schema in (select s.name from pgquorum_ddl.replicated_schema s) order by c.name;
end
$$;
comment on function pgquorum.repartitioned_by_migration() is
  'The collections of replicated schemas whose partitions have changed.';

create function pgquorum.place_moved_triggers() returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.place_partition_triggers(c.relation) from pgquorum.repartitioned_by_migration() c;
  return found;
end
$$;
comment on function pgquorum.place_moved_triggers() is
  'Reconciles our triggers with the partitions. False if no partition has moved.';

create function pgquorum.restore_triggers(change pgquorum.schema_change, of_table oid) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  statement text;
begin
  if change.query !~* 'able[[:space:]]+trigger[[:space:]]+(user|all)[[:>:]]' then return; end if;
  for statement in
    select format('alter table %s enable %s trigger %I', g.tgrelid::regclass, w.mode, g.tgname)
    from pg_trigger g join pg_proc p on p.oid = g.tgfoid,
      lateral (select case when g.tgname ~ '^~?pgquorum' then 'always' end) w (mode)
    where g.tgrelid = any (pgquorum.tree_of(of_table)) and p.pronamespace = 'pgquorum'::regnamespace
      and g.tgenabled <> case when w.mode is null then 'O' else 'A' end
  loop
    execute statement;
  end loop;
end
$$;
comment on function pgquorum.restore_triggers(pgquorum.schema_change, oid) is
  'DISABLE TRIGGER USER and ENABLE TRIGGER USER are meant for the triggers of the application. This undoes their'
  ' effect on our triggers.';

create function pgquorum.follow_schemas(made jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  insert into pgquorum_ddl.replicated_schema select m.key, s.schema_node, s.is_here, s.revision
    from jsonb_each(made) m, (select * from pgquorum_ddl.replicated_schema limit 1) s where m.value = 'true'
    on conflict do nothing;
  delete from pgquorum_ddl.replicated_schema s where made -> s.name = 'false';
end
$$;
comment on function pgquorum.follow_schemas(jsonb) is
  'A schema that a schema change creates is replicated from the same transaction on. The topology follows later.';

create function pgquorum.write_again(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  was text := current_setting('session_replication_role');
begin
  -- Neither the triggers of users nor foreign keys must see this. An update would leave long values out of the WAL.
  set local session_replication_role = replica;
  execute (select format('with gone as (delete from %1$s returning %2$s)
      insert into %1$s (%2$s) overriding system value table gone', of_table, string_agg(quote_ident(a.attname), ', '))
    from pg_attribute a where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped and a.attgenerated = '');
  perform set_config('session_replication_role', was, true);
end
$$;
comment on function pgquorum.write_again(regclass) is
  'Puts all rows of a new collection into the WAL, so that they reach the other nodes before the next statement.';

create function pgquorum.finish_schema_change(change pgquorum.schema_change, is_origin boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on
  set datestyle = 'ISO, YMD' set timezone = 'UTC' set bytea_output = hex set extra_float_digits = 1 as $$
declare
  entry jsonb;
begin
  perform pgquorum.check_schema_fence(change, is_origin);
  if change.schemas is not null then perform pgquorum.follow_schemas(change.schemas); end if;
  perform pgquorum.drop_leftover_indexes();
  if pgquorum.place_moved_triggers() or change.collections <> '[]' then perform pgquorum.place_wait_triggers(); end if;
  perform pgquorum.place_local_triggers(array_agg(t)) from jsonb_object_keys(change.fingerprint) f, to_regclass(f) t
    where t is not null having count(*) > 0;
  if change.tag = 'SETVAL' then
    perform pgquorum.skip_numbers(s, u.value::numeric)
      from jsonb_each_text(change.sequences) u join pg_sequence s on s.seqrelid = to_regclass(u.key);
  elsif change.sequences is not null then
    perform pgquorum.step_sequences(change.sequences);
  end if;
  insert into pgquorum.schema_change select (change).*;
  for entry in select e from jsonb_array_elements(change.collections) e where e -> 'isNew' = 'true' loop
    if is_origin and entry ? 'hasRows' then
      perform pgquorum.write_again(c.relation) from pgquorum.collection c where c.name = entry ->> 'name';
    end if;
    execute pgquorum.fill_template((pgquorum.template_for(entry #> '{live,table,key}')).stamp, entry);
  end loop;
end
$$;
comment on function pgquorum.finish_schema_change(pgquorum.schema_change, boolean) is
  'Writes the row of a schema change, and then gives versions to the rows of the tables that it has turned into'
  ' collections.';

-- On the schema node
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.refuse_schema_change(what text, way_out text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'pgquorum cannot replicate this schema change: %', what using errcode = 'PQ065', hint = way_out;
end
$$;
comment on function pgquorum.refuse_schema_change(text, text) is 'Raises the error that undoes a schema change.';

create function pgquorum.is_joining() returns boolean
  language sql set search_path = pg_catalog, pg_temp as $$
  select not pg_try_advisory_xact_lock_shared(hashtextextended('pgquorum joining', 0))
    or exists (select from pgquorum.topology_node n where n.state = 'joining')
$$;
comment on function pgquorum.is_joining() is
  'If false, no node begins to join in this transaction (libs/core/src/membership/joining/schema-pause.pg.ts).';

create function pgquorum.made_schemas(event jsonb) returns jsonb
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return (select jsonb_object_agg(o ->> 'schema', event ->> 'tag' = 'CREATE SCHEMA'
      or (select c.tag from pgquorum.schema_change c where c.schemas ? (o ->> 'schema') order by c.number limit 1)
        is distinct from 'CREATE SCHEMA'
      or not exists (select from pgquorum_ddl.replicated_schema s
        where not event -> 'objects' @> jsonb_build_array(jsonb_build_object('type', 'schema', 'schema', s.name))))
    from jsonb_array_elements(event -> 'objects') o
    where o ->> 'type' = 'schema' and case event ->> 'tag' when 'CREATE SCHEMA' then true when 'DROP SCHEMA' then
      o ->> 'schema' in (select s.name from pgquorum_ddl.replicated_schema s) end);
end
$$;
comment on function pgquorum.made_schemas(jsonb) is
  'The value of pgquorum.schema_change.schemas. A dropped schema stays in the list if an operator has put it there, or'
  ' if the list would become empty, which would switch the event triggers off.';

create function pgquorum.check_statement(event jsonb, made jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  tag text := event ->> 'tag';
begin
  if pgquorum.is_joining() then
    raise exception 'schema changes are replicated, and a node is joining' using errcode = 'PQ063',
      hint = 'Try again when it has joined, or remove it: pgquorum status shows it.';
  end if;
  if event ->> 'context' <> '' and not starts_with(event ->> 'context', 'SQL statement "') then
    perform pgquorum.refuse_schema_change('Postgres does not tell the text of the statement',
      'Run it by itself, or in PL/pgSQL with lc_messages in English.');
  elsif tag like '% FOREIGN %' or tag = 'DROP OWNED' then
    perform pgquorum.refuse_schema_change(tag || ' depends on objects that each node has for itself',
      'Keep such objects in a schema that is not replicated.');
  elsif event -> 'objects' @> '[{"type": "extension", "names": ["vector"]}]' then
    perform pgquorum.refuse_schema_change('it drops the extension vector, which pgquorum needs',
      'Drop the tables instead.');
  elsif tag not in ('GRANT', 'REVOKE') and exists (
    select from jsonb_array_elements(event -> 'objects') o where o -> 'isNamed' = 'true'
      and o ->> 'schema' not in (select s.name from pgquorum_ddl.replicated_schema s)
      and made -> (o ->> 'schema') is null
  ) then
    perform pgquorum.refuse_schema_change('it also changes temporary objects, or a schema that is not replicated',
      'Use one statement for each schema, and do not move objects between them.');
  end if;
  if tag = 'ALTER DOMAIN' or tag = 'ALTER TYPE' and not exists (
    select from jsonb_array_elements(event -> 'objects') o join pg_type t on t.oid = (o ->> 'id')::oid
    where t.typtype = 'e' and concat(event ->> 'query', event ->> 'context') !~* '[[:<:]]rename[[:>:]]'
  ) then
    perform pgquorum.require_quiesced('it changes a type');
  end if;
end
$$;
comment on function pgquorum.check_statement(jsonb, jsonb) is 'The refusals that do not depend on a table.';

create function pgquorum.check_constants(statement text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set datestyle = 'ISO, YMD' as $$
declare
  word text := lower(substring(statement from '(?i)''[-+:.0-9[:space:]{[("]*(now|today|tomorrow|yesterday)[[:>:]]'));
begin
  if word is null then return; end if;
  -- The word may be part of a text, or of another statement. So look for its value in the newest definitions.
  perform pgquorum.refuse_schema_change(format('each node would store another value for %L', word),
    'In quotes, this word becomes a constant at once. Call the function now or current_date, or write the time itself.')
  from (
    select pg_get_expr(f.adbin, f.adrelid) from pg_attrdef f where age(f.xmin) <= 0
    union all select pg_get_constraintdef(k.oid) from pg_constraint k where age(k.xmin) <= 0
    union all select pg_get_indexdef(i.indexrelid) from pg_index i where age(i.xmin) <= 0
    union all select pg_get_ruledef(w.oid) from pg_rewrite w where age(w.xmin) <= 0
    union all select pg_get_triggerdef(g.oid) from pg_trigger g where age(g.xmin) <= 0
    union all select pg_get_expr(r.relpartbound, r.oid) from pg_class r where age(r.xmin) <= 0
    union all select t.typdefault from pg_type t where age(t.xmin) <= 0
    union all select concat(pg_get_expr(p.polqual, p.polrelid), pg_get_expr(p.polwithcheck, p.polrelid))
      from pg_policy p where age(p.xmin) <= 0
    union all select concat(pg_get_function_arguments(p.oid), pg_get_function_sqlbody(p.oid))
      from pg_proc p where age(p.xmin) <= 0
  ) d (definition), unnest(array[current_date - 1, current_date, current_date + 1]::text[] || localtime::text) v (value)
  where strpos(d.definition, v.value) > 0 and strpos(statement, v.value) = 0;
end
$$;
comment on function pgquorum.check_constants(text) is
  'Refuses a definition in which Postgres has replaced a word such as ''now'' by the time of this transaction.';

create function pgquorum.settings_read_by(code text) returns jsonb
  language sql stable strict set search_path = pg_catalog, pg_temp as $$
  with recursive reached (code) as (
    select settings_read_by.code collate "default"
    union select d.code from reached r, lateral (
      select p.proname, concat(p.prosrc, pg_get_function_sqlbody(p.oid)) collate "default" from pg_proc p
      where p.oid >= 16384 and p.probin is null and p.pronamespace::regnamespace::text !~ '^pgquorum'
      union all select t.typname, concat(t.typdefault, pg_get_constraintdef(k.oid)) collate "default"
      from pg_type t left join pg_constraint k on k.contypid = t.oid where t.oid >= 16384 and t.typtype = 'd'
    ) d (name, code) where strpos(lower(r.code), lower(d.name::text collate "default")) > 0
  ) select jsonb_object_agg(m.name[1], current_setting(m.name[1], true))
  from reached r,
    regexp_matches(r.code, 'current_setting[[:space:]]*[(][[:space:]]*''([^''.]+[.][^'']+)''', 'gi') m (name)
  where m.name[1] !~* '^pgquorum' and not exists (select from pg_settings s where s.name = lower(m.name[1]))
    and current_setting(m.name[1], true) is not null
$$;
comment on function pgquorum.settings_read_by(text) is
  'The custom settings that this code names, or the functions and domains that it names. Postgres has no list of them.';

create function pgquorum.evaluated_code(event jsonb, statement text) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select string_agg(c.code, ' ') from (
    select statement where event -> 'rewritten' = 'true' or event ->> 'tag' = 'ALTER DOMAIN'
    union all select e.code from jsonb_array_elements(event -> 'objects') o,
      lateral (select (o ->> 'id')::oid, event -> 'before' -> (o ->> 'id')) t (id, before), lateral (
        select concat(format_type(a.atttypid, null), ' ', pg_get_expr(f.adbin, f.adrelid))
        from pg_attribute a left join pg_attrdef f on f.adrelid = a.attrelid and f.adnum = a.attnum
        where a.attrelid = t.id and a.attnum > 0 and not a.attisdropped and not t.before -> 'columns' ? a.attnum::text
        union all select pg_get_constraintdef(k.oid) from pg_constraint k
        where k.conrelid = t.id and k.contype = 'c' and k.convalidated
          and t.before -> 'constraints' -> k.oid::text is distinct from 'true'
      ) e (code) where o ->> 'type' = 'table' and t.before is not null
  ) c (code)
$$;
comment on function pgquorum.evaluated_code(jsonb, text) is
  'What a statement has computed or checked for existing rows. Only the settings of this code go to the other nodes,'
  ' because others may be secret.';

create function pgquorum.as_create_table(event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  made pg_class := (select r from pg_class r where r.oid = (event #>> '{objects,0,id}')::oid);
  columns text := (select string_agg(concat(quote_ident(a.attname), ' ', format_type(a.atttypid, a.atttypmod),
      ' collate ' || nullif(a.attcollation, t.typcollation)::regcollation), ', ' order by a.attnum)
    from pg_attribute a join pg_type t on t.oid = a.atttypid where a.attrelid = made.oid and a.attnum > 0);
begin
  -- Like an insert, so that pgquorum_ddl.has_written sees it.
  execute format('lock table %s in row exclusive mode', made.oid::regclass);
  return jsonb_set(event, '{objects,0,tag}', '"CREATE TABLE"') || jsonb_build_object(
    'tag', 'CREATE TABLE', 'context', '', 'ordinal', 1,
    'query', format('create %stable %s (%s)%s', case made.relpersistence when 'u' then 'unlogged ' end,
      made.oid::regclass, columns, ' with (' || array_to_string(made.reloptions, ', ') || ')'));
end
$$;
comment on function pgquorum.as_create_table(jsonb) is
  'Turns the event of CREATE TABLE AS or SELECT INTO into that of a plain CREATE TABLE. The other nodes must not run'
  ' the query: they would compute rows of their own. They get the rows when the table gets its key.';

create function pgquorum.check_dependents(event jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- The changed types, and the row types of changed tables, that something else is made of.
  changed oid[] := array(
    select t.oid from jsonb_array_elements(event -> 'objects') o join pg_type t on t.oid in (
      (o ->> 'id')::oid, (select r.reltype from pg_class r where r.oid = (o ->> 'id')::oid))
    where event ->> 'tag' in ('ALTER TYPE', 'ALTER DOMAIN', 'ALTER TABLE') and t.typtype in ('c', 'd')
      and exists (select from pg_depend d where d.refclassid = 'pg_type'::regclass and d.refobjid in (t.oid, t.typarray)
        and d.deptype = 'n'));
  one record;
begin
  for one in select c.relation, a.attname, a.atttypid::regtype as type
    from pgquorum.collection c join pg_attribute a on a.attrelid = c.relation and a.atttypid >= 16384
    where changed <> '{}' and exists (select from pgquorum.types_inside(a.atttypid) i where i.type = any (changed))
  loop
    perform pgquorum.refuse_schema_change(
      format('column %I of %s then has a type that Postgres cannot send or receive reliably', one.attname,
        one.relation), 'Use text.') where pgquorum.is_unreadable(one.type);
    perform pgquorum.require_quiesced(format('it may change the type of a column of %s', one.relation));
    continue when not exists (select from pg_constraint k where k.contypid = any (changed) and not k.convalidated);
    -- Every update sends the whole row, and the other nodes check each value that they receive.
    begin
      execute format('select count(%I::text::%s) from %s', one.attname, one.type, one.relation);
    exception when check_violation then
      perform pgquorum.refuse_schema_change(
        format('values in column %I of %s violate the constraint, so no node could receive them', one.attname,
          one.relation), 'Correct these rows first.');
    end;
  end loop;
  if event ->> 'tag' = 'DROP INDEX' then
    perform pgquorum.refuse_schema_change(format('table %s %s', c.relation, w.reason), 'Change the table first.')
      from pgquorum.collection c join pg_class r on r.oid = c.relation and r.relreplident = 'i',
        pgquorum.why_unfit_identity(r.oid) w (reason)
      where w.reason is not null
        and c.table_schema in (select o ->> 'schema' from jsonb_array_elements(event -> 'objects') o);
  end if;
end
$$;
comment on function pgquorum.check_dependents(jsonb) is
  'Refuses a statement that harms a collection without naming its table.';

create function pgquorum.check_indexes(event jsonb, statement text) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  named oid := (select min((o ->> 'id')::oid) from jsonb_array_elements(event -> 'objects') o
    where o ->> 'type' = 'index');
  busy regclass := (select min(b.relation) from pgquorum.needed_builds(statement) b
    where b.index in (select u.index from pgquorum.unbuilt_index u)
      or b.relation in (select l.relation from pgquorum.leftover_index l));
begin
  -- The statement cannot wait, because the build waits for every older snapshot.
  if busy is not null then
    raise exception 'this node is still building an index of table %', busy using errcode = '55P03',
      hint = 'Try again later, or run the statement on the node where the index was created.';
  end if;
  perform pgquorum.refuse_schema_change(format('only this node has the invalid index %s', r.oid::regclass),
    'Drop the index, and create it again.') from pg_index i join pg_class r on r.oid = i.indexrelid
    -- The statement names the index, or has made it a part of a partitioned index.
    where r.relkind = 'i' and not i.indisvalid
      and (r.oid = named or exists (select from pg_inherits h where h.inhrelid = r.oid and age(h.xmin) <= 0))
      and r.oid not in (select u.index from pgquorum.unbuilt_index u);
  return case event ->> 'tag' when 'CREATE INDEX' then pgquorum.describe_index(named) end;
end
$$;
comment on function pgquorum.check_indexes(jsonb, text) is
  'Refuses a statement that depends on an invalid index. Returns the value of pgquorum.schema_change.index.';

create function pgquorum.open_range(of_sequence regclass) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform from pg_sequence s where s.seqrelid = of_sequence and s.seqmax = pgquorum.range_end(s.seqmax / 100000000);
  if found then execute format('alter sequence %s no minvalue no maxvalue', of_sequence); end if;
  return found;
end
$$;
comment on function pgquorum.open_range(regclass) is 'Removes the limits of this node''s range. False if it has none.';

create function pgquorum.renew_sequence(s pg_sequence, event jsonb, places integer) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- This may have other statements too. A sequence that is renewed without need only skips numbers.
  sent text := lower(concat(event ->> 'query', ';', event ->> 'context'));
  before jsonb := coalesce(event -> 'sequences' -> s.seqrelid::text, to_jsonb(s));
  changed regclass := s.seqrelid;
  permit pgquorum.quiesce;
  first numeric;
begin
  if sent !~ 'alter[[:space:]][^;]*[[:<:]](restart|increment|start|cycle|minvalue|maxvalue)[[:>:]]' then
    return false;
  end if;
  if s.seqcycle or s.seqincrement < 0 or sent ~ 'alter[[:space:]][^;]*[[:<:]](min|max)value[[:space:]]*[-+0-9]'
    -- Tools that compare schemas try to undo this node's step and start. Renewing would bring both back.
    or s.seqincrement = 1 and (before ->> 'seqincrement')::bigint = places
      and pgquorum.range_of(jsonb_populate_record(s, before)) is null
    or s.seqstart < (before ->> 'seqstart')::bigint and sent !~ '[[:<:]]restart[[:>:]]'
  then
    perform pgquorum.refuse_schema_change(format('all nodes would draw the same numbers from %s', changed),
      format('Each node has its own numbers, here with increment %s, start %s, minimum %s and maximum %s. Leave them as'
        ' they are. If your tool compares schemas, declare these values, or use a serial column.',
        before -> 'seqincrement', before -> 'seqstart', before -> 'seqmin', before -> 'seqmax'));
  elsif exists (select from pgquorum.topology_node n where n.state = 'removed' and n.role <> 'witness') then
    perform pgquorum.refuse_schema_change(
      format('a node that was removed may have drawn any numbers from %s', changed),
      'Create another sequence that starts above the numbers in use, or call setval under pgquorum migrate.');
  end if;
  perform pgquorum.require_quiesced(format('it gives each node other numbers of %s', changed));
  select * into permit from pgquorum.quiesce q where q.state = 'quiesced';
  if permit.absent is not null then
    perform pgquorum.refuse_schema_change(
      format('node %s is down, and may have drawn any numbers from %s', permit.absent, changed),
      'Start the node or remove it, and repeat the command.');
  end if;
  execute format('select last_value::numeric + is_called::integer * $1 from %s', changed)
    into first using s.seqincrement;
  -- Writers may draw some more numbers: here before the statement has its lock, and elsewhere before they wait.
  first := greatest(first, s.seqstart, 1000 * greatest(s.seqincrement, (before ->> 'seqincrement')::numeric, places)
    + greatest((permit.highest ->> s.seqrelid::text)::numeric, (before ->> 'last')::numeric));
  perform pgquorum.open_range(changed);
  -- Unless the statement has set it, the increment is the step that pgquorum has given to the sequence.
  if s.seqincrement = (before ->> 'seqincrement')::bigint and s.seqincrement % places = 0
    and pgquorum.range_of(jsonb_populate_record(s, before)) is null
    and sent !~ format('increment([[:space:]]+by)?[[:space:]]+%s[[:>:]]', s.seqincrement)
  then
    s.seqincrement := s.seqincrement / places;
  end if;
  execute format('alter sequence %s increment by %s start with %s restart', changed, s.seqincrement, first);
  raise warning 'sequence % continues at % or above%, so that no two nodes draw the same number', changed, first,
    case s.seqincrement when 1 then format(', in steps of %s', places) else '' end;
  return true;
end
$$;
comment on function pgquorum.renew_sequence(pg_sequence, jsonb, integer) is
  'If the statement has restarted the sequence or changed its increment, makes it like a new one that starts above the'
  ' numbers of all nodes, and returns true. Postgres does not list the options, so this reads the text.';

create function pgquorum.new_sequences(event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  members integer[] := array(select n.member from pgquorum.topology_node n, pgquorum.topology t
    where n.state <> 'removed' and n.role <> 'witness' order by n.member <> t.member, n.member);
  places integer := greatest(20, cardinality(members));
  changed record;
  one record;
  first numeric;
  range numeric;
  made jsonb := '[]';
begin
  for changed in select s as state, bool_or(o ->> 'tag' = 'CREATE SEQUENCE') as is_new
    from jsonb_array_elements(event -> 'objects') o join pg_sequence s on s.seqrelid = (o ->> 'id')::oid
    where o ->> 'type' = 'sequence' and o ->> 'tag' in ('CREATE SEQUENCE', 'ALTER SEQUENCE') group by s
  loop
    if not changed.is_new then continue when not pgquorum.renew_sequence(changed.state, event, places); end if;
    select s.*, pgquorum.type_max(s) into one from pg_sequence s where s.seqrelid = (changed.state).seqrelid;
    execute format('select last_value::numeric + case when is_called then $1 else 0 end from %s',
      one.seqrelid::regclass) into first using one.seqincrement;
    if event ->> 'tag' = 'CREATE SEQUENCE' and one.seqincrement > 0 and not one.seqcycle then
      insert into pgquorum.new_sequence values (one.seqrelid) on conflict do nothing;
    end if;
    range := greatest(0, div(first, 100000000));
    if one.seqincrement between 2 and 500000 and not one.seqcycle and one.seqmax = one.type_max
      and first < pgquorum.range_end(range) and pgquorum.range_end(range + places - 1) <= one.seqmax
    then
      -- A migration may set its new sequence to any number. So the range ends only when that is known.
      made := made || jsonb_build_object('name', one.seqrelid::regclass, 'range', range::text,
        'increment', one.seqincrement::text, 'last_range',
        case event ->> 'tag' when 'CREATE SEQUENCE' then one.seqmax / 100000000 - 1 else range end::text);
      continue;
    end if;
    perform pgquorum.refuse_schema_change(
      format('the type of %s is too small for a new range on each node', one.seqrelid::regclass),
      'First run: ALTER SEQUENCE ... AS bigint')
      where not changed.is_new and one.seqincrement between 2 and 500000 and one.seqmax = one.type_max;
    if one.seqincrement > 0 then
      -- The next number of place 0, as in ddl/tables/sequence-steps.ts.
      first := first + one.seqincrement * mod(places - mod(floor((first - 1) / one.seqincrement), places), places);
    end if;
    if one.seqcycle or first + one.seqincrement::numeric * places not between one.seqmin and one.seqmax then
      perform pgquorum.refuse_schema_change(format('%s has too few numbers left for all nodes', one.seqrelid::regclass),
        'Give it a larger type first.') where not changed.is_new;
      raise warning 'several nodes can draw the same numbers from sequence %, because it cycles or is short',
        one.seqrelid::regclass;
    else
      made := made || jsonb_build_object('name', one.seqrelid::regclass, 'first', first::text,
        'increment', one.seqincrement::text);
    end if;
  end loop;
  return case when made <> '[]' then jsonb_build_object('all', made, 'places', places, 'members', members,
    'removed', (select count(*) from pgquorum.topology_node n where n.state = 'removed' and n.role <> 'witness'),
    'newest', (select max(n.member) from pgquorum.topology_node n)) end;
end
$$;
comment on function pgquorum.new_sequences(jsonb) is 'The value of pgquorum.schema_change.sequences for a statement.';

create function pgquorum.is_just_made(of_table oid, attnum integer) returns boolean
  language sql set search_path = pg_catalog, pg_temp as $$
  select exists (select from pgquorum.just_made m where m.transaction = pg_current_xact_id() and m.relation = of_table
    and m.attnum in (0, is_just_made.attnum))
$$;
comment on function pgquorum.is_just_made(oid, integer) is 'Whether this transaction has made the column or its table.';

create function pgquorum.has_made_values(of_table oid, attnum integer) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select a.attgenerated = '' and (a.attidentity <> '' or d.tree ~ 'SQLVALUEFUNCTION|COERCEVIAIO' or exists (
    select from regexp_matches(d.tree, ':(?:op)?funcid ([0-9]+)', 'g') m (id) join pg_proc p on p.oid = m.id[1]::oid
    -- Postgres does not check that a function of the application, or a default of its arguments, is immutable.
    where p.provolatile <> 'i' or p.oid >= 16384 and p.probin is null)) is true
  from pg_attribute a join pg_type t on t.oid = a.atttypid, lateral (select coalesce(
    (select f.adbin from pg_attrdef f where f.adrelid = a.attrelid and f.adnum = a.attnum), t.typdefaultbin
  )::text) d (tree)
  where a.attrelid = of_table and a.attnum = has_made_values.attnum
$$;
comment on function pgquorum.has_made_values(oid, integer) is
  'Whether the default of a column may give another value on another node.';

create function pgquorum.why_quiesce(of_table oid, event jsonb) returns text
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  before jsonb := event -> 'before' -> of_table::text;
  after jsonb := pgquorum_ddl.outline(of_table);
  is_altered boolean := event ->> 'tag' = 'ALTER TABLE' or before is not null;
begin
  if pgquorum.is_just_made(of_table, 0) then return null; end if;
  if is_altered and before is null or before -> 'name' <> after -> 'name' then
    return format('renames table %s', of_table::regclass);
  end if;
  if event -> 'rewritten' = 'true' then return format('retypes a column of %s', of_table::regclass); end if;
  return (select min(found.reason) || ' of ' || of_table::regclass from (
    select format('drops column %I', o #>> '{names,2}') from jsonb_array_elements(event -> 'objects') o
    where o ? 'names' and o ->> 'type' = 'table column' and (o ->> 'id')::oid = of_table
      and not pgquorum.is_just_made(of_table, (o ->> 'part')::integer)
    union all
    select case
      when b is null and pgquorum.has_made_values(of_table, a.attnum) then 'computes a value for each row in column '
      when a.attnotnull and (b -> 'notNull' = 'false' or b is null and not a.atthasdef) then 'constrains column '
      when pgquorum.is_just_made(of_table, a.attnum) and b -> 'type' = c.value -> 'type' then null
      when b -> 'name' <> c.value -> 'name' then 'renames a column to '
      when b -> 'type' <> c.value -> 'type' then 'retypes column '
    end || quote_ident(a.attname)
    from jsonb_each(after -> 'columns') c join pg_attribute a on a.attrelid = of_table and a.attnum = c.key::smallint,
      lateral (select before -> 'columns' -> c.key) was (b)
    where is_altered
    union all
    -- A row that was written without a new column gets null there, or the value that all rows here got.
    select format('adds the constraint %I', k.name) from (
      select k.conname, k.contype, k.conkey from pg_constraint k
      where is_altered and k.conrelid = of_table and k.contype in ('p', 'u', 'x', 'c', 'f')
        and before -> 'constraints' -> k.oid::text is distinct from to_jsonb(k.convalidated)
        and (k.contype = 'u' and before -> 'indexes' ? k.conindid::text) is not true
      union all
      select r.relname, 'u', i.indkey::smallint[] from jsonb_array_elements(event -> 'objects') o
      join pg_index i on i.indexrelid = (o ->> 'id')::oid join pg_class r on r.oid = i.indexrelid
      where event ->> 'tag' = 'CREATE INDEX' and i.indrelid = of_table and i.indisunique
    ) k (name, kind, columns) where (
      select case k.kind when 'c' then bool_and(pgquorum.is_just_made(of_table, a.attnum))
        else bool_or(pgquorum.is_just_made(of_table, a.attnum) and not a.atthasmissing and a.attgenerated = '') end
      from pg_attribute a where a.attrelid = of_table and a.attnum = any (k.columns)) is not true
  ) found (reason));
end
$$;
comment on function pgquorum.why_quiesce(oid, jsonb) is
  'Why a row that another node has written before this change might not fit the table after it. Null if the change'
  ' only adds.';

create function pgquorum.has_rows(of_table regclass) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  has boolean;
begin
  execute format('select exists (select from %s)', of_table) into has;
  return has;
end
$$;
comment on function pgquorum.has_rows(regclass) is 'Whether a table has a row on this node.';

create function pgquorum.is_replicated(of_table oid) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select exists (select from pgquorum.collection c where c.relation = coalesce(pg_partition_root(of_table), of_table))
$$;
comment on function pgquorum.is_replicated(oid) is 'Whether a table is a collection, or a partition of one.';

create function pgquorum.describe_collection(of_table regclass, name text, definition jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  place record;
  key jsonb := pgquorum.key_of(of_table);
  attempt integer := 0;
begin
  select n.nspname::text as schema, r.relname::text as name into place
    from pg_class r join pg_namespace n on n.oid = r.relnamespace where r.oid = of_table;
  if concat(place.schema, place.name, (select string_agg(concat_ws(' ', k ->> 'name', n.nspname, y.typname), ' ')
    from jsonb_array_elements(key) k join pg_type y on y.oid = to_regtype(k ->> 'type')
    join pg_namespace n on n.oid = y.typnamespace))
    ~ '["''$\\[:cntrl:]]|pgquorum_(?!id)' then
    perform pgquorum.refuse_schema_change(format('table %s or a part of its key has an unusual name', of_table),
      'Choose a name without quotes, dollar signs, backslashes and "pgquorum_".');
  end if;
  while name is null loop
    name := case place.schema when 'public' then place.name else place.schema || '_' || place.name end;
    if attempt > 0 or name collate "C" !~ '^[a-z][a-z0-9_]{0,47}$' then
      name := regexp_replace(regexp_replace(lower(name collate "C"), '[^a-z0-9_]', '_', 'g'), '^(?![a-z])', 't');
      name := left(name, 39) || '_' || left(md5(place.schema || '.' || place.name || repeat('.', attempt - 1)), 8);
    end if;
    attempt := attempt + 1;
    if exists (select from pgquorum.collection c where c.name = describe_collection.name)
      or exists (select from pgquorum.topology_part p where p.kind = 'aliases' and p.name = describe_collection.name)
    then name := null; end if;
  end loop;
  definition := pgquorum.definition_for(of_table, definition);
  return jsonb_build_object('name', name,
    'epoch', coalesce((select o.epoch from pgquorum.reconciled o where o.collection = describe_collection.name), 0),
    'live', jsonb_build_object('definition', definition, 'table', jsonb_build_object('collection', name,
      'schema', place.schema, 'table', place.name, 'key', key, 'shards', definition -> 'shards',
      'attached', definition -> 'attached')));
end
$$;
comment on function pgquorum.describe_collection(regclass, text, jsonb) is
  'An entry of pgquorum.schema_change.collections for a table as it is now. Chooses a free name if none is given.';

create function pgquorum.ended_collection(here pgquorum.collection, reason text) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if exists (select from pgquorum.topology_part p where p.kind = 'aliases' and p.value ->> 'collection' = here.name)
  then
    perform pgquorum.refuse_schema_change(format('an alias stands for collection %s', here.name), 'Remove the alias.');
  end if;
  if pgquorum.is_just_made(here.relation, 0) then
    null;
  elsif exists (select from pg_class r where r.oid = here.relation) then
    perform pgquorum.require_quiesced(reason);
  -- Late changes of a dropped table are discarded by their epoch. That loses rows only if the table was copied before:
  -- the transaction has then read it, and has written to another one.
  elsif pgquorum_ddl.has_written() and exists (select from pg_locks l
    where l.pid = pg_backend_pid() and l.relation = here.relation and l.mode = 'AccessShareLock')
  then
    perform pgquorum.require_quiesced(format('it drops %I.%I, whose rows it may have copied', here.table_schema,
      here.table_name));
  end if;
  return jsonb_build_object('name', here.name, 'live', null, 'epoch', 1 + greatest(
    (select o.epoch from pgquorum.reconciled o where o.collection = here.name),
    (select t.index from pgquorum.topology t)));
end
$$;
comment on function pgquorum.ended_collection(pgquorum.collection, text) is
  'The entry of pgquorum.schema_change.collections for a table that stops being a collection.';

create function pgquorum.require_all_nodes(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.require_quiesced(format('it changes the primary key of %s, which has rows', of_table));
  perform pgquorum.refuse_schema_change(
    format('it changes the primary key of %s, of which node %s may have rows, and is down', of_table, q.absent),
    'Start the node or remove it, and repeat the command.') from pgquorum.quiesce q where q.absent is not null;
end
$$;
comment on function pgquorum.require_all_nodes(regclass) is 'Raises an error unless all other nodes are closed.';

create function pgquorum.ask_for_local_rows(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  -- A tool that is still building its table should not have to wait for all nodes.
  if pgquorum.is_just_made(of_table, 0) or exists (
    select from pgquorum.schema_change c join pgquorum.node n on n.name = c.node
    where c.made_at > clock_timestamp() - interval '1 hour' and c.tag in ('CREATE TABLE', 'CREATE SCHEMA')
      and c.fingerprint ? of_table::text
  ) then return; end if;
  perform pgquorum.require_quiesced(format('other nodes may have rows of their own in %s', of_table));
end
$$;
comment on function pgquorum.ask_for_local_rows(regclass) is
  'Gets the permit, which fills pgquorum.keyless_table. A table that this node has created within an hour needs none.';

create function pgquorum.has_copies(of_table oid) returns boolean
  language sql set search_path = pg_catalog, pg_temp as $$
  select pgquorum.is_just_made(of_table, 0) or exists (select from pgquorum.keyless_table k
    join pgquorum.quiesce q on q.id = k.permit where k.relation = of_table and k.filled_on is null)
$$;
comment on function pgquorum.has_copies(oid) is
  'Whether the rows that other nodes have of a table that is no collection are only copies of rows of this node.';

create function pgquorum.lose_key(here pgquorum.collection) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if pgquorum.is_just_made(here.relation, 0) then return; end if;
  perform pgquorum.require_all_nodes(here.relation);
  if here.definition ?| '{replicationFactor,tenant}' or here.definition ->> 'writes' = 'leased' then
    perform pgquorum.refuse_schema_change(
      format('the shards or the tenants of collection %s depend on its primary key', here.name),
      'Create a table with the new key, and import the rows.');
  elsif exists (select from pgquorum.conflict c where c.collection = here.name and c.state = 'open') then
    perform pgquorum.refuse_schema_change(
      format('the losing rows of the open conflicts of collection %s would be lost with its primary key', here.name),
      'First run: pgquorum conflicts resolve --collection ' || here.name);
  end if;
  insert into pgquorum.keyless_table select q.id, here.relation from pgquorum.quiesce q where q.state = 'quiesced'
    on conflict (permit, relation) do update set filled_on = null;
end
$$;
comment on function pgquorum.lose_key(pgquorum.collection) is
  'Checks that a collection with rows may lose its key. The other nodes have the same rows then, and are closed.';

create function pgquorum.require_keys() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  keyless regclass := (select min(r.oid) from pgquorum.keyless_table k
    join pgquorum.quiesce q on q.id = k.permit and q.is_asked join pg_class r on r.oid = k.relation
    where k.filled_on is null and pgquorum.key_of(r.oid) is null);
begin
  if keyless is null then return; end if;
  raise exception 'table % would be left without a primary key, so its rows would no longer be replicated', keyless
    using errcode = 'PQ064',
    hint = 'Add the new key in the same transaction, or run your tool like this: pgquorum migrate -- <command>';
end
$$;
comment on function pgquorum.require_keys() is
  'Runs at the commit. A permit that statements have asked for ends then, and the other nodes write again.';

create function pgquorum.gain_key(of_table regclass) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  has_rows boolean := pgquorum.has_rows(of_table);
  only_here text := 'only:' || (select n.name from pgquorum.node n);
  others text[];
  wanted text;
begin
  if has_rows and not pgquorum.is_just_made(of_table, 0) then perform pgquorum.require_all_nodes(of_table); end if;
  perform pgquorum.ask_for_local_rows(of_table);
  select k.filled_on, q.merge into others, wanted
    from pgquorum.keyless_table k join pgquorum.quiesce q on q.id = k.permit where k.relation = of_table;
  -- They may be outdated. If they are copies of each other, a new key may make several rows of each.
  if others is not null and wanted is null then
    perform pgquorum.refuse_schema_change(
      format('table %s would now be replicated, with the rows that it has on %s', of_table,
        array_to_string(others, ', ')),
      format('To keep only the rows of this node: pgquorum migrate --merge %s. To keep those of all nodes:'
        ' pgquorum migrate --merge all', only_here));
  elsif cardinality(others) + has_rows::integer > 1 and wanted = 'all' and exists (
    select from jsonb_array_elements(pgquorum.key_of(of_table)) k
    where pg_get_serial_sequence(of_table::text, k ->> 'name') is not null
  ) then
    perform pgquorum.refuse_schema_change(format('each node would number its rows of %s from the same start', of_table),
      'Use a key of type uuid with the default gen_random_uuid().');
  end if;
  return jsonb_strip_nulls(jsonb_build_object('hasRows', nullif(has_rows, false),
    'replacesRows', nullif(wanted = only_here or pgquorum.has_copies(of_table), false)));
end
$$;
comment on function pgquorum.gain_key(regclass) is
  'Applies the rules of attach to a table that becomes a collection. Returns a part of its entry.';

create function pgquorum.with_renamed_key(event jsonb) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select coalesce(jsonb_agg(jsonb_build_object('type', 'table', 'id', c.relation::oid, 'schema', c.table_schema)), '[]')
  from jsonb_array_elements(event -> 'objects') o, pgquorum.collection c
  where event ->> 'tag' = 'ALTER TYPE'
    and concat(event ->> 'query', event ->> 'context')
      ~* 'alter[[:space:]]+type[[:space:]][^;]*[[:<:]](rename|set[[:space:]]+schema)[[:>:]]'
    and exists (select from pg_attribute a join pg_type t on t.oid = a.atttypid and t.typtype = 'e'
      where a.attrelid = c.relation and a.attname = any (c.key_columns) and t.oid = (o ->> 'id')::oid)
$$;
comment on function pgquorum.with_renamed_key(jsonb) is
  'The tables whose key has an enum that the statement may have renamed, or whose label it may have renamed. That'
  ' counts as another key: the triggers have the name of the enum, and shards and conflicts depend on its labels.';

create function pgquorum.changed_collection(here pgquorum.collection, event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  of_table oid := here.relation;
  key jsonb := pgquorum.key_of(of_table);
  exists_now boolean := exists (select from pg_class r where r.oid = of_table);
  named text := format('%I.%I', here.table_schema, here.table_name);
  entry jsonb;
begin
  perform pgquorum.refuse_schema_change(format('it moves the replicated table %s to another schema', named),
    'Create the table in that schema with LIKE ... INCLUDING ALL, copy the rows, and drop this one.')
    from pg_class r where r.oid = of_table and r.relnamespace <> to_regnamespace(quote_ident(here.table_schema));
  if not here.definition ? 'attached' and (exists_now or event ->> 'tag' <> 'DROP SCHEMA') then
    if exists (select from pgquorum.changed_table t where t.collection = here.name) or key is null
      or (select count(*) from pg_attribute a where a.attrelid = of_table
        and a.attname in (coalesce(here.definition ->> 'embeddingColumn', 'embedding'), 'metadata')) < 2
    then
      perform pgquorum.refuse_schema_change(format('pgquorum has made table %s, and needs it as it is', named),
        'You can add to it. To drop it: pgquorum collections drop ' || here.name);
    end if;
    return null;
  end if;
  -- The key is the same if it has the same columns, whatever their names are now, and the same kinds of type.
  if pgquorum.key_of(format('pgquorum.%I', 'version_' || here.name)::regclass) = (
    select jsonb_agg(c.value || jsonb_build_object('name', pgquorum.version_key_name(coalesce(
      event #>> array['before', of_table::text, 'columns', a.attnum::text, 'name'], c.value ->> 'name')))
      order by c.ordinality)
    from jsonb_array_elements(key) with ordinality c
    join pg_attribute a on a.attrelid = of_table and a.attname = c.value ->> 'name'
  ) and not pgquorum.with_renamed_key(event) @> jsonb_build_array(jsonb_build_object('id', of_table)) then
    if exists (select from jsonb_path_query(here.definition, '$.*.column') c where not exists (
      select from pg_attribute a where a.attrelid = of_table and a.attname = c #>> '{}')
    ) then
      perform pgquorum.refuse_schema_change(format('the definition of collection %s names that column', here.name),
        'Change the definition first, or detach the collection.');
    end if;
    entry := pgquorum.describe_collection(of_table, here.name, here.definition);
    if here.definition ?| '{embedder,nextEmbedder}' and exists (
      select from unnest(array['{attached,embedding}', '{dimension}', '{vectorType}', case when jsonb_path_exists(
        here.definition, '$.* ? (exists(@.model)).field') then '{attached,metadata}' end]) p
      where entry #> '{live,definition}' #> p::text[] <> here.definition #> p::text[]
      union all select where here.definition ? 'nextEmbedder' and not exists (select from pg_attribute a
        where a.attrelid = of_table and a.attname = here.definition #>> '{nextEmbedder,into}')
    ) then
      perform pgquorum.refuse_schema_change(format('the embedder of collection %s uses that column', here.name),
        format('Remove it first, and add it again afterwards: pgquorum collections embed %s --off', here.name));
    end if;
    return case when entry #> '{live,definition}' <> here.definition
      or entry #>> '{live,table,table}' <> here.table_name
      or jsonb_path_query_array(key, '$[*].name') <> to_jsonb(here.key_columns) then entry end;
  end if;
  if exists_now and pgquorum.has_rows(of_table) then perform pgquorum.lose_key(here); end if;
  return pgquorum.ended_collection(here, format('it drops the primary key of %s', named));
end
$$;
comment on function pgquorum.changed_collection(pgquorum.collection, jsonb) is
  'The entry of pgquorum.schema_change.collections for a collection whose table has changed. Null if it needs none.';

create function pgquorum.new_collection(of_table regclass) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  key jsonb := pgquorum.key_of(of_table);
  r pg_class;
  template pgquorum.install_template := pgquorum.template_for(key);
  reason text := pgquorum.why_unfit(of_table);
begin
  select * into r from pg_class c where c.oid = of_table;
  if r.relispartition and pgquorum.is_replicated(of_table) then return null; end if;
  if key is null or r.relpersistence = 'u' or r.relispartition then
    raise warning 'the rows of table % stay on the node where they are written, because it %', of_table,
      case when r.relispartition then 'is a partition of such a table' when key is null then 'has no primary key yet'
      else 'is unlogged' end;
    return null;
  end if;
  if template.statements is null then
    reason := 'its key has other types than smallint, integer, bigint, uuid, text, varchar, char, boolean, date,'
      ' timestamp, timestamptz, numeric, real, double precision, bytea, inet and enums, or too many columns: choose'
      ' another key';
  end if;
  if reason is not null then
    perform pgquorum.refuse_schema_change(format('table %s cannot be a collection: %s', of_table, reason),
      'A table that should stay on each node belongs into a schema that is not replicated.');
  end if;
  return pgquorum.describe_collection(of_table, null, template.definition) || '{"isNew": true}';
end
$$;
comment on function pgquorum.new_collection(regclass) is
  'The entry of pgquorum.schema_change.collections for a table that is new or has just got its key, or null.';

create function pgquorum.check_foreign_keys(of_table oid, before jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  is_retyped boolean := exists (select from jsonb_each(pgquorum_ddl.outline(of_table) -> 'columns') c
    where c.value -> 'type' <> before -> 'columns' -> c.key -> 'type');
  one record;
begin
  for one in select k.conname, k.conrelid::regclass as child, k.confrelid::regclass as parent from pg_constraint k
    where k.contype = 'f' and k.convalidated and k.conparentid = 0
      and (k.conrelid = of_table and before -> 'constraints' -> k.oid::text is distinct from 'true'
        or k.confrelid = of_table and is_retyped and age(k.xmin) <= 0)
      and pgquorum.is_replicated(k.conrelid) and not pgquorum.is_replicated(k.confrelid)
  loop
    continue when not pgquorum.has_rows(one.child) or not pgquorum.has_rows(one.parent);
    perform pgquorum.refuse_schema_change(
      format('the other nodes would check foreign key %I without the rows of %s, which are not replicated',
        one.conname, one.parent),
      format('Give %s a primary key first, or leave the foreign key NOT VALID.', one.parent));
  end loop;
end
$$;
comment on function pgquorum.check_foreign_keys(oid, jsonb) is
  'Refuses a statement that has checked replicated rows against those of a local table.';

create function pgquorum.checks_rows(of_table oid, event jsonb) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select event -> 'rewritten' = 'true' or exists (
    select from pg_attribute a, lateral (select t.before -> 'columns' -> a.attnum::text) was (b)
    where t.before is not null and a.attrelid = of_table and a.attnum > 0 and a.attnotnull
      and (b -> 'notNull' = 'false' or b is null and not a.atthasdef and a.attidentity = '')
    union all select from pg_constraint k
    where t.before is not null and k.conrelid = of_table and k.contype in ('u', 'x', 'c', 'f') and k.convalidated
      and t.before -> 'constraints' -> k.oid::text is distinct from 'true'
    union all select from jsonb_array_elements(event -> 'objects') o join pg_index i on i.indexrelid = (o ->> 'id')::oid
    where event ->> 'tag' = 'CREATE INDEX' and i.indrelid = of_table and i.indisunique
  ) from (select event -> 'before' -> of_table::text) t (before)
$$;
comment on function pgquorum.checks_rows(oid, jsonb) is
  'Whether a statement has checked or converted the rows of a table, so that it could fail for other rows.';

create function pgquorum.check_local_rows(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  perform pgquorum.ask_for_local_rows(of_table);
  -- With --merge, the operator has said what becomes of these rows.
  perform pgquorum.refuse_schema_change(
    format('it checks the rows of the local table %s, and might fail for those on %s', of_table,
      array_to_string(k.filled_on, ', ')),
    format('Empty the table there, or first replicate it: pgquorum attach %s --fix', of_table))
  from pgquorum.keyless_table k join pgquorum.quiesce q on q.id = k.permit and q.merge is null
  where k.relation = of_table and k.filled_on is not null;
end
$$;
comment on function pgquorum.check_local_rows(regclass) is
  'Refuses a statement that checks the rows of a local table, if another node has rows of its own in it.';

create function pgquorum.check_reruns(of_table regclass, is_new boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  one record;
begin
  perform pgquorum.refuse_schema_change(
    format('trigger %I would run again on each node, and could change the rows of %s there', g.tgname, of_table),
    'Write ENABLE TRIGGER, so that it runs only where a row is written. Or make it an AFTER trigger.')
  from pg_trigger g
  -- The bits say: for each row, before, insert or update.
  where g.tgrelid = of_table and g.tgenabled in ('A', 'R') and g.tgtype & 3 = 3 and g.tgtype & 20 <> 0
    and (is_new or age(g.xmin) <= 0 and g.tgparentid = 0) and g.tgname !~ '^[!~]?pgquorum';
  for one in
    select k.conname, concat(pg_get_constraintdef(k.oid), ' ', f.code)
      ~* '[[:<:]](current_setting|current_user|current_role|session_user)[[:>:]]' as reads_session
    from pg_constraint k, lateral (
      select count(*), string_agg(concat(p.prosrc, pg_get_function_sqlbody(p.oid)), ' ')
      from regexp_matches(k.conbin::text, ':(?:op)?funcid ([0-9]+)', 'g') m (id)
      join pg_proc p on p.oid = m.id[1]::oid and p.provolatile <> 'i') f (count, code)
    where k.conrelid = of_table and k.contype = 'c' and (is_new or age(k.xmin) <= 0 and k.conislocal)
      and (f.count > 0 or k.conbin::text ~ 'SQLVALUEFUNCTION')
  loop
    perform pgquorum.refuse_schema_change(
      format('constraint %I of %s reads the session, which the other nodes lack', one.conname, of_table),
      'Check that in a trigger or a policy. They run only where a row is written.') where one.reads_session;
    raise warning 'constraint % of % is not immutable, and each node checks it again, later and in its own time zone',
      quote_ident(one.conname), of_table
      using hint = 'A row that fails there becomes a dead letter. If that can happen, check it in a trigger instead.';
  end loop;
end
$$;
comment on function pgquorum.check_reruns(regclass, boolean) is
  'Judges the new triggers and constraints of a collection that also run for replicated rows. is_new: all of them.';

create function pgquorum.follow_table(of_table oid, event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  here pgquorum.collection;
  -- The collection of the table, or that of its partitioned table.
  whole text := (select c.name from pgquorum.collection c
    where c.relation = coalesce(pg_partition_root(of_table), of_table));
  before jsonb := event -> 'before' -> of_table::text;
  exists_now boolean := exists (select from pg_class r where r.oid = of_table);
  reason text;
  entry jsonb;
  entries jsonb := '[]';
  is_new boolean := event ->> 'tag' in ('CREATE TABLE', 'CREATE SCHEMA') and exists (
    select from jsonb_array_elements(event -> 'objects') o
    where o ->> 'tag' = 'CREATE TABLE' and (o ->> 'id')::oid = of_table);
begin
  select * into here from pgquorum.collection c where c.relation = of_table;
  insert into pgquorum.just_made select pg_current_xact_id(), of_table, 0 where is_new
    union all select pg_current_xact_id(), of_table, a.attnum from pg_attribute a
    where a.attrelid = of_table and a.attnum > 0 and not a.attisdropped and not before -> 'columns' ? a.attnum::text
    on conflict do nothing;
  if exists_now and whole is not null then
    reason := coalesce(pgquorum.why_unfit(of_table),
      case when here.name is null then pgquorum.why_unfit_partition(of_table) end, (
      select 'the triggers of pgquorum must stay as they are: name only your own triggers'
      from pg_trigger g join pg_proc p on p.oid = g.tgfoid
      where g.tgrelid = of_table and p.pronamespace = 'pgquorum'::regnamespace
      having count(*) filter (where g.tgenabled = 'A' and g.tgname like 'pgquorum%' and g.tgname <> 'pgquorum_wait') < 4
        or count(*) filter (where g.tgenabled <> 'A') <> 1 or bool_or(g.tgenabled = 'D')));
    if reason is not null then
      perform pgquorum.refuse_schema_change(
        format('table %s could not stay a collection: %s', of_table::regclass, reason),
        'Or detach the collection first: pgquorum detach ' || whole);
    end if;
    perform pgquorum.refuse_schema_change(format('in table %s, %s', c.relation, w.reason),
      'First change its counters and groups with pgquorum.set_merge().')
      from pgquorum.collection c, pgquorum.why_not_merged(c.relation, c.definition -> 'conflicts') w (reason)
      where c.name = whole and w.reason is not null;
  end if;
  if before is not null then perform pgquorum.check_foreign_keys(of_table, before); end if;
  if here.name is not null then entry := pgquorum.changed_collection(here, event); end if;
  -- Nothing is under way for a table that is no collection. If it is empty here, a tool is still building it.
  if exists_now and (whole is not null or pgquorum.has_rows(of_table)) then
    reason := pgquorum.why_quiesce(of_table, event);
    if reason is not null then perform pgquorum.require_quiesced('it ' || reason); end if;
  end if;
  if entry is not null then
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end if;
  if is_new or exists_now and entry -> 'live' = 'null'
    or here.name is null and pgquorum.key_of(of_table) is not null and (before -> 'hasKey' = 'false'
      or before -> 'isLogged' = 'false' and pgquorum_ddl.outline(of_table) -> 'isLogged' = 'true')
  then
    entry := pgquorum.new_collection(of_table);
    if entry is not null then
      entry := entry || pgquorum.gain_key(of_table);
      perform pgquorum.follow_collection(entry);
      entries := entries || entry;
    end if;
  end if;
  if pgquorum.is_replicated(of_table) then
    perform pgquorum.check_reruns(of_table, whole is null);
  elsif exists_now and pgquorum.checks_rows(of_table, event) then
    perform pgquorum.check_local_rows(coalesce(pg_partition_root(of_table), of_table));
  end if;
  return entries;
end
$$;
comment on function pgquorum.follow_table(oid, jsonb) is
  'Checks what a statement has done to one table, and reconciles our objects with it. Returns the entries.';

create function pgquorum.repartition(here pgquorum.collection, event jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  now jsonb := pgquorum.partitions_of(here.relation);
  came oid[] := array(select p::oid from jsonb_object_keys(now) p where not here.partitions ? p);
  went oid[] := array(select p::oid from jsonb_object_keys(here.partitions) p where not now ? p);
  other pgquorum.collection;
  entry jsonb;
  entries jsonb := '[]';
  one regclass;
begin
  if exists (select from unnest(went) p where not pgquorum.is_just_made(p, 0)) then
    perform pgquorum.require_quiesced(format('it takes a partition from %s', here.relation));
  end if;
  if exists (select from pg_inherits i join pg_partitioned_table p on p.partrelid = i.inhparent
    where i.inhrelid = any (came) and here.partitions ? p.partdefid::text and not pgquorum.is_just_made(p.partdefid, 0)
  ) then
    perform pgquorum.require_quiesced(format('the default partition of %s may get rows of the new one', here.relation));
  end if;
  perform pgquorum.check_local_rows(i.inhrelid) from pg_inherits i
    where event ->> 'tag' = 'ALTER TABLE' and i.inhrelid = any (came) and i.inhparent <> all (came)
      and not exists (select from pgquorum.collection c where c.relation = i.inhrelid);
  -- The other nodes delete the rows that move before they run the statement, and get them again afterwards.
  if went <> '{}' then perform pgquorum.delete_vanished(here, false); end if;
  for other in select * from pgquorum.collection c where c.relation = any (came) and c.definition ? 'attached' loop
    entry := pgquorum.ended_collection(other, format('it makes %s a partition', other.relation));
    perform pgquorum.delete_vanished(other, true);
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end loop;
  perform pgquorum.refuse_schema_change(u.reason, 'Change the table before it becomes a partition.')
    from pg_class r join pg_namespace n on n.oid = r.relnamespace, coalesce(pgquorum.why_unfit_partition(r.oid),
      case when n.nspname not in (select s.name from pgquorum_ddl.replicated_schema s) then
        format('partition %s is not in a replicated schema', r.oid::regclass) end) u (reason)
    where r.oid = any (came) and u.reason is not null;
  perform pgquorum.place_partition_triggers(here.relation);
  for one in select r.oid from pg_class r where r.oid = any (went) and not r.relispartition
    and not exists (select from pgquorum.collection c where c.relation = r.oid)
  loop
    entry := pgquorum.new_collection(one);
    continue when entry is null;
    perform pgquorum.follow_collection(entry);
    entries := entries || entry;
  end loop;
  return entries;
end
$$;
comment on function pgquorum.repartition(pgquorum.collection, jsonb) is
  'Checks the partitions that a statement has added or taken away. A table that is attached stops being a collection,'
  ' and one that is detached becomes one. Returns their entries.';

create function pgquorum.send_made_values(here pgquorum.collection, event jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  before jsonb := event -> 'before' -> here.relation::oid::text;
  -- A smaller precision rounds the keys.
  is_computed boolean := event -> 'rewritten' = 'true' and (concat(event ->> 'query', event ->> 'context') ~* 'using'
    or jsonb_path_exists(pgquorum.key_of(here.relation), '$[*].type ? (@ like_regex "numeric|timestamp")'));
  written name;
  has_new_keys boolean;
begin
  if (is_computed or exists (select from pg_attribute a where a.attrelid = here.relation and a.attnum > 0
    and not before -> 'columns' ? a.attnum::text and pgquorum.has_made_values(a.attrelid, a.attnum))
  ) is not true or not pgquorum.has_rows(here.relation) then return; end if;
  execute format(
    'select exists (select from %s t where not exists (select from pgquorum.%I v where not v.deleted and %s))',
    here.relation, 'version_' || here.name, pgquorum.same_key_sql(here, 't')) into has_new_keys;
  if has_new_keys then
    perform pgquorum.refuse_schema_change(format('it computes other keys for the rows of %s', here.relation),
      'Change only the type, and then the values with UPDATE.');
  elsif here.definition ? 'replicationFactor' or here.definition ->> 'writes' = 'leased' then
    perform pgquorum.refuse_schema_change(
      format('it computes values for rows of %s that other nodes write', here.relation),
      'Add a column without a default, and fill it with UPDATE.');
  end if;
  select a.attname into written from pg_attribute a where a.attrelid = here.relation and a.attnum > 0
    and not a.attisdropped and a.attidentity <> 'a' and a.attgenerated = '' order by a.attnum desc limit 1;
  if written is null then
    perform pgquorum.write_again(here.relation);
    return;
  end if;
  -- The triggers of users must not see this. The setting ends with the refresh in which this runs.
  set local session_replication_role = replica;
  execute format('update %s set %2$I = %2$I', here.relation, written);
exception when check_violation then
  perform pgquorum.refuse_schema_change(format('it must send all rows of %s again, but %s', here.relation, sqlerrm),
    'Correct these rows first, or drop the constraint.');
end
$$;
comment on function pgquorum.send_made_values(pgquorum.collection, jsonb) is
  'Values that a statement has computed are not in the WAL, and may differ on another node. This sends their rows.';

create function pgquorum.next_schema_change(tag text) returns pgquorum.schema_change
  language sql set search_path = pg_catalog, pg_temp as $$
  select jsonb_populate_record(null::pgquorum.schema_change, jsonb_build_object('tag', next_schema_change.tag,
    'number', coalesce(max(c.number), 0) + 1, 'node', (select n.name from pgquorum.node n), 'made_at', clock_timestamp()
  ) || '{"query": "", "nested": false, "ordinal": 0, "settings": {}, "collections": [], "fingerprint": {}}')
  from pgquorum.schema_change c
$$;
comment on function pgquorum.next_schema_change(text) is 'An empty schema change. The caller has the collections lock.';

create function pgquorum.send_schema_change(change pgquorum.schema_change) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  -- This marks a transaction of the SQL port, although it may write no row.
  perform pgquorum.allowed_hlc(pgquorum.now_hlc());
  change.revision := (select coalesce(max(s.revision), 0) from pgquorum_ddl.replicated_schema s);
  insert into pgquorum.signing_key select where not exists (select from pgquorum.signing_key);
  change.signature := pgquorum.signature_of(change, (select k.key from pgquorum.signing_key k order by 1 limit 1));
  perform pgquorum.finish_schema_change(change, true);
end
$$;
comment on function pgquorum.send_schema_change(pgquorum.schema_change) is 'Signs a schema change, and writes it.';

create function pgquorum.record_schema_change(event jsonb) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $$
declare
  change pgquorum.schema_change;
  one record;
  changed oid[] := '{}';
  moved pgquorum.collection[];
  here pgquorum.collection;
  made jsonb := pgquorum.made_schemas(event);
  entries jsonb;
  is_replaced boolean;
begin
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  -- The foreign keys of our own tables must act. The setting ends with the refresh in which this runs.
  set local session_replication_role = origin;
  if event ->> 'tag' in ('CREATE TABLE AS', 'SELECT INTO') then event := pgquorum.as_create_table(event); end if;
  perform pgquorum.check_statement(event, made);
  perform pgquorum.check_dependents(event);
  if event ->> 'tag' = 'CREATE SCHEMA' then perform pgquorum.follow_schemas(made); end if;
  moved := array(select c from pgquorum.repartitioned_by_migration() c);
  delete from pgquorum.just_made m where m.transaction <> pg_current_xact_id();
  change := pgquorum.next_schema_change(event ->> 'tag');
  select coalesce(nullif(substr(event ->> 'context', length('SQL statement "') + 1), ''), event ->> 'query'),
    event ->> 'context' <> '', event ->> 'ordinal', event -> 'settings', pgquorum.new_sequences(event), made
    into change.query, change.nested, change.ordinal, change.settings, change.sequences, change.schemas;
  -- This node has checked the body of a function. It may name a temporary table, which the other nodes lack.
  change.settings := change.settings || '{"check_function_bodies": "off"}'
    || coalesce(pgquorum.settings_read_by(pgquorum.evaluated_code(event, change.query)), '{}');
  perform pgquorum.check_constants(change.query);
  change.index := pgquorum.check_indexes(event, change.query);
  select jsonb_build_object(r.oid::regclass::text, false) into change.copies from pg_class r
    where r.relkind = 'm' and r.oid = to_regclass(quote_ident(change.index ->> 'schema') || '.'
      || quote_ident(change.index ->> 'table'));
  foreach here in array moved loop
    change.collections := change.collections || pgquorum.repartition(here, event);
  end loop;
  for one in
    select distinct t.oid, coalesce(r.oid::regclass::text, t.named) as named
    from jsonb_array_elements((event -> 'objects') || pgquorum.with_renamed_key(event)) o,
    lateral (select case
        when o ->> 'type' in ('table', 'table column') then (o ->> 'id')::oid
        when o ->> 'type' = 'index' then (select i.indrelid from pg_index i where i.indexrelid = (o ->> 'id')::oid)
        when o ->> 'type' not in ('trigger', 'table constraint', 'default value') then null
        when o ? 'names' then to_regclass(format('%I.%I', o #>> '{names,0}', o #>> '{names,1}'))::oid
        when o ->> 'type' = 'trigger' then (select g.tgrelid from pg_trigger g where g.oid = (o ->> 'id')::oid)
        else (select k.conrelid from pg_constraint k where k.oid = (o ->> 'id')::oid)
      end, case when o ? 'names' and o ->> 'type' = 'table' then
        format('%I.%I', o #>> '{names,0}', o #>> '{names,1}') end
    ) t (oid, named) left join pg_class r on r.oid = t.oid
    where event ->> 'tag' <> 'COMMENT' and (r.relkind in ('r', 'p') or t.named is not null)
      and coalesce(r.relnamespace::regnamespace::text, quote_ident(o ->> 'schema'))
        in (select quote_ident(s.name) from pgquorum_ddl.replicated_schema s)
    order by 2
  loop
    perform pgquorum.restore_triggers(change, one.oid);
    entries := pgquorum.follow_table(one.oid, event);
    change.collections := change.collections || entries;
    is_replaced := entries @> '[{"replacesRows": true}]';
    if event ->> 'tag' in ('ALTER TABLE', 'CREATE INDEX', 'ALTER TYPE')
      and (is_replaced or pgquorum.has_copies(one.oid) and pgquorum.key_of(one.oid) is null)
    then
      change.copies := coalesce(change.copies, '{}') || jsonb_build_object(one.named, is_replaced);
    end if;
    change.fingerprint := change.fingerprint || jsonb_build_object(one.named, pgquorum.table_fingerprint(one.oid));
    changed := changed || one.oid;
  end loop;
  -- A new name also appears in the constraints and defaults of other tables, and the old one is gone. Partitions
  -- change with their table, and foreign keys to it with its partitions.
  if change.query ~* 'rename|partition' or cardinality(moved) > 0
    or exists (select from pg_partitioned_table p where p.partrelid = any (changed))
  then
    select change.fingerprint || coalesce(jsonb_object_agg(l.name, n.value), '{}') into change.fingerprint from (
      select distinct on (f.key) f.key as name, f.value
      from pgquorum.schema_change s, jsonb_each_text(s.fingerprint) f order by f.key, s.number desc
    ) l, pgquorum.table_fingerprint(to_regclass(l.name)) n (value) where l.value is distinct from n.value;
  end if;
  perform pgquorum.send_schema_change(change);
  perform pgquorum.write_appeared(c) from pgquorum.repartitioned_by_migration() c;
  perform pgquorum.send_made_values(c, event) from pgquorum.collection c where c.relation = any (changed)
    and not change.collections @> jsonb_build_array(jsonb_build_object('name', c.name, 'hasRows', true));
end
$$;
comment on function pgquorum.record_schema_change(jsonb) is
  'The event trigger calls this at the end of a statement that has changed a replicated schema. An error undoes it.';

-- Postgres has no hook for setval. So the schema node sends the values of its sequences to the other nodes afterwards.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.sequence_positions() returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  return (select coalesce(jsonb_object_agg(s.seqrelid, pgquorum.used_number(s)), '{}')
    from pgquorum_ddl.replicated_schema p join pg_namespace n on n.nspname = p.name
    join pg_class r on r.relnamespace = n.oid and pg_has_role(r.relowner, 'usage')
    join pg_sequence s on s.seqrelid = r.oid and s.seqincrement > 1 and not s.seqcycle);
end
$$;
comment on function pgquorum.sequence_positions() is 'The highest used number of each replicated sequence, by oid.';

create function pgquorum.send_sequences(moved oid[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $$
declare
  change pgquorum.schema_change := pgquorum.next_schema_change('SETVAL');
  s pg_sequence;
  used numeric;
begin
  delete from pgquorum.new_sequence n where n.relation = any (moved);
  for s in select * from pg_sequence q where q.seqrelid = any (moved) order by q.seqrelid loop
    used := pgquorum.used_number(s);
    begin
      if pgquorum.range_of(s) is null then
        perform pgquorum.correct_sequence(s, '[]', false);
      else
        perform pgquorum.skip_numbers(s, used);
      end if;
    exception when data_exception then
      null; -- it is at its end, which pgquorum.correct_sequences reports
    end;
    -- No other node draws the numbers of this node's range.
    continue when used <= pgquorum.range_end(pgquorum.range_of(s));
    change.sequences := coalesce(change.sequences, '{}') || jsonb_build_object(s.seqrelid::regclass::text, used::text);
  end loop;
  if change.sequences is null or to_regnamespace('pgquorum_ddl') is null then return; end if;
  if pgquorum_ddl.keep_role() then perform pgquorum.send_schema_change(change); end if;
end
$$;
comment on function pgquorum.send_sequences(oid[]) is
  'Makes all nodes continue above the values that these sequences have here. The caller has the collections lock.';

create function pgquorum.send_new_sequences() returns void
  language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 100 as $$
declare
  moved oid[];
begin
  delete from pgquorum.new_sequence n where not exists (
    select from pg_sequence s join pg_class r on r.oid = s.seqrelid and pg_has_role(r.relowner, 'usage')
    where s.seqrelid = n.relation and s.seqincrement > 1);
  moved := array(select n.relation from pgquorum.new_sequence n
    where (select pgquorum.used_number(s) >= s.seqstart from pg_sequence s where s.seqrelid = n.relation));
  if moved = '{}' or exists (select from pgquorum.quiesce q where q.positions is not null) then return; end if;
  if pg_try_advisory_xact_lock(hashtextextended('pgquorum collections', 0)) and not pgquorum.is_joining() then
    perform pgquorum.send_sequences(moved);
  end if;
exception when lock_not_available or undefined_table then
  return; -- a sequence is being changed, or was dropped
end
$$;
comment on function pgquorum.send_new_sequences() is
  'For a migration that runs without "pgquorum migrate": sends each new sequence once, when it has been set or used.';

create function pgquorum.end_permit(of_id uuid) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  permit pgquorum.quiesce;
  has_script boolean := to_regnamespace('pgquorum_ddl') is not null;
begin
  -- A statement that has seen the permit at its start locks the row only at its end.
  perform from pgquorum.quiesce q where q.id = of_id and q.is_asked and q.state = 'quiesced';
  if found and has_script then lock table pgquorum_ddl.wants_permit in exclusive mode; end if;
  -- Sending the sequences needs this lock. A transaction may take it before or after it has locked the permit, so wait
  -- for neither while holding the other.
  loop
    begin
      select * into permit from pgquorum.quiesce q where q.id = of_id for update;
      exit when permit.positions is null or pg_try_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
      raise no_data_found;
    exception when no_data_found then
      perform pg_sleep(0.05);
    end;
  end loop;
  delete from pgquorum.keyless_table k where k.permit = of_id;
  delete from pgquorum.quiesce q where q.id = of_id;
  if permit.positions is not null and has_script then
    perform pgquorum.send_sequences(array(
      select s.seqrelid from jsonb_each_text(pgquorum.sequence_positions()) p
      join pg_sequence s on s.seqrelid = p.key::oid
      where p.value::numeric > coalesce((permit.positions ->> p.key)::numeric, s.seqstart - 1)));
  end if;
  if permit.state = 'quiesced' and has_script then update pgquorum_ddl.answer set permit = null; end if;
  return not permit.is_asked
    or exists (select from pgquorum.schema_change c where c.number > permit.last_change and c.tag = 'SET MERGE');
end
$$;
comment on function pgquorum.end_permit(uuid) is
  'Ends a permit. The other nodes open when they have its last schema change. True if the caller must renew triggers.';

-- On the other nodes
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.run_as_migration_role(change pgquorum.schema_change, statement text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  migration_role name := pgquorum_ddl.role_of('as_migration_role');
begin
  -- Functions that check their caller look at the setting "role", and otherwise at the role that has logged in.
  insert into pgquorum_ddl.pending values ('as_migration_role', change.settings, statement);
  perform set_config('role', migration_role, true);
  refresh materialized view pgquorum_ddl.as_migration_role;
  perform set_config('role', 'none', true);
  delete from pgquorum_ddl.pending p where p.view = 'as_migration_role';
end
$$;
comment on function pgquorum.run_as_migration_role(pgquorum.schema_change, text) is 'Runs the statement of a change.';

create function pgquorum.delete_copies(change pgquorum.schema_change, is_replaced boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  one pg_class;
begin
  -- The session is one of replication, so foreign keys do not act.
  for one in select r.* from jsonb_each(change.copies) c join pg_class r on r.oid = to_regclass(c.key)
    where c.value = to_jsonb(is_replaced)
  loop
    execute format(case one.relkind when 'm' then 'refresh materialized view %s with no data' else 'delete from %s' end,
      one.oid::regclass);
  end loop;
end
$$;
comment on function pgquorum.delete_copies(pgquorum.schema_change, boolean) is 'See pgquorum.schema_change.copies.';

create function pgquorum.queue_index_build(change pgquorum.schema_change) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  made pg_index;
begin
  select i.* into made from pg_index i join pg_class r on r.oid = i.indexrelid and r.relkind = 'i'
    where r.oid = to_regclass(format('%I.%I', change.index ->> 'schema', change.index ->> 'name')) and not i.indisvalid;
  if not found then return; end if;
  -- Libraries create a table and its indexes, and use them at once. If nobody has to wait, the index is valid then.
  if pg_relation_size(made.indrelid) = 0 then
    begin
      execute format('lock table %s nowait', made.indrelid::regclass);
      perform pgquorum.run_as_migration_role(change, format('reindex index %s', made.indexrelid::regclass));
      return;
    exception when lock_not_available or wrong_object_type then
      null; -- it is in use, or is a materialized view
    end;
  end if;
  insert into pgquorum.index_build values (made.indexrelid, made.indrelid, change.settings ->> 'search_path')
    on conflict do nothing;
end
$$;
comment on function pgquorum.queue_index_build(pgquorum.schema_change) is
  'If the index of a schema change is invalid here, leaves it to the replicator to build it.';

create function pgquorum.run_schema_change(given jsonb, statement text) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  change pgquorum.schema_change := jsonb_populate_record(null::pgquorum.schema_change, given);
  last bigint;
  differing text;
  was_replica boolean := current_setting('session_replication_role') = 'replica';
begin
  perform pg_advisory_xact_lock(hashtextextended('pgquorum collections', 0));
  select coalesce(max(c.number), 0) into last from pgquorum.schema_change c;
  if last >= change.number then return false; end if;
  if last < change.number - 1 then
    raise exception 'schema change % must wait for %', change.number, last + 1 using errcode = 'PQ061';
  end if;
  -- Somebody has prepared this node for the schema.
  if change.tag = 'CREATE SCHEMA' and exists (select from pg_namespace n where change.schemas ? n.nspname::text) then
    statement := null;
  end if;
  -- The statement may restart a sequence outside the range of this node.
  perform pgquorum.open_range(to_regclass(s ->> 'name')) from jsonb_array_elements(change.sequences -> 'all') s
    where change.tag like 'ALTER %';
  perform pgquorum.delete_copies(change, true);
  if statement is not null and jsonb_path_exists(change.copies, '$.* ? (@ == false)') then
    -- The migration may have corrected the rows while the table had no key, which no other node has seen.
    begin
      perform pgquorum.run_as_migration_role(change, statement);
      statement := null;
    exception when integrity_constraint_violation or data_exception then
      perform pgquorum.delete_copies(change, false);
    end;
  end if;
  if statement is not null then perform pgquorum.run_as_migration_role(change, statement); end if;
  if change.index is not null then perform pgquorum.queue_index_build(change); end if;
  perform pgquorum.restore_triggers(change, to_regclass(f)) from jsonb_object_keys(change.fingerprint) f;
  select string_agg(f.key, ', ') into differing from jsonb_each_text(change.fingerprint) f
    where f.value is distinct from pgquorum.table_fingerprint(to_regclass(f.key));
  if differing is not null then
    raise exception 'after schema change %, table % differs from that on node %', change.number, differing, change.node
      using errcode = 'PQ062', hint = 'Compare the output of pg_dump --schema-only of both nodes.';
  end if;
  -- The foreign keys of our own tables must act when a collection is dropped.
  if change.collections @> '[{"live": null}]' then set local session_replication_role = origin; end if;
  -- This node notes its partitions later. So one that has come and gone since then does not count as moved.
  perform pgquorum.place_partition_triggers(c.relation) from pgquorum.collection c
    join pg_partitioned_table p on p.partrelid = c.relation where change.query ~* 'detach';
  perform pgquorum.place_moved_triggers();
  perform pgquorum.follow_collection(e.value) from jsonb_array_elements(change.collections) e;
  if was_replica then set local session_replication_role = replica; end if;
  perform pgquorum.finish_schema_change(change, false);
  return true;
end
$$;
comment on function pgquorum.run_schema_change(jsonb, text) is
  'Runs the statement of another node''s schema change as the migration role. Returns false if it has run here before.';

revoke execute on function pgquorum.place_wait_triggers, pgquorum.require_quiesced, pgquorum.has_rows,
  pgquorum.check_dependents, pgquorum.check_local_rows, pgquorum.ask_for_local_rows, pgquorum.check_reruns,
  pgquorum.await_permit, pgquorum.require_keys, pgquorum.as_create_table, pgquorum.check_foreign_keys,
  pgquorum.open_range, pgquorum.renew_sequence, pgquorum.drop_leftover_indexes, pgquorum.queue_index_build,
  pgquorum.step_sequences, pgquorum.new_sequences, pgquorum.place_moved_triggers, pgquorum.repartition,
  pgquorum.follow_rename, pgquorum.follow_collection, pgquorum.finish_schema_change, pgquorum.follow_table,
  pgquorum.send_made_values, pgquorum.record_schema_change, pgquorum.run_schema_change, pgquorum.restore_triggers,
  pgquorum.follow_schemas, pgquorum.write_again, pgquorum.is_joining, pgquorum.require_all_nodes, pgquorum.lose_key,
  pgquorum.gain_key, pgquorum.send_schema_change, pgquorum.sequence_positions, pgquorum.send_sequences,
  pgquorum.send_new_sequences, pgquorum.end_permit, pgquorum.run_as_migration_role, pgquorum.delete_copies from public;
