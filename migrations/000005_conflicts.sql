-- Conflicts: two writes to one key that did not know of each other. One wins, and the row of the other one is kept
-- here.

create table pgquorum.conflict (
  id uuid not null,
  collection text collate "C" not null,
  key text collate "C" not null,
  key_texts jsonb not null,
  shard integer not null,
  kind text collate "C" not null,
  loser_epoch bigint not null,
  loser_hlc bigint not null,
  loser_origin smallint not null,
  loser_counter bigint not null,
  loser_clock jsonb not null,
  loser_deleted boolean not null,
  loser_request uuid,
  loser_crdt jsonb,
  loser_row jsonb,
  winner_hlc bigint not null,
  winner_origin smallint not null,
  winner_counter bigint not null,
  state text collate "C" not null,
  state_hlc bigint not null,
  state_origin smallint not null,
  decided_by text collate "C" not null,
  reason text collate "C" not null,
  attempt jsonb,
  applied boolean not null,
  found_at timestamptz not null default clock_timestamp(),
  lost boolean not null default false,
  constraint conflict_pkey primary key (id),
  constraint conflict_state check (state in ('open', 'superseded', 'resolved', 'restored')),
  constraint conflict_kind check (kind in (
    'update-update', 'update-delete', 'delete-update', 'delete-delete', 'insert-insert',
    'returned', 'replaced', 'clash'
  ))
);
create index conflict_by_key on pgquorum.conflict (collection, key);
create index conflict_open on pgquorum.conflict (collection, key) where state = 'open';
create index conflict_closed on pgquorum.conflict (state_hlc, id) where state <> 'open';
create index conflict_listing on pgquorum.conflict (found_at desc, id);
create index conflict_by_collection on pgquorum.conflict (collection, found_at desc, id);
create index conflict_by_state on pgquorum.conflict (state, found_at desc, id);
create index conflict_by_kind on pgquorum.conflict (kind, found_at desc, id);
create index conflict_by_origin on pgquorum.conflict (loser_origin, found_at desc, id);
create index conflict_lost on pgquorum.conflict (collection, found_at desc) where lost;
comment on table pgquorum.conflict is
  'The writes that lost against a concurrent write, with their rows. Records are replicated: there is one for each'
  ' losing write and list of lost columns, and its state only advances.';
comment on column pgquorum.conflict.kind is
  'What the winner and the loser did. returned: a write from'
  ' before the purge horizon. replaced: the row that a restore or retry has overwritten. clash: the row was deleted'
  ' or changed to resolve a clash of unique values.';
comment on column pgquorum.conflict.loser_row is
  'The losing row, column name to text. Null when the loser is a delete.';
comment on column pgquorum.conflict.attempt is
  'The last time that a resolver failed on this node, and why: {at, resolver, version, error, tries}. Not replicated.';
comment on column pgquorum.conflict.lost is
  'This node has found the conflict itself, and the effect of the losing write may be gone. Health counts these'
  ' records. Not replicated.';
comment on column pgquorum.conflict.applied is
  'This state of the record came from another node, so it is not published again.';

-- Columns that are added after a record was made
--
-- Each node makes a record by itself, and a column may be added to the table meanwhile. So the row of a record gets the
-- columns that the table got later, with the values that existing rows of the table were given. Otherwise the records
-- of two nodes would differ for ever. All values are the texts that a cast to text gives, as replication writes them.
-- ---------------------------------------------------------------------------------------------------------------------

create function pgquorum.completed_row(collection text, loser jsonb) returns jsonb
  language plpgsql set search_path = pg_catalog, pg_temp as $body$
declare
  relation regclass;
  lacking record;
  value text;
begin
  if loser is null then return null; end if;
  select to_regclass(format('%I.%I', c.table_schema, c.table_name)) into relation
    from pgquorum.collection c where c.name = completed_row.collection;
  if relation is null then return loser; end if;
  -- Waits for a column that is being added, and makes the next one wait for this transaction. So every record is either
  -- complete, or seen by the process that completes existing records.
  execute format('lock table %s in access share mode', relation);
  for lacking in
    select a.attname as name, format_type(a.atttypid, a.atttypmod) as type,
      a.atthasmissing as stood, (a.attmissingval::text::text[])[1] as standing,
      a.attnotnull as required, pg_get_expr(d.adbin, d.adrelid) as given
    from pg_attribute a left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
    where a.attrelid = relation and a.attnum > 0 and not a.attisdropped
      and a.attgenerated = '' and a.attidentity = '' and not loser ? a.attname
    order by a.attnum
  loop
    if lacking.stood then
      execute format('select %L::%s::text', lacking.standing, lacking.type) into value;
    elsif lacking.given is null then
      continue when lacking.required;
      value := null;
    else
      -- Only constants: any other default gives each row, and each node, a value of its own.
      continue when lacking.given
        !~* $re$^\(?(?:-?\d[\d.]*|true|false|null|e?'(?:[^']|'')*'|array\[\])\)?(?:::[\w ."()\[\],]+)*$$re$;
      execute format('select (%s)::%s::text', lacking.given, lacking.type) into value;
    end if;
    loser := loser || jsonb_build_object(lacking.name, value);
  end loop;
  return loser;
end
$body$;
comment on function pgquorum.completed_row(text, jsonb) is
  'The row of a conflict record with the columns that its table got later. Columns that were dropped stay.';
revoke execute on function pgquorum.completed_row(text, jsonb) from public;

create function pgquorum.complete_record() returns trigger
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  new.loser_row := pgquorum.completed_row(new.collection, new.loser_row);
  return new;
end
$$;
comment on function pgquorum.complete_record() is 'Completes the row of each new record.';
revoke execute on function pgquorum.complete_record() from public;
create trigger conflict_completed before insert on pgquorum.conflict
  for each row when (new.loser_row is not null) execute function pgquorum.complete_record();
alter table pgquorum.conflict enable always trigger conflict_completed;

create table pgquorum.record_shape (
  collection text collate "C" not null,
  columns text[] collate "C" not null,
  constraint record_shape_pkey primary key (collection)
);
comment on table pgquorum.record_shape is
  'The columns for which the existing records of each collection were last completed on this node.';
