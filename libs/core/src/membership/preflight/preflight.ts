/**
 * Checks whether databases can become nodes, or still work as nodes. It turns the facts from preflight.pg.ts into
 * findings. Each finding has a reason, and the statements that fix the problem. Pure.
 */
import { drifts, offsetsAgainstMedian, type ClockSample } from '../../model/clock-drift.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { byCondition, isCondition } from '../../postgres/sqlstate.ts';
import type { Finding, Fix, NodeLook, PreflightNeeds, ServerFacts, Severity } from './preflight-facts.ts';
import { othersRule } from './preflight-rights.ts';
import { byOwner, bySuperuser, finding, serverRules, type Reached } from './preflight-server.ts';

export interface PreflightNode {
  readonly name: string;
  readonly reached: boolean;
  /** Null if the node was not reached. */
  readonly version: number | null;
  readonly pgvector: string | null;
  readonly founded: boolean;
}

export interface PreflightReport {
  /** True if no finding is an error. */
  readonly ok: boolean;
  readonly nodes: readonly PreflightNode[];
  /** The worst first. */
  readonly findings: readonly Finding[];
}

const order: Readonly<Record<Severity, number>> = { error: 0, warning: 1, advice: 2 };

export function preflightReport(looks: readonly NodeLook[], needs: PreflightNeeds): PreflightReport {
  const reached = looks.filter((look): look is Reached => look.reached);
  const findings = [
    ...looks.flatMap((look) => (look.reached ? [] : [unreached(look)])),
    ...reached.flatMap((look) => [
      ...serverRules.flatMap((rule) => rule(look, needs, looks.length)),
      ...between(look),
      ...rights(look),
      ...foreignTables(look),
      ...vectorFaults(look),
      ...othersRule(look),
      ...collections(look),
      ...filters(look),
      ...identity(look, needs),
    ]),
    ...vectors(reached),
    ...together(reached, needs),
  ];
  return {
    ok: findings.every(({ severity }) => severity !== 'error'),
    nodes: looks.map((look) => ({
      name: look.name,
      reached: look.reached,
      version: look.reached ? look.facts.version : null,
      pgvector: look.reached ? look.facts.vector.installed : null,
      founded: look.reached && look.facts.founded !== null,
    })),
    findings: findings.toSorted((a, b) => order[a.severity] - order[b.severity]),
  };
}

function unreached(look: Extract<NodeLook, { reached: false }>): Finding {
  const { role, database } = look.login;
  if (isCondition(look.sqlstate, 'insufficient_privilege'))
    return finding(look, 'connection', 'error', {
      seen: look.message,
      why: `the owner of the database must allow role ${role} to connect`,
      fix: byOwner(`grant connect on database ${quoteName(database)} to ${quoteName(role)}`),
    });
  const why = {
    invalid_password: 'the password in the address is wrong',
    invalid_authorization_specification:
      'pg_hba.conf does not allow the role to connect from here, or there is no such role',
    invalid_catalog_name: 'there is no such database: create it as docker/bootstrap.sql does',
    too_many_connections: 'the server has no free connection',
  };
  return finding(look, 'connection', 'error', {
    seen: look.message,
    why:
      byCondition(why, look.sqlstate) ??
      'gateways and replicators must reach the database: check the address, the firewall and the server',
  });
}

