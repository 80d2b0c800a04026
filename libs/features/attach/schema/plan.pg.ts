/**
 * Plans the attaching of whole schemas: what happens to each table, what each node gets, and everything that is in the
 * way. Changes nothing, and blocks no writer. The tables are inspected together, so their number adds no round trips.
 */
import { newestTopology } from '#core/topology/index.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { awaitAll, inLanes } from '#core/postgres/await-all.ts';
import { dryRun } from '#core/postgres/transaction.pg.ts';
import { describeChange, type ChangedTable } from '#core/tables/changed-table.ts';
import { tableNameOf } from '#core/tables/definition.ts';
import {
  isGrantable,
  notGrantable,
  parseTableName,
  scriptOf,
  tableOf,
  type Database,
  type Lack,
  type Refusal,
} from '#core/ddl/index.ts';
import { needsAll } from '../table/attach.pg.ts';
import { attachedDefinition, attachedTable } from '../table/attached-definition.ts';
import { compareRows } from '../table/compare-rows.pg.ts';
import { isSame } from '../table/row-report.ts';
import {
  findLack,
  hasScript,
  inspectTable,
  planSequences,
  readDatabases,
  sessionsOn,
  tryMissing,
  type Creation,
  type Place,
  type SequencesOptions,
} from '#core/ddl/index.pg.ts';
import { listedTablesSql, type ListedTable } from '#core/ddl/existing/local-tables.ts';
import type { CollectionDefaults, PlannedNode, SchemaPlan, SchemaRequest } from './request.ts';
import {
  inTiers,
  isReplicated,
  meaningsOf,
  modelOf,
  planTables,
  type Surveyed,
  type TableWork,
} from './tables.ts';
import { readSchemaNumber } from '#core/replication/index.pg.ts';
import { schemaChangesOf, type SchemaChanges, type Topology } from '#core/topology/index.ts';

export interface PlanOptions {
  readonly nodes: readonly NodeAddress[];
  readonly request: SchemaRequest;
  readonly defaults: CollectionDefaults;
  readonly pgBin: string | undefined;
  readonly signal?: AbortSignal | undefined;
}

/** The plan, with all that the job needs to execute it. */
export interface Planned {
  readonly plan: SchemaPlan;
  readonly tables: readonly TableWork[];
  readonly creations: readonly Creation[];
  readonly source: Database;
  readonly sequences: SequencesOptions;
  /** Null if schema changes cannot be replicated. */
  readonly schemaNode: string | null;
  /** Whether all nodes can switch off triggers and foreign keys while they apply replicated rows. */
  readonly switchesOff: boolean;
}

/**
 * Returns the plan for a dry run. On nodes that have none of the tables, it also creates the objects as a trial, and
 * rolls back.
 */
export async function previewSchemas(options: PlanOptions): Promise<SchemaPlan> {
  await using sessions = sessionsOn(options.nodes);
  const { plan, creations, source } = await planSchemas(await sessions.onAll(needsAll), options);
  const failures = await awaitAll(creations.map((creation) => tryMissing(creation, source)));
  return { ...plan, refusals: [...plan.refusals, ...failures.flat()] };
}

