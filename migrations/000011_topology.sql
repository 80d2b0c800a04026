-- The topology: what the cluster has decided, and how far this node is reconciled with it.
--
-- Every decision is a command in the Raft log. Applying it changes only pgquorum.topology and pgquorum.topology_part.
-- The views below show them to operators. The tables that writers lock (member, collection, shard_map, shard_role)
-- follow a moment later, or when they can.

create table pgquorum.topology (
  only_row boolean not null default true,
  cluster text collate "C" not null,
  name text collate "C" not null,
  member integer not null,
  index bigint not null default 0,
  placed bigint not null default 0,
  reconciled bigint not null default 0,
  lease_index bigint not null default 0,
  lease_generations bigint not null default 0,
  lease_ceiling bigint not null default 0,
  transaction_index bigint not null default 0,
  current_since timestamptz,
  term bigint not null default 0,
  applied bigint not null default 0,
  leader integer,
  leader_since timestamptz,
  voters integer[] not null default '{}',
  learners integer[] not null default '{}',
  constraint topology_pkey primary key (only_row),
  constraint topology_only_row check (only_row)
) with (fillfactor = 50);
comment on table pgquorum.topology is 'The part of this database in the decisions of the cluster, in one row.';
comment on column pgquorum.topology.member is 'Its number in the Raft group.';
comment on column pgquorum.topology.index is 'The index in the Raft log of the last command in pgquorum.topology_part.';
comment on column pgquorum.topology.placed is
  'The members, edges and shard maps of this node are reconciled up to this index.';
comment on column pgquorum.topology.reconciled is
  'A replicator has confirmed that all decisions up to this index are reconciled here.';
comment on column pgquorum.topology.lease_index is 'The index in the Raft log of the last command in pgquorum.lease.';
comment on column pgquorum.topology.lease_generations is 'Counts the takeovers of shards in leased collections.';
comment on column pgquorum.topology.lease_ceiling is
  'The ceiling that the next holder of the writer lease inherits, in ms since 1970. 0 until the SQL port first writes.';
comment on column pgquorum.topology.transaction_index is
  'The index in the Raft log of the last command in pgquorum.transaction_decision.';
comment on column pgquorum.topology.current_since is
  'A start of the server after which this node has caught up with the log. After a later one, it may lack leases.';
comment on column pgquorum.topology.applied is 'How far the member was when it last reported the leader and voters.';
comment on column pgquorum.topology.leader is 'Out of date while no process runs the member of this node.';

create table pgquorum.topology_part (
  kind text collate "C" not null,
  name text collate "C" not null,
  value jsonb not null,
  constraint topology_part_pkey primary key (kind, name)
);
comment on table pgquorum.topology_part is
  'Each node, collection, setting and decision of the topology (libs/core/src/topology/topology.ts).';

create view pgquorum.topology_node as
  select n.name, n.member, n.number, n.zone, n.weight, n.role,
    case when n.removed then 'removed' when n.change is not null then n.change
      when n.joining is not null then 'joining' else 'active' end as state,
    n.member = any (t.voters) as votes,
    case when not n.removed then coalesce(l.value ->> 'state', 'up') end as liveness,
    (l.value ->> 'since')::timestamptz as liveness_since, coalesce((l.value ->> 'failures')::integer, 0) as failures
  from pgquorum.topology t, pgquorum.topology_part p, jsonb_to_record(p.value) as n(name text, member integer,
    number smallint, zone text, weight double precision, role text, removed boolean, change text, joining text)
    left join pgquorum.topology_part l on l.kind = 'liveness' and l.name = n.member::text
  where p.kind = 'nodes';
comment on view pgquorum.topology_node is 'All nodes and witnesses that the cluster ever had.';
comment on column pgquorum.topology_node.liveness is 'What a leader has last decided: up, suspect, down or returning.';
comment on column pgquorum.topology_node.failures is
  'How often the node has failed. Ten minutes without a failure reset the count.';

create view pgquorum.topology_collection as
  select p.name, (p.value ->> 'epoch')::bigint as epoch, (p.value ->> 'revision')::integer as revision,
    p.value -> 'live' -> 'definition' as definition
  from pgquorum.topology_part p where p.kind = 'collections';
comment on view pgquorum.topology_collection is
  'The collections as they should be on every node. A dropped one has no definition.';

create view pgquorum.topology_alias as
  select p.name, p.value ->> 'collection' as collection, (p.value ->> 'since')::timestamptz as since
  from pgquorum.topology_part p where p.kind = 'aliases';
comment on view pgquorum.topology_alias is 'The collection that each alias stands for in calls to a gateway.';

create view pgquorum.topology_shard as
  select p.name as collection, s.shard, s.epoch, s.replicas, s.next
  from pgquorum.topology_part p,
    jsonb_to_recordset(p.value -> 'live' -> 'map') as s(shard integer, epoch bigint, replicas text[], next text[])
  where p.kind = 'collections';
comment on view pgquorum.topology_shard is 'Which nodes should hold each shard, and where it is moving.';

create view pgquorum.topology_horizon as
  select p.name as collection, h.key::integer as shard, (h.value ->> 'hlc')::bigint as hlc, h.value -> 'clock' as clock,
    coalesce((h.value ->> 'epoch')::bigint, 0) as epoch
  from pgquorum.topology_part p, jsonb_each(case when p.kind = 'horizons' then p.value end) h
  where p.kind = 'horizons';
comment on view pgquorum.topology_horizon is 'The purge horizons that all nodes have.';

create view pgquorum.topology_setting as
  select p.name, p.value -> 'value' as value, (p.value ->> 'revision')::integer as revision, p.value ->> 'by' as set_by
  from pgquorum.topology_part p where p.kind = 'settings';
