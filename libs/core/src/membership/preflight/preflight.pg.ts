/**
 * Reads the facts that preflight.ts judges from each database, as the role of pgquorum. Changes nothing: what it tries
 * is rolled back. The database may already be a node or not.
 */
import { settingSql } from '../../topology/index.ts';
import { groupText, neededGroupsSetting, sharedTransactions } from '../../tables/writers.ts';
import { statfs } from 'node:fs/promises';
import type pg from 'pg';
import { publicationNames } from '../../model/names.ts';
import { isLocal } from '../../platform/config/node-url.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { ConnectError, isConnectionError } from '../../postgres/classify.ts';
import { quoteTable, quoteText } from '../../postgres/identifier.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, toWallClockMs } from '../../platform/runtime.ts';
import { defineJob, type JobWork } from '../../jobs/job.ts';
import { bestSample, takeSample, type ClockSample } from '../../model/clock-drift.ts';
import { findLostSettings, loginOf, withConnection, type ConnectOptions } from '../../postgres/connect.pg.ts';
import { primaryFirst } from '../../postgres/dial.pg.ts';
import { PasswordError } from '../../postgres/passwords.ts';
import {
  inspectedSettings,
  type CollectionFact,
  type DoubtFact,
  type Inspection,
  type PreflightNeeds,
  type ServerFacts,
} from './facts.ts';
import { preflightReport, type PreflightReport } from './preflight.ts';
import { vectorSchemaSql } from './check-server.pg.ts';
import { managedClusterSql, managerSql } from './managers.ts';
import { providerSql } from './providers.ts';
import {
  mayBeReplica,
  mayRun,
  mayRunEach,
  originTrials,
  trials,
  tryReplication,
} from '../../postgres/rights.pg.ts';
import { reachesSuperuserSql, standbysSql } from '../../postgres/expressions.ts';
import { foreignOriginsSql } from '../../changelog/index.pg.ts';
import { sqlStateOf } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { poolerBetween } from '../../postgres/pooler.pg.ts';

const answerWithinMs = 5000;
const clockSamples = 5;

export interface PreflightOptions extends PreflightNeeds {
  readonly nodes: readonly NodeAddress[];
  readonly onChecked?: (checked: number) => void;
}

export const preflight = async (options: PreflightOptions): Promise<PreflightReport> =>
  preflightReport(await inspectNodes(options), options);

export function inspectNodes(options: PreflightOptions): Promise<Inspection[]> {
  let checked = 0;
  return Promise.all(
    options.nodes.map(async (node) => {
      const inspection = await inspect(node, options);
      options.onChecked?.(++checked);
      return inspection;
    }),
  );
}

/** The job `preflight` checks the nodes of the cluster. */
export interface PreflightJob {
  readonly arguments: Record<string, never>;
  readonly unit: 'nodes';
  readonly checkpoint: { readonly checked: number };
  readonly result: PreflightReport;
}
export const preflightJob = defineJob<PreflightJob>({ kind: 'preflight', unit: 'nodes' });

export const preflightWork =
  (needs: PreflightNeeds): JobWork<PreflightJob> =>
  async (job, { nodes }) => {
    const unit = 'nodes';
    await job.report({ done: 0, total: nodes.length, unit });
    const report = await preflight({ ...needs, nodes: nodes.map(({ address }) => address) });
    await job.report({ done: nodes.length, total: nodes.length, unit }, { checked: nodes.length });
    return report;
  };

const connection: ConnectOptions = { application: 'pgquorum preflight', answerWithinMs, plain: true };

