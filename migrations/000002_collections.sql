-- Collections: the users' tables that are replicated.

-- Keys
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.key_text(variadic texts text[]) returns text
  language sql immutable strict parallel safe
  return case when cardinality(texts) = 1 then texts[1] else array_to_json(texts)::text end;
comment on function pgquorum.key_text(text[]) is
  'The canonical text of a key: that of its column, or the JSON array of the texts of its columns.';

create function pgquorum.key_hash(key text) returns bigint
  language sql immutable strict parallel safe
  return ('x' || encode(substr(sha256(convert_to(key, 'UTF8')), 1, 4), 'hex'))::bit(32)::bigint;
comment on function pgquorum.key_hash(text) is
  'The first 32 bits of the sha256 of a key''s canonical text. Gateways compute the same.';

create function pgquorum.base_type(of_type oid) returns oid
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
begin
  return coalesce((select pgquorum.base_type(t.typbasetype) from pg_type t where t.oid = of_type and t.typtype = 'd'),
    of_type);
end
$$;
comment on function pgquorum.base_type(oid) is 'The type itself, or the base type of a domain.';

create function pgquorum.key_type(of_type oid) returns oid
  language sql stable
  return case when of_type in ('smallint'::regtype, 'integer'::regtype) then 'bigint'::regtype::oid
    when of_type = 'varchar'::regtype then 'text'::regtype::oid else of_type end;
comment on function pgquorum.key_type(oid) is
  'The type in which version tables hold a key column of this type: the widest one of its kind.';

create function pgquorum.types_inside(of_type oid) returns table (type oid, in_range boolean)
  language sql stable rows 3 set search_path = pg_catalog, pg_temp as $$
  with recursive inside (type, in_range) as (
    select of_type, false
    union select part.type, i.in_range or t.typtype = 'r' from inside i join pg_type t on t.oid = i.type, lateral (
      select t.typbasetype union all select t.typelem
      union all select a.atttypid from pg_attribute a where a.attrelid = t.typrelid and a.attnum > 0
      union all select g.rngsubtype from pg_range g where g.rngtypid = t.oid
      union all select g.rngtypid from pg_range g where g.rngmultitypid = t.oid
    ) part (type) where part.type <> 0
  ) table inside
$$;
comment on function pgquorum.types_inside(oid) is 'The type, and those in its arrays, domains, composites and ranges.';

create function pgquorum.is_unreadable(of_type oid) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select exists (select from pgquorum.types_inside(of_type) i join pg_type t on t.oid = i.type
    where t.typsend = 0 or t.typreceive = 0
      -- Postgres reads no value of its internal types.
      or t.typcategory = 'Z' and t.oid < 16384 and t.oid <> '"char"'::regtype
      -- It does not read empty vectors, or the names of overloaded functions and operators.
      or t.oid = any ('{int2vector,oidvector,regproc,regoper}'::regtype[])
      -- It has no function that takes a value of this type and returns the binary format.
      or t.oid = 'refcursor'::regtype
      -- The stand-in for an empty query could change the order of the bounds.
      or i.in_range and t.oid = 'tsquery'::regtype)
$$;
comment on function pgquorum.is_unreadable(oid) is
  'Whether some values of the type cannot pass from one node to another (libs/core/src/postgres/columns.pg.ts).';

create function pgquorum.names_large_objects(of_type oid) returns boolean
  language sql stable set search_path = pg_catalog, pg_temp
  return (select 'oid'::regtype in (t.oid, pgquorum.base_type(t.typelem)) from pg_type t
    where t.oid = pgquorum.base_type(of_type));
comment on function pgquorum.names_large_objects(oid) is
  'Whether a column of this type may have the numbers of large objects, which are not replicated.';

-- What is replicated
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.collection (
  name text collate "C" not null,
  table_schema text collate "C" not null,
  table_name text collate "C" not null,
  relation regclass not null,
  key_columns text[] collate "C" not null,
  definition jsonb not null,
  shards integer not null,
  refill boolean not null default false,
  lowest_hlc bigint not null default 0,
  published oid[] not null default '{}',
  partitions jsonb not null default '{}',
  unversioned_at timestamptz,
  compared_at timestamptz,
  index_problem text collate "C",
  created_at timestamptz not null default clock_timestamp(),
  constraint collection_pkey primary key (name),
  constraint collection_table unique (table_schema, table_name),
  constraint collection_shards check (shards > 0)
);
comment on table pgquorum.collection is 'The collections of this node: their table, key and definition.';
comment on column pgquorum.collection.relation is
  'The table that has the triggers. Another table may have taken its name since.';
