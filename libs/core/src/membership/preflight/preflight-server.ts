/** Checks the settings and the free resources of one server. Pure. */
import { quoteName, quoteText } from '../../postgres/identifier.ts';
import type { Finding, Fix, NodeLook, PreflightNeeds, ServerFacts, Severity } from './preflight-facts.ts';

export type Reached = Extract<NodeLook, { reached: true }>;
type Rule = (look: Reached, needs: PreflightNeeds, nodes: number) => Finding[];

export const finding = (
  look: NodeLook,
  check: string,
  severity: Severity,
  said: { readonly seen: string; readonly why: string; readonly fix?: Fix | null },
): Finding => ({ node: look.name, check, severity, fix: null, ...said });

export const bySuperuser = (...statements: string[]): Fix => ({
  statements,
  as: 'superuser',
  restart: false,
});
export const byOwner = (...statements: string[]): Fix => ({ statements, as: 'owner', restart: false });
const afterRestart = (statement: string): Fix => ({
  statements: [statement],
  as: 'superuser',
  restart: true,
});
const readOnly = 'default_transaction_read_only';
const reload = 'select pg_reload_conf()';

/** Returns statements that change the setting at the level where it was set: role, database or server. */
function fixSetting(name: string, value: string, facts: ServerFacts): Fix {
  const fix = changeSetting(name, value, facts);
  return name === readOnly ? { ...fix, statements: [`set ${readOnly} = off`, ...fix.statements] } : fix;
}

function changeSetting(name: string, value: string, { settings, role, database }: ServerFacts): Fix {
  switch (settings[name]?.source) {
    case 'user':
      return bySuperuser(`alter role ${quoteName(role.name)} set ${name} = ${quoteText(value)}`);
    case 'database':
      return bySuperuser(`alter database ${quoteName(database)} set ${name} = ${quoteText(value)}`);
    case 'database user':
      return bySuperuser(
        `alter role ${quoteName(role.name)} in database ${quoteName(database)} set ${name} = ${quoteText(value)}`,
      );
    default:
      return bySuperuser(`alter system set ${name} = ${quoteText(value)}`, reload);
  }
}

const valueOf = ({ facts }: Reached, name: string): string | undefined => facts.settings[name]?.value;
const numberOf = (look: Reached, name: string): number => Number(valueOf(look, name) ?? 0);

/** Makes a rule that reports the setting if its value is bad. */
const wanted =
  (
    name: string,
    rule: {
      readonly severity: Severity;
      readonly bad: (value: string) => boolean;
      readonly to: string;
      readonly why: string;
      readonly restart?: boolean;
    },
  ): Rule =>
  (look) => {
    const value = valueOf(look, name);
    if (value === undefined || !rule.bad(value)) return [];
    const fix = rule.restart
      ? afterRestart(`alter system set ${name} = ${quoteText(rule.to)}`)
      : fixSetting(name, rule.to, look.facts);
    return [finding(look, name, rule.severity, { seen: `${name} is ${value}`, why: rule.why, fix })];
  };

const isOff = (value: string): boolean => value === 'off';
const isPositive = (value: string): boolean => Number(value) > 0;

const settingRules: readonly Rule[] = [
  // This rule comes first, because the statements of all others fail while the setting is on.
  wanted(readOnly, {
    severity: 'error',
    bad: (value) => value === 'on',
    to: 'off',
    why: 'a node must accept writes',
  }),
  wanted('wal_level', {
    severity: 'error',
    bad: (value) => value !== 'logical',
    to: 'logical',
    why: 'otherwise pgquorum cannot read changes from the WAL',
    restart: true,
  }),
  wanted('fsync', {
    severity: 'error',
    bad: isOff,
    to: 'on',
    why: 'a crash of the machine loses acknowledged writes, and can damage the database',
  }),
  wanted('full_page_writes', {
    severity: 'error',
    bad: isOff,
    to: 'on',
    why: 'a crash of the machine while it writes a page can damage the database',
  }),
  wanted('synchronous_commit', {
    severity: 'warning',
    bad: isOff,
    to: 'on',
    why: "a crash can lose commits that were already acknowledged to SQL clients; pgquorum's own sessions set it to on",
  }),
  wanted('max_slot_wal_keep_size', {
    severity: 'warning',
    bad: (value) => value === '-1',
    to: '16GB',
    why: 'slots keep WAL for nodes that are down: without a limit this fills the disk and stops the node',
  }),
  wanted('idle_replication_slot_timeout', {
    severity: 'warning',
    bad: isPositive,
    to: '0',
    why: 'a node that is down for longer loses its slot, and must be resynced',
  }),
  wanted('max_prepared_transactions', {
    severity: 'advice',
    bad: (value) => value === '0',
    to: '64',
    why: 'applications with two-phase commit need prepared transactions; pgquorum does not',
    restart: true,
  }),
  wanted('max_parallel_maintenance_workers', {
    severity: 'advice',
    bad: (value) => value === '0',
    to: '2',
    why: 'only one process builds a vector index',
  }),
  wanted('max_worker_processes', {
    severity: 'advice',
    bad: (value) => Number(value) < 4,
    to: '8',
    why: 'there are no workers to build vector indexes in parallel',
    restart: true,
  }),
  ...['statement_timeout', 'transaction_timeout', 'idle_session_timeout'].map((name) =>
    wanted(name, {
      severity: 'warning',
      bad: isPositive,
      to: '0',
      why: "it terminates pgquorum's long statements and idle sessions: set it for the roles of applications instead",
    }),
  ),
];

