-- Run once by a superuser on each node, before pgquorum first connects: everything after this is done by the role,
-- which is no superuser. docker-compose.yml mounts it where the Postgres images look for start-up files; by hand:
--   ROLE_PASSWORD=… psql --dbname=postgres --file=docker/bootstrap.sql
\set ON_ERROR_STOP on
\getenv role_password ROLE_PASSWORD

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
