/**
 * The end of the setup script for a server on which pgquorum's role cannot log in yet. Preflight knows nothing of such
 * a server, so the script applies preflight's rules for the settings itself. It changes them, or prints them if a
 * manager or a provider has the configuration. Its last line says whether the server must be restarted. Pure.
 */
import { transactionsAtOnce } from '../../postgres/connection-shares.ts';
import { standbysSql } from '../../postgres/expressions.ts';
import { quoteText } from '../../postgres/identifier.ts';
import type { PreflightNeeds } from './facts.ts';
import { managedClusterSql, managers, managerSql } from './managers.ts';
import { nodeNeeds, peersWith, preparedTransactionsAdvised, walKeptAdvised } from './preflight.ts';

export const standbysFirst =
  'Give its standbys these settings first, and restart them, or they stop replaying';

/** SQL: the rows (name, value, restarts) of the settings that must change. */
function wantedSql(nodes: number, needs: PreflightNeeds): string {
  const { slots, origins, forReplicators, forTransactions } = nodeNeeds(
    peersWith(nodes, needs.replicationFactor ?? 'all'),
    needs,
  );
  const connections = needs.connectionsPerNode + forReplicators + forTransactions;
  const prepared = Math.max(preparedTransactionsAdvised, transactionsAtOnce(needs));
  const free = (name: string, used: string): string => `current_setting(${name})::int - ${used}`;
  const freeConnections = free(`'max_connections'`, 'connections');
  return `with used as (
  select (select count(*) from pg_replication_slots) as slots, (select count(*) from pg_stat_replication) as senders,
    (select count(*) from pg_replication_origin) as origins,
    (select count(*) from pg_stat_activity where backend_type = 'client backend')
      + current_setting('superuser_reserved_connections')::int as connections,
    coalesce((select name from pg_settings where name = 'max_active_replication_origins'),
      'max_replication_slots') as origin_limit
), unmet as (
  select rule.* from used, lateral (values
    ('wal_level', 'logical', current_setting('wal_level') <> 'logical', true),
    ('max_slot_wal_keep_size', '${walKeptAdvised}', current_setting('max_slot_wal_keep_size') = '-1', false),
    ('max_replication_slots', (slots + ${slots + 5})::text,
      ${free(`'max_replication_slots'`, 'slots')} < ${slots}, true),
    ('max_wal_senders', (senders + ${slots + 5})::text, ${free(`'max_wal_senders'`, 'senders')} < ${slots}, true),
    (origin_limit, (greatest(origins, slots) + ${origins + 5})::text,
      ${free('origin_limit', 'origins')} < ${origins}, false),
    ('max_connections', (current_setting('max_connections')::int + ${connections})::text,
      ${freeConnections} < ${connections},
      ${freeConnections} < ${connections - forTransactions}),
    ('max_prepared_transactions', '${prepared}', current_setting('max_prepared_transactions') = '0', false)
  ) rule (name, value, is_unmet, is_worth_restart) where is_unmet
), wanted as (
  select distinct on (name) name, value, context = 'postmaster' as restarts from unmet join pg_settings using (name)
  where context <> 'postmaster' or (select bool_or(is_worth_restart) from unmet)
  order by name, length(value) desc, value desc
)`;
}

/** SQL: branches of a `case` with what to tell the operator of each manager. */
const managerCases = (database: string): string[] =>
  Object.entries(managers).map(([id, { name, apply, head, parameter, hasSlotRule, restart }]) => {
    const cluster = '%1$s';
    const lead = `${name} manages this server. ${apply(cluster)}:\n${head(cluster, database.replaceAll('%', '%%'))}`;
    return `when :'manager' = '${id}'${hasSlotRule ? '' : ` and :'listed' <> ''`} then concat(
    format(${quoteText(lead)}, :'cluster'),
    (select string_agg(format(${quoteText(parameter('%s', '%s'))}, key, value), '' order by key)
      from json_each_text(:'wanted')),
    case when :'restarts' then format(${quoteText(`\n${restart(cluster)}`)}, :'cluster') end)`;
  });

/** Only psql can run this. `nodes` is the number of nodes in the cluster. */
export const settingsScript = (database: string, nodes: number, needs: PreflightNeeds): string =>
  `-- The settings of the server. Those that are only recommended change if the server needs a restart anyway.
set search_path = pg_catalog, pg_temp;
${wantedSql(nodes, needs)}
select coalesce(json_object_agg(name, value), '{}') as wanted, coalesce(bool_or(restarts), false) as restarts,
  coalesce(string_agg(name || ' = ' || value, ', ' order by name), '') as listed
from wanted \\gset
select coalesce(${managerSql}, '') as manager,
  ${managedClusterSql} as cluster,
  current_setting('is_superuser') as is_superuser, (${standbysSql} ->> 'count')::int > 0 as has_standbys \\gset
select statement from (
  select 1, format('alter system set %I = %L', key, value) from json_each_text(:'wanted')
  union all select 2, 'do ''begin perform pg_reload_conf(); end'''
) s (place, statement) where :'is_superuser' and :'manager' = '' order by place \\gexec
select case
  ${managerCases(database).join('\n  ')}
  when not :'is_superuser' and :'listed' <> '' then concat('Change these settings at your provider: ', :'listed', '.',
    case when :'restarts' then ' Then restart the server.' end)
  when :'restarts' and :'has_standbys' then concat('Restart this server. ${standbysFirst}: ', :'listed', '.')
  when :'restarts' then 'Restart this server.'
  else 'This server needs no restart.'
end as advice \\gset
\\echo :advice`;
