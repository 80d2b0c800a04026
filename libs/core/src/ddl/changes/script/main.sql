-- Lets pgquorum replicate schema changes. Run this as a superuser in the database of each node.
-- On a managed server, run it as the administrator.
-- No schema is replicated until you run: pgquorum schema-changes on <schema>
-- To remove it: drop schema pgquorum_ddl cascade
begin;
set local search_path = pg_catalog, pg_temp;
set local standard_conforming_strings = on;
set local client_min_messages = warning;

drop event trigger if exists pgquorum_start_1;
drop event trigger if exists pgquorum_start_2;
drop event trigger if exists pgquorum_start_3;
drop event trigger if exists pgquorum_start_4;
drop event trigger if exists pgquorum_drop_1;
drop event trigger if exists pgquorum_drop_2;
drop event trigger if exists pgquorum_rewrite;
drop event trigger if exists pgquorum_end_0;
drop event trigger if exists pgquorum_end_1;
drop event trigger if exists pgquorum_end_2;

\ir roles.sql
\ir tables.sql
\ir sandbox.sql
\ir observing.sql
\ir asking.sql
\ir foreseeing.sql
\ir refusals.sql
\ir before-command.sql
\ir after-command.sql
\ir keep-vector.sql
\ir privileges.sql

-- The triggers of one event run in the order of their names.
create event trigger pgquorum_start_1 on ddl_command_start execute function pgquorum_ddl.note_caller();
alter event trigger pgquorum_start_1 enable always;
create event trigger pgquorum_start_2 on ddl_command_start execute function pgquorum_ddl.before_command();
alter event trigger pgquorum_start_2 enable always;
create event trigger pgquorum_start_3 on ddl_command_start execute function pgquorum_ddl.before_reindex();
alter event trigger pgquorum_start_3 enable always;
create event trigger pgquorum_start_4 on ddl_command_start when tag in ('DROP SCHEMA')
  execute function pgquorum_ddl.keep_vector();
alter event trigger pgquorum_start_4 enable always;
create event trigger pgquorum_drop_1 on sql_drop execute function pgquorum_ddl.note_caller();
alter event trigger pgquorum_drop_1 enable always;
create event trigger pgquorum_drop_2 on sql_drop execute function pgquorum_ddl.note_dropped();
alter event trigger pgquorum_drop_2 enable always;
create event trigger pgquorum_rewrite on table_rewrite execute function pgquorum_ddl.note_rewrite();
alter event trigger pgquorum_rewrite enable always;
create event trigger pgquorum_end_0 on ddl_command_end when tag in ('DROP SCHEMA', 'CREATE SCHEMA')
  execute function pgquorum_ddl.keep_vector();
alter event trigger pgquorum_end_0 enable always;
create event trigger pgquorum_end_1 on ddl_command_end execute function pgquorum_ddl.note_caller();
alter event trigger pgquorum_end_1 enable always;
create event trigger pgquorum_end_2 on ddl_command_end execute function pgquorum_ddl.after_command();
alter event trigger pgquorum_end_2 enable always;

commit;
