/**
 * The job `attach-schema`. It plans, prepares the tables, gives the other nodes what they lack, turns the tables into
 * collections, and copies their rows. Before it copies rows, the job needs no checkpoint: a new run plans again, and
 * finds less to do. The rows of each table are copied by the work of the job `attach`, several tables at a time.
 */
import { newestTopology } from '#core/topology/index.pg.ts';
import { collectionNamed, followedNumber, type Topology } from '#core/topology/index.ts';
import { jobWaits, type JobHandle, type JobWork } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isLockConflict, isStatementError } from '#core/postgres/classify.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { awaitAll, inLanes } from '#core/postgres/await-all.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import { readSchemaNumber } from '#core/replication/index.pg.ts';
import { attachWork, type AttachJobOptions } from '../table/attach-job.pg.ts';
import type { AttachJob, Progress } from '../table/attach-progress.ts';
import { parseTableName } from '#core/ddl/index.ts';
import {
  installTables,
  needsAll,
  refuse,
  type InstallOptions,
  type TableToAttach,
} from '../table/attach.pg.ts';
import { hasRows } from '../table/refill.pg.ts';
import {
  changeCollection,
  changeDeclared,
  createMissing,
  deferredIndexes,
  dumpTable,
  migrationRoleIn,
  replicateSchema,
  runAsMigration,
  runAsOwners,
  separateSequences,
  sessionsOn,
  whileQuiesced,
  type OwnedStatement,
  type Place,
} from '#core/ddl/index.pg.ts';
import { planSchemas, tablesAtOnce, type Planned, type PlanOptions } from './plan.pg.ts';
import type { AttachSchemaJob, Copying } from './request.ts';
import { fixed, inTiers, isReplicated, modelOf, type TableWork } from './tables.ts';

export interface AttachSchemaOptions extends AttachJobOptions {
  readonly pgBin: string | undefined;
}

type Job = JobHandle<AttachSchemaJob>;

export const attachSchemaWork =
  (options: AttachSchemaOptions): JobWork<AttachSchemaJob> =>
  async (job, where) => {
    const { defaults, by, ...request } = job.arguments;
    const nodes = where.nodes.map(({ address }) => address);
    const copying =
      job.checkpoint ?? (await attach(job, { ...options, nodes, request, defaults, signal: job.signal }));
    const result = await copyRows(job, copying, (part) => attachWork(options)(part, where));
    if (copying.schemaNode !== null && request.tables === undefined)
      await replicateSchema(nodes, { schemas: request.schemas, node: copying.schemaNode, by });
    return result;
  };

async function attach(job: Job, options: PlanOptions): Promise<Copying> {
  await using sessions = sessionsOn(options.nodes);
  const open = await sessions.onAll(needsAll);
  const plan = async (): Promise<Planned> => {
    await awaitFollowed(open, options);
    return requireReady(await planSchemas(open, options));
  };
  let planned = await plan();
  if (await migrate(planned.tables, open, options)) planned = await plan();
  if (await prepare(planned.tables, options)) planned = await plan();
  await awaitAll(planned.creations.map(createMissing));
  failpoint('attach-schema-created');
  await separateSequences(planned.sequences);
  const topology = await newestTopology(options.nodes);
  const replicated = planned.tables.filter(isReplicated);
  // Skip the collections that pgquorum has created: their rows are already on all their nodes.
  const tables = replicated.filter(({ collection }) => {
    const { live } = collectionNamed(topology, collection!);
    return live === null || live.definition.attached !== undefined;
  });
  const left: TableToAttach[] = [];
  for (const work of tables)
    if (work.action === 'attach' || work.nodes.some(({ table }) => table?.collection !== work.collection))
      left.push({ name: work.collection!, request: work.request, dump: await dumpIfLeftOut(work, options) });
  let done = tables.length - left.length;
  const onInstalled = (count: number): Promise<void> => {
    failpoint('attach-schema-installed');
    return job.report({ done: (done += count), total: tables.length, unit: 'tables' });
  };
  const install = { nodes: planned.sequences.places.map(({ node }) => node), by: job.arguments.by };
  await installTables(left, { ...install, onInstalled });
  await markSchemas(tables, topology, install);
  const excluded = (options.request.exclude ?? []).map((text) => parseTableName(text, 'exclude'));
  const declared = excluded.filter(
    (name) => !replicated.some((work) => quoteTable(work) === quoteTable(name)),
  );
  await changeDeclared(options.nodes, { add: declared, remove: replicated, by: install.by });
  const filled = await withWork(open, tables);
  const { tiers, circle } = planned.switchesOff ? { tiers: [], circle: filled } : inTiers(filled);
  const local = planned.tables.filter((work) => !isReplicated(work)).map(({ table }) => table);
  return {
    tiers: [...tiers, circle].map((tier) => tier.map(({ collection }) => collection!)),
    places: {},
    schemaNode: planned.schemaNode,
    result: { collections: replicated.length, local, conflicts: 0 },
  };
}

