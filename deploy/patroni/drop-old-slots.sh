#!/bin/sh
# A callback for Patroni's on_start and on_role_change. See docs/operating/deploying.md#patroni-and-cloudnativepg.
#
# A former primary still has the slots of pgquorum. Nobody reads them there, so they keep WAL, and they are in the way
# of the copies that Postgres synchronizes from the new primary. This script drops them. It does nothing on a primary.
#
# psql must be able to log in as a superuser. Set PGHOST or PGPORT in Patroni's environment if that is needed.
[ "$2" = replica ] || exit 0
exec psql --no-psqlrc --no-password --dbname=postgres --command="
  select slot_name as dropped, pg_drop_replication_slot(slot_name) from pg_replication_slots s
  where pg_is_in_recovery() and slot_type = 'logical' and starts_with(slot_name, 'pgquorum_') and not active
    and to_jsonb(s) ->> 'synced' is distinct from 'true'"