export async function planSchemas(open: readonly Place[], options: PlanOptions): Promise<Planned> {
  const { request, defaults } = options;
  const [{ places, surveyed, changed }, topology] = await awaitAll([
    survey(open, request),
    newestTopology(options.nodes),
  ]);
  if (request.tables !== undefined) requireAttached(request.schemas, topology);
  const own = [...topology.collections.values()].flatMap(({ live }) =>
    live !== null && live.definition.attached === undefined ? tableNameOf(live.table) : [],
  );
  const databases = await betweenChanges(places, () =>
    readDatabases(places, { ...options, schemas: request.schemas, own }),
  );
  const source = databases[0]!;
  const { schemaNode, note } = await changesPlan(places, schemaChangesOf(topology), request);
  const tables = planTables(surveyed, { request, defaults, topology, replicatesDdl: schemaNode !== null });
  const replicated = tables.filter(isReplicated);
  const creations = await awaitAll(
    places.slice(1).map(async ({ node, client }, at) => {
      const lack = await findLack(source, { ...databases[at + 1]!, client }, request.schemas);
      return { node, lack, source: places[0]!.client, replicated, signal: options.signal };
    }),
  );
  const sequences = { places, schemas: request.schemas, replicated };
  const numbers = await sequencesPlan(sequences, request);
  const lacks = creations.map(({ lack }) => lack);
  const ofTables = [...tables.flatMap(({ refusals }) => refusals), ...(await rowRefusals(tables, options))];
  const rights = databases.map((database, at) => rightsOn(database, at, tables, request));
  const switchesOff = surveyed.every(({ nodes }) =>
    nodes.every(({ replicaRole }, at) => replicaRole || rights[at]!.asksToSwitch),
  );
  const all = [
    ...changed,
    ...ofTables,
    ...(tables.length === 0 && schemaNode === null ? [nothingToReplicate] : []),
    ...[...rights, ...lacks, numbers].flatMap(({ refusals }) => refusals),
  ];
  const plan: SchemaPlan = {
    from: source.node,
    tables: tables.map(({ table, action, collection, rows, notes, fixes, ...work }) => {
      const created = lacks.filter((lack) => creates(lack, work)).map(({ node }) => node);
      return { table, action, collection, rows, created, notes, fixes };
    }),
    nodes: databases.map((database, at) => nodePlan(database, rights[at]!.script, lacks[at - 1])),
    refusals: [...new Map(all.map((refusal) => [JSON.stringify(refusal), refusal])).values()],
    notes: [
      ...meaningsOf(
        tables.filter(({ action }) => action !== 'refused'),
        switchesOff,
      ),
      note,
      ...[numbers, ...lacks].flatMap(({ notes }) => notes),
    ],
  };
  return { plan, tables, creations, source, sequences, schemaNode, switchesOff };
}

/** The job gives the other nodes all objects of a schema. A request for some tables must not do that unasked. */
function requireAttached(schemas: readonly string[], topology: Topology): void {
  const attached = [...topology.collections.values()].flatMap(({ live }) =>
    live?.definition.attached?.withSchema === true ? live.table.schema : [],
  );
  const other = schemas.find(
    (name) => ![...attached, ...(schemaChangesOf(topology)?.schemas ?? [])].includes(name),
  );
  if (other !== undefined)
    throw new PgquorumError(
      'invalid_request',
      `tables: schema ${quoteName(other)} is not attached as a whole: attach the schema`,
    );
}

/**
 * Runs `read`, and throws if a schema change was on its way meanwhile. A node that has not run the change yet would
 * seem to lack its objects, and the attach would create them a second time.
 */
async function betweenChanges<T>(places: readonly Place[], read: () => Promise<T>): Promise<T> {
  const numbers = (): Promise<number[]> => awaitAll(places.map(({ client }) => readSchemaNumber(client)));
  const before = await numbers();
  const found = await read();
  if (new Set([...before, ...(await numbers())]).size === 1) return found;
  throw new PgquorumError('not_ready', 'a schema change has not reached all nodes yet: try again');
}

async function changesPlan(places: readonly Place[], present: SchemaChanges | null, request: SchemaRequest) {
  const scripts = await awaitAll(places.map(({ client }) => hasScript(client)));
  // A request for some tables does not switch the replication of their schema on.
  const staysOff =
    request.tables !== undefined && request.schemas.some((name) => present?.schemas.includes(name) !== true);
  if (staysOff || scripts.includes(false))
    return {
      schemaNode: null,
      note: 'Schema changes will not be replicated: see docs/guides/schema-changes.md#replicating-schema-changes.',
    };
  const schemaNode = present?.node ?? present?.from ?? places[0]!.node.name;
  return { schemaNode, note: 'Schema changes will be replicated. Run your migrations on any node.' };
}

const nothingToReplicate: Refusal = {
  node: null,
  reason: 'there is no table yet, and a node lacks the event triggers that would replicate new ones',
  wayOut: 'run the scripts of pgquorum init --role <role of the application>',
};

const ranges = 'An increment above one stays, and each node gets a range.';

async function sequencesPlan(options: SequencesOptions, { fix }: SchemaRequest) {
  const { changed, refusals, notes } = await planSequences(options);
  if (changed === 0) return { refusals, notes };
  const countText = changed === 1 ? '1 sequence' : `${changed} sequences`;
  if (fix === true)
    return {
      refusals,
      notes: [`Each node gets its own numbers of ${countText}, such as 21, 41, 61. ${ranges}`, ...notes],
    };
  const reason = `several nodes would draw the same numbers from ${countText}`;
  return { refusals: [...refusals, { node: null, reason, wayOut: 'send fix: true' }], notes };
}