/** The nodes have got only the tables of the first node. A table that it lacks is dumped on a node that has it. */
async function dumpIfLeftOut(work: TableWork, options: PlanOptions): Promise<TableToAttach['dump']> {
  if (work.nodes[0]!.table !== null) return undefined;
  const source = work.nodes.find(({ table }) => table !== null)!.node;
  return dumpTable(
    options.nodes.find(({ name }) => name === source)!,
    work,
    options,
  );
}

function requireReady(planned: Planned): Planned {
  const { refusals, nodes } = planned.plan;
  const scripts = nodes
    .filter(({ script }) => script !== null)
    .map(({ node }) => ({
      node,
      reason: 'a superuser must prepare the database',
      wayOut: 'the plan has the script',
    }));
  if (refusals.length + scripts.length > 0) throw refuse([...refusals, ...scripts]);
  return planned;
}

/** The limit for each wait of a migration, as in `pgquorum migrate`. */
const migrationWaitMs = 60_000;

/** The plan takes the collections from the topology, which learns of a schema change only after its commit. */
async function awaitFollowed(open: readonly Place[], { nodes, signal }: PlanOptions): Promise<void> {
  const number = Math.max(...(await awaitAll(open.map(({ client }) => readSchemaNumber(client)))));
  const isFollowed = async (): Promise<boolean> => followedNumber(await newestTopology(nodes)) >= number;
  if (number > 0 && !(await until(isFollowed, { everyMs: 200, withinMs: migrationWaitMs, signal })))
    throw jobWaits(`the cluster has not recorded schema change ${number} yet`);
}

/**
 * Runs the fixes of tables in replicated schemas as schema changes, on a node that has their rows. So each table gets
 * its key on all nodes or on none, and in order with the application's migrations. Returns false if there is no such
 * table.
 */
async function migrate(
  tables: readonly TableWork[],
  open: readonly Place[],
  { nodes, request: { fix, merge } }: PlanOptions,
): Promise<boolean> {
  const topology = await newestTopology(nodes);
  const migrated: TableWork[] = [];
  for (const work of fix === true ? tables : []) {
    const { key, persistence, owner } = modelOf(work);
    const isEverywhere = work.nodes.every(({ table }) => table !== null && table.key?.name === key?.name);
    if (work.action !== 'attach' || !isEverywhere || (key !== null && persistence === 'p')) continue;
    if ((await migrationRoleIn(open[0]!.client, work.schema)) === owner) migrated.push(work);
  }
  // With `only:<node>`, that node is the first one.
  const originOf = ({ nodes: all }: TableWork): string =>
    (all.find(({ table }) => table!.hasRows || merge?.startsWith('only:')) ?? all[0]!).node;
  for (const [name, works] of Map.groupBy(migrated, originOf)) {
    const { client } = open.find(({ node }) => node.name === name)!;
    const statements = works.flatMap(({ fixes }) => fixes).join(';\n');
    await whileQuiesced(nodes, { node: name, merge, without: [], waitMs: migrationWaitMs }, () =>
      runAsMigration([{ name, client }], topology, statements),
    ).catch((cause: unknown) => {
      throw explained(name, cause);
    });
  }
  return migrated.length > 0;
}

/**
 * Empties the tables whose rows `merge` discards, and runs the plan's fixes. Returns false if there was nothing to do.
 */