async function inspect(node: NodeAddress, needs: PreflightNeeds): Promise<Inspection> {
  try {
    return await withConnection(node, connection, async (client) => {
      const replication = await tryReplication(node, connection);
      const facts = await readFacts(client, node, needs);
      const replicate = facts.may.replicate && replication?.lacksRight !== true;
      return {
        name: node.name,
        reached: true,
        facts: { ...facts, may: { ...facts.may, replicate } },
        pooler: await poolerBetween(client, node),
        lostSettings: await lostSettingsAt(node),
        replicationRefused: replication && messageOf(replication.cause),
        clock: await measureClock(client),
      };
    });
  } catch (cause) {
    const failure = driverError(cause);
    const lacksPassword = failure instanceof PasswordError;
    if (!lacksPassword && !isConnectionError(failure) && sqlStateOf(failure) === null) throw cause;
    return {
      name: node.name,
      reached: false,
      login: loginOf(node),
      ...(lacksPassword && { lacksPassword }),
      sqlstate: lacksPassword ? null : sqlStateOf(failure),
      message: lacksPassword ? failure.message : messageOf(failure),
    };
  }
}

async function lostSettingsAt(node: NodeAddress): Promise<string[]> {
  try {
    return await findLostSettings(node, connection);
  } catch (cause) {
    // A pooler may refuse a session with settings. Nothing is lost silently then, and the other findings say why.
    if (hasCode(cause, 'node_unreachable')) return [];
    throw cause;
  }
}

const driverError = (cause: unknown): unknown =>
  cause instanceof PgquorumError && cause.cause !== undefined ? cause.cause : cause;

/**
 * The message of a server error. For network errors this returns only the error code, because their text may contain
 * addresses.
 */
const messageOf = (failure: unknown): string =>
  sqlStateOf(failure) === null && !(failure instanceof ConnectError)
    ? `no connection (${(failure as { code?: string }).code ?? 'no answer in time'})`
    : (failure as Error).message;

/** Postgres 17 has renamed the column `daticulocale`. Both it and its successor are null for the provider libc. */
const localeSql = `coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale',
    d.datcollate || case when d.datctype <> d.datcollate then ' and ' || d.datctype else '' end)
  || case d.datlocprovider when 'i' then ' of ICU' else '' end`;

const catalogSql = `
  select current_setting('server_version_num')::integer as version, pg_is_in_recovery() as "inRecovery",
    pg_encoding_to_char(d.encoding) as encoding, d.datname as database, d.oid::text as "databaseOid",
    ${localeSql} as locale,
    (select c.system_identifier::text from pg_control_system() c) as "systemIdentifier",
    jsonb_build_object('name', r.rolname, 'superuser', r.rolsuper, 'connectionLimit', r.rolconnlimit,
      'waysToSuperuser', array(select distinct pg_get_userbyid(m.roleid) from pg_auth_members m
        where m.member = r.oid and ${reachesSuperuserSql('m.roleid')})) as role,
    pg_get_userbyid(d.datdba) as "databaseOwner", ${providerSql} as provider,
    ${managerSql} as manager, ${managedClusterSql} as "managedCluster",
    ${vectorSchemaSql} as "vectorSchema",
    (select case when n.nspowner in (d.datdba, to_regrole('pg_database_owner')) then 'owner' else 'other' end
      from pg_namespace n where n.nspname = 'public') as "publicOwner",
    (select count(*) = 2 from pg_class c where c.relnamespace = to_regnamespace('pgquorum')
      and c.relname in ('node', 'collection')) as "hasSchema",
    jsonb_build_object(
      'installed', (select e.extversion from pg_extension e where e.extname = 'vector'),
      'hnswIndex', (select min(format('%I.%I', s.nspname, i.relname)) from pg_class i
        join pg_am m on m.oid = i.relam join pg_namespace s on s.oid = i.relnamespace
        where m.amname = 'hnsw' and s.nspname <> 'pgquorum'),
      'available', (select a.default_version from pg_available_extensions a where a.name = 'vector')) as vector,
    (select jsonb_build_object('used', count(*), 'ours', count(*) filter (where starts_with(s.slot_name, $1)))
      from pg_replication_slots s) as slots,
    (select jsonb_build_object('used', count(*), 'ours', count(*) filter (where exists (
        select from pg_replication_slots s where s.active_pid = w.pid and starts_with(s.slot_name, $1)
      ))) from pg_stat_replication w) as "walSenders", ${standbysSql} as standbys,
    jsonb_build_object('areForeign', ${foreignOriginsSql}, 'others',
      (select count(*) from pg_replication_origin o where not starts_with(o.roname, 'pgquorum_'))) as origins,
    (select count(*)::integer from pg_stat_activity a where a.backend_type = 'client backend'
      and (a.usename = current_user and a.application_name like 'pgquorum%') is not true) as connections,
    (select jsonb_object_agg(s.name, jsonb_build_object('value', s.setting, 'source', s.source))
      from pg_settings s where s.name = any($2::text[])) as settings
  from pg_database d, pg_roles r where d.datname = current_database() and r.rolname = current_user`;