const creates = ({ missing }: Lack, { schema, name }: Pick<ListedTable, 'schema' | 'name'>): boolean =>
  missing.some(
    (object) =>
      ['TABLE', 'MATERIALIZED VIEW'].includes(object.kind) &&
      quoteTable(tableOf(object)) === quoteTable({ schema, name }),
  );

/** These kinds of pg_dump entries are not counted, because they are parts of another object. */
const uncounted = / ATTACH$|^DEFAULT$|OWNED BY$|^SHELL TYPE$|^ROW SECURITY$/;
const kindNames: Readonly<Record<string, string>> = {
  ACL: 'grant',
  'DEFAULT ACL': 'grant',
  'FK CONSTRAINT': 'foreign key',
  'CHECK CONSTRAINT': 'constraint',
};

function nodePlan(database: Database, rights: readonly string[], lack: Lack | undefined): PlannedNode {
  const counted = (lack?.missing ?? []).filter(({ kind }) => !uncounted.test(kind));
  const byKind = Map.groupBy(counted, ({ kind }) => kindNames[kind] ?? kind.toLowerCase());
  return {
    node: database.node,
    creates: [...byKind].map(([kind, objects]) => ({ kind, count: objects.length })),
    script: scriptOf(database, [...(lack?.script ?? []), ...rights]),
  };
}

const nodeSql = `select (select coalesce(json_agg(t order by t.schema, t.name), '[]')
    from (${listedTablesSql('$1::name[]')}) t) as tables,
  array(select n.nspname::text from pg_namespace n where n.nspname = any ($1::name[])) as schemas,
  (select coalesce(json_agg(t), '[]') from pgquorum.changed_table t join pgquorum.collection c on c.name = t.collection
    where c.table_schema = any ($1::text[])) as changed`;

/** Returns the nodes, and the tables that any node has. The first node is the source from which objects are copied. */
async function survey(open: readonly Place[], request: SchemaRequest) {
  type Found = { tables: ListedTable[]; schemas: string[]; changed: ChangedTable[] };
  const found = await awaitAll(
    open.map(async (place) => ({
      ...place,
      ...(await place.client.query<Found>(nodeSql, [request.schemas])).rows[0]!,
    })),
  );
  const all = [
    ...new Map(found.flatMap(({ tables }) => tables.map((table) => [table.table, table]))).values(),
  ];
  const named = request.tables?.map((text) => quoteTable(parseTableName(text, 'tables')));
  const listed = all.filter((table) => named?.includes(quoteTable(table)) ?? true);
  const inspected = await awaitAll(
    found.map(async (place) => ({
      ...place,
      seen: await dryRun(place.client, () =>
        awaitAll(listed.map((name) => inspectTable(place.client, place.node.name, name))),
      ),
    })),
  );
  const from = request.from ?? request.merge?.slice('only:'.length);
  const present = ({ seen }: (typeof inspected)[number]): number => seen.filter(({ table }) => table).length;
  const withRows = ({ seen }: (typeof inspected)[number]): number =>
    seen.filter(({ table }) => table?.hasRows).length;
  const places = inspected.toSorted(
    (a, b) =>
      Number(b.node.name === from) - Number(a.node.name === from) ||
      present(b) - present(a) ||
      b.schemas.length - a.schemas.length ||
      withRows(b) - withRows(a),
  );
  checkRequest(request, places[0]!, all);
  const surveyed = listed.map((listedTable, at): Surveyed => {
    const own = places[0]!.tables.find(({ table }) => table === listedTable.table);
    return { ...(own ?? listedTable), nodes: places.map(({ seen }) => seen[at]!) };
  });
  const changed = found.flatMap(({ node: { name: node }, changed: tables }) =>
    tables.map((table) => ({
      node,
      reason: describeChange(node, table),
      wayOut: 'repair that collection first',
    })),
  );
  return { places, surveyed, changed };
}

