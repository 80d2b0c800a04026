/**
 * Checks whether databases can become nodes, or still work as nodes. It turns the facts from preflight.pg.ts into
 * findings. Each finding has a reason, and the statements that fix the problem. Pure.
 */
import { drifts, offsetsAgainstMedian, type ClockSample } from '../../model/clock-drift.ts';
import { briefOriginsMax, transactionsAtOnce } from '../../postgres/connection-shares.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { byCondition, isCondition } from '../../postgres/sqlstate.ts';
import type { DoubtFact, Finding, Fix, Inspection, PreflightNeeds, ServerFacts, Severity } from './facts.ts';
import { failoverFindings } from './failover.ts';
import { managerFindings, managerSetupOf, underManager, type ManagerSetup } from './managers.ts';
import { atProvider, howToReplicate } from './providers.ts';

export interface PreflightNode {
  readonly name: string;
  readonly reached: boolean;
  /** Null if the node was not reached. */
  readonly version: number | null;
  readonly pgvector: string | null;
  readonly initialized: boolean;
  /** Null unless Patroni or CloudNativePG manages the server. */
  readonly manager: ManagerSetup | null;
}

export interface PreflightReport {
  /** True if no finding is an error. */
  readonly ok: boolean;
  readonly nodes: readonly PreflightNode[];
  /** The worst first. */
  readonly findings: readonly Finding[];
}

const order: Readonly<Record<Severity, number>> = { error: 0, warning: 1, advice: 2 };

export function preflightReport(inspections: readonly Inspection[], needs: PreflightNeeds): PreflightReport {
  const reached = inspections.filter((inspection): inspection is Reached => inspection.reached);
  const factor =
    reached.map(({ facts }) => facts.initialized?.factor).find(Boolean) ?? needs.replicationFactor ?? 'all';
  const peers = peersWith(inspections.length, factor);
  const findings = [
    ...inspections.flatMap((inspection) => (inspection.reached ? [] : [unreached(inspection)])),
    ...reached.flatMap((inspection) => [
      ...serverRules.flatMap((rule) =>
        rule(inspection, needs, Math.max(peers, inspection.facts.initialized?.peers ?? 0)),
      ),
      ...between(inspection),
      ...rights(inspection),
      ...foreignTables(inspection),
      ...vectorFaults(inspection),
      ...vectorPlace(inspection),
      ...othersRule(inspection),
      ...collections(inspection),
      ...filters(inspection),
      ...inDoubt(inspection),
      ...identity(inspection, needs),
    ]),
    ...vectors(reached),
    ...together(reached, needs),
  ].map((found) => {
    const facts = reached.find(({ name }) => name === found.node)?.facts;
    return facts === undefined ? found : underManager(facts, atProvider(facts.provider, found));
  });
  const fixesOf = (name: string): Fix[] =>
    fixedInSetup(findings.filter(({ node }) => node === name)).map(({ fix }) => fix!);
  return {
    ok: findings.every(({ severity }) => severity !== 'error'),
    nodes: inspections.map((inspection) => ({
      name: inspection.name,
      reached: inspection.reached,
      version: inspection.reached ? inspection.facts.version : null,
      pgvector: inspection.reached ? inspection.facts.vector.installed : null,
      initialized: inspection.reached && inspection.facts.initialized !== null,
      manager: inspection.reached ? managerSetupOf(inspection.facts, fixesOf(inspection.name)) : null,
    })),
    findings: findings.toSorted((a, b) => order[a.severity] - order[b.severity]),
  };
}

/**
 * Setting up fixes all errors, and the findings of these checks. The fixes of other warnings take something away from
 * other users of the server, such as a timeout or a privilege. Nobody should run such fixes as a part of a longer
 * script.
 */
const alsoFixed = new Set([
  'max_slot_wal_keep_size',
  'max_replication_slots',
  'max_wal_senders',
  'max_connections',
  'max_prepared_transactions',
  'connection_limit',
  'create_temporary',
  'session_replication_role',
  'replication_origins',
  'max_replication_origins',
  'table_owner',
]);