/**
 * Objects of pgquorum that other roles own. Sequences of identity columns are left out, because they always belong to
 * the owner of their table.
 */
const foreignSql = `
  select o.kind, o.name from (
    select case c.relkind when 'S' then 'sequence' when 'v' then 'view' else 'table' end, c.oid::regclass::text,
      c.relowner
    from pg_class c where c.relnamespace = to_regnamespace('pgquorum') and c.relkind in ('r', 'p', 'S', 'v')
      and not exists (select from pg_depend d where d.objid = c.oid and d.deptype = 'i')
    union all select 'function', p.oid::regprocedure::text, p.proowner from pg_proc p
      where p.pronamespace = to_regnamespace('pgquorum')
    union all select 'schema', quote_ident(n.nspname), n.nspowner from pg_namespace n where n.nspname = 'pgquorum'
    union all select 'publication', quote_ident(p.pubname), p.pubowner from pg_publication p
      where p.pubname = any ('{${publicationNames.join()}}')
  ) o(kind, name, owner) where pg_get_userbyid(o.owner) <> current_user order by 1, 2`;

/** SQL: whether `c` of pg_class, in `n` of pg_namespace, is a user's table with a vector column. */
export const vectorTableSql = `c.relkind = 'r' and c.relpersistence = 'p' and not c.relispartition
    and n.nspname <> 'pgquorum'
    and exists (select from ${columnsFrom('typeOid')} a join pg_type t on t.oid = a."typeOid"
      where a.relation = c.oid and t.typname in ('vector', 'halfvec', 'sparsevec'))`;

/** Tables of other roles with a vector column. $1: the quoted names of the tables of collections. */
const foreignTablesSql = `
  select format('%I.%I', n.nspname, c.relname) as name, r.rolname as owner,
    not (${reachesSuperuserSql('r.oid')} or pg_has_role(r.oid, current_user, 'member')) as "isOwnerGrantable"
  from pg_class c join pg_namespace n on n.oid = c.relnamespace join pg_roles r on r.oid = c.relowner
  where ${vectorTableSql} and r.rolname <> current_user
    and not exists (select from unnest($1::text[]) t where parse_ident(t) = array[n.nspname, c.relname]::text[])
  order by 1`;

/** Statements after which Postgres refuses PREPARE TRANSACTION. */
const unpreparablePattern = String.raw`\m(pg_notify\s*\(|notify\s+\S+\s*[,;]|temp(orary)?\s+table\M)`;

const collectionsSql = `
  select s.name, s.table_schema as schema, s.table_name as "table", t.relreplident as identity,
    pg_get_userbyid(t.relowner) = current_user as owned, greatest(0, t.reltuples)::float8 as rows,
    pg_stat_get_numscans(t.oid)::float8 as scans, m.name as metadata, s.definition ? 'attached' as "isAttached",
    exists (
      select from pg_index i join ${columnsFrom()} a on a.relation = t.oid and a.number = any(i.indkey::int2[])
        join pg_opclass o on o.oid = any(i.indclass::oid[])
      where i.indrelid = t.oid and i.indisvalid and a.name = m.name
        and o.opcname in ('jsonb_ops', 'jsonb_path_ops')
    ) as "isMetadataIndexed",
    s.definition ->> 'writes' is not distinct from 'leased'
      or exists (select from pgquorum.shard_map p where p.collection = s.name)
      or ${settingSql(neededGroupsSetting)} @> '"${groupText(sharedTransactions)}"' is true as "hasTwoPhases",
    array(
      select g.tgname::text from pg_trigger g join pg_proc f on f.oid = g.tgfoid
      where g.tgrelid = t.oid and g.tgenabled in ('O', 'A') and f.pronamespace <> 'pgquorum'::regnamespace
        and f.prosrc ~* ${quoteText(unpreparablePattern)}
      order by 1
    ) as "unpreparableTriggers"
  from pgquorum.collection s join pg_namespace n on n.nspname = s.table_schema
    join pg_class t on t.relnamespace = n.oid and t.relname = s.table_name
    cross join lateral (
      select case when s.definition ? 'attached' then s.definition #>> '{attached,metadata}' else 'metadata' end as name
    ) m
  order by 1`;