comment on column pgquorum.collection.refill is
  'The table was attached again on this node. A job still has to copy the rows of the other nodes into it.';
comment on column pgquorum.collection.lowest_hlc is
  'The least time for rows that have no version yet. It is later than all versions of the table that was here before.';
comment on column pgquorum.collection.published is
  'The oids by which its tables belong to the publication. When they change, changes were not published for a while.';
comment on column pgquorum.collection.partitions is
  'The result of partitions_of when the versions were last reconciled with the partitions of the table. The oid 0'
  ' stands for a partition that came and went unnoticed.';
comment on column pgquorum.collection.unversioned_at is
  'The last time that rows were written while the triggers were disabled. Other nodes do not know of these writes.';
comment on column pgquorum.collection.compared_at is
  'The start of the last comparison of all rows that left no difference between the nodes.';
comment on column pgquorum.collection.index_problem is
  'Why the replicator could not build or maintain the asynchronous vector index at its last attempt.';

create function pgquorum.require_rights(of_collection pgquorum.collection, writes boolean) returns void
  language plpgsql stable set search_path = pg_catalog, pg_temp as $$
declare
  rows text := format('%I.%I', of_collection.table_schema, of_collection.table_name);
  target regclass := rows::regclass;
  -- The role that logged in, or that it became by "set role". The owner, who runs this, is neither.
  caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
  -- Another relation may have taken the name. Its owner must not get to run code as pgquorum's role.
  allowed boolean := target = of_collection.relation and has_table_privilege(caller, target, 'select')
    and (not writes or has_table_privilege(caller, target, 'update'));
begin
  if allowed and (select c.relrowsecurity from pg_class c where c.oid = target) then
    select r.rolsuper or r.rolbypassrls or (pg_has_role(r.oid, c.relowner, 'usage') and not c.relforcerowsecurity)
      into allowed from pg_class c, pg_roles r where c.oid = target and r.rolname = caller;
  end if;
  if allowed is distinct from true then
    raise exception 'permission denied for collection %', of_collection.name using errcode = '42501',
      hint = format(
        'The role %I needs %s on table %s. If row-level security applies to the role, it cannot use this function.',
        caller, case when writes then 'select and update' else 'select' end, rows
      );
  end if;
end
$$;
comment on function pgquorum.require_rights(pgquorum.collection, boolean) is
  'For functions that run as pgquorum''s role: raises an error unless their caller could read, or update, every row.';

create function pgquorum.version_key_name(name text) returns text
  language sql immutable
  return case when name in ('epoch', 'hlc', 'origin', 'counter', 'clock', 'seen', 'deleted', 'applied', 'shard',
    'request', 'crdt', 'unopposed') then '__key_' || name else name end;
comment on function pgquorum.version_key_name(text) is
  'The name of a key column in the version table, which also has columns of its own'
  ' (libs/core/src/tables/key-sql.ts).';

create view pgquorum.changed_table as
select * from (
  select c.name as collection, format('%I.%I', c.table_schema, c.table_name) as "table",
    case
      when named.oid is null and own.oid is null then 'dropped'
      when named.oid is null then 'renamed'
      when named.oid <> own.oid or own.oid is null then 'replaced'
      when key.is_lacking then 'key'
      when key.name is not null then 'key_type'
      when (
        select count(*) from pg_trigger g
        where g.tgrelid = own.oid and g.tgname like 'pgquorum\_%' and g.tgenabled in ('A', 'O')
          and g.tgname <> 'pgquorum_wait'
      ) < 4 then 'triggers'
    end as change,
    case when own.oid is distinct from named.oid then (
      select format('%I.%I', n.nspname, own.relname) from pg_namespace n where n.oid = own.relnamespace
    ) end as now_named,
    key.name as key_column
  from pgquorum.collection c
  -- Every gateway and replicator runs this every second. "limit 1" makes the server look up the few tables by their
  -- index. It would otherwise read the whole of pg_class.
  left join lateral (
    select r.oid, r.relname, r.relnamespace from pg_class r where r.oid = c.relation limit 1
  ) own on true
  left join lateral (
    select r.oid from pg_class r where r.relname = c.table_name
      and r.relnamespace = (select n.oid from pg_namespace n where n.nspname = c.table_schema) limit 1
  ) named on true
  -- The version table has the widest type of each kind, so a key that is only widened has not changed.
  left join lateral (
    select k.name, a.atttypid is null as is_lacking from unnest(c.key_columns) k(name)
    left join lateral (
      select case when a.atttypid < 16384 then a.atttypid else pgquorum.base_type(a.atttypid) end as atttypid
      from pg_attribute a where a.attrelid = own.oid and a.attname = k.name::name limit 1
    ) a on true
    where a.atttypid is null or pgquorum.key_type(a.atttypid) <> (
      select v.atttypid from pg_attribute v where v.attname = pgquorum.version_key_name(k.name)::name and v.attrelid = (
        select r.oid from pg_class r
        where r.relname = ('version_' || c.name)::name and r.relnamespace = 'pgquorum'::regnamespace
      )
    )
    order by is_lacking desc, k.name limit 1
  ) key on true
) found where found.change is not null;
comment on view pgquorum.changed_table is
  'Collections whose table was dropped, renamed or replaced, lacks a key column or triggers, or has a key of another'
  ' kind of type. Writes to such a table are refused or not replicated.';