async function prepare(
  tables: readonly TableWork[],
  { nodes, request, signal }: PlanOptions,
): Promise<boolean> {
  // A schema change may have just made a table a collection. Emptying it on one node would then empty it on all.
  const fresh = tables.filter(
    ({ action, nodes: all }) => action === 'attach' && all.every(({ table }) => table?.collection == null),
  );
  const work = nodes.map(async (node) => {
    const here = fresh.flatMap(
      (tableWork) => tableWork.nodes.find((found) => found.node === node.name)!.table ?? [],
    );
    const loses = request.merge?.startsWith('only:') === true && request.merge !== `only:${node.name}`;
    // Tables that refer to each other can be truncated only together.
    const emptied = loses && here.some((table) => table.hasRows) ? here : [];
    const statements: OwnedStatement[] = [
      ...emptied
        .slice(0, 1)
        .map(({ owner }) => ({ owner, sql: `truncate ${emptied.map(quoteTable).join(', ')}` })),
      ...here.flatMap((table) =>
        (request.fix === true ? fixed(table).statements : []).map((sql) => ({ owner: table.owner, sql })),
      ),
    ];
    if (statements.length === 0) return false;
    await withConnection(node, { application: 'pgquorum attach', signal }, (client) =>
      transactionWith(client, { settings: { lock_timeout: 3000 } }, () => runAsOwners(client, statements)),
    ).catch((cause: unknown) => {
      throw explained(node.name, cause);
    });
    return true;
  });
  return (await awaitAll(work)).includes(true);
}

function explained(node: string, cause: unknown): unknown {
  const reason = `a table cannot be prepared: ${(cause as Error).message}`;
  if (isLockConflict(cause)) return new PgquorumError('table_busy', `${reason} (node ${node})`, { cause });
  if (!isStatementError(cause)) return cause;
  return refuse([{ node, reason, wayOut: 'run the statement yourself, or exclude the table' }]);
}

/**
 * Sets `withSchema` on one collection of each schema, which marks the schema as attached. No collection has that flag
 * yet if all tables of the schema were attached one by one.
 */
async function markSchemas(
  tables: readonly TableWork[],
  topology: Topology,
  options: InstallOptions,
): Promise<void> {
  const isMarked = ({ action, collection }: TableWork): boolean =>
    action === 'attach' ||
    collectionNamed(topology, collection!).live?.definition.attached?.withSchema === true;
  for (const schemaTables of Map.groupBy(tables, ({ schema }) => schema).values()) {
    if (schemaTables.some(isMarked)) continue;
    await changeCollection({
      ...options,
      name: schemaTables[0]!.collection!,
      change: (before) => ({ ...before, attached: { ...before.attached!, withSchema: true } }),
    });
  }
}

/**
 * Returns the tables that have rows or deferred indexes on some node. An empty table needs no copy, because rows that
 * are written from now on get their versions from the triggers.
 */
async function withWork(open: readonly Place[], tables: readonly TableWork[]): Promise<TableWork[]> {
  const hasWork = async ({ client }: Place, { schema, name }: TableWork): Promise<boolean> =>
    (await hasRows(client, { schema, table: name })) ||
    (await deferredIndexes(client, { schema, name })).length > 0;
  const found = await awaitAll(tables.map((table) => awaitAll(open.map((place) => hasWork(place, table)))));
  return tables.filter((_, at) => found[at]!.includes(true));
}

/** How often the checkpoint is stored. It may lag, because the copy of a table can resume from any earlier position. */
const checkpointEveryMs = 1000;

async function copyRows(
  job: Job,
  copying: Copying,
  work: (part: JobHandle<AttachJob>) => Promise<AttachJob['result']>,
): Promise<AttachSchemaJob['result']> {
  const places: Record<string, Progress | 'done'> = { ...copying.places };
  const placeOf = (collection: string) => (Object.hasOwn(places, collection) ? places[collection]! : null);
  const result = { ...copying.result };
  const shares = new Map<string, number>();
  const all = copying.tiers.flat();
  let storeAtMs = 0;
  const report = async (): Promise<void> => {
    job.signal.throwIfAborted();
    if (monotonicMs() < storeAtMs) return;
    storeAtMs = monotonicMs() + checkpointEveryMs;
    const done = all.reduce(
      (sum, table) => sum + (placeOf(table) === 'done' ? 1 : (shares.get(table) ?? 0)),
      0,
    );
    await job.report({ done, total: all.length, unit: 'tables' }, { ...copying, places, result });
  };
  const copy = async (collection: string): Promise<void> => {
    const checkpoint = placeOf(collection);
    if (checkpoint === 'done') return;
    const note: JobHandle<AttachJob>['report'] = ({ done, total }, place) => {
      if (place !== undefined) places[collection] = place;
      if (place !== undefined && total) shares.set(collection, done / total);
      return report();
    };
    const part = { ...job, arguments: { collection }, checkpoint, report: note, reportLast: note };
    const { conflicts = 0 } = await work(part);
    result.conflicts += conflicts;
    places[collection] = 'done';
    await report();
  };
  await report();
  for (const tier of copying.tiers) await inLanes(tier, tablesAtOnce, copy);
  storeAtMs = 0;
  await report();
  return result;
}