comment on view pgquorum.topology_setting is
  'What was set while the cluster ran. It overrides the settings of processes.';

create view pgquorum.topology_history as
  select (p.value ->> 'index')::bigint as index, (p.value ->> 'at')::timestamptz as at, p.value ->> 'by' as who,
    p.value ->> 'what' as what, p.value -> 'refusal' ->> 'detail' as refused
  from pgquorum.topology_part p where p.kind = 'history';
comment on view pgquorum.topology_history is 'The last 1,000 decisions: who asked for what, and when.';

create function pgquorum.throttle_event() returns trigger
language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  insert into pgquorum.event (type, body) values ('throttled', (new.value -> 'value')
    || jsonb_build_object('happened', 'limit-set', 'revision', new.value ->> 'revision', 'by', new.value ->> 'by'));
  return null;
end
$$;
comment on function pgquorum.throttle_event() is 'Emits an event when this node learns of new bandwidth limits.';
revoke execute on function pgquorum.throttle_event() from public;
create trigger throttle_set after insert or update on pgquorum.topology_part
  for each row when (new.kind = 'settings' and new.name = 'throttle') execute function pgquorum.throttle_event();

create unlogged table pgquorum.proposal (
  id uuid not null,
  body jsonb not null,
  expires_at timestamptz not null,
  constraint proposal_pkey primary key (id)
);
alter table pgquorum.proposal alter column body set storage external;
comment on table pgquorum.proposal is
  'Commands that processes want decided. The Raft member of this node takes them. They may get lost: the proposer'
  ' asks again.';

create unlogged table pgquorum.process (
  id uuid not null,
  application text collate "C" not null,
  host text collate "C" not null,
  pid integer not null,
  release text collate "C" not null,
  version integer not null,
  started_at timestamptz not null,
  seen_at timestamptz not null default clock_timestamp(),
  reads jsonb not null,
  constraint process_pkey primary key (id)
) with (fillfactor = 50);
comment on table pgquorum.process is
  'The gateways and replicators that report to this node. Each reports to one node, every 10 seconds.';
comment on column pgquorum.process.version is 'The highest cluster version that the process knows.';
comment on column pgquorum.process.reads is
  'Reads per second through this gateway, by collection/shard. Without a shard, the reads concern all shards.';

create table pgquorum.reconciled (
  collection text collate "C" not null,
  epoch bigint not null default 0,
  revision integer not null default 0,
  problem text collate "C",
  problem_since timestamptz,
  unwatched text[] collate "C" not null default '{}',
  constraint reconciled_pkey primary key (collection)
);
comment on table pgquorum.reconciled is
  'How far each collection on this node is reconciled with the topology. The row stays after a drop.';
comment on column pgquorum.reconciled.epoch is
  'Changes with a lower epoch belong to a dropped collection of this name, and are skipped.';
comment on column pgquorum.reconciled.unwatched is
  'On a restored node: the vector columns whose texts it may have changed without the trigger of their embedder.';
comment on column pgquorum.reconciled.problem is 'Why the next revision cannot be applied.';

-- The dump of the database's owner
--
-- pg_dump reads every table and sequence of a database, and fails if it may not. Our tables have keys and rows of all
-- collections. So the owner of the database may read them only while it may read all collections anyway.
-- ---------------------------------------------------------------------------------------------------------------------

create view pgquorum.dump_obstacle as
select format('role %I may not read all rows of table %I.%I', o.rolname, c.table_schema, c.table_name) as reason
from pg_database d join pg_catalog.pg_roles o on o.oid = d.datdba
cross join pgquorum.collection c left join pg_class r on r.oid = c.relation
where d.datname = current_database() and (
  has_table_privilege(o.oid, r.oid, 'select') and has_schema_privilege(o.oid, r.relnamespace, 'usage') and (
    not r.relrowsecurity or o.rolsuper or o.rolbypassrls
    or pg_has_role(o.oid, r.relowner, 'usage') and not r.relforcerowsecurity
  )
) is not true;
comment on view pgquorum.dump_obstacle is
  'Why the owner of the database may not read the tables of this schema, so that its pg_dump fails.';

create function pgquorum.reconcile_dump_rights() returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
declare
  is_wanted boolean;
  relations text;
begin
  -- An owner that is a superuser, or has the rights of pgquorum's role, needs no grant.
  select not pg_has_role(d.datdba, current_user, 'usage') into is_wanted
    from pg_database d where d.datname = current_database();
  if is_wanted then is_wanted := not exists (select from pgquorum.dump_obstacle); end if;
  select string_agg(r.oid::regclass::text, ', ' order by r.oid) into relations
    from pg_depend d join pg_class r on r.oid = d.objid
    where d.refclassid = 'pg_namespace'::regclass and d.refobjid = 'pgquorum'::regnamespace
    and d.classid = 'pg_class'::regclass and r.relkind in ('r', 'S') and pg_has_role(r.relowner, 'usage')
    and is_wanted <> exists (select from aclexplode(r.relacl) a where a.grantee = 'pg_database_owner'::regrole);
  if relations is null then return; end if;
  execute format(
    case when is_wanted then 'grant select on %s to %s' else 'revoke select on %s from %s' end,
    relations, 'pg_database_owner'
  );
end
$$;
comment on function pgquorum.reconcile_dump_rights() is
  'Lets the owner of the database read the tables of this schema, unless pgquorum.dump_obstacle has a row. The caller'
  ' holds the lock of the collections.';
revoke execute on function pgquorum.reconcile_dump_rights() from public;
