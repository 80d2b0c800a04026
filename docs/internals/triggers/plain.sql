-- `npm run generate` makes this file from libs/core/src/tables/trigger.ts, which explains what a version is.
--
-- The trigger functions for insert, update, delete and truncate of this attached table, with 64 shards:
--
--   create table posts (id text primary key, title text, likes bigint not null);
--
-- It has the default conflict rules. Read bump_update_posts first.
--
-- Each function runs once per statement. old_rows and new_rows have the rows before and after that statement.
-- The aliases are t for a row, v for its version, k for a touched key, and c for a conflict record.
-- /* v */ marks a key column of the version table, for pgquorum.follow_rename. pgquorum logs in as the role pgquorum.
-- The shard of a key is the first four bytes of its SHA-256, modulo 64. For that, the fourth is enough.

create or replace function pgquorum."bump_insert_posts"() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off as $body$
#variable_conflict use_column
declare
  __key_0 text; -- the key of the first row
  __new_counter bigint; -- the counter for that key
  __request uuid; -- the id of the request that writes that key
  __requests jsonb; -- the request of each key, if several share the transaction
  __request_setting text; -- the setting pgquorum.request
  __number_cache bigint; -- the value of pgquorum.number_cache
  __me smallint; -- the number of this node
  __floor bigint; -- the lowest hlc that a new version may have
  __highest bigint; -- the highest provisional counter
  __epochs jsonb; -- in a leased collection, the epoch of each written shard
  __plain_epoch bigint; -- the collection's epoch, if a horizon has a higher one
  __avoids_reads boolean; -- whether the event may tell if the rows exist