const inDoubtSql = `select d.id, d.node, d.state, date_part('epoch', clock_timestamp() - d.since) as seconds
  from pgquorum.transaction_in_doubt d order by d.since`;

type Tried = Pick<
  ServerFacts,
  'may' | 'foreignObjects' | 'foreignTables' | 'initialized' | 'collections' | 'inDoubt'
>;
type Catalog = Omit<ServerFacts, keyof Tried | 'others' | 'disk'> & { readonly hasSchema: boolean };

const tableOf = ({ schema, table }: CollectionFact): string => quoteTable({ schema, name: table });

async function readFacts(client: pg.Client, node: NodeAddress, needs: PreflightNeeds): Promise<ServerFacts> {
  const ours = `pgquorum_${needs.cluster.replaceAll('-', '_')}_`;
  const facts = (await client.query<Catalog>(catalogSql, [ours, inspectedSettings])).rows[0]!;
  // Ask for a read-write transaction. In a read-only one, the statements that test the rights would fail before the
  // server checks the rights.
  const access = facts.inRecovery ? undefined : 'read write';
  const tried = await transactionWith(client, { access }, async () => ({
    may: await tryRights(client, facts),
    ...(await readObjects(client, facts)),
  }));
  const others = await client.query<ServerFacts['others']>(othersSql, [tried.collections.map(tableOf)]);
  return {
    ...facts,
    ...tried,
    others: others.rows[0]!,
    disk: await freeDisk(node.url, facts.settings['data_directory']?.value),
  };
}

async function tryRights(client: pg.Client, { settings }: Catalog): Promise<ServerFacts['may']> {
  const origins = await refused(client, Object.entries(originTrials), ([, trial]) => trial);
  return {
    replicate: await mayRun(client, trials.useSlots),
    createInDatabase: await mayRun(client, trials.createSchema),
    createInPublic: await mayRun(client, trials.createInPublic),
    createTemporary: await mayRun(client, trials.createTemporary),
    replicaRole: await mayBeReplica(client),
    // The server shows this setting only to roles that may read all settings.
    readSettings: settings['data_directory'] !== undefined,
    originsRefused: origins.map(([signature]) => signature),
  };
}

const initializedSql = `select n.cluster, n.name, n.log,
    (select count(*)::int from pgquorum.source s where s.log <> 'capture') as peers,
    (select case when bool_or(not c.definition ? 'replicationFactor')
      then '"all"' else to_jsonb(max((c.definition ->> 'replicationFactor')::int)) end
      from pgquorum.collection c) as factor
  from pgquorum.node n`;