/** Those findings of one node that its setup script, or the configuration for its manager, fixes. */
export function fixedInSetup(findings: readonly Finding[]): Finding[] {
  const fixable = findings.filter(
    ({ fix, severity, check }) => fix !== null && (severity === 'error' || alsoFixed.has(check)),
  );
  // Advice alone is no reason for a restart.
  const restarts = fixable.some(({ fix, severity }) => fix!.restart && severity !== 'advice');
  // Two findings may raise the same limit. The greater value must come last, so that it stays.
  const limitOf = ({ fix }: Finding): number => Number(/(\d+)'?$/.exec(fix!.statements[0]!)?.[1] ?? 0);
  const afterwards = fixable.filter(({ fix }) => fix!.restart).toSorted((a, b) => limitOf(a) - limitOf(b));
  return [...fixable.filter(({ fix }) => !fix!.restart), ...(restarts ? afterwards : [])];
}

/**
 * The greatest number of peers that a node can have. While shards move, a node replicates with two replica sets, plus
 * the nodes that are left over when the nodes are divided into sets.
 */
export const peersWith = (nodes: number, factor: number | 'all'): number =>
  Math.min(nodes, factor === 'all' ? nodes : 2 * factor + (nodes % factor)) - 1;

function unreached(inspection: Extract<Inspection, { reached: false }>): Finding {
  const { role, database } = inspection.login;
  if (isCondition(inspection.sqlstate, 'insufficient_privilege'))
    return finding(inspection, 'connection', 'error', {
      seen: inspection.message,
      why: `the owner of the database must allow role ${role} to connect`,
      fix: byOwner(`grant connect on database ${quoteName(database)} to ${quoteName(role)}`),
    });
  const why = {
    invalid_password: 'the password is wrong, or there is no such role',
    invalid_authorization_specification:
      'pg_hba.conf does not allow the role to connect from here, or there is no such role',
    invalid_catalog_name: 'there is no such database: pgquorum init shows how to create it',
    too_many_connections: 'the server has no free connection',
  };
  return finding(inspection, 'connection', 'error', {
    seen: inspection.message,
    why:
      byCondition(why, inspection.sqlstate) ??
      (inspection.lacksPassword
        ? 'the cluster stores no password: give it to every process in a file, unless a listed node has the same one'
        : 'gateways and replicators must reach the database: check the address, the firewall and the server'),
  });
}

/** Checks the connection to the server: a pooler in between, settings that get lost, and refused replication. */
function between(inspection: Reached): Finding[] {
  const found: Finding[] = [];
  if (inspection.pooler !== 'none')
    found.push(
      finding(inspection, 'pooler', inspection.pooler === 'transaction' ? 'error' : 'warning', {
        seen: `a connection pooler in ${inspection.pooler} mode answers at this address`,
        why:
          inspection.pooler === 'transaction'
            ? 'sessions would share locks and settings, so two processes could do the same work at once: use the ' +
              'address of the server'
            : 'replication needs its own connections to the server: use the address of the server',
      }),
    );
  if (inspection.lostSettings.length > 0)
    found.push(
      finding(inspection, 'session_settings', 'error', {
        seen: `the sessions of pgquorum do not get their values of ${inspection.lostSettings.join(', ')}`,
        why:
          'durable commits and equal rows depend on the settings with which a session begins, and a proxy may ' +
          'drop them: use the address of the server',
      }),
    );
  if (inspection.replicationRefused !== null)
    found.push(
      finding(inspection, 'replication_connection', 'error', {
        seen: inspection.replicationRefused,
        why:
          'pgquorum reads changes over a replication connection: the role needs REPLICATION, and pg_hba.conf ' +
          'needs a line for this database (a line for "replication" does not count)',
      }),
    );
  return found;
}

interface Right {
  readonly check: string;
  readonly severity: Severity;
  readonly lacks: boolean;
  readonly seen: string;
  readonly why: string;
  readonly fix: Fix | null;
}

const rights = (inspection: Reached): Finding[] =>
  [...neededRights(inspection.facts), ...databaseRights(inspection.facts), ...usefulRights(inspection.facts)]
    .filter(({ lacks }) => lacks)
    .map(({ check, severity, seen, why, fix }) => finding(inspection, check, severity, { seen, why, fix }));

function neededRights({ role, may, provider, foreignObjects }: ServerFacts): Right[] {
  const name = quoteName(role.name);
  const way = howToReplicate(provider, name);
  return [
    {
      check: 'replication_role',
      severity: 'error',
      lacks: !may.replicate,
      seen: `role ${role.name} may not replicate`,
      why: `pgquorum creates and reads replication slots${'advice' in way ? `: ${way.advice}` : ''}`,
      fix: 'statement' in way ? bySuperuser(way.statement) : null,
    },
    {
      check: 'ownership',
      severity: 'error',
      lacks: foreignObjects.length > 0,
      seen: `other roles own ${foreignObjects.length} objects of schema pgquorum, such as ${foreignObjects[0]?.name}`,
      why: 'triggers and migrations run as the owner',
      fix: bySuperuser(
        ...foreignObjects.map(({ kind, name: object }) => `alter ${kind} ${object} owner to ${name}`),
      ),
    },
  ];
}

/** Rights that the owner of the database has. If pgquorum's role is not the owner, the owner has to grant them. */
function databaseRights({ role, may, database, databaseOwner, publicOwner }: ServerFacts): Right[] {
  const name = quoteName(role.name);
  const where = `in database ${database}, which belongs to role ${databaseOwner}`;
  const inPublic = `grant usage, create on schema public to ${name}`;
  return [
    {
      check: 'create_in_database',
      severity: 'error',
      lacks: !may.createInDatabase,
      seen: `role ${role.name} may not create schemas ${where}`,
      why: 'pgquorum creates its schema and a publication',
      fix: byOwner(`grant create on database ${quoteName(database)} to ${name}`),
    },
    {
      check: 'create_in_public',
      severity: 'error',
      lacks: !may.createInPublic || publicOwner === null,
      seen: `role ${role.name} may not create tables in schema public`,
      why: 'pgquorum creates the tables of new collections there',
      fix:
        publicOwner === 'other'
          ? bySuperuser(inPublic)
          : byOwner(...(publicOwner === null ? ['create schema public'] : []), inPublic),
    },
    {
      check: 'create_temporary',
      severity: 'warning',
      lacks: !may.createTemporary,
      seen: `role ${role.name} may not create temporary tables ${where}`,
      why: 'pgquorum tries each change of a table on a temporary copy first, and table topics need them too',
      fix: byOwner(`grant temporary on database ${quoteName(database)} to ${name}`),
    },
  ];
}

/**
 * Finds tables with vectors that other roles own. The fix grants the owner's role to pgquorum. If the owner can act as
 * a superuser, that would endanger the whole server. If the owner is a member of pgquorum's role, the grant would be
 * circular. In these cases the fix changes the owner of the tables instead.
 */
function foreignTables(inspection: Reached): Finding[] {
  const { role, foreignTables: all } = inspection.facts;
  const name = quoteName(role.name);
  return [...Map.groupBy(all, ({ owner }) => owner)].map(([owner, tables]) =>
    finding(inspection, 'table_owner', 'advice', {
      seen: `role ${owner} owns tables with vectors, such as ${tables[0]!.name}`,
      why: `to attach a table, role ${role.name} needs the rights of its owner`,
      fix: tables[0]!.isOwnerGrantable
        ? bySuperuser(`grant ${quoteName(owner)} to ${name}`)
        : bySuperuser(...tables.map((table) => `alter table ${table.name} owner to ${name}`)),
    }),
  );
}

const sentAgain =
  'the node sends every row that it has received to all other nodes again, which discard it: with n nodes, the links ' +
  'carry n times as many bytes as needed';

function usefulRights({ role, may }: ServerFacts): Right[] {
  const name = quoteName(role.name);
  const { waysToSuperuser: ways = [] } = role;
  return [
    {
      check: 'superuser',
      severity: 'warning',
      lacks: role.superuser || ways.length > 0,
      seen: role.superuser
        ? `role ${role.name} is a superuser`
        : `role ${role.name} can become a superuser through ${ways.join(', ')}`,
      why: 'pgquorum needs no superuser: a mistake, or a stolen password, could damage the whole server',
      fix: bySuperuser(
        ...(role.superuser ? [`alter role ${name} nosuperuser`] : []),
        ...ways.map((way) => `revoke ${quoteName(way)} from ${name}`),
      ),
    },
    {
      check: 'session_replication_role',
      severity: 'advice',
      lacks: !may.replicaRole,
      seen: `role ${role.name} may not set session_replication_role`,
      why: "the users' own triggers and foreign keys run again on each node that applies a change",
      fix: bySuperuser(`grant set on parameter session_replication_role to ${name}`),
    },
    {
      check: 'replication_origins',
      severity: 'advice',
      lacks: may.originsRefused.length > 0,
      seen: `role ${role.name} may not use replication origins`,
      why: sentAgain,
      fix: bySuperuser(`grant execute on function ${may.originsRefused.join(', ')} to ${name}`),
    },
  ];
}

function collections(inspection: Reached): Finding[] {
  const { role } = inspection.facts;
  return inspection.facts.collections.flatMap(({ name, schema, table, identity: kind, owned }) => {
    const quoted = quoteTable({ schema, name: table });
    const found: Finding[] = [];
    if (kind === 'n' || kind === 'f')
      found.push(
        finding(inspection, 'replica_identity', kind === 'n' ? 'error' : 'warning', {
          seen:
            `table ${schema}.${table} of collection ${name} has the replica identity ` +
            `${kind === 'n' ? 'nothing' : 'full'}`,
          why:
            kind === 'n'
              ? 'Postgres refuses updates and deletes while the table is published'
              : 'each update writes the whole old row to the WAL, with its embedding, although nothing reads it',
          fix: {
            statements: [`alter table ${quoted} replica identity default`],
            as: 'role',
            restart: false,
          },
        }),
      );
    if (!owned)
      found.push(
        finding(inspection, 'ownership', 'error', {
          seen: `table ${schema}.${table} of collection ${name} belongs to another role`,
          why: 'only the owner can publish the table and change its triggers',
          fix: bySuperuser(`alter table ${quoted} owner to ${quoteName(role.name)}`),
        }),
      );
    return found;
  });
}

const manyRows = 10_000;
const manyScans = 100;

/**
 * Advises an index on the metadata of a large table that is often scanned. A search reads the whole table if few rows
 * pass its filter and no index finds them. Other statements may have read the table too, so this is only advice.
 */
const filters = (inspection: Reached): Finding[] =>
  inspection.facts.collections.flatMap(
    ({ name, schema, table, rows, scans, metadata, isAttached, isMetadataIndexed }) => {
      if (metadata === null || isMetadataIndexed || rows < manyRows || scans < manyScans) return [];
      const quoted = quoteTable({ schema, name: table });
      return [
        finding(inspection, 'metadata_index', 'advice', {
          seen:
            `table ${schema}.${table} of collection ${name} has about ${rows} rows, and ${scans} sequential ` +
            'scans have read all of it',
          why: `a search does that when few rows pass its filter${
            isAttached
              ? ''
              : `; PATCH /v1/collections/${name} {"metadataIndex": true} creates an index on all nodes`
          }`,
          fix: isAttached
            ? {
                statements: [
                  `create index concurrently on ${quoted} using gin (${quoteName(metadata)} jsonb_path_ops)`,
                ],
                as: 'role',
                restart: false,
              }
            : null,
        }),
      ];
    },
  );

/** Replicators settle a transaction whose gateway has died in much less time than this. */
const inDoubtSecondsMin = 30;
const inDoubtShownMax = 10;

const waitsFor: Readonly<Record<DoubtFact['state'], string>> = {
  undecided:
    'the cluster has not decided it. Start the replicator of this node, and bring back a majority of the voters: it ' +
    'is then committed or rolled back everywhere',
  committing:
    'the cluster has committed it. Start the node of this part and its replicator, which commits the part',
  aborting: 'the cluster has aborted it. Start the replicator of this node, which rolls this part back',
  redoing:
    'the cluster has committed it, but a node has lost its part. Start the replicator of this node, which writes the ' +
    'part again; if it runs, its log says what prevents that',
};

const inDoubt = (inspection: Reached): Finding[] =>
  inspection.facts.inDoubt
    .filter(({ seconds }) => seconds >= inDoubtSecondsMin)
    .slice(0, inDoubtShownMax)
    .map(({ id, node, state, seconds }) =>
      finding(inspection, 'transaction_in_doubt', 'warning', {
        seen: `the part of node ${node} in transaction ${id} has been in doubt for ${Math.round(seconds)} s (${state})`,
        why:
          `${waitsFor[state]}. Until then other transactions wait for its rows. Do not run COMMIT PREPARED or ` +
          'ROLLBACK PREPARED yourself: the other nodes may do the opposite',
      }),
    );

function identity(inspection: Reached, { cluster, log }: PreflightNeeds): Finding[] {
  const { initialized } = inspection.facts;
  if (
    initialized === null ||
    (initialized.cluster === cluster && initialized.name === inspection.name && initialized.log === log)
  )
    return [];
  return [
    finding(inspection, 'identity', 'error', {
      seen:
        `the database is node ${initialized.name} of cluster ${initialized.cluster}, ` +
        `with the change log ${initialized.log}`,
      why:
        `according to the settings it is ${inspection.name} of cluster ${cluster}, with the change log ${log}: ` +
        'a node cannot change its name or cluster, and its change log changes only with pgquorum move-to-kafka',
    }),
  ];
}

const parts = (version: string): number[] => version.split('.').map((part) => Number.parseInt(part, 10));

/** Returns a negative number if `a` is older. */
export function compareVersions(a: string, b: string): number {
  const left = parts(a);
  const right = parts(b);
  for (let at = 0; at < Math.max(left.length, right.length); at++) {
    const difference = (left[at] ?? 0) - (right[at] ?? 0);
    if (difference !== 0) return difference;
  }
  return 0;
}

/**
 * The types halfvec and sparsevec need version 0.7 of the extension. Searches use iterative scans, which continue until
 * enough rows pass a filter. These need version 0.8 of the library.
 */
const extensionMin = '0.7.0';
const pgvectorMin = '0.8.0';
const pgvectorSafe = '0.8.4';

/**
 * `installed` is the version of the extension in the database. `available` is the version that the server would
 * install, which is the version of its library.
 */
export const isPgvectorTooOld = (installed: string, available: string | null): boolean =>
  compareVersions(installed, extensionMin) < 0 || compareVersions(available ?? installed, pgvectorMin) < 0;

/**
 * Warns of known HNSW bugs in pgvector. The version of the library counts, not that of the extension in the database.
 * The index type `async` is not affected, because it uses no index of pgvector.
 */
function vectorFaults(inspection: Reached): Finding[] {
  const { installed, available, hnswIndex } = inspection.facts.vector;
  const library = available ?? installed;
  if (library === null || compareVersions(library, pgvectorMin) < 0) return [];
  if (hnswIndex == null || compareVersions(library, pgvectorSafe) >= 0) return [];
  return [
    finding(inspection, 'pgvector_faults', 'warning', {
      seen: `the server has pgvector ${library}, and the database has the HNSW index ${hnswIndex}`,
      why:
        `before ${pgvectorSafe}, vacuum can corrupt HNSW indexes, and before 0.8.2 a parallel build of one can ` +
        `overflow a buffer: install ${pgvectorSafe} or newer on the server, then run alter extension vector update`,
    }),
  ];
}

export const vectorIntoPublic = 'alter extension vector set schema public';

function vectorPlace(inspection: Reached): Finding[] {
  const { vectorSchema } = inspection.facts;
  if (vectorSchema === null || vectorSchema === 'public') return [];
  return [
    finding(inspection, 'pgvector_schema', 'error', {
      seen: `the extension vector is in schema ${vectorSchema}`,
      why:
        'pgquorum needs it in schema public. Columns and indexes follow the move, but queries and functions that ' +
        `name ${vectorSchema}.vector must be changed`,
      fix: bySuperuser(vectorIntoPublic),
    }),
  ];
}

function vectors(inspections: readonly Reached[]): Finding[] {
  const newest = inspections
    .flatMap(({ facts }) => facts.vector.installed ?? [])
    .toSorted(compareVersions)
    .at(-1);
  return inspections.flatMap((inspection) => {
    const { installed, available } = inspection.facts.vector;
    if (installed === null)
      return [
        finding(inspection, 'pgvector', 'error', {
          seen:
            available === null
              ? 'the server has no pgvector'
              : 'the extension vector is not created in the database',
          why:
            available === null
              ? 'collections have vector columns: install pgvector on the server, or enable it at your provider'
              : 'collections have vector columns',
          fix: available === null ? null : bySuperuser('create extension vector schema public'),
        }),
      ];
    const tooOld = isPgvectorTooOld(installed, available);
    const behind = newest !== undefined && compareVersions(installed, newest) < 0;
    const outdated = available !== null && compareVersions(installed, available) < 0;
    if (!tooOld && !behind && !outdated) return [];
    return [
      finding(inspection, 'pgvector', tooOld ? 'error' : behind ? 'warning' : 'advice', {
        seen:
          `pgvector ${installed}${outdated ? `, ${available} is installed on the server` : ''}` +
          (behind ? `, another node has ${newest}` : ''),
        why: tooOld
          ? `${pgvectorMin} or newer is needed on the server`
          : behind
            ? 'searches should have the same results on all nodes, and all nodes should support the same indexes'
            : 'the server has the newer version, but the database does not use it yet',
        fix: outdated ? bySuperuser('alter extension vector update') : null,
      }),
    ];
  });
}

/** Compares the nodes with each other. */
function together(inspections: readonly Reached[], { clockDriftMaxMs }: PreflightNeeds): Finding[] {
  const seen = new Map<string, string>();
  const twice = inspections.flatMap((inspection) => {
    const database = `${inspection.facts.systemIdentifier} ${inspection.facts.databaseOid}`;
    const first = seen.get(database);
    seen.set(database, first ?? inspection.name);
    return first === undefined
      ? []
      : [
          finding(inspection, 'same_database', 'error', {
            seen: `the database belongs to node ${first}, or is a copy of its files`,
            why: 'each node needs a database of its own',
          }),
        ];
  });
  const majors = new Set(inspections.map(({ facts }) => Math.floor(facts.version / 10_000)));
  const oldest = Math.min(...majors);
  const versions = inspections
    .filter(({ facts }) => majors.size > 1 && Math.floor(facts.version / 10_000) === oldest)
    .map((inspection) =>
      finding(inspection, 'versions', 'advice', {
        seen: `Postgres ${oldest}, other nodes have ${[...majors].filter((major) => major !== oldest).join(', ')}`,
        why:
          'this is fine during an upgrade. Complete the upgrade soon: statements that only the newer version ' +
          'knows fail on this node',
      }),
    );
  const clocks = new Map<number, ClockSample>(
    inspections.flatMap((inspection, at) =>
      inspection.clock === null ? [] : [[at, inspection.clock] as const],
    ),
  );
  const drifting = [...offsetsAgainstMedian([clocks])].flatMap(([at, offsetMs]) =>
    drifts(offsetMs, clockDriftMaxMs)
      ? [
          finding(inspections[at]!, 'clock', 'warning', {
            seen:
              `the clock is ${Math.abs(offsetMs)} ms ${offsetMs > 0 ? 'ahead of' : 'behind'} the median of the ` +
              'nodes',
            why: 'of two concurrent writes, the later one wins, so a clock that is ahead wins too often: use NTP',
          }),
        ]
      : [],
  );
  return [...twice, ...versions, ...otherLocales(inspections), ...drifting];
}

/** Compares with the first node, which usually has the data of the application. */
function otherLocales([first, ...others]: readonly Reached[]): Finding[] {
  // `en_US.UTF-8` and `en_US.utf8` are the same locale.
  const plain = ({ facts }: Reached): string => facts.locale.toLowerCase().replaceAll('utf-8', 'utf8');
  return others
    .filter((inspection) => plain(inspection) !== plain(first!))
    .map((inspection) =>
      finding(inspection, 'locale', 'warning', {
        seen: `the locale is ${inspection.facts.locale}, but node ${first!.name} has ${first!.facts.locale}`,
        why:
          'order by, lower() and unique indexes on it may give other results here, for example after a failover. ' +
          'The locale cannot be changed: create another database with the same locale',
      }),
    );
}

// The settings and the free resources of one server
// -----------------------------------------------------------------------------

type Reached = Extract<Inspection, { reached: true }>;
type Rule = (inspection: Reached, needs: PreflightNeeds, peers: number) => Finding[];

const finding = (
  inspection: Inspection,
  check: string,
  severity: Severity,
  said: { readonly seen: string; readonly why: string; readonly fix?: Fix | null },
): Finding => ({ node: inspection.name, check, severity, fix: null, ...said });

const bySuperuser = (...statements: string[]): Fix => ({
  statements,
  as: 'superuser',
  restart: false,
});
const byOwner = (...statements: string[]): Fix => ({ statements, as: 'owner', restart: false });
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
const numberOf = (inspection: Reached, name: string): number => Number(valueOf(inspection, name) ?? 0);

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
  (inspection) => {
    const value = valueOf(inspection, name);
    if (value === undefined || !rule.bad(value)) return [];
    const fix = rule.restart
      ? afterRestart(`alter system set ${name} = ${quoteText(rule.to)}`)
      : fixSetting(name, rule.to, inspection.facts);
    return [finding(inspection, name, rule.severity, { seen: `${name} is ${value}`, why: rule.why, fix })];
  };

const isOff = (value: string): boolean => value === 'off';
const isPositive = (value: string): boolean => Number(value) > 0;

export const walKeptAdvised = '16GB';

const settingRules: readonly Rule[] = [
  // This rule comes first, because the fixes of all other rules fail while default_transaction_read_only is on.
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
    to: walKeptAdvised,
    why: 'slots keep WAL for nodes that are down: without a limit this fills the disk and stops the node',
  }),
  wanted('idle_replication_slot_timeout', {
    severity: 'warning',
    bad: isPositive,
    to: '0',
    why: 'a node that is down for longer loses its slot, and must be resynced',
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
const readersOf = (peers: number, { log }: PreflightNeeds): number => (log === 'kafka' ? 1 : peers);

/** The slots that backups need. Each backup archives changes from its own slot, and overlaps with the next backup. */
const ofArchives = 2;

const room =
  (check: 'max_replication_slots' | 'max_wal_senders', of: 'slots' | 'walSenders', what: string): Rule =>
  (inspection, needs, peers) => {
    const { used, ours } = inspection.facts[of];
    const max = numberOf(inspection, check);
    const need = readersOf(peers, needs);
    const left = max - (used - ours);
    if (left >= nodeNeeds(peers, needs).slots) return [];
    const fix = afterRestart(`alter system set ${check} = '${used - ours + need + 5}'`);
    if (left >= need)
      return [
        finding(inspection, check, 'warning', {
          seen: `${max} ${what}: ${left - need} left for the archive of backups, which needs ${ofArchives}`,
          why: 'scheduled backups fail without them: each reads the changes until the next one has taken over',
          fix,
        }),
      ];
    return [
      finding(inspection, check, 'error', {
        seen: `${max} ${what}: others use ${used - ours}, ${left} are left, and pgquorum needs ${need}`,
        why:
          needs.log === 'kafka'
            ? 'the replicator that fills the topic needs one'
            : 'each peer needs one to read changes',
        fix,
      }),
    ];
  };

/**
 * Connections that replicators use on a node, measured with two lanes for each edge. `itself` is for the node, and
 * `eachPeer` is for each of its peers.
 */
const ofReplicators = { itself: 18, eachPeer: 12 };

const connections: Rule = (inspection, needs, peers) => {
  const { facts } = inspection;
  const left =
    numberOf(inspection, 'max_connections') -
    numberOf(inspection, 'superuser_reserved_connections') -
    facts.connections;
  const { forReplicators, forTransactions } = nodeNeeds(peers, needs);
  const want = needs.connectionsPerNode + forReplicators + forTransactions;
  // If only the connections for transactions are lacking, that is just advice: many users run no transactions.
  const severityOf = (free: number): Severity => (free < want - forTransactions ? 'warning' : 'advice');
  const why =
    `replicators use up to ${forReplicators}, and each gateway up to ${needs.connectionsPerNode} ` +
    `(PGQUORUM_CONNECTIONS_PER_NODE), and ${forTransactions} more for transactions (PGQUORUM_OPEN_TRANSACTIONS_MAX)`;
  const found: Finding[] = [];
  if (left < want)
    found.push(
      finding(inspection, 'max_connections', severityOf(left), {
        seen: `${left} connections left`,
        why: `${why}; without a free connection, pgquorum waits or fails`,
        fix: afterRestart(
          `alter system set max_connections = '${numberOf(inspection, 'max_connections') + want}'`,
        ),
      }),
    );
  if (facts.role.connectionLimit >= 0 && facts.role.connectionLimit < want)
    found.push(
      finding(inspection, 'connection_limit', severityOf(facts.role.connectionLimit), {
        seen: `role ${facts.role.name} is limited to ${facts.role.connectionLimit} connections`,
        why,
        fix: bySuperuser(`alter role ${quoteName(facts.role.name)} connection limit -1`),
      }),
    );
  return found;
};

/** The advised max_prepared_transactions. It is enough for two gateways, and each unit costs a little shared memory. */
export const preparedTransactionsAdvised = 64;

const prepared: Rule = (inspection, needs) => {
  const name = 'max_prepared_transactions';
  const max = numberOf(inspection, name);
  const want = transactionsAtOnce(needs);
  if (valueOf(inspection, name) === undefined || max >= want) return [];
  const used = inspection.facts.collections.find(({ hasTwoPhases }) => hasTwoPhases);
  if (max > 0 && used === undefined) return [];
  const effect =
    max === 0
      ? 'a transaction that writes on several nodes is refused. At quorum and all, so is one that writes and has a ' +
        'locking read, or that writes to a leased collection'
      : `each gateway may prepare ${want} transactions at once, and those that find no room must be retried`;
  const when =
    used === undefined
      ? 'This matters only with locking reads, or with collections that are leased or held in parts'
      : `This matters because transactions on collection ${used.name} may need two phases`;
  return [
    finding(inspection, name, max === 0 && used !== undefined ? 'warning' : 'advice', {
      seen: `${name} is ${max}`,
      why: `${effect}. ${when}. Set the same value on the standbys of this server first, or they stop replaying`,
      fix: afterRestart(`alter system set ${name} = '${Math.max(preparedTransactionsAdvised, want)}'`),
    }),
  ];
};

const unpreparableTriggers: Rule = (inspection) =>
  inspection.facts.collections.flatMap((collection) =>
    collection.unpreparableTriggers.map((trigger) =>
      finding(inspection, 'unpreparable_trigger', collection.hasTwoPhases ? 'warning' : 'advice', {
        seen: `trigger ${trigger} of collection ${collection.name} seems to use NOTIFY or a temporary table`,
        why:
          'Postgres cannot prepare a transaction that has used either, so a gateway transaction that fires the ' +
          'trigger and needs two phases is refused. Change the trigger if you need such transactions; a change ' +
          'stream can replace NOTIFY',
        fix: null,
      }),
    ),
  );

const gib = (bytes: number): string => `${(bytes / 2 ** 30).toFixed(1)} GiB`;

const disk: Rule = (inspection) => {
  const { disk: found, role, may } = inspection.facts;
  if (found === null) {
    if (may.readSettings) return [];
    return [
      finding(inspection, 'disk', 'advice', {
        seen: 'the free disk space is not known',
        why: 'preflight can check the disk only if the data folder is on this machine and the role may read its path',
        fix: bySuperuser(`grant pg_read_all_settings to ${quoteName(role.name)}`),
      }),
    ];
  }
  const keepMib = numberOf(inspection, 'max_slot_wal_keep_size');
  const keep = keepMib > 0 ? keepMib * 2 ** 20 : 0;
  const short = found.freeBytes < keep || found.freeBytes < found.totalBytes / 10;
  if (!short) return [];
  return [
    finding(inspection, 'disk', 'warning', {
      seen: `${gib(found.freeBytes)} of ${gib(found.totalBytes)} are free`,
      why:
        `a full disk stops the node, and slots may keep ${keep > 0 ? gib(keep) : 'any amount of'} WAL: ` +
        'free some space, or lower max_slot_wal_keep_size',
    }),
  ];
};

const server: Rule = (inspection) => {
  const { version, inRecovery, encoding, database } = inspection.facts;
  const found: Finding[] = [];
  if (version < 160000)
    found.push(
      finding(inspection, 'version', 'error', {
        seen: `Postgres ${Math.floor(version / 10000)}`,
        why: 'Postgres 16 or newer is needed: upgrade the server',
      }),
    );
  if (inRecovery)
    found.push(
      finding(inspection, 'standby', 'error', {
        seen: 'the server is a standby',
        why: 'a node must accept writes: use the address of the primary',
      }),
    );
  if (encoding !== 'UTF8')
    found.push(
      finding(inspection, 'encoding', 'error', {
        seen: `database ${database} has the encoding ${encoding}`,
        why:
          'strings of other nodes could not be stored, and keys would have other hashes. The encoding cannot be ' +
          "changed: create another database with encoding 'UTF8' template template0",
      }),
    );
  return found;
};

/**
 * The number of replication origins that a node needs besides those of its appliers: for applying parked changes, for
 * copying rows, and for changes that gateways deliver.
 */
const otherOrigins = 2 + briefOriginsMax;

/** The slots, origins and connections that each node needs. A test compares docs/reference/footprint.md with this. */
export const nodeNeeds = (peers: number, needs: PreflightNeeds) => ({
  slots: readersOf(peers, needs) + ofArchives,
  origins: peers * (needs.applyLanes ?? 2) + otherOrigins,
  forReplicators: ofReplicators.itself + peers * ofReplicators.eachPeer,
  // One more connection passes requests on between gateways.
  forTransactions: transactionsAtOnce(needs) + 1,
});

/**
 * Finds the reasons, other than the role's rights, why a node cannot use replication origins. Without replication
 * origins, the node sends the rows that it has applied to its peers again.
 */
const origins: Rule = (inspection, needs, peers) => {
  const { version, settings, origins: found } = inspection.facts;
  if (peers === 0) return [];
  if (found.areForeign)
    return [
      finding(inspection, 'rows_sent_again', 'advice', {
        seen: 'a subscription, or another user of replication origins, may write to this database',
        why:
          `${sentAgain}. Move it to another database, or drop the origin if nothing uses it ` +
          '(see pg_replication_origin)',
      }),
    ];
  const setting = version >= 180000 ? 'max_active_replication_origins' : 'max_replication_slots';
  const max = Number(settings[setting]?.value ?? Infinity);
  const need = nodeNeeds(peers, needs).origins;
  if (max - found.others >= need) return [];
  // Before Postgres 18 this setting also limits the slots, so the value must leave room for them too.
  const enough = Math.max(found.others, inspection.facts.slots.used) + need + 5;
  return [
    finding(inspection, 'max_replication_origins', 'advice', {
      seen: `${max} replication origins: others use ${found.others}, and pgquorum needs ${need}`,
      why:
        `for appliers that get none, ${sentAgain}. Set the same value on the standbys of this server first, or ` +
        'they stop replaying',
      fix: afterRestart(`alter system set ${setting} = '${enough}'`),
    }),
  ];
};

const serverRules: readonly Rule[] = [
  server,
  ...settingRules,
  room('max_replication_slots', 'slots', 'replication slots'),
  room('max_wal_senders', 'walSenders', 'WAL senders'),
  origins,
  ({ name, facts }) =>
    [...failoverFindings(facts), ...managerFindings(facts)].map((found) => ({ node: name, ...found })),
  connections,
  prepared,
  unpreparableTriggers,
  disk,
];

// Rights and locks with which other roles can harm pgquorum
// -----------------------------------------------------------------------------

const harm: Readonly<Record<string, string>> = {
  TRIGGER:
    "such a role can replace the triggers of pgquorum, and run its own code with pgquorum's privileges",
  REFERENCES: 'a foreign key of such a role can refuse deletes, and its triggers run in sessions of pgquorum',
};

function othersRule(inspection: Reached): Finding[] {
  const { grants, publicMayCreate, lockers } = inspection.facts.others;
  return [
    ...grants.map(({ role, table, right }) =>
      finding(inspection, `grant_${right.toLowerCase()}`, 'warning', {
        seen: `${role === null ? 'every role' : `role ${role}`} has the privilege ${right} on table ${table}`,
        why: harm[right]!,
        fix: bySuperuser(
          `revoke ${right.toLowerCase()} on ${table} from ${role === null ? 'public' : quoteName(role)}`,
        ),
      }),
    ),
    ...(publicMayCreate
      ? [
          finding(inspection, 'public_schema', 'warning', {
            seen: 'every role may create objects in schema public',
            why:
              'functions that others create there can hide the functions of pgvector, and run with the privileges ' +
              'of pgquorum',
            fix: bySuperuser('revoke create on schema public from public'),
          }),
        ]
      : []),
    ...lockers.map(({ pid, role }) =>
      finding(inspection, 'foreign_lock', 'warning', {
        seen: `session ${pid} of role ${role} holds an advisory lock for which pgquorum waits`,
        why: 'changes of collections and nodes wait for it',
        fix: bySuperuser(`select pg_terminate_backend(${pid})`),
      }),
    ),
  ];
}