begin
  -- Replication writes the versions of its rows itself.
  if current_setting('pgquorum.apply', true) = 'on' and session_user = 'pgquorum' then
    -- It may ask for the touched keys, to find the writes of cascades and of users' triggers. One line per statement.
    if current_setting('pgquorum.touched', true) <> '' then
      perform set_config('pgquorum.touched', current_setting('pgquorum.touched') || chr(10) || (
        select jsonb_build_array('posts', pg_trigger_depth(),
          coalesce(jsonb_agg(jsonb_build_array(k."id"::text)), '[]'))
        from (select "id" from new_rows) k
      ), true);
    end if;
    return null;
  end if;

  -- The SQL port waits for a majority, also after a statement without rows: it may have built on a pending commit.
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;

  -- This function names the table and its key, so both must be unchanged.
  if (case tg_nargs
    when 0 then tg_table_name <> 'posts' or tg_table_schema <> 'public'
    else pg_partition_root(tg_relid) -- only the trigger of a partition has an argument
      <> coalesce(to_regclass('"public"."posts"'), 0) end
  ) then
    perform pgquorum.refuse_renamed('posts',
      format('%I.%I', 'public', 'posts'),
      format('%I.%I', tg_table_schema, tg_table_name));
  end if;
  if not pgquorum.has_its_key('posts', '"public"."posts"'::regclass) then
    perform pgquorum.refuse_changed_key('posts');
  end if;

  -- The trigger also fires for a statement that has touched no row.
  select k."id" into __key_0 from new_rows k;
  if not found then return null; end if;

  -- The number of this node is cached until the server restarts: after that, this may be a restored copy.
  -- The cache has the number in its low 16 bits (65535 = 2^16 - 1). Above them are the low 47 bits
  -- (140737488355327 = 2^47 - 1) of the server's start time in microseconds.
  __number_cache := pg_sequence_last_value('pgquorum.number_cache');
  if __number_cache >> 16
    = ((date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint & 140737488355327) then
    __me := __number_cache & 65535;
  else
    -- On a learner, the cache never has a number.
    perform pgquorum.refuse_on_learner();
    select n.number into strict __me from pgquorum.identity n;
  end if;

  -- All rows of a transaction get the time of its first write, so that they win or lose together.
  __floor := pgquorum.transaction_hlc();
  -- A write must be later than all purged tombstones, even if the clock of the server is behind.
  if __floor <= pg_sequence_last_value('pgquorum.floor') then
    select greatest(__floor, (n.floors ->> 'posts')::bigint) into __floor
    from pgquorum.node n;
  end if;
  -- A write of the SQL port must be later than the late writes of earlier writers, and earlier than the next writer.
  __floor := pgquorum.allowed_hlc(__floor);

  -- A gateway sets the lowest hlc for a retry, and the id of its request, or a JSON object with an id for each key.
  if session_user = 'pgquorum' then
    __floor := greatest(__floor, nullif(current_setting('pgquorum.least_hlc', true), '')::bigint);
    __request_setting := case pg_trigger_depth() when 1 then nullif(current_setting('pgquorum.request', true), '') end;
    if __request_setting like '{%' then
      __requests := __request_setting;
      __request := __requests ->> ("__key_0"::text collate "C");
    else
      __request := __request_setting;
    end if;
    -- A gateway's transaction asks for the keys that users' triggers write. One line per statement.
    if pg_trigger_depth() > 1 and current_setting('pgquorum.triggered', true) <> '' then
      perform set_config('pgquorum.triggered', current_setting('pgquorum.triggered') || chr(10) || (
        select jsonb_build_array('posts',
          coalesce(jsonb_agg((k."id"::text collate "C")), '[]'))
        from (select "id" from new_rows) k
      ), true);
    end if;
  end if;

  -- A serializable transaction must not read here: its predicate locks would make unrelated transactions fail.
  if current_setting('transaction_isolation') = 'serializable' then
    __avoids_reads := not row_security_active('"public"."posts"'::regclass)
      and (tg_nargs = 0 or pg_partition_root(tg_relid) is not null); -- not a detached partition
  end if;
  if __avoids_reads then
    -- Slow path: any number of keys in any state. Their versions are locked in key order.
    if pg_sequence_last_value('pgquorum.has_purged_epoch') = 1 then
      __plain_epoch := (select (h.epoch >> 26 << 26) from pgquorum.horizon h
        where h.collection = 'posts' and h.epoch > 0 limit 1);
    end if;
    if __plain_epoch is null then
      insert into pgquorum."version_posts" as v
        (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select k."id",
        __floor, __me, k.__counter, -- hlc, origin, counter
        jsonb_build_object(__me, k.__counter), -- clock
        null, -- seen
        false, -- deleted
        false, -- applied
        get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
        null -- crdt
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (
          select distinct "id" from (
            select "id" from new_rows
          ) touched_rows
          order by "id"
        ) distinct_keys
      ) k
      on conflict (/* v */"id") do update set
        hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
        origin = __me,
        counter = case
          when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
            then excluded.counter
          -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
          when set_config('pgquorum.dot_behind', 'on', true) = 'on'
            then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
        -- The write has seen all that this node knows of the key, including the losers of conflicts.
        clock = coalesce(v.seen, v.clock) || excluded.clock,
        -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
        seen = case when v.seen is not null
          then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
        deleted = case when age(v.xmin) <= 0 -- the triggers may fire out of order
          then coalesce((select false from "public"."posts" t where v."id" = t."id"), true)
          else excluded.deleted end,
        applied = false,
        request = excluded.request;
    else
      -- A new row must not be older than a purged delete of its key, which had a higher epoch.
      insert into pgquorum."version_posts" as v
        (/* v */"id", epoch, hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select k."id",
        greatest(__plain_epoch, (select h.epoch from pgquorum.horizon h -- epoch
          where h.collection = 'posts'
          and h.shard = (get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64))),
        __floor, __me, k.__counter, -- hlc, origin, counter
        jsonb_build_object(__me, k.__counter), -- clock
        null, -- seen
        false, -- deleted
        false, -- applied
        get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
        null -- crdt
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (
          select distinct "id" from (
            select "id" from new_rows
          ) touched_rows
          order by "id"
        ) distinct_keys
      ) k
      on conflict (/* v */"id") do update set
        hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
        origin = __me,
        counter = case
          when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
            then excluded.counter
          -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
          when set_config('pgquorum.dot_behind', 'on', true) = 'on'
            then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
        -- The write has seen all that this node knows of the key, including the losers of conflicts.
        clock = coalesce(v.seen, v.clock) || excluded.clock,
        -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
        seen = case when v.seen is not null
          then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
        deleted = case when age(v.xmin) <= 0 -- the triggers may fire out of order
          then coalesce((select false from "public"."posts" t where v."id" = t."id"), true)
          else excluded.deleted end,
        applied = false,
        request = excluded.request;
    end if;

    -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
    if current_setting('pgquorum.dot_behind', true) = 'on' then
      perform set_config('pgquorum.dot_behind', 'off', true);
      select max(v.counter) into __highest from pgquorum."version_posts" v
      join (select distinct "id" from (
        select "id" from new_rows
      ) touched_rows) k on v."id" = k."id";
      perform pgquorum.advance_dot(__highest);
      update pgquorum."version_posts" v set
        counter = k.__counter,
        clock = v.clock || jsonb_build_object(__me, k.__counter)
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (select distinct "id" from (
          select "id" from new_rows
        ) touched_rows order by "id") distinct_keys
      ) k
      where v."id" = k."id";
    end if;

    -- Rare: a key may have open conflicts.
    if current_setting('pgquorum.seen_more', true) = 'on' then
      perform set_config('pgquorum.seen_more', 'off', true);
      -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
      -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
      update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
      from (select "id" from new_rows) k
      where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
        and c.kind <> 'clash';
    end if;
  else
    -- Fast path: one key in an ordinary state. In all other cases, it writes nothing.
    __new_counter := nextval('pgquorum.dot');
    if pg_sequence_last_value('pgquorum.has_purged_epoch') = 1 then
      __plain_epoch := (select (h.epoch >> 26 << 26) from pgquorum.horizon h
        where h.collection = 'posts' and h.epoch > 0 limit 1);
    end if;
    if __plain_epoch is null then
      insert into pgquorum."version_posts"
        (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select __key_0,
        __floor, __me, __new_counter, -- hlc, origin, counter
        jsonb_build_object(__me, __new_counter), -- clock
        null, false, false, -- seen, deleted, applied
        get_byte(sha256(convert_to(("__key_0"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        __request, null -- request, crdt
      from (select "id" from "public"."posts") t where t."id" = __key_0 -- the row still exists
        and not exists ( -- no other key was touched
          select from (select "id" from new_rows) k
          where not (k."id" = __key_0))
      on conflict do nothing; -- the key has a version already, usually a tombstone
    else
      -- A new row must not be older than a purged delete of its key, which had a higher epoch.
      insert into pgquorum."version_posts"
        (/* v */"id", epoch, hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select __key_0,
        greatest(__plain_epoch, (select h.epoch from pgquorum.horizon h -- epoch
          where h.collection = 'posts'
          and h.shard = (get_byte(sha256(convert_to(("__key_0"::text collate "C"), 'UTF8')), 3) % 64))),
        __floor, __me, __new_counter, -- hlc, origin, counter
        jsonb_build_object(__me, __new_counter), -- clock
        null, false, false, -- seen, deleted, applied
        get_byte(sha256(convert_to(("__key_0"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        __request, null -- request, crdt
      from (select "id" from "public"."posts") t where t."id" = __key_0 -- the row still exists
        and not exists ( -- no other key was touched
          select from (select "id" from new_rows) k
          where not (k."id" = __key_0))
      on conflict do nothing; -- the key has a version already, usually a tombstone
    end if;

    if not found then
      -- Slow path: any number of keys in any state. Their versions are locked in key order.
      if pg_sequence_last_value('pgquorum.has_purged_epoch') = 1 then
        __plain_epoch := (select (h.epoch >> 26 << 26) from pgquorum.horizon h
          where h.collection = 'posts' and h.epoch > 0 limit 1);
      end if;
      if __plain_epoch is null then
        insert into pgquorum."version_posts" as v
          (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
        select k."id",
          __floor, __me, k.__counter, -- hlc, origin, counter
          jsonb_build_object(__me, k.__counter), -- clock
          null, -- seen
          coalesce((select false from "public"."posts" t where t."id" = k."id"),
            -- A row that row-level security hides must not count as deleted: all other nodes would delete it.
            case when row_security_active('"public"."posts"'::regclass)
              then pgquorum.refuse_hidden('posts') else true end), -- deleted
          false, -- applied
          get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
          case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
          null -- crdt
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (
            select distinct "id" from (
              select "id" from new_rows
            ) touched_rows
            order by "id"
          ) distinct_keys
        ) k
        on conflict (/* v */"id") do update set
          hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
          origin = __me,
          counter = case
            when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
              then excluded.counter
            -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
            when set_config('pgquorum.dot_behind', 'on', true) = 'on'
              then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
          -- The write has seen all that this node knows of the key, including the losers of conflicts.
          clock = coalesce(v.seen, v.clock) || excluded.clock,
          -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
          seen = case when v.seen is not null
            then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
          deleted = excluded.deleted,
          applied = false,
          request = excluded.request;
      else
        -- A new row must not be older than a purged delete of its key, which had a higher epoch.
        insert into pgquorum."version_posts" as v
          (/* v */"id", epoch, hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
        select k."id",
          greatest(__plain_epoch, (select h.epoch from pgquorum.horizon h -- epoch
            where h.collection = 'posts'
            and h.shard = (get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64))),
          __floor, __me, k.__counter, -- hlc, origin, counter
          jsonb_build_object(__me, k.__counter), -- clock
          null, -- seen
          coalesce((select false from "public"."posts" t where t."id" = k."id"),
            -- A row that row-level security hides must not count as deleted: all other nodes would delete it.
            case when row_security_active('"public"."posts"'::regclass)
              then pgquorum.refuse_hidden('posts') else true end), -- deleted
          false, -- applied
          get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
          case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
          null -- crdt
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (
            select distinct "id" from (
              select "id" from new_rows
            ) touched_rows
            order by "id"
          ) distinct_keys
        ) k
        on conflict (/* v */"id") do update set
          hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
          origin = __me,
          counter = case
            when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
              then excluded.counter
            -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
            when set_config('pgquorum.dot_behind', 'on', true) = 'on'
              then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
          -- The write has seen all that this node knows of the key, including the losers of conflicts.
          clock = coalesce(v.seen, v.clock) || excluded.clock,
          -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
          seen = case when v.seen is not null
            then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
          deleted = excluded.deleted,
          applied = false,
          request = excluded.request;
      end if;

      -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
      if current_setting('pgquorum.dot_behind', true) = 'on' then
        perform set_config('pgquorum.dot_behind', 'off', true);
        select max(v.counter) into __highest from pgquorum."version_posts" v
        join (select distinct "id" from (
          select "id" from new_rows
        ) touched_rows) k on v."id" = k."id";
        perform pgquorum.advance_dot(__highest);
        update pgquorum."version_posts" v set
          counter = k.__counter,
          clock = v.clock || jsonb_build_object(__me, k.__counter)
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (select distinct "id" from (
            select "id" from new_rows
          ) touched_rows order by "id") distinct_keys
        ) k
        where v."id" = k."id";
      end if;

      -- Rare: a key may have open conflicts.
      if current_setting('pgquorum.seen_more', true) = 'on' then
        perform set_config('pgquorum.seen_more', 'off', true);
        -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
        -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
        update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
        from (select "id" from new_rows) k
        where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
          and c.kind <> 'clash';
      end if;
    end if;
  end if;

  -- Remember what a request wrote, so that its retry finds it.
  -- Only with an idempotency key: the UUID version (high half of byte 6) is 8.
  if __requests is not null or (get_byte(uuid_send(__request), 6) >> 4) = 8 then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
    select 'posts', (k."id"::text collate "C"),
      v.request, v.origin, v.counter, v.hlc, null
    from (select distinct "id" from (
      select "id" from new_rows
    ) touched_rows) k, lateral (
      select v.request, v.origin, v.counter, v.hlc, v.clock from pgquorum."version_posts" v
      where v."id" = k."id" offset 0 -- forces one index lookup per key
    ) v
    where (get_byte(uuid_send(v.request), 6) >> 4) = 8
    on conflict do nothing;
  end if;
  return null;
end
$body$;

create or replace function pgquorum."bump_update_posts"() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off as $body$
#variable_conflict use_column
declare
  __key_0 text; -- the key of the first row
  __new_counter bigint; -- the counter for that key
  __request uuid; -- the id of the request that writes that key
  __requests jsonb; -- the request of each key, if several share the transaction
  __request_setting text; -- the setting pgquorum.request
  __number_cache bigint; -- the value of pgquorum.number_cache
  __me smallint; -- the number of this node
  __floor bigint; -- the lowest hlc that a new version may have
  __highest bigint; -- the highest provisional counter
  __epochs jsonb; -- in a leased collection, the epoch of each written shard
  __plain_epoch bigint; -- the collection's epoch, if a horizon has a higher one
  __avoids_reads boolean; -- whether the event may tell if the rows exist
begin
  -- Replication writes the versions of its rows itself.
  if current_setting('pgquorum.apply', true) = 'on' and session_user = 'pgquorum' then
    -- It may ask for the touched keys, to find the writes of cascades and of users' triggers. One line per statement.
    if current_setting('pgquorum.touched', true) <> '' then
      perform set_config('pgquorum.touched', current_setting('pgquorum.touched') || chr(10) || (
        select jsonb_build_array('posts', pg_trigger_depth(),
          coalesce(jsonb_agg(jsonb_build_array(k."id"::text)), '[]'))
        from (select "id" from new_rows union select "id" from old_rows) k
      ), true);
    end if;
    return null;
  end if;

  -- The SQL port waits for a majority, also after a statement without rows: it may have built on a pending commit.
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;

  -- This function names the table and its key, so both must be unchanged.
  if (case tg_nargs
    when 0 then tg_table_name <> 'posts' or tg_table_schema <> 'public'
    else pg_partition_root(tg_relid) -- only the trigger of a partition has an argument
      <> coalesce(to_regclass('"public"."posts"'), 0) end
  ) then
    perform pgquorum.refuse_renamed('posts',
      format('%I.%I', 'public', 'posts'),
      format('%I.%I', tg_table_schema, tg_table_name));
  end if;
  if not pgquorum.has_its_key('posts', '"public"."posts"'::regclass) then
    perform pgquorum.refuse_changed_key('posts');
  end if;
  if pg_partition_root(tg_relid) is not null then perform pgquorum.refuse_moving_merge(tg_relid); end if;

  -- The trigger also fires for a statement that has touched no row.
  select k."id" into __key_0 from new_rows k;
  if not found then return null; end if;

  -- The number of this node is cached until the server restarts: after that, this may be a restored copy.
  -- The cache has the number in its low 16 bits (65535 = 2^16 - 1). Above them are the low 47 bits
  -- (140737488355327 = 2^47 - 1) of the server's start time in microseconds.
  __number_cache := pg_sequence_last_value('pgquorum.number_cache');
  if __number_cache >> 16
    = ((date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint & 140737488355327) then
    __me := __number_cache & 65535;
  else
    -- On a learner, the cache never has a number.
    perform pgquorum.refuse_on_learner();
    select n.number into strict __me from pgquorum.identity n;
  end if;

  -- All rows of a transaction get the time of its first write, so that they win or lose together.
  __floor := pgquorum.transaction_hlc();
  -- A write must be later than all purged tombstones, even if the clock of the server is behind.
  if __floor <= pg_sequence_last_value('pgquorum.floor') then
    select greatest(__floor, (n.floors ->> 'posts')::bigint) into __floor
    from pgquorum.node n;
  end if;
  -- A write of the SQL port must be later than the late writes of earlier writers, and earlier than the next writer.
  __floor := pgquorum.allowed_hlc(__floor);

  -- A gateway sets the lowest hlc for a retry, and the id of its request, or a JSON object with an id for each key.
  if session_user = 'pgquorum' then
    __floor := greatest(__floor, nullif(current_setting('pgquorum.least_hlc', true), '')::bigint);
    __request_setting := case pg_trigger_depth() when 1 then nullif(current_setting('pgquorum.request', true), '') end;
    if __request_setting like '{%' then
      __requests := __request_setting;
      __request := __requests ->> ("__key_0"::text collate "C");
    else
      __request := __request_setting;
    end if;
    -- A gateway's transaction asks for the keys that users' triggers write. One line per statement.
    if pg_trigger_depth() > 1 and current_setting('pgquorum.triggered', true) <> '' then
      perform set_config('pgquorum.triggered', current_setting('pgquorum.triggered') || chr(10) || (
        select jsonb_build_array('posts',
          coalesce(jsonb_agg((k."id"::text collate "C")), '[]'))
        from (select "id" from new_rows union select "id" from old_rows) k
      ), true);
    end if;
  end if;

  -- A serializable transaction must not read here: its predicate locks would make unrelated transactions fail.
  if current_setting('transaction_isolation') = 'serializable' then
    __avoids_reads := not row_security_active('"public"."posts"'::regclass)
      and not (select bool_or(o.__nth is null or n.__nth is null) -- whether a key has changed
        from (select "id", row_number() over () as __nth from old_rows) o
        full join (select "id", row_number() over () as __nth from new_rows) n
          on o."id" = n."id" and o.__nth = n.__nth)
      and (tg_nargs = 0 or pg_partition_root(tg_relid) is not null); -- not a detached partition
  end if;
  if __avoids_reads then
    -- Slow path: any number of keys in any state. Their versions are locked in key order.
    if pg_sequence_last_value('pgquorum.has_purged_epoch') = 1 then
      __plain_epoch := (select (h.epoch >> 26 << 26) from pgquorum.horizon h
        where h.collection = 'posts' and h.epoch > 0 limit 1);
    end if;
    if __plain_epoch is null then
      insert into pgquorum."version_posts" as v
        (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select k."id",
        __floor, __me, k.__counter, -- hlc, origin, counter
        jsonb_build_object(__me, k.__counter), -- clock
        null, -- seen
        false, -- deleted
        false, -- applied
        get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
        null -- crdt
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (
          select "id" from new_rows union select "id" from old_rows
          order by "id"
        ) distinct_keys
      ) k
      on conflict (/* v */"id") do update set
        hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
        origin = __me,
        counter = case
          when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
            then excluded.counter
          -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
          when set_config('pgquorum.dot_behind', 'on', true) = 'on'
            then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
        -- The write has seen all that this node knows of the key, including the losers of conflicts.
        clock = coalesce(v.seen, v.clock) || excluded.clock,
        -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
        seen = case when v.seen is not null
          then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
        deleted = case when v.deleted -- the triggers may fire out of order
          then coalesce((select false from "public"."posts" t where v."id" = t."id"), true)
          else excluded.deleted end,
        applied = false,
        request = excluded.request;
    else
      -- A new row must not be older than a purged delete of its key, which had a higher epoch.
      insert into pgquorum."version_posts" as v
        (/* v */"id", epoch, hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select k."id",
        greatest(__plain_epoch, (select h.epoch from pgquorum.horizon h -- epoch
          where h.collection = 'posts'
          and h.shard = (get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64))),
        __floor, __me, k.__counter, -- hlc, origin, counter
        jsonb_build_object(__me, k.__counter), -- clock
        null, -- seen
        false, -- deleted
        false, -- applied
        get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
        null -- crdt
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (
          select "id" from new_rows union select "id" from old_rows
          order by "id"
        ) distinct_keys
      ) k
      on conflict (/* v */"id") do update set
        hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
        origin = __me,
        counter = case
          when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
            then excluded.counter
          -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
          when set_config('pgquorum.dot_behind', 'on', true) = 'on'
            then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
        -- The write has seen all that this node knows of the key, including the losers of conflicts.
        clock = coalesce(v.seen, v.clock) || excluded.clock,
        -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
        seen = case when v.seen is not null
          then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
        deleted = case when v.deleted -- the triggers may fire out of order
          then coalesce((select false from "public"."posts" t where v."id" = t."id"), true)
          else excluded.deleted end,
        applied = false,
        request = excluded.request;
    end if;

    -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
    if current_setting('pgquorum.dot_behind', true) = 'on' then
      perform set_config('pgquorum.dot_behind', 'off', true);
      select max(v.counter) into __highest from pgquorum."version_posts" v
      join (select "id" from new_rows union select "id" from old_rows) k on v."id" = k."id";
      perform pgquorum.advance_dot(__highest);
      update pgquorum."version_posts" v set
        counter = k.__counter,
        clock = v.clock || jsonb_build_object(__me, k.__counter)
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (select "id" from new_rows union select "id" from old_rows order by "id") distinct_keys
      ) k
      where v."id" = k."id";
    end if;

    -- Rare: a key may have open conflicts.
    if current_setting('pgquorum.seen_more', true) = 'on' then
      perform set_config('pgquorum.seen_more', 'off', true);
      -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
      -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
      update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
      from (select "id" from new_rows union select "id" from old_rows) k
      where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
        and c.kind <> 'clash';
    end if;
  else
    -- Fast path: one key in an ordinary state. In all other cases, it writes nothing.
    __new_counter := nextval('pgquorum.dot');
    update pgquorum."version_posts" v set
      hlc = pgquorum.hlc_above(v.hlc + 16, __floor), -- the step leaves a gap for writes of embeddings
      origin = __me,
      counter = __new_counter,
      clock = v.clock || jsonb_build_object(__me, __new_counter),
      deleted = false,
      applied = false,
      request = __request
    where v."id" = __key_0
      and v.seen is null -- the clock covers all that this node knows of the key
      and coalesce((v.clock ->> __me::text)::bigint, 0) < __new_counter -- the sequence is not behind
      and exists (select from (select "id" from "public"."posts") t where t."id" = __key_0)
      and not exists ( -- no other key was touched
        select from (select "id" from new_rows union all select "id" from old_rows) k
        where not (k."id" = __key_0));

    if not found then
      -- Slow path: any number of keys in any state. Their versions are locked in key order.
      if pg_sequence_last_value('pgquorum.has_purged_epoch') = 1 then
        __plain_epoch := (select (h.epoch >> 26 << 26) from pgquorum.horizon h
          where h.collection = 'posts' and h.epoch > 0 limit 1);
      end if;
      if __plain_epoch is null then
        insert into pgquorum."version_posts" as v
          (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
        select k."id",
          __floor, __me, k.__counter, -- hlc, origin, counter
          jsonb_build_object(__me, k.__counter), -- clock
          null, -- seen
          coalesce((select false from "public"."posts" t where t."id" = k."id"),
            -- A row that row-level security hides must not count as deleted: all other nodes would delete it.
            case when row_security_active('"public"."posts"'::regclass)
              and exists (select from new_rows r where r."id" = k."id")
              then pgquorum.refuse_hidden('posts') else true end), -- deleted
          false, -- applied
          get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
          case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
          null -- crdt
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (
            select "id" from new_rows union select "id" from old_rows
            order by "id"
          ) distinct_keys
        ) k
        on conflict (/* v */"id") do update set
          hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
          origin = __me,
          counter = case
            when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
              then excluded.counter
            -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
            when set_config('pgquorum.dot_behind', 'on', true) = 'on'
              then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
          -- The write has seen all that this node knows of the key, including the losers of conflicts.
          clock = coalesce(v.seen, v.clock) || excluded.clock,
          -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
          seen = case when v.seen is not null
            then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
          deleted = excluded.deleted,
          applied = false,
          request = excluded.request;
      else
        -- A new row must not be older than a purged delete of its key, which had a higher epoch.
        insert into pgquorum."version_posts" as v
          (/* v */"id", epoch, hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
        select k."id",
          greatest(__plain_epoch, (select h.epoch from pgquorum.horizon h -- epoch
            where h.collection = 'posts'
            and h.shard = (get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64))),
          __floor, __me, k.__counter, -- hlc, origin, counter
          jsonb_build_object(__me, k.__counter), -- clock
          null, -- seen
          coalesce((select false from "public"."posts" t where t."id" = k."id"),
            -- A row that row-level security hides must not count as deleted: all other nodes would delete it.
            case when row_security_active('"public"."posts"'::regclass)
              and exists (select from new_rows r where r."id" = k."id")
              then pgquorum.refuse_hidden('posts') else true end), -- deleted
          false, -- applied
          get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
          case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
          null -- crdt
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (
            select "id" from new_rows union select "id" from old_rows
            order by "id"
          ) distinct_keys
        ) k
        on conflict (/* v */"id") do update set
          hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
          origin = __me,
          counter = case
            when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
              then excluded.counter
            -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
            when set_config('pgquorum.dot_behind', 'on', true) = 'on'
              then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
          -- The write has seen all that this node knows of the key, including the losers of conflicts.
          clock = coalesce(v.seen, v.clock) || excluded.clock,
          -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
          seen = case when v.seen is not null
            then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
          deleted = excluded.deleted,
          applied = false,
          request = excluded.request;
      end if;

      -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
      if current_setting('pgquorum.dot_behind', true) = 'on' then
        perform set_config('pgquorum.dot_behind', 'off', true);
        select max(v.counter) into __highest from pgquorum."version_posts" v
        join (select "id" from new_rows union select "id" from old_rows) k on v."id" = k."id";
        perform pgquorum.advance_dot(__highest);
        update pgquorum."version_posts" v set
          counter = k.__counter,
          clock = v.clock || jsonb_build_object(__me, k.__counter)
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (select "id" from new_rows union select "id" from old_rows order by "id") distinct_keys
        ) k
        where v."id" = k."id";
      end if;

      -- Rare: a key may have open conflicts.
      if current_setting('pgquorum.seen_more', true) = 'on' then
        perform set_config('pgquorum.seen_more', 'off', true);
        -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
        -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
        update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
        from (select "id" from new_rows union select "id" from old_rows) k
        where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
          and c.kind <> 'clash';
      end if;
    end if;
  end if;

  -- Remember what a request wrote, so that its retry finds it.
  -- Only with an idempotency key: the UUID version (high half of byte 6) is 8.
  if __requests is not null or (get_byte(uuid_send(__request), 6) >> 4) = 8 then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
    select 'posts', (k."id"::text collate "C"),
      v.request, v.origin, v.counter, v.hlc, null
    from (select "id" from new_rows union select "id" from old_rows) k, lateral (
      select v.request, v.origin, v.counter, v.hlc, v.clock from pgquorum."version_posts" v
      where v."id" = k."id" offset 0 -- forces one index lookup per key
    ) v
    where (get_byte(uuid_send(v.request), 6) >> 4) = 8
    on conflict do nothing;
  end if;
  return null;
end
$body$;

create or replace function pgquorum."bump_delete_posts"() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off as $body$
#variable_conflict use_column
declare
  __key_0 text; -- the key of the first row
  __new_counter bigint; -- the counter for that key
  __request uuid; -- the id of the request that writes that key
  __requests jsonb; -- the request of each key, if several share the transaction
  __request_setting text; -- the setting pgquorum.request
  __number_cache bigint; -- the value of pgquorum.number_cache
  __me smallint; -- the number of this node
  __floor bigint; -- the lowest hlc that a new version may have
  __highest bigint; -- the highest provisional counter
  __epochs jsonb; -- in a leased collection, the epoch of each written shard
  __avoids_reads boolean; -- whether the event may tell if the rows exist
begin
  -- Replication writes the versions of its rows itself.
  if current_setting('pgquorum.apply', true) = 'on' and session_user = 'pgquorum' then
    -- It may ask for the touched keys, to find the writes of cascades and of users' triggers. One line per statement.
    if current_setting('pgquorum.touched', true) <> '' then
      perform set_config('pgquorum.touched', current_setting('pgquorum.touched') || chr(10) || (
        select jsonb_build_array('posts', pg_trigger_depth(),
          coalesce(jsonb_agg(jsonb_build_array(k."id"::text)), '[]'))
        from (select "id" from old_rows) k
      ), true);
    end if;
    return null;
  end if;

  -- The SQL port waits for a majority, also after a statement without rows: it may have built on a pending commit.
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;

  -- This function names the table and its key, so both must be unchanged.
  if (case tg_nargs
    when 0 then tg_table_name <> 'posts' or tg_table_schema <> 'public'
    else pg_partition_root(tg_relid) -- only the trigger of a partition has an argument
      <> coalesce(to_regclass('"public"."posts"'), 0) end
  ) then
    perform pgquorum.refuse_renamed('posts',
      format('%I.%I', 'public', 'posts'),
      format('%I.%I', tg_table_schema, tg_table_name));
  end if;
  if not pgquorum.has_its_key('posts', '"public"."posts"'::regclass) then
    perform pgquorum.refuse_changed_key('posts');
  end if;

  -- The trigger also fires for a statement that has touched no row.
  select k."id" into __key_0 from old_rows k;
  if not found then return null; end if;

  -- The number of this node is cached until the server restarts: after that, this may be a restored copy.
  -- The cache has the number in its low 16 bits (65535 = 2^16 - 1). Above them are the low 47 bits
  -- (140737488355327 = 2^47 - 1) of the server's start time in microseconds.
  __number_cache := pg_sequence_last_value('pgquorum.number_cache');
  if __number_cache >> 16
    = ((date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint & 140737488355327) then
    __me := __number_cache & 65535;
  else
    -- On a learner, the cache never has a number.
    perform pgquorum.refuse_on_learner();
    select n.number into strict __me from pgquorum.identity n;
  end if;

  -- All rows of a transaction get the time of its first write, so that they win or lose together.
  __floor := pgquorum.transaction_hlc();
  -- A write must be later than all purged tombstones, even if the clock of the server is behind.
  if __floor <= pg_sequence_last_value('pgquorum.floor') then
    select greatest(__floor, (n.floors ->> 'posts')::bigint) into __floor
    from pgquorum.node n;
  end if;
  -- A write of the SQL port must be later than the late writes of earlier writers, and earlier than the next writer.
  __floor := pgquorum.allowed_hlc(__floor);

  -- A gateway sets the lowest hlc for a retry, and the id of its request, or a JSON object with an id for each key.
  if session_user = 'pgquorum' then
    __floor := greatest(__floor, nullif(current_setting('pgquorum.least_hlc', true), '')::bigint);
    __request_setting := case pg_trigger_depth() when 1 then nullif(current_setting('pgquorum.request', true), '') end;
    if __request_setting like '{%' then
      __requests := __request_setting;
      __request := __requests ->> ("__key_0"::text collate "C");
    else
      __request := __request_setting;
    end if;
    -- A gateway's transaction asks for the keys that users' triggers write. One line per statement.
    if pg_trigger_depth() > 1 and current_setting('pgquorum.triggered', true) <> '' then
      perform set_config('pgquorum.triggered', current_setting('pgquorum.triggered') || chr(10) || (
        select jsonb_build_array('posts',
          coalesce(jsonb_agg((k."id"::text collate "C")), '[]'))
        from (select "id" from old_rows) k
      ), true);
    end if;
  end if;

  -- A serializable transaction must not read here: its predicate locks would make unrelated transactions fail.
  if current_setting('transaction_isolation') = 'serializable' then
    __avoids_reads := not row_security_active('"public"."posts"'::regclass)
      and (tg_nargs = 0 or pg_partition_root(tg_relid) is not null); -- not a detached partition
  end if;
  if __avoids_reads then
    -- Slow path: any number of keys in any state. Their versions are locked in key order.
    insert into pgquorum."version_posts" as v
      (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
    select k."id",
      __floor, __me, k.__counter, -- hlc, origin, counter
      jsonb_build_object(__me, k.__counter), -- clock
      null, -- seen
      true, -- deleted
      false, -- applied
      get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
      case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
      null -- crdt
    from (
      select "id", nextval('pgquorum.dot') as __counter
      from (
        select distinct "id" from (
          select "id" from old_rows
        ) touched_rows
        order by "id"
      ) distinct_keys
    ) k
    on conflict (/* v */"id") do update set
      hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
      origin = __me,
      counter = case
        when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
          then excluded.counter
        -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
        when set_config('pgquorum.dot_behind', 'on', true) = 'on'
          then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
      -- The write has seen all that this node knows of the key, including the losers of conflicts.
      clock = coalesce(v.seen, v.clock) || excluded.clock,
      -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
      seen = case when v.seen is not null
        then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
      deleted = case when age(v.xmin) <= 0 -- the triggers may fire out of order
        then coalesce((select false from "public"."posts" t where v."id" = t."id"), true)
        else excluded.deleted end,
      applied = false,
      request = excluded.request;

    -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
    if current_setting('pgquorum.dot_behind', true) = 'on' then
      perform set_config('pgquorum.dot_behind', 'off', true);
      select max(v.counter) into __highest from pgquorum."version_posts" v
      join (select distinct "id" from (
        select "id" from old_rows
      ) touched_rows) k on v."id" = k."id";
      perform pgquorum.advance_dot(__highest);
      update pgquorum."version_posts" v set
        counter = k.__counter,
        clock = v.clock || jsonb_build_object(__me, k.__counter)
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (select distinct "id" from (
          select "id" from old_rows
        ) touched_rows order by "id") distinct_keys
      ) k
      where v."id" = k."id";
    end if;

    -- Rare: a key may have open conflicts.
    if current_setting('pgquorum.seen_more', true) = 'on' then
      perform set_config('pgquorum.seen_more', 'off', true);
      -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
      -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
      update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
      from (select "id" from old_rows) k
      where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
        and c.kind <> 'clash';
    end if;
  else
    -- Fast path: one key in an ordinary state. In all other cases, it writes nothing.
    __new_counter := nextval('pgquorum.dot');
    update pgquorum."version_posts" v set
      hlc = pgquorum.hlc_above(v.hlc + 16, __floor), -- the step leaves a gap for writes of embeddings
      origin = __me,
      counter = __new_counter,
      clock = v.clock || jsonb_build_object(__me, __new_counter),
      deleted = true,
      applied = false,
      request = __request
    where v."id" = __key_0
      and v.seen is null -- the clock covers all that this node knows of the key
      and coalesce((v.clock ->> __me::text)::bigint, 0) < __new_counter -- the sequence is not behind
      and not exists (select from (select "id" from "public"."posts") t where t."id" = __key_0)
      and not exists ( -- no other key was touched
        select from (select "id" from old_rows) k
        where not (k."id" = __key_0));

    if not found then
      -- Slow path: any number of keys in any state. Their versions are locked in key order.
      insert into pgquorum."version_posts" as v
        (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
      select k."id",
        __floor, __me, k.__counter, -- hlc, origin, counter
        jsonb_build_object(__me, k.__counter), -- clock
        null, -- seen
        coalesce((select false from "public"."posts" t where t."id" = k."id"), true), -- deleted
        false, -- applied
        get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
        case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
        null -- crdt
      from (
        select "id", nextval('pgquorum.dot') as __counter
        from (
          select distinct "id" from (
            select "id" from old_rows
          ) touched_rows
          order by "id"
        ) distinct_keys
      ) k
      on conflict (/* v */"id") do update set
        hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
        origin = __me,
        counter = case
          when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
            then excluded.counter
          -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
          when set_config('pgquorum.dot_behind', 'on', true) = 'on'
            then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
        -- The write has seen all that this node knows of the key, including the losers of conflicts.
        clock = coalesce(v.seen, v.clock) || excluded.clock,
        -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
        seen = case when v.seen is not null
          then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
        deleted = excluded.deleted,
        applied = false,
        request = excluded.request;

      -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
      if current_setting('pgquorum.dot_behind', true) = 'on' then
        perform set_config('pgquorum.dot_behind', 'off', true);
        select max(v.counter) into __highest from pgquorum."version_posts" v
        join (select distinct "id" from (
          select "id" from old_rows
        ) touched_rows) k on v."id" = k."id";
        perform pgquorum.advance_dot(__highest);
        update pgquorum."version_posts" v set
          counter = k.__counter,
          clock = v.clock || jsonb_build_object(__me, k.__counter)
        from (
          select "id", nextval('pgquorum.dot') as __counter
          from (select distinct "id" from (
            select "id" from old_rows
          ) touched_rows order by "id") distinct_keys
        ) k
        where v."id" = k."id";
      end if;

      -- Rare: a key may have open conflicts.
      if current_setting('pgquorum.seen_more', true) = 'on' then
        perform set_config('pgquorum.seen_more', 'off', true);
        -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
        -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
        update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
        from (select "id" from old_rows) k
        where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
          and c.kind <> 'clash';
      end if;
    end if;
  end if;

  -- Remember what a request wrote, so that its retry finds it.
  -- Only with an idempotency key: the UUID version (high half of byte 6) is 8.
  if __requests is not null or (get_byte(uuid_send(__request), 6) >> 4) = 8 then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
    select 'posts', (k."id"::text collate "C"),
      v.request, v.origin, v.counter, v.hlc, null
    from (select distinct "id" from (
      select "id" from old_rows
    ) touched_rows) k, lateral (
      select v.request, v.origin, v.counter, v.hlc, v.clock from pgquorum."version_posts" v
      where v."id" = k."id" offset 0 -- forces one index lookup per key
    ) v
    where (get_byte(uuid_send(v.request), 6) >> 4) = 8
    on conflict do nothing;
  end if;
  return null;
end
$body$;

create or replace function pgquorum."bump_truncate_posts"() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off as $body$
#variable_conflict use_column
declare
  __key_0 text; -- the key of the first row
  __new_counter bigint; -- the counter for that key
  __request uuid; -- the id of the request that writes that key
  __requests jsonb; -- the request of each key, if several share the transaction
  __request_setting text; -- the setting pgquorum.request
  __number_cache bigint; -- the value of pgquorum.number_cache
  __me smallint; -- the number of this node
  __floor bigint; -- the lowest hlc that a new version may have
  __highest bigint; -- the highest provisional counter
  __epochs jsonb; -- in a leased collection, the epoch of each written shard
begin
  -- Replication writes the versions of its rows itself.
  if current_setting('pgquorum.apply', true) = 'on' and session_user = 'pgquorum' then
    -- It may ask for the touched keys, to find the writes of cascades and of users' triggers. One line per statement.
    if current_setting('pgquorum.touched', true) <> '' then
      perform set_config('pgquorum.touched', current_setting('pgquorum.touched') || chr(10) || (
        select jsonb_build_array('posts', pg_trigger_depth(),
          coalesce(jsonb_agg(jsonb_build_array(k."id"::text)), '[]'))
        from (select "id"
          from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)) k
      ), true);
    end if;
    return null;
  end if;

  -- The SQL port waits for a majority, also after a statement without rows: it may have built on a pending commit.
  if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;

  -- This function names the table and its key, so both must be unchanged.
  if (case tg_nargs
    when 0 then tg_table_name <> 'posts' or tg_table_schema <> 'public'
    else pg_partition_root(tg_relid) -- only the trigger of a partition has an argument
      <> coalesce(to_regclass('"public"."posts"'), 0) end
  ) then
    perform pgquorum.refuse_renamed('posts',
      format('%I.%I', 'public', 'posts'),
      format('%I.%I', tg_table_schema, tg_table_name));
  end if;
  if not pgquorum.has_its_key('posts', '"public"."posts"'::regclass) then
    perform pgquorum.refuse_changed_key('posts');
  end if;

  -- The rows of a detached partition no longer belong to the collection. Only triggers of partitions have an argument.
  if tg_nargs > 0 and pg_partition_root(tg_relid) is null then return null; end if;
  -- Every row needs a tombstone, so this function must see them all.
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'truncate of a replicated table needs the isolation level READ COMMITTED' using errcode = '25001',
      hint = 'An older snapshot does not show the newest rows, which would be removed without a tombstone.';
  end if;
  if row_security_active('"public"."posts"'::regclass) then
    perform pgquorum.refuse_hidden('posts');
  end if;

  -- The number of this node is cached until the server restarts: after that, this may be a restored copy.
  -- The cache has the number in its low 16 bits (65535 = 2^16 - 1). Above them are the low 47 bits
  -- (140737488355327 = 2^47 - 1) of the server's start time in microseconds.
  __number_cache := pg_sequence_last_value('pgquorum.number_cache');
  if __number_cache >> 16
    = ((date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint & 140737488355327) then
    __me := __number_cache & 65535;
  else
    -- On a learner, the cache never has a number.
    perform pgquorum.refuse_on_learner();
    select n.number into strict __me from pgquorum.identity n;
  end if;

  -- All rows of a transaction get the time of its first write, so that they win or lose together.
  __floor := pgquorum.transaction_hlc();
  -- A write must be later than all purged tombstones, even if the clock of the server is behind.
  if __floor <= pg_sequence_last_value('pgquorum.floor') then
    select greatest(__floor, (n.floors ->> 'posts')::bigint) into __floor
    from pgquorum.node n;
  end if;
  -- A write of the SQL port must be later than the late writes of earlier writers, and earlier than the next writer.
  __floor := pgquorum.allowed_hlc(__floor);

  -- A gateway sets the lowest hlc for a retry, and the id of its request, or a JSON object with an id for each key.
  if session_user = 'pgquorum' then
    __floor := greatest(__floor, nullif(current_setting('pgquorum.least_hlc', true), '')::bigint);
    __request_setting := case pg_trigger_depth() when 1 then nullif(current_setting('pgquorum.request', true), '') end;
    if __request_setting like '{%' then
      __requests := __request_setting;
      __request := null;
    else
      __request := __request_setting;
    end if;
    -- A gateway's transaction asks for the keys that users' triggers write. One line per statement.
    if pg_trigger_depth() > 1 and current_setting('pgquorum.triggered', true) <> '' then
      perform set_config('pgquorum.triggered', current_setting('pgquorum.triggered') || chr(10) || (
        select jsonb_build_array('posts',
          coalesce(jsonb_agg((k."id"::text collate "C")), '[]'))
        from (select "id"
          from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)) k
      ), true);
    end if;
  end if;

  -- Slow path: any number of keys in any state. Their versions are locked in key order.
  insert into pgquorum."version_posts" as v
    (/* v */"id", hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt)
  select k."id",
    __floor, __me, k.__counter, -- hlc, origin, counter
    jsonb_build_object(__me, k.__counter), -- clock
    null, -- seen
    true, -- deleted
    false, -- applied
    get_byte(sha256(convert_to((k."id"::text collate "C"), 'UTF8')), 3) % 64, -- shard, computed from the key
    case when __requests is null then __request else (__requests ->> (k."id"::text collate "C"))::uuid end,
    null -- crdt
  from (
    select "id", nextval('pgquorum.dot') as __counter
    from (
      select distinct "id" from (
        select "id"
          from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)
      ) touched_rows
      order by "id"
    ) distinct_keys
  ) k
  on conflict (/* v */"id") do update set
    hlc = pgquorum.hlc_above(v.hlc + 16, excluded.hlc), -- the step leaves a gap for writes of embeddings
    origin = __me,
    counter = case
      when excluded.counter > coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)
        then excluded.counter
      -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
      when set_config('pgquorum.dot_behind', 'on', true) = 'on'
        then coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0) + 1 end,
    -- The write has seen all that this node knows of the key, including the losers of conflicts.
    clock = coalesce(v.seen, v.clock) || excluded.clock,
    -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
    seen = case when v.seen is not null
      then pgquorum.clear_seen('posts', (v."id"::text collate "C"), v.clock, v.seen) end,
    deleted = excluded.deleted,
    applied = false,
    request = excluded.request;

  -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
  if current_setting('pgquorum.dot_behind', true) = 'on' then
    perform set_config('pgquorum.dot_behind', 'off', true);
    select max(v.counter) into __highest from pgquorum."version_posts" v
    join (select distinct "id" from (
      select "id"
        from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)
    ) touched_rows) k on v."id" = k."id";
    perform pgquorum.advance_dot(__highest);
    update pgquorum."version_posts" v set
      counter = k.__counter,
      clock = v.clock || jsonb_build_object(__me, k.__counter)
    from (
      select "id", nextval('pgquorum.dot') as __counter
      from (select distinct "id" from (
        select "id"
          from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)
      ) touched_rows order by "id") distinct_keys
    ) k
    where v."id" = k."id";
  end if;

  -- Rare: a key may have open conflicts.
  if current_setting('pgquorum.seen_more', true) = 'on' then
    perform set_config('pgquorum.seen_more', 'off', true);
    -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
    -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
    update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
    from (select "id"
      from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)) k
    where c.collection = 'posts' and c.state = 'open' and c.key = (k."id"::text collate "C")
      and c.kind <> 'clash';
  end if;

  -- Remember what a request wrote, so that its retry finds it.
  -- Only with an idempotency key: the UUID version (high half of byte 6) is 8.
  if __requests is not null or (get_byte(uuid_send(__request), 6) >> 4) = 8 then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
    select 'posts', (k."id"::text collate "C"),
      v.request, v.origin, v.counter, v.hlc, null
    from (select distinct "id" from (
      select "id"
        from pgquorum.truncated_rows(tg_relid, E'"id"::text') truncated ("id" text)
    ) touched_rows) k, lateral (
      select v.request, v.origin, v.counter, v.hlc, v.clock from pgquorum."version_posts" v
      where v."id" = k."id" offset 0 -- forces one index lookup per key
    ) v
    where (get_byte(uuid_send(v.request), 6) >> 4) = 8
    on conflict do nothing;
  end if;
  return null;
end
$body$;
