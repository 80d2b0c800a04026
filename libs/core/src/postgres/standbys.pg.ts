/** Queries that describe the physical standbys of a primary. Every role may run them. */

/**
 * SQL: the slots in synchronized_standby_slots that no standby reads. Nothing is read from a failover slot meanwhile.
 */
export const absentStandbysSql = `array(select wanted.name
  from regexp_split_to_table(current_setting('synchronized_standby_slots', true), ',') listed,
    lower(btrim(listed, ' "')) wanted (name)
  where wanted.name <> '' and not exists (select from pg_replication_slots s
    where s.slot_name = wanted.name and s.slot_type = 'physical' and s.active))`;

/** SQL: a StandbyFacts. A walsender for a standby has no database. */
export const standbysSql = `(select jsonb_build_object('absent', ${absentStandbysSql},
    'count', count(*), 'withSlot', count(s.slot_name), 'withFeedback', count(coalesce(s.xmin, s.catalog_xmin)),
    'synchronizing', (select count(*) from pg_stat_activity a where a.application_name like '%slotsync worker'))
  from pg_stat_replication w join pg_stat_activity a on a.pid = w.pid and a.datid is null
    left join pg_replication_slots s on s.active_pid = w.pid
  where w.application_name not in ('pg_basebackup', 'pg_receivewal'))`;