-- Vector indexes
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.deferred_index (
  relation oid not null,
  name text collate "C" not null,
  definition text collate "C" not null,
  constraint deferred_index_pkey primary key (relation, name)
);
comment on table pgquorum.deferred_index is
  'Vector indexes that a table gets once its rows are copied. To add the rows to an index one by one takes many times'
  ' longer.';

create table pgquorum.index_check (
  index text collate "C" not null,
  collection text collate "C" not null,
  definition text collate "C" not null,
  checked_at timestamptz not null,
  next_at timestamptz not null,
  reached integer not null,
  present integer not null,
  state text collate "C" not null,
  constraint index_check_pkey primary key (index),
  constraint index_check_collection foreign key (collection) references pgquorum.collection (name) on delete cascade,
  constraint index_check_state check (state in ('whole', 'broken', 'rebuilding', 'rebuilt in vain'))
);
comment on table pgquorum.index_check is
  'The last check of each vector index of this node. After a vacuum an index may no longer reach all rows; then it is'
  ' rebuilt (docs/internals/decisions.md).';
comment on column pgquorum.index_check.index is 'Schema and name, quoted where SQL needs it.';
comment on column pgquorum.index_check.reached is
  'How many of the rows that are present a search has found. Both are counted up to a limit.';
comment on column pgquorum.index_check.state is
  'rebuilt in vain: the new index misses rows too, so it is not rebuilt again.';

-- Comparing the nodes, and purging tombstones
--
-- A deleted row leaves a tombstone, so that an older write of another node does not bring it back. Once every node has
-- seen the deletion, the tombstone can go. libs/core/src/model/versioning/purge.ts has the rule.
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.verified (
  collection text collate "C" not null,
  shard integer not null,
  at timestamptz not null,
  complete boolean not null,
  differences bigint not null default 0,
  rounds jsonb,
  constraint verified_pkey primary key (collection, shard),
  constraint verified_collection foreign key (collection) references pgquorum.collection (name) on delete cascade
) with (fillfactor = 70);
comment on table pgquorum.verified is 'When the replicator of this node last compared each shard on all nodes.';
comment on column pgquorum.verified.complete is 'Whether all nodes answered and were equal in the end.';
comment on column pgquorum.verified.differences is 'How many were found since the collection was made.';
comment on column pgquorum.verified.rounds is 'The rounds by which the purge horizon of the shard rises.';

create table pgquorum.difference (
  collection text collate "C" not null,
  shard integer not null,
  in_rows boolean not null,
  keys bigint not null,
  since timestamptz not null default clock_timestamp(),
  constraint difference_pkey primary key (collection, shard, in_rows),
  constraint difference_collection foreign key (collection) references pgquorum.collection (name) on delete cascade
);
comment on table pgquorum.difference is
  'Shards in which the last verification has left keys that differ between the nodes. Health reports them.';
comment on column pgquorum.difference.in_rows is 'Only a deep verification sees these differences.';

create table pgquorum.horizon (
  collection text collate "C" not null,
  shard integer not null,
  hlc bigint not null,
  clock jsonb not null default '{}',
  epoch bigint not null default 0,
  constraint horizon_pkey primary key (collection, shard)
);
comment on table pgquorum.horizon is
  'The purge horizon of each shard. If this clock covers a write and its key has no version here, the write was'
  ' purged.';
comment on column pgquorum.horizon.hlc is 'Later than every tombstone that was deleted. New writes get a later time.';
comment on column pgquorum.horizon.epoch is
  'The highest epoch of a purged tombstone that had a writer generation, or 0. New keys get at least this epoch.';