async function readObjects(client: pg.Client, { hasSchema }: Catalog): Promise<Omit<Tried, 'may'>> {
  const rowsOf = async <R extends pg.QueryResultRow>(sql: string, ...values: unknown[]): Promise<R[]> =>
    (await client.query<R>(sql, values)).rows;
  const isReadable =
    hasSchema &&
    (await mayRun(
      client,
      'select from pgquorum.node, pgquorum.source, pgquorum.collection, pgquorum.shard_map limit 0',
    ));
  const [initialized = null] = isReadable
    ? await rowsOf<NonNullable<ServerFacts['initialized']>>(initializedSql)
    : [];
  const collections = isReadable ? await rowsOf<CollectionFact>(collectionsSql) : [];
  const ofOthers = collections.filter(({ owned }) => !owned);
  const notOwned = await refused(client, ofOthers, (collection) => trials.ownRelation(tableOf(collection)));
  const objects = await rowsOf<ServerFacts['foreignObjects'][number]>(foreignSql);
  const tables = await rowsOf<ServerFacts['foreignTables'][number]>(
    foreignTablesSql,
    collections.map(tableOf),
  );
  // The view may be missing, because the schema pgquorum may be older than this program.
  const hasView = `select where to_regclass('pgquorum.transaction_in_doubt') is not null`;
  const showsDoubts = isReadable && (await rowsOf(hasView)).length > 0 && (await mayRun(client, inDoubtSql));
  return {
    initialized,
    inDoubt: showsDoubts ? await rowsOf<DoubtFact>(inDoubtSql) : [],
    collections: collections.map((collection) => ({ ...collection, owned: !notOwned.includes(collection) })),
    foreignObjects: await refused(client, objects, ({ kind, name }) =>
      ['table', 'view', 'sequence'].includes(kind)
        ? trials.ownRelation(name)
        : `comment on ${kind} ${name} is null`,
    ),
    foreignTables: await refused(client, tables, ({ name }) => trials.ownRelation(name)),
  };
}

/** Returns the items whose statement the role may not run. */
async function refused<T>(
  client: pg.Client,
  items: readonly T[],
  trialOf: (item: T) => string,
): Promise<T[]> {
  const permitted = await mayRunEach(client, items.map(trialOf));
  return items.filter((_, at) => !permitted[at]);
}

async function measureClock(client: pg.Client): Promise<ClockSample | null> {
  const samples: ClockSample[] = [];
  for (let at = 0; at < clockSamples; at++) {
    const sentMs = monotonicMs();
    const { rows } = await client.query<{ ms: number }>(
      'select (extract(epoch from clock_timestamp()) * 1000)::float8 as ms',
    );
    samples.push(takeSample(rows[0]!.ms, toWallClockMs(sentMs), toWallClockMs(monotonicMs())));
  }
  return bestSample(samples);
}

const isHere = (url: string): boolean => isLocal(primaryFirst(url)[0]!);

/**
 * The disk space of a server on this machine. Null if the server runs on another machine or in a container, or if the
 * role may not see the path of its data directory.
 */
async function freeDisk(
  url: string,
  dataDirectory: string | undefined,
): Promise<{ freeBytes: number; totalBytes: number } | null> {
  if (dataDirectory === undefined || !isHere(url)) return null;
  try {
    const { bavail, blocks, bsize } = await statfs(dataDirectory);
    return { freeBytes: bavail * bsize, totalBytes: blocks * bsize };
  } catch {
    return null; // there is no such folder here: the server is behind a forwarded port
  }
}

/** Reads the rights and locks of other roles. $1: the names of the tables of the collections. */
const othersSql = `select
  (select coalesce(jsonb_agg(
        jsonb_build_object('role', r.rolname, 'table', c.oid::regclass::text, 'right', x.privilege_type)
        order by c.oid, r.rolname, x.privilege_type
      ), '[]')
    from unnest($1::text[]) t(name) join pg_class c on c.oid = to_regclass(t.name),
      aclexplode(c.relacl) x left join pg_roles r on r.oid = x.grantee
    where x.privilege_type in ('TRIGGER', 'REFERENCES')
      and (x.grantee = 0 or not pg_has_role(x.grantee, c.relowner, 'member'))) as grants,
  coalesce((
    select has_schema_privilege('public', n.oid, 'create') from pg_namespace n where n.nspname = 'public'
  ), false) as "publicMayCreate",
  (select coalesce(jsonb_agg(distinct jsonb_build_object('pid', h.pid, 'role', h.usename)), '[]')
    from pg_locks w join pg_stat_activity a on a.pid = w.pid and a.usename = current_user,
      unnest(pg_blocking_pids(w.pid)) b(pid) join pg_stat_activity h on h.pid = b.pid
    where w.locktype = 'advisory' and not w.granted and h.usename <> current_user) as lockers`;