/** Checks for problems on the way between this process and the server. */
function between(look: Reached): Finding[] {
  const found: Finding[] = [];
  if (look.pooler !== 'none')
    found.push(
      finding(look, 'pooler', look.pooler === 'transaction' ? 'error' : 'warning', {
        seen: `a connection pooler in ${look.pooler} mode answers at this address`,
        why:
          look.pooler === 'transaction'
            ? 'sessions would share locks and settings, so two processes could do the same work at once: use the ' +
              'address of the server'
            : 'replication needs its own connections to the server: use the address of the server',
      }),
    );
  if (look.replicationRefused !== null)
    found.push(
      finding(look, 'replication_connection', 'error', {
        seen: look.replicationRefused,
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
  readonly fix: Fix;
}

const rights = (look: Reached): Finding[] =>
  [...neededRights(look.facts), ...databaseRights(look.facts), ...usefulRights(look.facts)]
    .filter(({ lacks }) => lacks)
    .map(({ check, severity, seen, why, fix }) => finding(look, check, severity, { seen, why, fix }));

function neededRights({ role, may, hasRdsReplication, foreignObjects }: ServerFacts): Right[] {
  const name = quoteName(role.name);
  return [
    {
      check: 'replication_role',
      severity: 'error',
      lacks: !may.replicate,
      seen: `role ${role.name} may not replicate`,
      why: 'pgquorum creates and reads replication slots',
      fix: bySuperuser(
        hasRdsReplication ? `grant rds_replication to ${name}` : `alter role ${name} replication`,
      ),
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

/** The owner of a database has these rights. If that is another role, it has to grant them. */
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
      why: 'pgquorum tries each change of a table on a temporary copy first',
      fix: byOwner(`grant temporary on database ${quoteName(database)} to ${name}`),
    },
  ];
}

/** A role that may act as a superuser could damage the whole server, so the tables of a superuser change owner. */
function foreignTables(look: Reached): Finding[] {
  const { role, foreignTables: all } = look.facts;
  const name = quoteName(role.name);
  return [...Map.groupBy(all, ({ owner }) => owner)].map(([owner, tables]) =>
    finding(look, 'table_owner', 'advice', {
      seen: `role ${owner} owns tables with vectors, such as ${tables[0]!.name}`,
      why: `to attach a table, role ${role.name} needs the rights of its owner`,
      fix: tables[0]!.isOwnerSuperuser
        ? bySuperuser(...tables.map((table) => `alter table ${table.name} owner to ${name}`))
        : bySuperuser(`grant ${quoteName(owner)} to ${name}`),
    }),
  );
}

function usefulRights({ role, may }: ServerFacts): Right[] {
  const name = quoteName(role.name);
  return [
    {
      check: 'superuser',
      severity: 'warning',
      lacks: role.superuser,
      seen: `role ${role.name} is a superuser`,
      why: 'pgquorum needs no superuser: a mistake, or a stolen password, could damage the whole server',
      fix: bySuperuser(`alter role ${name} nosuperuser`),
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
      why: 'replicators then also read the changes that other nodes have sent from the WAL, and discard them',
      fix: bySuperuser(
        `grant execute on function ${may.originsRefused.join(', ')} to ${name}`,
        `grant select on pg_catalog.pg_replication_origin_status to ${name}`,
      ),
    },
  ];
}

function collections(look: Reached): Finding[] {
  const { role } = look.facts;
  return look.facts.collections.flatMap(({ name, schema, table, identity: kind, owned }) => {
    const quoted = quoteTable({ schema, name: table });
    const found: Finding[] = [];
    if (kind === 'n' || kind === 'f')
      found.push(
        finding(look, 'replica_identity', kind === 'n' ? 'error' : 'warning', {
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
        finding(look, 'ownership', 'error', {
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
 * A search reads the whole table if few rows pass its filter and no index finds them. Other statements may have read
 * the table too, so this is only advice.
 */
const filters = (look: Reached): Finding[] =>
  look.facts.collections.flatMap(
    ({ name, schema, table, rows, scans, metadata, isAttached, isMetadataIndexed }) => {
      if (metadata === null || isMetadataIndexed || rows < manyRows || scans < manyScans) return [];
      const quoted = quoteTable({ schema, name: table });
      return [
        finding(look, 'metadata_index', 'advice', {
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

function identity(look: Reached, { cluster, log }: PreflightNeeds): Finding[] {
  const { founded } = look.facts;
  if (founded === null || (founded.cluster === cluster && founded.name === look.name && founded.log === log))
    return [];
  return [
    finding(look, 'identity', 'error', {
      seen: `the database is node ${founded.name} of cluster ${founded.cluster}, with the change log ${founded.log}`,
      why:
        `according to the settings it is ${look.name} of cluster ${cluster}, with the change log ${log}: a node ` +
        'cannot change its name, cluster or change log',
    }),
  ];
}

const parts = (version: string): number[] => version.split('.').map((part) => Number.parseInt(part, 10));

/** Returns a negative number if `a` is older. */
export function compareVersions(a: string, b: string): number {
  const [left, right] = [parts(a), parts(b)];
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

/** The version of the library counts, not that of the extension in the database. */
function vectorFaults(look: Reached): Finding[] {
  const { installed, available } = look.facts.vector;
  const library = available ?? installed;
  if (library === null || compareVersions(library, pgvectorMin) < 0) return [];
  if (compareVersions(library, pgvectorSafe) >= 0) return [];
  return [
    finding(look, 'pgvector_faults', 'warning', {
      seen: `the server has pgvector ${library}`,
      why:
        `before ${pgvectorSafe}, vacuum can corrupt HNSW indexes, and before 0.8.2 a parallel build of one can ` +
        `overflow a buffer: install ${pgvectorSafe} or newer on the server, then run alter extension vector update`,
    }),
  ];
}

function vectors(looks: readonly Reached[]): Finding[] {
  const newest = looks
    .flatMap(({ facts }) => facts.vector.installed ?? [])
    .toSorted(compareVersions)
    .at(-1);
  return looks.flatMap((look) => {
    const { installed, available } = look.facts.vector;
    if (installed === null)
      return [
        finding(look, 'pgvector', 'error', {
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
      finding(look, 'pgvector', tooOld ? 'error' : behind ? 'warning' : 'advice', {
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
function together(looks: readonly Reached[], { clockDriftMaxMs }: PreflightNeeds): Finding[] {
  const seen = new Map<string, string>();
  const twice = looks.flatMap((look) => {
    const database = `${look.facts.systemIdentifier} ${look.facts.databaseOid}`;
    const first = seen.get(database);
    seen.set(database, first ?? look.name);
    return first === undefined
      ? []
      : [
          finding(look, 'same_database', 'error', {
            seen: `the database belongs to node ${first}, or is a copy of its files`,
            why: 'each node needs a database of its own',
          }),
        ];
  });
  const majors = new Set(looks.map(({ facts }) => Math.floor(facts.version / 10_000)));
  const oldest = Math.min(...majors);
  const versions = looks
    .filter(({ facts }) => majors.size > 1 && Math.floor(facts.version / 10_000) === oldest)
    .map((look) =>
      finding(look, 'versions', 'advice', {
        seen: `Postgres ${oldest}, other nodes have ${[...majors].filter((major) => major !== oldest).join(', ')}`,
        why:
          'this is fine during an upgrade. Complete the upgrade soon: statements that only the newer version ' +
          'knows fail on this node',
      }),
    );
  const clocks = new Map<number, ClockSample>(
    looks.flatMap((look, at) => (look.clock === null ? [] : [[at, look.clock] as const])),
  );
  const drifting = [...offsetsAgainstMedian([clocks])].flatMap(([at, offsetMs]) =>
    drifts(offsetMs, clockDriftMaxMs)
      ? [
          finding(looks[at]!, 'clock', 'warning', {
            seen:
              `the clock is ${Math.abs(offsetMs)} ms ${offsetMs > 0 ? 'ahead of' : 'behind'} the median of the ` +
              'nodes',
            why: 'of two concurrent writes, the later one wins, so a clock that is ahead wins too often: use NTP',
          }),
        ]
      : [],
  );
  return [...twice, ...versions, ...drifting];
}