create sequence pgquorum.has_purged_epoch as smallint minvalue 0 maxvalue 1 start 0 cache 1;
comment on sequence pgquorum.has_purged_epoch is
  '1 if a purge horizon has ever had an epoch. Only then does the write of a new key read pgquorum.horizon.epoch.';

create sequence pgquorum.floor as bigint minvalue 0 start 0 cache 1;
comment on sequence pgquorum.floor is
  'The highest purge horizon so far, an hlc; 1 = nothing was ever purged. A write reads pgquorum.node.floors only if'
  ' its time is not later than this. The value may come from a transaction that was rolled back.';
select setval('pgquorum.floor', 1);

create function pgquorum.keep_floor() returns trigger
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  of_collection text := coalesce(new.collection, old.collection);
begin
  update pgquorum.node n set floors = (n.floors - of_collection) || coalesce((
    select jsonb_build_object(of_collection, max(h.hlc)) from pgquorum.horizon h
    where h.collection = of_collection having max(h.hlc) > 0
  ), '{}');
  if new.hlc > coalesce(pg_sequence_last_value('pgquorum.floor'), 0) then
    perform setval('pgquorum.floor', new.hlc);
  end if;
  if new.epoch > 0 then perform setval('pgquorum.has_purged_epoch', 1); end if;
  return null;
end
$$;
comment on function pgquorum.keep_floor() is
  'Copies the purge horizons to where writes read them: two sequences and pgquorum.node.floors.';
create trigger horizon_floor after insert or update or delete on pgquorum.horizon
  for each row execute function pgquorum.keep_floor();

-- Sequences of the users
-- ---------------------------------------------------------------------------------------------------------------------

create table pgquorum.sequence_problem (
  sequence text collate "C" not null,
  problem text collate "C",
  since timestamptz not null default clock_timestamp(),
  constraint sequence_problem_pkey primary key (sequence)
);
comment on table pgquorum.sequence_problem is 'What pgquorum.correct_sequences has last found. Health reports it.';
comment on column pgquorum.sequence_problem.problem is
  'Why the sequence cannot be corrected. Null if the problem is that it is near its maximum.';

create table pgquorum.new_sequence (
  relation oid not null,
  constraint new_sequence_pkey primary key (relation)
);
comment on table pgquorum.new_sequence is
  'The sequences that CREATE SEQUENCE has made on this node as the schema node, until they are first set or used.';

-- libs/core/src/ddl/tables/sequence-ranges.ts describes ranges.
create function pgquorum.range_end(of_range numeric) returns numeric
  language sql immutable return (of_range + 1) * 100000000 - 1000003;
comment on function pgquorum.range_end(numeric) is 'The maximum of a sequence that draws from this range.';

create function pgquorum.range_of(s pg_sequence) returns numeric
  language sql immutable return case when s.seqincrement > 1
    and s.seqmax = pgquorum.range_end(s.seqmax / 100000000) then greatest(0, s.seqstart / 100000000) end;
comment on function pgquorum.range_of(pg_sequence) is
  'The range from which this node draws. Null if the sequence uses steps instead of ranges.';

create function pgquorum.type_max(s pg_sequence) returns bigint
  language sql immutable return case s.seqtypid when 'int2'::regtype then 32767 when 'int4'::regtype then 2147483647
    else 9223372036854775807 end;
comment on function pgquorum.type_max(pg_sequence) is 'The highest number of the type of a sequence.';

create function pgquorum.used_number(s pg_sequence) returns numeric
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  used numeric;
begin
  execute format('select last_value::numeric - (not is_called)::integer from %s', s.seqrelid::regclass) into used;
  return used;
end
$$;
comment on function pgquorum.used_number(pg_sequence) is 'The highest number that a sequence has passed on this node.';

create function pgquorum.skip_numbers(s pg_sequence, used numeric, last_number numeric default null) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  -- Other sessions cannot draw so many numbers between two statements of this function.
  far constant integer := 100000;
  own numeric;
  wanted numeric;
  first numeric;
