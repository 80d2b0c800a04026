-- Run once by a superuser on each node, before pgquorum first connects: everything after this is done by the role,
-- which is no superuser. docker-compose.yml mounts it where the Postgres images look for start-up files, and setup.ts
-- writes the files in /secrets. For your own servers, `pgquorum init` writes such a script.
\set ON_ERROR_STOP on
\set role_password `cat /secrets/role-password`

create role pgquorum login replication password :'role_password';
-- The role is named like pgquorum's own schema, which "$user" would put first.
alter role pgquorum set search_path = public;
create database pgquorum owner pgquorum;

\connect pgquorum
create extension vector with schema public;
-- Replication origins: without them, a node sends every row that it has received to all other nodes again.
grant execute on function pg_replication_origin_create(text), pg_replication_origin_oid(text),
  pg_replication_origin_session_reset(), pg_replication_origin_session_setup(text),
  pg_replication_origin_xact_setup(pg_lsn, timestamptz) to pgquorum;

-- The event triggers that replicate schema changes.
\include /secrets/schema-changes.sql