function checkRequest(
  { schemas, from, merge, tables = [], exclude = [] }: SchemaRequest,
  source: Place & { readonly schemas: readonly string[] },
  listed: readonly ListedTable[],
): void {
  const { name } = source.node;
  const problems = [
    ...(from === undefined || from === name ? [] : [`from: there is no node ${from}`]),
    ...([undefined, 'all', `only:${name}`].includes(merge)
      ? []
      : [
          'merge: must be all, or only:<node> with a node of this cluster; with from, it must be the same node',
        ]),
    ...schemas.flatMap((schema) =>
      /^(pg_|information_schema$|pgquorum(_ddl)?$)/.test(schema)
        ? `schemas: ${quoteName(schema)} is a system schema`
        : source.schemas.includes(schema)
          ? []
          : `schemas: node ${name} has no schema ${quoteName(schema)}`,
    ),
    ...Object.entries({ tables, exclude }).flatMap(([field, texts]) =>
      texts
        .map((text) => quoteTable(parseTableName(text, field)))
        .filter((table) => !listed.some((candidate) => quoteTable(candidate) === table))
        .map((table) => `${field}: the schemas have no table ${table}`),
    ),
  ];
  if (problems.length > 0) throw new PgquorumError('invalid_request', problems.join('; '));
}

/** Finds the rights that pgquorum's role lacks for the tables on one node. `at` is the index of that node. */
function rightsOn(database: Database, at: number, tables: readonly TableWork[], request: SchemaRequest) {
  const role = quoteName(database.role);
  const script: string[] = [];
  const refusals: Refusal[] = [];
  for (const work of tables) {
    const { table } = work.nodes[at]!;
    if (table === null || table.isOwned || !isReplicated(work)) continue;
    const owner = database.roles.find(({ name }) => name === table.owner);
    if (owner === undefined || isGrantable(owner)) script.push(`grant ${quoteName(table.owner)} to ${role}`);
    else if (!owner.isSuper) refusals.push(notGrantable(database.node, owner));
    else
      refusals.push({
        node: database.node,
        reason: `${work.table} belongs to the superuser ${table.owner}, whose rights pgquorum must not have`,
        wayOut: `give it to the role of the application: alter table ${work.table} owner to …`,
      });
  }
  const fresh = tables.filter(({ action }) => action === 'attach' || action === 'refused');
  const runsAgain = fresh
    .map(modelOf)
    .some(
      ({ triggersAll, triggers }) =>
        triggersAll > triggers.filter((name) => request.allowTriggers?.includes(name)).length,
    );
  // Rows that refer to each other cannot be copied table by table while their foreign keys are checked.
  const isCircular = inTiers(fresh.filter((work) => modelOf(work).hasRows)).circle.length > 0;
  const asksToSwitch = (runsAgain || isCircular) && !tables[0]!.nodes[at]!.replicaRole;
  if (asksToSwitch) script.push(`grant set on parameter session_replication_role to ${role}`);
  return { script, refusals, asksToSwitch };
}

/**
 * Compares the tables that have rows on several nodes, unless the caller has said what to do with such rows (`merge`).
 */
async function rowRefusals(
  tables: readonly TableWork[],
  { request, nodes }: PlanOptions,
): Promise<Refusal[]> {
  const refusals: Refusal[] = [];
  const compared = request.merge === undefined ? tables.filter(({ action }) => action === 'attach') : [];
  await inLanes(compared, tablesAtOnce, async (work) => {
    const withTable = nodes.filter(({ name }) =>
      work.nodes.some(({ node, table }) => node === name && table?.hasRows),
    );
    if (withTable.length < 2) return;
    const like = modelOf(work);
    const table = attachedTable(work.collection!, like, attachedDefinition(like, work.request));
    const versionless = withTable.map((node) => ({ node, versioned: false }));
    const report = await compareRows(versionless, { ...table, updatedAt: null }, like.columns);
    if (isSame(report)) return;
    const counts = report.nodes.map(({ node, rows }) => `${rows} on ${node}`).join(', ');
    refusals.push({
      node: null,
      reason: `the rows of ${work.table} differ between the nodes (${counts}; ${report.differing} keys differ)`,
      wayOut: 'send merge: "only:<node>" to keep the rows of one node, or "all" to keep those of all',
    });
  });
  return refusals.toSorted((a, b) => (a.reason < b.reason ? -1 : 1));
}

/** How many tables are processed at once. Each of them takes one connection to each node, and two to verify. */
export const tablesAtOnce = 6;