begin
  -- Another session may have moved it to its next range since the caller has read it.
  perform pg_advisory_xact_lock(hashtextextended('pgquorum sequences', 0));
  select * into s from pg_sequence q where q.seqrelid = s.seqrelid;
  if not found then return; end if;
  own := pgquorum.range_of(s);
  -- A node has every twentieth range, and leaves one when four fifths of it are used.
  wanted := own + 20 * greatest(0, ceil((div(used + 20000000, 100000000) - own) / 20));
  first := wanted * 100000000 + 1;
  if wanted > own and pgquorum.range_end(wanted) <= least(last_number, pgquorum.type_max(s)) then
    execute format('alter sequence %s minvalue %s maxvalue %s start with %s restart', s.seqrelid::regclass,
      case own when 0 then 0 else s.seqmin end + (wanted - own) * 100000000, pgquorum.range_end(wanted), first);
    s.seqmax := pgquorum.range_end(wanted);
    s.seqstart := first;
  elsif s.seqmax > pgquorum.range_end(own) then
    if used > pgquorum.range_end(own) then perform setval(s.seqrelid, pgquorum.range_end(own)::bigint); end if;
    s.seqmax := pgquorum.range_end(own);
    execute format('alter sequence %s maxvalue %s', s.seqrelid::regclass, s.seqmax);
  end if;
  if pgquorum.used_number(s) >= used then return; end if;
  used := s.seqstart + s.seqincrement * ceil((used - s.seqstart) / s.seqincrement);
  if used >= s.seqmax - s.seqincrement or used - pgquorum.used_number(s) > far::numeric * s.seqincrement then
    perform setval(s.seqrelid, least(used, s.seqmax)::bigint);
  else
    while nextval(s.seqrelid) < used loop end loop;
  end if;
end
$$;
comment on function pgquorum.skip_numbers(pg_sequence, numeric, numeric) is
  'Advances a sequence to a number of this node above the given one. If there is none, the sequence is exhausted.';

create function pgquorum.correct_sequence(s pg_sequence, columns jsonb, has_new_rows boolean,
    out stood_at bigint, out goes_on_at bigint)
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  position_sql text := format('select last_value, last_value::numeric + is_called::integer * %s from %s',
    s.seqincrement, s.seqrelid::regclass);
  next numeric;
  taken numeric;
  one record;
begin
  execute position_sql into stood_at, next;
  if pgquorum.range_of(s) is null and (next - s.seqstart) % s.seqincrement <> 0 then
    -- What others draw meanwhile is no number of this node, so this cannot repeat one.
    next := s.seqstart + s.seqincrement * (floor((stood_at::numeric - s.seqstart) / s.seqincrement) + 1);
    goes_on_at := setval(s.seqrelid, next::bigint, false);
  elsif not has_new_rows then
    return;
  end if;
  for one in select * from jsonb_to_recordset(columns) as c (relation oid, name text) loop
    execute format('select max(%1$I) from %2$s where %1$I between $1 and $2 and (%1$I - $1) %% $3 = 0',
      one.name, one.relation::regclass) into taken
      using least(next, s.seqmax)::bigint, least(next + 100.0 * s.seqincrement, s.seqmax)::bigint, s.seqincrement;
    continue when taken is null;
    -- This node may have drawn that number a moment ago.
    execute position_sql into stood_at, next;
    continue when taken < next;
    execute format('select max(%1$I) from %2$s where %1$I between $1 and $2 and (%1$I - $1) %% $3 = 0',
      one.name, one.relation::regclass) into taken using next::bigint, s.seqmax, s.seqincrement;
    continue when taken is null;
    perform pgquorum.skip_numbers(s, taken);
    next := taken + s.seqincrement;
    goes_on_at := least(next, s.seqmax);
  end loop;
end
$$;
comment on function pgquorum.correct_sequence(pg_sequence, jsonb, boolean) is
  'If a sequence is at a number of another node, advances it to the next number of this node. If a column already'
  ' contains one of its next 100 numbers, advances it beyond all numbers of this node in that column.';

