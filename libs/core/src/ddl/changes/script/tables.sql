comment on schema pgquorum_ddl is 'The event triggers by which pgquorum replicates schema changes.';

-- pgquorum copies this from the topology.
create table if not exists pgquorum_ddl.replicated_schema (
  name text collate "C" primary key,
  schema_node text collate "C",
  is_here boolean not null,
  revision integer not null
);

-- The next refresh of a view of the sandbox runs this statement. No row outlives its statement.
create unlogged table if not exists pgquorum_ddl.pending (
  view text collate "C" primary key,
  settings jsonb not null,
  statement text not null
);

-- These count the statements of one query string. A session's currval outlasts a rollback, and a setting does not.
create sequence if not exists pgquorum_ddl.outer_count minvalue 0;
create sequence if not exists pgquorum_ddl.inner_count minvalue 0;
