-- Writes: what the triggers of a collection call before they version a row, and which requests were executed.

-- Reasons to refuse a write
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.refuse_read_only(collection text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'collection % is read-only', collection using errcode = 'PQ015',
    hint = format('To allow writes again, run: pgquorum collections change %s --read-only off', collection);
end
$$;
comment on function pgquorum.refuse_read_only(text) is 'The definition of the collection has readOnly.';

-- The sequence also stops a transaction whose snapshot is older than the demotion.
create function pgquorum.refuse_on_learner() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  here pgquorum.node;
begin
  select n.* into here from pgquorum.node n;
  if here.learners ? here.name or pg_sequence_last_value('pgquorum.number_cache') = 1 then
    raise exception 'node % is a learner and only serves reads: write on node %', here.name, (
      select string_agg(distinct m.name, ' or ') from pgquorum.member m
      where not m.retired and m.name <> here.name and not here.learners ? m.name
    ) using errcode = '25006', hint = 'Use the API, or the SQL port without pgquorum.route=nearest.';
  end if;
end
$$;
comment on function pgquorum.refuse_on_learner() is 'Raises an error if this node is a learner.';

create function pgquorum.refuse_renamed(collection text, own text, written text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'table % has the triggers of collection %, whose table is %', written, collection, own
    using errcode = 'PQ014',
    hint = 'Rename the table back, or detach the collection (POST /v1/collections/' || collection || '/detach).';
end
$$;
comment on function pgquorum.refuse_renamed(text, text, text) is
  'The table was renamed since it became a collection. Its versions are found by its name.';

-- Declared immutable, so that it runs once for each plan. The table is an argument so that Postgres makes a new plan
-- when the table is altered.
create function pgquorum.has_its_key(collection text, of_table regclass) returns boolean
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return not exists (
    select from pgquorum.changed_table t
    where t.collection = has_its_key.collection and t.change in ('key', 'key_type')
  );
end
$$;
comment on function pgquorum.has_its_key(text, regclass) is
  'Whether the key columns still have their names and their kinds of type. Costs nothing once a statement is planned.';

create function pgquorum.refuse_changed_key(collection text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  changed pgquorum.changed_table;
begin
  select * into changed from pgquorum.changed_table t
    where t.collection = refuse_changed_key.collection and t.change in ('key', 'key_type');
  if not found then return; end if;
  raise exception 'the key column % of % %', changed.key_column, changed."table",
    case changed.change when 'key' then 'was renamed or dropped' else 'has another kind of type now' end
    using errcode = 'PQ014', hint = format(
      '%s it back, or detach the collection (POST /v1/collections/%s/detach).',
      case changed.change when 'key' then 'Rename' else 'Change' end, collection
    );
end
$$;
comment on function pgquorum.refuse_changed_key(text) is
  'Raises an error if a key column was renamed, dropped or given another kind of type. Versions are found by the key.';

create function pgquorum.refuse_hidden(collection text) returns boolean
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'row-level security hides rows of collection % from the owner of its table', collection
    using errcode = '42501',
    hint = 'pgquorum would delete the hidden rows on all nodes. Run alter table ... no force row level security, or'
      ' give the owner bypassrls. Except for truncate, a policy that shows the owner all rows is also enough.';
end
$$;
comment on function pgquorum.refuse_hidden(text) is
  'The triggers check as the table''s owner whether a row exists. Row-level security that is forced on the table'
  ' applies to the owner too.';

-- Triggers run with the rights of whoever writes. Replicators write as pgquorum's role, so another role's trigger could
-- use its rights. A role that may act as the owner of the table has the same rights anyway.
create function pgquorum.refuse_foreign_triggers(of_table oid) returns boolean
  language plpgsql volatile set search_path = pg_catalog, pg_temp as $$
declare
  found_name name;
  found_owner name;
begin
  select g.tgname, r.rolname into found_name, found_owner
    from pg_trigger g join pg_class c on c.oid = g.tgrelid
    join pg_proc p on p.oid = g.tgfoid join pg_roles r on r.oid = p.proowner
    where g.tgrelid = of_table and not g.tgisinternal and not pg_has_role(p.proowner, c.relowner, 'member') limit 1;
  if found then
    raise exception 'trigger % of table % would run a function of role % with the privileges of pgquorum',
      found_name, of_table::regclass, found_owner using errcode = 'PQ030',
      hint = 'Drop the trigger and revoke the privilege TRIGGER from that role, or make the owner of the table the'
        ' owner of the function.';
  end if;
  return true;
end
$$;
comment on function pgquorum.refuse_foreign_triggers(oid) is
  'Raises an error when a trigger of the table runs a function of a role that may not act as the table''s owner.';

-- Declared immutable, so that it runs once for each plan: Postgres makes a new plan when the table gets a trigger. The
-- check itself has to see what was committed just now, which only a volatile function does.
create function pgquorum.has_own_triggers(of_table oid) returns boolean
  language plpgsql immutable set search_path = pg_catalog, pg_temp as $$
begin
  return pgquorum.refuse_foreign_triggers(of_table);
end
$$;
comment on function pgquorum.has_own_triggers(oid) is
  'True, or the error of refuse_foreign_triggers. Costs nothing once a statement is planned.';

-- A trigger of the version tables, made when the node stops taking writes. As a trigger it also stops transactions that
-- began before. Replicators may still write, so that they can stop cleanly.
create function pgquorum.refuse_write() returns trigger
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  if current_setting('pgquorum.apply', true) = 'on' and session_user = tg_argv[0] then return null; end if;
  raise exception 'this node no longer belongs to the cluster: %', tg_argv[1]
    using errcode = 'PQ013', hint = 'Write to another node.';
end
$$;
comment on function pgquorum.refuse_write() is
  'Refuses writes of users on a node that was removed or declared lost: no other node would get them.';
revoke execute on function pgquorum.refuse_write() from public;

-- Requests
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.request (
  collection text collate "C" not null,
  key text collate "C" not null,
  request uuid not null,
  origin smallint not null,
  counter bigint not null,
  hlc bigint not null,
  clock jsonb,
  came_superseded boolean not null default false,
  at timestamptz not null default clock_timestamp(),
  constraint request_pkey primary key (collection, key, request, origin, counter)
);
-- Requests with an idempotency key are remembered for long, all others only for minutes. The version of the uuid
-- distinguishes them: 8 = with a key.
create index request_keyed_at on pgquorum.request (at) where (get_byte(uuid_send(request), 6) >> 4) = 8;
create index request_other_at on pgquorum.request (at) where (get_byte(uuid_send(request), 6) >> 4) <> 8;
comment on table pgquorum.request is
  'Which write a gateway request made of a key, kept for a time. Two writes of one key by the same request count as'
  ' one. The current version of a key names its request itself: without an idempotency key, it is noted here only when'
  ' that version is replaced.';
comment on column pgquorum.request.hlc is 'The time of the write; 0 for operations on CRDT fields.';
comment on column pgquorum.request.clock is
  'What the write had seen, in collections with CRDT fields. Null for operations on such fields.';
comment on column pgquorum.request.came_superseded is
  'When the write arrived at this node, the winner here was a write that had not seen it. Not replicated.';

create sequence pgquorum.request_horizon as bigint minvalue 0 start 0 cache 1;
comment on sequence pgquorum.request_horizon is
  'An hlc. This node has all writes of requests up to that time, including those that were repeated on another node.'
  ' Such requests are no longer looked up, unless they have an idempotency key.';

create table pgquorum.lost_write (
  collection text collate "C" not null,
  key text collate "C" not null,
  origin smallint not null,
  first_counter bigint not null,
  last_counter bigint not null,
  at timestamptz not null default clock_timestamp(),
  constraint lost_write_pkey primary key (collection, key, origin, last_counter)
);
create index lost_write_at on pgquorum.lost_write (at);
comment on table pgquorum.lost_write is
  'In leased collections: writes of a row by the origin with these counters have lost against another writer. Kept as'
  ' long as requests, so that a repeated request does not report such a write as done. Not replicated.';

create function pgquorum.clear_seen(collection text, key text, clock jsonb, seen jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  ignored text;
begin
  insert into pgquorum.lost_write (collection, key, origin, first_counter, last_counter)
    select clear_seen.collection, clear_seen.key, s.key::smallint,
      coalesce((clock ->> s.key)::bigint, 0) + 1, s.value::bigint
    from jsonb_each_text(seen) s where s.value::bigint > coalesce((clock ->> s.key)::bigint, 0)
    on conflict do nothing;
  -- An assignment needs no query, unlike perform.
  ignored := set_config('pgquorum.seen_more', 'on', true);
  return null;
end
$$;
comment on function pgquorum.clear_seen(text, text, jsonb, jsonb) is
  'Notes what a key has seen beyond the clock of its version, before a new version covers both. Tells the trigger'
  ' by pgquorum.seen_more to look for open conflicts. Returns null, the new value of the column seen.';
revoke execute on function pgquorum.clear_seen(text, text, jsonb, jsonb) from public;

create table pgquorum.patch_reservation (
  collection text collate "C" not null,
  key text collate "C" not null,
  writer smallint not null,
  leads boolean not null,
  is_claim boolean not null default false,
  is_locking boolean not null default false,
  generation integer not null default 0,
  until_ms bigint not null,
  seen jsonb,
  at timestamptz not null default clock_timestamp()
);
-- Without a primary key, a publication of all tables would refuse deletes.
alter table pgquorum.patch_reservation replica identity full;
create index patch_reservation_key on pgquorum.patch_reservation (collection, key, until_ms);
create index patch_reservation_generation on pgquorum.patch_reservation (collection, key, generation)
  where generation > 0;
create index patch_reservation_at on pgquorum.patch_reservation (at);
comment on table pgquorum.patch_reservation is
  'The node with the number writer may patch the key with a timestamp before until_ms, once it has the writes in seen.'
  ' Kept as long as requests, so that a repeated patch gets the same votes. Not replicated.';
comment on column pgquorum.patch_reservation.seen is
  'Null in a copy from another node. A copy raises the timestamps of later patches, and makes earlier ones unsure.';
comment on column pgquorum.patch_reservation.leads is 'Whether other gateways should use this writer too.';
comment on column pgquorum.patch_reservation.is_claim is 'Whether it is for a transaction, which cannot change nodes.';
comment on column pgquorum.patch_reservation.is_locking is 'Whether that transaction runs under a transaction lease.';
comment on column pgquorum.patch_reservation.generation is
  'The patch may raise the epoch of the key to this writer generation.';

create table pgquorum.gateway_request (
  request uuid not null,
  body_hash text collate "C" not null,
  at timestamptz not null default clock_timestamp(),
  constraint gateway_request_pkey primary key (request)
);
create index gateway_request_at on pgquorum.gateway_request (at);
comment on table pgquorum.gateway_request is
  'Idempotency keys that this node has seen, with the hash of the body: the same key with another body is refused.';

create table pgquorum.request_fence (
  request uuid not null,
  key text collate "C" not null,
  permit uuid not null,
  at timestamptz not null default clock_timestamp(),
  constraint request_fence_pkey primary key (request, key)
);
create index request_fence_at on pgquorum.request_fence (at);
comment on table pgquorum.request_fence is
  'Names the only try of a request whose triggers may count when it writes a key on this node. Not replicated.';

create function pgquorum.may_count() returns boolean
  language sql stable
  return coalesce(current_setting('pgquorum.request', true), '') = ''
    or (current_setting('pgquorum.may_count', true) = 'on' or current_setting('pgquorum.revive', true) = 'on') is true;
comment on function pgquorum.may_count() is
  'False while a gateway writes for a request whose triggers may also count in another try.';
revoke execute on function pgquorum.may_count() from public;

create table pgquorum.request_record (
  request uuid not null,
  kind text collate "C" not null,
  name text collate "C" not null,
  body_hash text collate "C" not null,
  content text collate "C",
  at timestamptz not null default clock_timestamp(),
  applied boolean not null default false,
  constraint request_record_pkey primary key (request, kind, name)
);
create index request_record_at on pgquorum.request_record (at);
comment on table pgquorum.request_record is
  'What the repeat of a request with an idempotency key must know, and cannot learn from the versions of rows. Rows'
  ' never change. They are replicated to all nodes, and kept as long as pgquorum.request.';
comment on column pgquorum.request_record.kind is
  'plan: the keys or the job of a write by filter, and that the job has started. unchanged: the keys that a write has'
  ' left as they were. attempt, abort and commit: a transaction.';
comment on column pgquorum.request_record.name is 'Distinguishes the records of the same request and kind.';
comment on column pgquorum.request_record.applied is 'Another node has stored it first, so it is not published here.';

create function pgquorum.claim_requests(requests uuid[], body_hashes text[], locks bigint[]) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  fresh bigint;
begin
  perform pg_advisory_xact_lock(lock_key) from unnest(locks) lock_key;
  insert into pgquorum.gateway_request (request, body_hash)
    select u.request, u.body_hash from unnest(requests, body_hashes) u(request, body_hash) order by 1
    on conflict do nothing;
  get diagnostics fresh = row_count;
  if fresh = cardinality(requests) then return; end if;
  if exists (select from unnest(requests, body_hashes) u(request, body_hash), lateral (
      select r.body_hash from pgquorum.gateway_request r where r.request = u.request limit 1) r
      where r.body_hash <> u.body_hash collate "C") then
    raise exception 'an idempotency key was used with another body' using errcode = 'PQ008';
  end if;
end
$$;
comment on function pgquorum.claim_requests(uuid[], text[], bigint[]) is
  'Locks and records idempotency keys. Raises an error if this node knows one of them with another body.';
revoke execute on function pgquorum.claim_requests(uuid[], text[], bigint[]) from public;

-- Waiting for writes of other nodes
-- ---------------------------------------------------------------------------------------------------------------------

-- The function is volatile, so each of its statements sees the commits before it. It repeats the test only after some
-- transaction has ended.
create function pgquorum.wait_for_writes(
  statement text, ids text[], origins smallint[], counters bigint[], requests uuid[], until timestamptz,
  out has_any boolean, out others jsonb
) language plpgsql volatile set search_path = pg_catalog, pg_temp as $$
declare
  test text := format('execute %I(%L, %L, %L, %L)', statement, ids, origins, counters, requests);
  began timestamptz := clock_timestamp();
  tested text;
  present text;
  is_lacking boolean;
begin
  loop
    present := pg_current_snapshot();
    if present is distinct from tested then execute test into is_lacking, has_any, others; end if;
    tested := present;
    -- The wait also ends if the clock is set back.
    exit when not is_lacking or clock_timestamp() not between began and until;
    perform pg_sleep(least(0.001 + date_part('epoch', clock_timestamp() - began) / 8, 0.01));
  end loop;
end
$$;
comment on function pgquorum.wait_for_writes(text, text[], smallint[], bigint[], uuid[], timestamptz) is
  'Waits while the prepared statement with this name reports that this node lacks one of these writes. Returns the'
  ' other columns of its last result.';
revoke execute on function pgquorum.wait_for_writes(text, text[], smallint[], bigint[], uuid[], timestamptz)
  from public;

-- Patches
-- ---------------------------------------------------------------------------------------------------------------------

-- In SQL, so that the row is locked while the patch is merged: two concurrent patches both take effect.
create function pgquorum.merge_patch(target jsonb, patch jsonb) returns jsonb
  language plpgsql immutable parallel safe set search_path = pg_catalog, pg_temp as $$
begin
  if jsonb_typeof(patch) is distinct from 'object' then return patch; end if;
  if jsonb_typeof(target) is distinct from 'object' then target := '{}'; end if;
  return coalesce((
    select jsonb_object_agg(coalesce(p.key, t.key), case
      when p.key is null then t.value
      when jsonb_typeof(p.value) = 'object' then pgquorum.merge_patch(t.value, p.value)
      else p.value end)
    from jsonb_each(target) t full join jsonb_each(patch) p on p.key = t.key
    where p.value is distinct from 'null'
  ), '{}');
end
$$;
comment on function pgquorum.merge_patch(jsonb, jsonb) is
  'A JSON merge patch (RFC 7386): objects are merged, null removes a field, anything else replaces what is there.';

-- Partitions
--
-- A statement fires only the statement triggers of the table that it names. So each partition has the triggers of its
-- collection too, with an argument. Rows that come or go with a partition are not in the WAL, and get versions here.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.partitions_of(of_table oid) returns jsonb
  language sql stable set search_path = pg_catalog, pg_temp as $$
  with recursive tree (oid, fingerprint) as (
    select p.partrelid, p.partrelid::text from pg_partitioned_table p where p.partrelid = of_table
    union all select i.inhrelid, t.fingerprint || ' ' || i.xmin from tree t join pg_inherits i on i.inhparent = t.oid
    where not i.inhdetachpending
  ) select coalesce(jsonb_object_agg(t.oid, t.fingerprint), '{}') from tree t where t.oid <> of_table
$$;
comment on function pgquorum.partitions_of(oid) is
  'The oids of the partitions on all levels, each with a text that changes if it is attached again. Takes no lock.';

create function pgquorum.tree_of(of_table oid) returns oid[]
  language sql stable set search_path = pg_catalog, pg_temp
  return of_table || array(select p::oid from jsonb_object_keys(pgquorum.partitions_of(of_table)) p);
comment on function pgquorum.tree_of(oid) is 'The table and its partitions.';

create function pgquorum.why_unfit_identity(of_table oid) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select case when r.relreplident = 'i' and i.indrelid is null then 'has lost the index of its replica identity' else (
    select format('has the generated column %I in its replica identity, so Postgres 18 refuses to update it', a.attname)
    from pg_attribute a where a.attrelid = r.oid and a.attgenerated <> '' and not a.attisdropped
      and (r.relreplident = 'f' or a.attnum = any ((i.indkey::smallint[])[0:i.indnkeyatts - 1]))
    order by a.attnum limit 1) end || ': use REPLICA IDENTITY DEFAULT'
  from pg_class r left join pg_index i on i.indrelid = r.oid and i.indisreplident where r.oid = of_table
$$;
comment on function pgquorum.why_unfit_identity(oid) is
  'Why Postgres would refuse updates of a table once it is published. The rule is the same for all versions, because'
  ' any node may be upgraded.';

create function pgquorum.why_unfit_partition(of_table oid) returns text
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select format('partition %s ', r.oid::regclass) || case
    when r.relpersistence <> 'p' then 'is unlogged: set it logged'
    when r.relreplident in ('n', 'i') then 'has a replica identity other than its key: leave the default'
    when not pg_has_role(r.relowner, 'usage') then 'has an owner whose rights pgquorum lacks: change the owner'
    when row_security_active(r.oid) then 'hides rows from pgquorum: do not force row-level security on the owner'
    when exists (select from pgquorum.collection c where c.relation = r.oid) then 'is a collection: detach that'
    else pgquorum.why_unfit_identity(r.oid)
  end from pg_class r where r.oid = of_table
$$;
comment on function pgquorum.why_unfit_partition(oid) is 'Why a partition cannot be replicated, and how to fix it.';

create function pgquorum.guard_partitions(of_table regclass) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  execute format('lock table %s in row exclusive mode', of_table);
  perform pgquorum.refuse_foreign_triggers(t.relid) from pg_partition_tree(of_table) t;
end
$$;
comment on function pgquorum.guard_partitions(regclass) is
  'Like has_own_triggers, for all partitions. The lock blocks new triggers until the transaction ends.';

create function pgquorum.refuse_moving_merge(of_table oid) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $$
declare
  sent text;
  assigned name;
begin
  get diagnostics sent = pg_context;
  -- The context has only the name of an SQL function, and EXECUTE only that of its statement.
  if strpos(sent, 'SQL function "') > 0 then
    select concat_ws(';', sent, string_agg(concat(p.prosrc, pg_get_function_sqlbody(p.oid)), ';')) into sent
      from regexp_matches(sent, 'SQL function "([^"]+)"', 'g') m (name) join pg_proc p on p.proname = m.name[1]::name;
  end if;
  sent := lower(concat(sent, ';', current_query()));
  if strpos(sent, 'execute') > 0 then
    select concat_ws(';', sent, lower(string_agg(s.statement, ';'))) into sent from pg_prepared_statements s
      where s.from_sql and strpos(sent, lower(s.name)) > 0;
  end if;
  if strpos(sent, 'merge') = 0 then return; end if;
  select a.attname into assigned
  from regexp_split_to_table(replace(sent, '"', ''), '\mmerge\s+into\s+(only\s+)?') m (statement),
    regexp_split_to_table(m.statement, '\mwhen\s+(not\s+)?matched\M') w (clause),
    regexp_matches(substring(w.clause from '\mthen\s+update\s+set\M([^;]*)'),
      '(?:^|,)\s*(\([^()]*\)|[^=,()]+)\s*=', 'g') s (targets),
    pg_partitioned_table p join pg_attribute a on a.attrelid = p.partrelid and a.attnum = any (p.partattrs)
  where p.partrelid = any (pgquorum.tree_of(of_table))
    and strpos(regexp_replace(' ' || s.targets[1] || ' ', '\W+', ' ', 'g'),
      regexp_replace(' ' || lower(a.attname::text collate "default") || ' ', '\W+', ' ', 'g')) > 0
    and exists (select from pg_class r where (r.oid = of_table or r.relkind = 'v')
      and starts_with(regexp_replace(m.statement, '^[^\s.]+[.]', ''), lower(r.relname::text collate "default")));
  if found then
    raise exception 'MERGE cannot assign the partition column % of the replicated table %', assigned, of_table::regclass
      using errcode = '0A000', detail = 'Postgres hides the rows that MERGE moves to another partition from triggers.',
      hint = 'Leave this column out of UPDATE SET, or change it with an UPDATE statement.';
  end if;
end
$$;
comment on function pgquorum.refuse_moving_merge(oid) is
  'The update trigger of a partitioned table calls this. Postgres treats a row that MERGE moves as deleted and'
  ' inserted, but fires these two triggers only if MERGE has such actions. Only the text tells MERGE from UPDATE.';

create function pgquorum.truncated_rows(of_table oid, columns text) returns setof record
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  one regclass;
begin
  for one in select p from unnest(pgquorum.tree_of(of_table)) p where p = of_table
    or not exists (select from pg_trigger g where g.tgrelid = p and g.tgname = 'pgquorum_truncate')
  loop
    return query execute format('select %s from only %s', columns, one);
  end loop;
end
$$;
comment on function pgquorum.truncated_rows(oid, text) is
  'The rows for which the truncate trigger of a table writes tombstones. A partition with that trigger does it itself.';

create function pgquorum.place_partition_triggers(of_table oid) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  partitions oid[] := (pgquorum.tree_of(of_table))[2:];
  one record;
begin
  for one in select g.tgname, g.tgrelid::regclass as relation from pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgnargs > 0 and g.tgtype & 1 = 0 and p.pronamespace = 'pgquorum'::regnamespace
      and (g.tgrelid = any (partitions)) <> (g.tgfoid in (select o.tgfoid from pg_trigger o where o.tgrelid = of_table))
  loop
    execute format('drop trigger %I on %s', one.tgname, one.relation);
  end loop;
  for one in select g.*, part::regclass from unnest(partitions) part, pg_trigger g join pg_proc p on p.oid = g.tgfoid
    where g.tgrelid = of_table and p.pronamespace = 'pgquorum'::regnamespace and g.tgname <> 'pgquorum_wait'
      and not exists (select from pg_trigger o where o.tgrelid = part and o.tgname = g.tgname)
      and pgquorum.why_unfit_partition(part) is null order by part
  loop
    execute format('create trigger %I %s %s on %s %s for each statement execute function %s(partition)', one.tgname,
      case one.tgtype & 2 when 0 then 'after' else 'before' end,
      (select string_agg(e.name, ' or ') from (values (4, 'insert'), (8, 'delete'), (16, 'update'), (32, 'truncate'))
        e (bit, name) where one.tgtype & e.bit <> 0), one.part,
      'referencing ' || nullif(concat('old table ' || quote_ident(one.tgoldtable),
        ' new table ' || quote_ident(one.tgnewtable)), ''), one.tgfoid::regproc);
    if one.tgenabled = 'A' then
      execute format('alter table %s enable always trigger %I', one.part, one.tgname);
    end if;
  end loop;
end
$$;
comment on function pgquorum.place_partition_triggers(oid) is
  'Creates the triggers of a collection''s table on its partitions, and drops them from former partitions.';

create function pgquorum.same_key_sql(here pgquorum.collection, other text, is_version boolean default false)
  returns text language sql immutable set search_path = pg_catalog, pg_temp
  return (select string_agg(format('v.%I = %s.%I', n, other, case when is_version then n else k end), ' and ')
    from unnest(here.key_columns) k, pgquorum.version_key_name(k) n);
comment on function pgquorum.same_key_sql(pgquorum.collection, text, boolean) is
  'SQL: the version v has the same key as other, which is a row or another version.';

create function pgquorum.delete_vanished(here pgquorum.collection, is_all boolean) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  version regclass := format('pgquorum.%I', 'version_' || here.name);
  me smallint;
  floor bigint;
  one regclass;
begin
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;
  if here.definition ? 'readOnly' then perform pgquorum.refuse_read_only(here.name); end if;
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'a change of the partitions of a replicated table needs the isolation level READ COMMITTED'
      using errcode = '25001', hint = 'An older snapshot does not show the newest rows.';
  end if;
  -- No partition may come between the plan and the snapshot of the statement below.
  for one in select p.partrelid from pg_partitioned_table p where p.partrelid = any (pgquorum.tree_of(here.relation))
  loop
    execute format('lock table only %s in share update exclusive mode', one);
  end loop;
  select n.number, greatest(pgquorum.transaction_hlc(), (n.floors ->> here.name)::bigint) into strict me, floor
    from pgquorum.identity n;
  floor := pgquorum.allowed_hlc(floor);
  execute format('select pgquorum.advance_dot(max((coalesce(v.seen, v.clock) ->> $1::text)::bigint)) from %s v',
    version) using me;
  -- Siblings and the rows that lost a clash stay open: see outlastsWritesSql in libs/core/src/model/changes.
  execute format($sql$
    with gone as materialized (
      select v.*, nextval('pgquorum.dot') as __counter from %1$s v
      where not v.deleted and not exists (select from %2$s t where %3$s)
    ), deleted as (
      update %1$s v set hlc = pgquorum.hlc_above(v.hlc + 16, $2), origin = $1, counter = g.__counter, seen = null,
        clock = coalesce(v.seen, v.clock) || jsonb_build_object($1, g.__counter), deleted = true, applied = false,
        request = null
      from gone g where %4$s and (v.origin, v.counter) = (g.origin, g.counter) returning v.*
    ) update pgquorum.conflict c set state = 'superseded', state_hlc = $2, state_origin = $1, applied = false
    from deleted v where c.collection = $3 and %5$s and c.state = 'open' and c.kind <> 'clash' and $4 $sql$,
    version, here.relation, case when is_all then 'false' else pgquorum.same_key_sql(here, 't') end,
    pgquorum.same_key_sql(here, 'g', is_version => true),
    (select string_agg(format('v.%I = (c.key_texts ->> %s)::%s', a.attname, k.place - 1, format_type(a.atttypid, -1)),
      ' and ') from unnest(here.key_columns) with ordinality k (name, place)
      join pg_attribute a on a.attrelid = version and a.attname = pgquorum.version_key_name(k.name))
  ) using me, floor, here.name, here.definition #>> '{conflicts,strategy}' <> 'vector-clock';
end
$$;
comment on function pgquorum.delete_vanished(pgquorum.collection, boolean) is
  'Writes tombstones for the keys whose rows are gone, or for all keys. The other nodes then delete their rows.';

create function pgquorum.write_appeared(here pgquorum.collection) returns void
  language plpgsql set search_path = pg_catalog, pg_temp set row_security = off as $$
declare
  now jsonb := pgquorum.partitions_of(here.relation);
  is_new text := format('not exists (select from pgquorum.%I v where not v.deleted and %s)', 'version_' || here.name,
    pgquorum.same_key_sql(here, 't'));
  one record;
  has_rows boolean;
begin
  for one in select r.oid::regclass as relation, (select a.attname from pg_attribute a
      where a.attrelid = r.oid and a.attnum > 0 and not a.attisdropped and a.attidentity <> 'a' and a.attgenerated = ''
      order by a.attnum limit 1) as written
    from jsonb_each(now) p join pg_class r on r.oid = p.key::oid where p.value is distinct from here.partitions -> p.key
  loop
    if pgquorum.why_unfit_partition(one.relation) is not null then
      now := now - one.relation::oid::text;
      continue;
    end if;
    execute format('select exists (select from only %s t where %s)', one.relation, is_new) into has_rows;
    continue when not has_rows;
    -- The triggers of users should not see this. Some providers allow the statement although the catalog denies it.
    begin
      set local session_replication_role = replica;
    exception when insufficient_privilege then null;
    end;
    execute format('update only %s t set %2$I = %2$I where %s', one.relation, one.written, is_new);
  end loop;
  update pgquorum.collection c set partitions = now where c.name = here.name and c.partitions <> now;
end
$$;
comment on function pgquorum.write_appeared(pgquorum.collection) is
  'Writes the rows that new partitions have brought, so that they get versions. Then notes the partitions.';

create function pgquorum.repartitioned() returns setof pgquorum.collection
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return query select c.* from pgquorum.collection c join pg_partitioned_table p on p.partrelid = c.relation
    where c.partitions <> pgquorum.partitions_of(p.partrelid);
end
$$;
comment on function pgquorum.repartitioned() is
  'The collections whose versions are not yet reconciled with their partitions.';

create function pgquorum.follow_partitions(here pgquorum.collection) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  -- In a database that is being restored from a dump, all tables have other oids, and may still lack their rows.
  if exists (select from jsonb_each_text(here.partitions) p where starts_with(p.value, here.relation::oid || ' '))
    and not pgquorum.partitions_of(here.relation) @> here.partitions
  then
    perform pgquorum.delete_vanished(here, false);
  end if;
  perform pgquorum.place_partition_triggers(here.relation);
  perform pgquorum.write_appeared(here);
end
$$;
comment on function pgquorum.follow_partitions(pgquorum.collection) is
  'Reconciles the triggers and the versions of a collection with the current partitions of its table.';

revoke execute on function pgquorum.truncated_rows, pgquorum.place_partition_triggers, pgquorum.delete_vanished,
  pgquorum.write_appeared, pgquorum.follow_partitions from public;
