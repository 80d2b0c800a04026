/**
 * Adapts preflight to servers that Patroni or CloudNativePG manages. Both write the server's configuration themselves:
 * Patroni overrides `alter system`, and CloudNativePG forbids it. So settings are given in the form that the manager
 * takes. Pure.
 */
import { settingChangedBy, type Finding, type Fix, type ManagerId, type ServerFacts } from './facts.ts';
import { providerSql } from './providers.ts';

interface Manager {
  readonly name: string;
  /** An SQL condition that is true on its servers. Every role may evaluate it. */
  readonly sign: string;
  /** Tells the operator how to apply the configuration. */
  readonly apply: (cluster: string) => string;
  /** The configuration is the head, followed by a piece for each parameter. */
  readonly head: (cluster: string, database: string) => string;
  readonly parameter: (name: string, value: string) => string;
  /** Whether the head is needed without any parameter. */
  readonly hasSlotRule: boolean;
  readonly restart: (cluster: string) => string;
  /** Settings that the manager derives from other fields of its configuration. */
  readonly derived: Readonly<Record<string, string>>;
}

/** Patroni passes these on the command line of the server, whether or not they are configured. */
const ofPatroni = [
  'cluster_name',
  'hot_standby',
  'max_locks_per_transaction',
  'track_commit_timestamp',
  'wal_level',
  'wal_log_hints',
];

/** A string of YAML that can stand between single quotes in a shell. */
const yamlText = (text: string): string => JSON.stringify(text).replaceAll("'", String.raw`\u0027`);

export const managers: Readonly<Record<ManagerId, Manager>> = {
  cloudnativepg: {
    name: 'CloudNativePG',
    sign: `current_setting('cnpg.config_sha256', true) <> ''`,
    apply: (cluster) =>
      `Merge this into the Cluster resource (kubectl edit clusters.postgresql.cnpg.io ${cluster})`,
    head: () => 'spec:\n  postgresql:\n    parameters:',
    parameter: (name, value) => `\n      ${name}: "${value}"`,
    hasSlotRule: false,
    restart: () => 'CloudNativePG then restarts its instances',
    derived: {
      synchronous_standby_names: 'spec.postgresql.synchronous',
      synchronized_standby_slots: 'spec.replicationSlots.highAvailability.synchronizeLogicalDecoding',
      primary_slot_name: 'spec.replicationSlots.highAvailability.enabled',
    },
  },
  patroni: {
    name: 'Patroni',
    sign: `(select count(*) = ${ofPatroni.length} from pg_settings
      where source = 'command line' and name = any ('{${ofPatroni.join()}}'))`,
    apply: () => 'Run this. It replaces ignore_slots, so add the entries that you have there',
    // The names of the slots change with the nodes, backups and streams, and Patroni matches only whole names.
    head: (cluster, database) =>
      `patronictl edit-config ${cluster} ` +
      `--set 'ignore_slots=[{type: logical, plugin: pgoutput, database: ${yamlText(database)}}]'`,
    parameter: (name, value) => ` --pg ${name}=${value}`,
    hasSlotRule: true,
    restart: (cluster) =>
      `When patronictl list shows a pending restart: patronictl restart ${cluster} --pending`,
    derived: { synchronous_standby_names: 'synchronous_mode', primary_slot_name: 'postgresql.use_slots' },
  },
};

/** SQL: the `ManagerId` of the server, or null. A provider may use a manager too, but its customers cannot reach it. */
export const managerSql = `case when ${providerSql} is not null then null
    ${Object.entries(managers)
      .map(([id, { sign }]) => `when ${sign} then '${id}'`)
      .join('\n    ')} end`;

/** SQL: the manager's name for the server and its standbys. Only plain names, because it goes into a shell. */
export const managedClusterSql = `coalesce(
    substring(current_setting('cluster_name') from '^[[:alnum:]][[:alnum:]_.-]*$'), 'NAME')`;

/** Turns a finding for an ordinary server into one that works where `alter system` does not. */
export function underManager({ manager, settings }: ServerFacts, finding: Finding): Finding {
  const { check, why, fix } = finding;
  const field = manager && managers[manager].derived[check];
  if (field) return { ...finding, why: `${why}. ${managers[manager].name} sets it if you use ${field}` };
  const setting = fix && settingChangedBy(fix);
  if (!setting) return finding;
  const statement = `${setting.name} = ${setting.value}`;
  if (manager !== null)
    return { ...finding, fix: { as: 'manager', statements: [statement], restart: fix.restart } };
  if (settings[setting.name]?.source !== 'command line') return finding;
  return {
    ...finding,
    why: `${why}. Set ${statement} on the command line of the server, and restart it`,
    fix: null,
  };
}

/** No role of pgquorum can read Patroni's configuration, so this is advice that stays. */
export const managerFindings = ({ manager, database }: ServerFacts): Omit<Finding, 'node'>[] =>
  manager !== null && managers[manager].hasSlotRule
    ? [
        {
          check: 'ignore_slots',
          severity: 'advice',
          seen: `${managers[manager].name} manages the server`,
          why:
            'it drops the logical slots that it does not know, and the node must then be resynced. Make sure that ' +
            `patronictl show-config has ignore_slots for database ${database}: pgquorum cannot see that. ` +
            'With standbys, also install the callback drop-old-slots.sh (docs/operating/deploying.md)',
          fix: null,
        },
      ]
    : [];

/** The configuration that the operator gives to the manager of a server. */
export interface ManagerSetup {
  readonly name: string;
  /** Tells the operator how to apply `configuration`. */
  readonly apply: string;
  /** A command line for Patroni, and YAML for CloudNativePG. Null if there is nothing to change. */
  readonly configuration: string | null;
  /** How the server is restarted afterwards. Null if that is not needed. */
  readonly restart: string | null;
}

/** `fixes` are those of `fixedInSetup`. */
export function managerSetupOf(facts: ServerFacts, fixes: readonly Fix[]): ManagerSetup | null {
  if (facts.manager === null) return null;
  const { name, apply, head, parameter, hasSlotRule, restart } = managers[facts.manager];
  const own = fixes.filter((fix) => fix.as === 'manager');
  const values = new Map(own.map(({ statements }) => statements[0]!.split(' = ') as [string, string]));
  const parameters = [...values.keys()].toSorted().map((setting) => parameter(setting, values.get(setting)!));
  return {
    name,
    apply: apply(facts.managedCluster),
    configuration:
      hasSlotRule || own.length > 0 ? head(facts.managedCluster, facts.database) + parameters.join('') : null,
    restart: own.some((fix) => fix.restart) ? restart(facts.managedCluster) : null,
  };
}