/** A node needs one slot and one WAL sender for each process that reads from it. */
const readersOf = (nodes: number, { log }: PreflightNeeds): number => (log === 'kafka' ? 1 : nodes - 1);

const room =
  (check: 'max_replication_slots' | 'max_wal_senders', of: 'slots' | 'walSenders', what: string): Rule =>
  (look, needs, nodes) => {
    const { used, ours } = look.facts[of];
    const max = numberOf(look, check);
    const need = readersOf(nodes, needs);
    const left = max - (used - ours);
    if (left >= need) return [];
    return [
      finding(look, check, 'error', {
        seen: `${max} ${what}: others use ${used - ours}, ${left} are left, and pgquorum needs ${need}`,
        why:
          needs.log === 'kafka'
            ? 'the replicator that fills the topic needs one'
            : 'each other node needs one to read changes',
        fix: afterRestart(`alter system set ${check} = '${used - ours + need + 5}'`),
      }),
    ];
  };

/**
 * Connections that replicators use on a node, measured with two lanes for each edge. `itself` is for the node, and
 * `eachOther` is for each other node.
 */
const ofReplicators = { itself: 17, eachOther: 12 };

const connections: Rule = (look, { connectionsPerNode }, nodes) => {
  const { facts } = look;
  const left =
    numberOf(look, 'max_connections') - numberOf(look, 'superuser_reserved_connections') - facts.connections;
  const forReplicators = ofReplicators.itself + (nodes - 1) * ofReplicators.eachOther;
  const want = connectionsPerNode + forReplicators;
  const why =
    `replicators use up to ${forReplicators}, and each gateway up to ${connectionsPerNode} ` +
    '(PGQUORUM_CONNECTIONS_PER_NODE)';
  const found: Finding[] = [];
  if (left < want)
    found.push(
      finding(look, 'max_connections', 'warning', {
        seen: `${left} connections left`,
        why: `${why}; without a free connection, pgquorum waits or fails`,
        fix: afterRestart(`alter system set max_connections = '${numberOf(look, 'max_connections') + want}'`),
      }),
    );
  if (facts.role.connectionLimit >= 0 && facts.role.connectionLimit < want)
    found.push(
      finding(look, 'connection_limit', 'warning', {
        seen: `role ${facts.role.name} is limited to ${facts.role.connectionLimit} connections`,
        why,
        fix: bySuperuser(`alter role ${quoteName(facts.role.name)} connection limit -1`),
      }),
    );
  return found;
};

const gib = (bytes: number): string => `${(bytes / 2 ** 30).toFixed(1)} GiB`;

const disk: Rule = (look) => {
  const { disk: found, role, may } = look.facts;
  if (found === null) {
    if (may.readSettings) return [];
    return [
      finding(look, 'disk', 'advice', {
        seen: 'the free disk space is not known',
        why: 'preflight can check the disk only if the data folder is on this machine and the role may read its path',
        fix: bySuperuser(`grant pg_read_all_settings to ${quoteName(role.name)}`),
      }),
    ];
  }
  const keepMib = numberOf(look, 'max_slot_wal_keep_size');
  const keep = keepMib > 0 ? keepMib * 2 ** 20 : 0;
  const short = found.freeBytes < keep || found.freeBytes < found.totalBytes / 10;
  if (!short) return [];
  return [
    finding(look, 'disk', 'warning', {
      seen: `${gib(found.freeBytes)} of ${gib(found.totalBytes)} are free`,
      why:
        `a full disk stops the node, and slots may keep ${keep > 0 ? gib(keep) : 'any amount of'} WAL: ` +
        'free some space, or lower max_slot_wal_keep_size',
    }),
  ];
};

const server: Rule = (look) => {
  const { version, inRecovery, encoding, database } = look.facts;
  const found: Finding[] = [];
  if (version < 150000)
    found.push(
      finding(look, 'version', 'error', {
        seen: `Postgres ${Math.floor(version / 10000)}`,
        why: 'Postgres 15 or newer is needed: upgrade the server',
      }),
    );
  if (inRecovery)
    found.push(
      finding(look, 'standby', 'error', {
        seen: 'the server is a standby',
        why: 'a node must accept writes: use the address of the primary',
      }),
    );
  if (encoding !== 'UTF8')
    found.push(
      finding(look, 'encoding', 'error', {
        seen: `database ${database} has the encoding ${encoding}`,
        why:
          'strings of other nodes could not be stored, and keys would have other hashes. The encoding cannot be ' +
          "changed: create another database with encoding 'UTF8' template template0",
      }),
    );
  return found;
};

export const serverRules: readonly Rule[] = [
  server,
  ...settingRules,
  room('max_replication_slots', 'slots', 'replication slots'),
  room('max_wal_senders', 'walSenders', 'WAL senders'),
  connections,
  disk,
];