create function pgquorum.stepped_sequences()
  returns table (state pg_sequence, last_number numeric, columns jsonb)
  language sql stable set search_path = pg_catalog, pg_temp as $$
  select s, least(case when pgquorum.range_of(s) is null then s.seqmax else pgquorum.type_max(s) end, u.type_max,
    case when s.seqstart < 2 ^ 53 then 9007199254740991 end), u.columns
  from pg_sequence s join pg_class r on r.oid = s.seqrelid
  cross join lateral (
    select count(*) as users, count(c.name) as replicated,
      min(case a.atttypid when 'int2'::regtype then 32767 when 'int4'::regtype then 2147483647 end) as type_max,
      -- The columns that can be searched at little cost.
      jsonb_agg(jsonb_build_object('relation', a.attrelid, 'name', a.attname)) filter (where c.name is not null
        and not row_security_active(t.oid)
        and a.atttypid = any ('{int2,int4,int8}'::regtype[]) and (t.relkind = 'r' and t.relpages < 100 or exists (
          select from pg_index i where i.indrelid = t.oid and i.indkey[0] = a.attnum and i.indpred is null))) as columns
    from (
      select d.refobjid, d.refobjsubid from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = s.seqrelid
        and d.refclassid = 'pg_class'::regclass
      union
      select f.adrelid, f.adnum from pg_depend d join pg_attrdef f on f.oid = d.objid
      where d.classid = 'pg_attrdef'::regclass and d.refclassid = 'pg_class'::regclass and d.refobjid = s.seqrelid
    ) d (relation, attnum)
    join pg_attribute a on a.attrelid = d.relation and a.attnum = d.attnum join pg_class t on t.oid = d.relation
    left join pgquorum.collection c on c.relation = t.oid
  ) u
  where s.seqincrement > 1 and not s.seqcycle and (u.replicated > 0 or u.users = 0 and r.relnamespace in (
    select n.oid from pgquorum.collection c join pg_namespace n on n.nspname = c.table_schema
    where c.definition -> 'attached' ->> 'withSchema' = 'true'))
$$;
comment on function pgquorum.stepped_sequences() is
  'The sequences in which each node has its own numbers: those of the columns of collections, and the free ones of'
  ' attached schemas. last_number is the last one that fits the sequence, its columns and a number of JavaScript.';

-- Users set sequences by hand: `select setval(…, max(id))` after an import, or back to 1 before a test. This function
-- never waits long for a lock, because it holds many. It runs no row-level security policy of a user.
create function pgquorum.correct_sequences()
  returns table (sequence text, stood_at bigint, goes_on_at bigint)
  language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 100 set row_security = off as $$
declare
  -- Tables are searched only if rows have been written since the last call of this session.
  fingerprint text := concat((select last_value from pgquorum.dot), ' ', (select sum(changes) from pgquorum.progress));
  has_new_rows boolean := fingerprint is distinct from current_setting('pgquorum.sequences_fingerprint', true);
  problems jsonb := '{}';
  one record;
begin
  if not pg_try_advisory_xact_lock(hashtextextended('pgquorum sequences', 0)) then return; end if;
  for one in select * from pgquorum.stepped_sequences() loop
    sequence := (one.state).seqrelid::regclass;
    begin
      select * into stood_at, goes_on_at from pgquorum.correct_sequence(one.state, one.columns, has_new_rows);
      -- The range of a new sequence has no end until the other nodes know where it stands.
      if pgquorum.range_of(one.state) is not null
        and not exists (select from pgquorum.new_sequence n where n.relation = (one.state).seqrelid)
      then
        perform pgquorum.skip_numbers(s, pgquorum.used_number(s), one.last_number) from pg_sequence s
          where s.seqrelid = (one.state).seqrelid;
      end if;
      if stood_at > 0.8 * one.last_number or exists (select from pg_sequence s where s.seqrelid = (one.state).seqrelid
        and stood_at between pgquorum.range_end(pgquorum.range_of(s)) - 10000000 and s.seqmax)
      then
        problems := problems || jsonb_build_object(sequence, null);
      end if;
      if goes_on_at is not null then return next; end if;
    exception
      when lock_not_available or undefined_table or undefined_column or syntax_error then
        -- It is being changed, or was dropped.
        fingerprint := '';
        problems := problems || coalesce((select jsonb_build_object(p.sequence, p.problem)
          from pgquorum.sequence_problem p where p.sequence = correct_sequences.sequence), '{}');
      when insufficient_privilege or numeric_value_out_of_range or sequence_generator_limit_exceeded then
        fingerprint := '';
        problems := problems || jsonb_build_object(sequence, case when sqlstate not like '22%' then sqlerrm end);
    end;
  end loop;
  perform set_config('pgquorum.sequences_fingerprint', fingerprint, false);
  delete from pgquorum.sequence_problem p
    where problems -> p.sequence is distinct from coalesce(to_jsonb(p.problem), 'null');
  insert into pgquorum.sequence_problem (sequence, problem)
    select * from jsonb_each_text(problems) on conflict do nothing;
end
$$;
comment on function pgquorum.correct_sequences() is
  'Corrects all stepped sequences, and returns those that it has moved. Records those that need an operator.';
revoke execute on function pgquorum.used_number, pgquorum.skip_numbers, pgquorum.correct_sequence,
  pgquorum.stepped_sequences, pgquorum.correct_sequences from public;
