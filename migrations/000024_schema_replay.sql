-- What a node needs to send its schema changes, and to repeat those of the schema node.

alter publication pgquorum add table pgquorum.schema_change;
alter publication pgquorum_thin add table pgquorum.schema_change;

create table pgquorum.former_table (
  relation oid not null,
  key_columns text[] collate "C" not null,
  collection text collate "C" not null,
  constraint former_table_pkey primary key (relation, key_columns)
);
comment on table pgquorum.former_table is
  'Tables and version tables that a schema change has dropped, or whose key it has changed. Capture reads their'
  ' changes from the WAL afterwards.';

create table pgquorum.replaced_statement (
  number bigint not null,
  statement text collate "C",
  constraint replaced_statement_pkey primary key (number)
);
comment on table pgquorum.replaced_statement is
  'An operator writes here the statement that this node runs instead of a schema change that fails. Null runs nothing.';
