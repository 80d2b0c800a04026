-- Schema changes: what an application's tool runs on the schema node is recorded here, and runs again on all others.
-- This migration has the history, and those named schema_* have the rest. docs/internals/schema-changes.md draws it.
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

create function pgquorum.is_just_made(of_table oid, attnum integer) returns boolean
  language sql set search_path = pg_catalog, pg_temp as $$
  select exists (select from pgquorum.just_made m where m.transaction = pg_current_xact_id() and m.relation = of_table
    and m.attnum in (0, is_just_made.attnum))
$$;
comment on function pgquorum.is_just_made(oid, integer) is 'Whether this transaction has made the column or its table.';

create function pgquorum.refuse_schema_change(what text, way_out text) returns void
  language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
  raise exception 'pgquorum cannot replicate this schema change: %', what using errcode = 'PQ065', hint = way_out;
end
$$;
comment on function pgquorum.refuse_schema_change(text, text) is 'Raises the error that undoes a schema change.';
