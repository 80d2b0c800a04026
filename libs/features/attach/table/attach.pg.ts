/**
 * Turns existing tables into collections on every node, or refuses with all reasons. `installTables` takes a list: the
 * attach of one table passes one, and the attach of a schema (schema/job.pg.ts) passes all of its tables.
 *
 * One transaction per node creates the version tables and the triggers, and adds the tables to the publication. It
 * holds `share row exclusive` locks, so it waits for running writes, and later writes get versions. The transactions
 * commit when the cluster has decided to create the collections. If a crash comes between the commits, repeating the
 * call finishes the work. Rows that already exist get their versions afterwards (backfill.pg.ts).
 *
 * A node that lacks the table gets it in that transaction, from pg_dump. The dump is taken before the locks, because
 * it needs many round trips.
 *
 * If several nodes have rows that differ, nothing is changed until the caller says what to do with them.
 *
 * The same call attaches a table again that was dropped and created again on some nodes (changed-table.ts). Normally
 * the other nodes keep their collection, and the nodes with the new table get their rows from the other nodes
 * (attach-job.pg.ts). But if the caller keeps only the rows of the new table, or if no node has the old table, the
 * collection starts again on all nodes.
 */
import type pg from 'pg';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { quoteName, quoteTable, quoteText } from '#core/postgres/identifier.ts';
import { sqlStateOf, hasCondition, isCondition } from '#core/postgres/sqlstate.ts';
import { attempt } from '#core/postgres/transaction.pg.ts';
import {
  changing,
  checkMerged,
  deferIndexes,
  dumpTable,
  giveRights,
  inspectTable,
  markReconciledSql,
  reconcileIndexes,
  runAll,
  type CollectionRequest,
  type DumpedTable,
  type OpenChange,
} from '#core/ddl/index.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import type { DecidedCollection } from '#core/topology/index.ts';
import {
  checkAttachable,
  isVectorIndex,
  keySequences,
  ownNumbersStatements,
  wantedIndexes,
  whyNotCopied,
  type AttachRequest,
  type ExistingTable,
  type Merge,
  type NodeTable,
  type Refusal,
} from '#core/ddl/index.ts';
import { attachedDefinition, attachedTable } from './attached-definition.ts';
import { readCollection, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { describeChange, type ChangedTable } from '#core/tables/changed-table.ts';
import { compareRows, type ComparedNode } from './compare-rows.pg.ts';
import {
  sameDefinition,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
} from '#core/tables/definition.ts';
import { resetStatements } from '#core/tables/forget.ts';
import { versionTable } from '#core/tables/trigger.ts';
import {
  createTableStatements,
  detachStatements,
  installStatements,
  reinstallStatements,
} from '#core/tables/install.ts';
import { isSame, rowsDiffer, type RowReport } from './row-report.ts';
import { sessionRole } from '#core/postgres/rights.pg.ts';

export interface TableToAttach {
  /** The name of the collection. */
  readonly name: string;
  readonly request: AttachRequest;
  /** Nodes on which the caller expects that triggers are dropped or rows deleted. */
  readonly destroysOn?: readonly string[];
  /** Needed if a node lacks the table. */
  readonly dump?: DumpedTable | undefined;
}

export type AttachOptions = CollectionRequest &
  Pick<TableToAttach, 'request'> & { readonly pgBin?: string | undefined };

export interface InstallOptions extends Pick<CollectionRequest, 'nodes' | 'by'> {
  /** Called after each batch of tables has committed, with the number of tables in the batch. */
  readonly onInstalled?: (tables: number) => Promise<void>;
}

export interface AttachOutcome {
  /** False if all nodes already had the collection with this definition. */
  readonly attached: boolean;
  readonly definition: CollectionDefinition;
  /** Nodes on which the table was created. */
  readonly created: readonly string[];
  readonly warnings: readonly string[];
}

export interface AttachPreview {
  /** Nodes on which the table would be created. */
  readonly created: readonly string[];
  readonly warnings: readonly string[];
  /** Null if at most one node has rows. */
  readonly rows: RowReport | null;
}

interface Found {
  readonly client: pg.Client;
  readonly node: NodeAddress;
  readonly existing: CollectionRow | null;
  /** Set if the collection exists here, but its table was dropped, renamed or replaced. */
  readonly changed: ChangedTable | null;
  readonly inspected: NodeTable;
  /** The role of the session. */
  readonly role: string;
}

/** The wait for the table lock must be short, because new writes of users queue behind it. */
const lockTimeoutMs = 3000;
/**
 * The maximum number of tables in one transaction. Writes to these tables are blocked until all of them are attached.
 */
const batchMax = 20;
/**
 * A user's transaction may hold one table of a batch and wait for another. The batch gives up before Postgres checks
 * for deadlocks, which it does after a second, so that the user's transaction is not the victim.
 */
const batchLockedWithinMs = 700;

export const needsAll =
  'a table can be attached only while all nodes can be reached, because each may have rows';

export async function attachCollection(options: AttachOptions): Promise<AttachOutcome> {
  const { name, request } = options;
  const { plan, dump, rows } = await examine(options);
  if (request.merge === null && rows !== null && !isSame(rows))
    throw rowsDiffer(name, plan.definition.attached?.updatedAt ?? null, rows);
  return (await installTables([{ name, request, dump, destroysOn: plan.destroysOn }], options))[0]!;
}

/**
 * Installs the collections on all nodes. The caller has checked the tables, and compared their rows. A batch of tables
 * shares one transaction on each node and one decision, so that it waits for distant nodes only once. If a table
 * differs in details between nodes, the table of the first node is the model.
 */
export async function installTables(
  tables: readonly TableToAttach[],
  options: InstallOptions,
  size = batchMax,
): Promise<AttachOutcome[]> {
  const outcomes: AttachOutcome[] = [];
  for (let at = 0; at < tables.length; at += size) {
    const batch = tables.slice(at, at + size);
    try {
      const request = { ...options, name: batch[0]!.name, needsAll };
      outcomes.push(...(await changing(request, (change) => install(change, batch, options))));
      await options.onInstalled?.(batch.length);
    } catch (cause) {
      if (batch.length === 1 || !hasCode(cause, 'table_busy')) throw cause;
      outcomes.push(...(await installTables(batch, options, Math.ceil(batch.length / 2))));
    }
  }
  return outcomes;
}

/** Returns what an attach would do. Changes nothing. */
export async function previewAttach(options: AttachOptions): Promise<AttachPreview> {
  const { plan, rows } = await examine(options);
  return { created: plan.missing, warnings: plan.warnings, rows };
}

/**
 * Plans the attach, dumps the table and compares the rows, but changes nothing. Locks out no user, because a request
 * that is refused must not block anybody.
 */
async function examine(
  options: AttachOptions,
): Promise<Pick<TableToAttach, 'dump'> & { plan: Plan; rows: RowReport | null }> {
  const { plan, compared } = await changing({ ...options, needsAll }, async (change) => {
    const [planned] = await planAll(change, [options], options);
    change.discard();
    return { plan: planned!, compared: await comparedNodes(planned!) };
  });
  const dump = plan.found.some(needsDump) ? await dumpTable(plan.model.node, plan.like, options) : undefined;
  if (compared.length < 2 || (options.request.merge !== null && !options.request.dryRun))
    return { plan, dump, rows: null };
  const table = { ...plan.table, updatedAt: plan.definition.attached?.updatedAt ?? null };
  return { plan, dump, rows: await compareRows(compared, table, plan.like.columns) };
}

/**
 * Returns the nodes whose rows must be compared. All nodes that keep their collection have the same rows, or will have
 * them, so one of them is enough.
 */
async function comparedNodes({ found, table }: Plan): Promise<ComparedNode[]> {
  const kept = found.filter(({ existing, changed }) => existing !== null && changed === null);
  // A table that replaces another one may be empty on purpose, so it is compared even without rows. An empty table that
  // is attached for the first time is not compared: it just gets the rows of the other nodes.
  const counts = ({ inspected, changed }: Found): boolean =>
    inspected.table !== null && (inspected.table.hasRows || (changed !== null && kept.length > 0));
  const fresh = found.filter((onNode) => !kept.includes(onNode) && counts(onNode));
  const compared = fresh.map(({ node }) => ({ node, versioned: false }));
  const model = kept.find(counts) ?? kept[0];
  if (model === undefined || fresh.length === 0) return compared;
  // An interrupted attach may have committed only on nodes whose tables are still empty. Do not compare such a table.
  const isUnfilled =
    !counts(model) &&
    fresh.every(({ changed }) => changed === null) &&
    (await model.client.query(`select from ${versionTable(table)} limit 1`)).rowCount === 0;
  return isUnfilled ? compared : [{ node: model.node, versioned: true }, ...compared];
}

/**
 * Plans the attach of each table, with the nodes in the order of the request. If a node still has a dropped collection
 * of the same name, that collection is removed first.
 */
async function planAll(
  change: OpenChange,
  tables: readonly TableToAttach[],
  { nodes }: InstallOptions,
): Promise<Plan[]> {
  await change.dropEarlier(tables.map(({ name }) => name));
  const open = nodes.map(({ name }) => change.open.find((session) => session.name === name)!);
  return awaitAll(
    tables.map(async (table) => {
      const found = await awaitAll(open.map(({ client, node }) => inspect(client, node, table)));
      return check(table, found, change.decidedOf(table.name));
    }),
  );
}

async function inspect(
  client: pg.Client,
  node: NodeAddress,
  { name, request }: TableToAttach,
): Promise<Found> {
  const [existing, { rows }, role, inspected] = await awaitAll([
    readCollection(client, name),
    client.query<ChangedTable>('select t.* from pgquorum.changed_table t where t.collection = $1', [name]),
    sessionRole(client),
    inspectTable(client, node.name, request.table),
    checkMerged(client, request.table, request.conflicts),
  ]);
  return { client, node, existing, changed: rows[0] ?? null, inspected, role };
}

/**
 * Locks the tables in one round trip, and skips those that the node lacks. The timeout for a single table is longer
 * than for a batch.
 */
function lockTables(client: pg.Client, tables: readonly TableToAttach[], node: string): Promise<void> {
  const locks = tables.map(({ request, destroysOn = [] }) => {
    // Dropping triggers or deleting rows needs the strongest lock. Take it at once. Taking it later may cause a
    // deadlock with readers that are about to write.
    const mode: LockMode = destroysOn.includes(node) ? 'access exclusive' : 'share row exclusive';
    return `begin lock table ${quoteTable(request.table)} in ${mode} mode;
      exception when undefined_table or invalid_schema_name then null; end;`;
  });
  const lock = `do ${quoteText(`begin ${locks.join('\n')} end`)}`;
  const limited = `set local statement_timeout = ${batchLockedWithinMs}; ${lock}; set local statement_timeout = 0`;
  const targets = tables.map(({ request }) => quoteTable(request.table)).join(', ');
  return awaitLock(client, tables.length === 1 ? lock : limited, `${targets} on node ${node}`);
}

type LockMode = 'share row exclusive' | 'access exclusive';

/** Waits for running writes, and keeps new ones out. */
export const lockOutWriters = (
  client: pg.Client,
  target: string,
  node: string,
  mode: LockMode,
): Promise<void> => awaitLock(client, `lock table ${target} in ${mode} mode`, `${target} on node ${node}`);

async function awaitLock(client: pg.Client, sql: string, what: string): Promise<void> {
  try {
    await client.query(`set local lock_timeout = ${lockTimeoutMs}; ${sql}`);
  } catch (cause) {
    if (!hasCondition(cause, 'lock_not_available', 'query_canceled')) throw cause;
    throw new PgquorumError('table_busy', what, { cause });
  }
}

/**
 * - `begin`: install the collection on the nodes that do not have it.
 * - `reset`: install it on all nodes, with new versions.
 * - `refill`: install it on the nodes whose table was changed. They get the rows of the others.
 */
type AttachMode = 'begin' | 'reset' | 'refill';

/** The steps that attach takes for one table. */
interface Plan {
  readonly request: AttachRequest;
  readonly found: readonly Found[];
  /** The nodes on which the collection is installed. */
  readonly todo: readonly Found[];
  readonly decided: DecidedCollection;
  readonly mode: AttachMode;
  readonly definition: CollectionDefinition;
  readonly table: CollectionTable;
  /** The node whose table is the model for the others, and that table. */
  readonly model: Found;
  readonly like: ExistingTable;
  /** Nodes without the table. */
  readonly missing: readonly string[];
  /** Nodes on which triggers are dropped or rows deleted. */
  readonly destroysOn: readonly string[];
  readonly warnings: readonly string[];
}

function check({ name, request }: TableToAttach, found: readonly Found[], decided: DecidedCollection): Plan {
  refuseUnknown(request.merge, found);
  const inspected = found.map((onNode) => onNode.inspected);
  const { refusals, warnings } = checkAttachable(name, request, inspected);
  const misnamed = found.flatMap(({ node, changed }) =>
    changed !== null && ['renamed', 'key', 'key_type'].includes(changed.change)
      ? [
          {
            node: node.name,
            reason: describeChange(node.name, changed),
            wayOut: `or detach ${name}, then attach the table as it is now`,
          },
        ]
      : [],
  );
  if (misnamed.length > 0) throw refuse(misnamed);
  if (refusals.length > 0) throw refuse(refusals);
  const mode = modeOf(request.merge, found);
  // Nodes that keep their collection come first, because the tables of all others must match theirs.
  const withTable = found
    .toSorted((a, b) => Number(a.changed !== null) - Number(b.changed !== null))
    .filter((onNode) => onNode.inspected.table !== null);
  const { model, like } = modelOf(withTable);
  const live = mode === 'reset' ? null : decided.live;
  // A request to attach a schema has no options for single tables. So if an attach of this table was decided earlier,
  // keep the definition of that decision.
  const isKept = live !== null && (mode === 'refill' || request.withSchema === true);
  const definition = isKept ? live.definition : attachedDefinition(like, request, live?.definition);
  if (
    live !== null &&
    (!sameDefinition(live.definition, definition) ||
      live.table.schema !== like.schema ||
      live.table.table !== like.name)
  )
    throw new PgquorumError('collection_exists', `collection ${name} has a different definition`);
  const missing = inspected.filter(({ table }) => table === null).map(({ node }) => node);
  const why = found.some(needsDump) ? whyNotCopied(like) : null;
  if (why !== null)
    throw refuse(
      missing.map((node) => ({
        node,
        reason: `${quoteTable(like)} is missing here, and cannot be copied from another node: ${why}`,
        wayOut: 'create the table here with the same definition, without rows, and repeat the request',
      })),
    );
  const todo = found.filter(
    ({ existing, changed }) => existing === null || changed !== null || mode === 'reset',
  );
  const destroysOn = todo
    .filter((onNode) => onNode.existing !== null || losesRows(onNode, request.merge))
    .map(({ node }) => node.name);
  const table = attachedTable(name, like, definition);
  return {
    request,
    found,
    todo,
    decided,
    mode,
    definition,
    table,
    model,
    like,
    missing,
    destroysOn,
    warnings,
  };
}

/** The table of a collection that pgquorum has created needs no dump: it is created from its definition. */
const needsDump = ({ inspected, existing }: Found): boolean =>
  inspected.table === null && (existing === null || existing.definition.attached !== undefined);

const losesRows = ({ node }: Found, merge: Merge | null): boolean =>
  merge?.kind === 'only' && merge.node !== node.name;

function refuseUnknown(merge: Merge | null, found: readonly Found[]): void {
  if (merge?.kind !== 'only') return;
  const node = found.find((onNode) => onNode.node.name === merge.node);
  if (node === undefined) throw new PgquorumError('invalid_request', `merge: there is no node ${merge.node}`);
  if (node.inspected.table === null)
    throw new PgquorumError('invalid_request', `merge: node ${merge.node} does not have the table`);
}

function modeOf(merge: Merge | null, found: readonly Found[]): AttachMode {
  const changed = found.filter((onNode) => onNode.changed !== null);
  if (changed.length === 0) return 'begin';
  const isNew = merge?.kind === 'only' && changed.some(({ node }) => node.name === merge.node);
  if (!isNew && changed.length < found.length) return 'refill';
  const mapped = found.find(({ existing }) => existing?.definition.replicationFactor !== undefined);
  if (mapped !== undefined)
    throw new PgquorumError(
      'not_supported',
      'merge: only some nodes hold each shard of this collection, so merge must name a node that still has its table',
    );
  return 'reset';
}

export function refuse(refusals: readonly Refusal[]): PgquorumError {
  const [first, ...others] = refusals;
  const where = first!.node === null ? '' : ` (node ${first!.node})`;
  return new PgquorumError(
    'attach_refused',
    `${first!.reason}${where}; ${first!.wayOut}${others.length > 0 ? `; and ${others.length} more` : ''}`,
    { extra: { refusals } },
  );
}

/** The tables may have changed since the caller has checked them, so they are inspected again under their locks. */
async function install(
  change: OpenChange,
  tables: readonly TableToAttach[],
  options: InstallOptions,
): Promise<AttachOutcome[]> {
  await change.onEach(({ client, name }) => lockTables(client, tables, name));
  const plans = await planAll(change, tables, options);
  const outcomes: AttachOutcome[] = [];
  // Handle one table after the other, because creating and emptying a table use savepoints.
  for (const [at, plan] of plans.entries()) {
    const { todo, definition, missing: created, warnings } = plan;
    const notes = await awaitAll(
      todo.map(async (onNode) => {
        if (needsDump(onNode)) return createFromDump(onNode, plan, tables[at]!);
        if (onNode.inspected.table === null) await createOwn(onNode, plan);
        else if (losesRows(onNode, plan.request.merge)) await empty(onNode.client, plan.like);
        return [];
      }),
    );
    outcomes.push({
      attached: todo.length > 0,
      definition,
      created,
      warnings: [...warnings, ...notes.flat()],
    });
  }
  // A reset gives the collection a new epoch, so that changes of the old table that are still on their way are not
  // applied to the new table.
  const epochOf = ({ mode, decided }: Plan): number => (mode === 'reset' ? change.nextEpoch : decided.epoch);
  const creations = plans
    .filter(({ mode, decided }) => mode === 'reset' || decided.live === null)
    .map((plan) => {
      const { decided, table, definition } = plan;
      const kind = 'create-collection' as const;
      return { kind, name: decided.name, table, definition, replicas: [], epoch: epochOf(plan) };
    });
  await change.decide(creations, (node) => plans.flatMap((plan) => statementsOn(node, plan, epochOf(plan))));
  return outcomes;
}

function statementsOn(
  node: string,
  { todo, decided, mode, table, definition }: Plan,
  epoch: number,
): string[] {
  // If the attach was decided earlier, no new decision follows. So record here that the node is up to date.
  const recording =
    mode === 'begin' && decided.live !== null && todo.length > 0 ? [markReconciledSql(decided)] : [];
  const onNode = todo.find((found) => found.node.name === node);
  if (onNode === undefined) return recording;
  const { existing, role } = onNode;
  return [
    ...(mode === 'reset' && existing !== null
      ? [...detachStatements(existing.table), ...resetStatements(decided.name)]
      : []),
    // Definitions from the catalog contain qualified names. Nothing must be found through the search path of this
    // session.
    'set local search_path = pg_catalog',
    ...(existing !== null && mode === 'refill'
      ? // use the planned key: if the table was dropped, this node did not know the types of its key
        reinstallStatements({ ...existing.table, key: table.key }, definition, role, epoch)
      : installStatements(table, definition, role, epoch)),
    ...recording,
  ];
}

/** Deletes all rows without writing versions, so that the other nodes do not receive the deletes. */
async function empty(client: pg.Client, table: ExistingTable): Promise<void> {
  const target = quoteTable(table);
  await client.query(`set local pgquorum.apply = 'on'`);
  // A table that foreign keys refer to cannot be truncated.
  const failure = await attempt(client, () => client.query(`truncate ${target}`));
  if (failure !== null) await client.query(`delete from ${target}`);
  await client.query(`set local pgquorum.apply = 'off'`);
}

/** Creates the missing table of a collection that pgquorum has created, as for a new collection. */
async function createOwn({ client, existing }: Found, { definition }: Plan): Promise<void> {
  const { table } = existing!;
  await runAll(client, createTableStatements(table, definition));
  await reconcileIndexes(client, tableNameOf(table), wantedIndexes({ table, definition }), {
    inTransaction: true,
  });
}

/**
 * Chooses the table that serves as the model for other nodes. Prefers one with vector indexes, because a table that an
 * interrupted attach has created may not have them yet. The row estimate is that of the largest table.
 */
function modelOf(withTable: readonly Found[]): Pick<Plan, 'model' | 'like'> {
  const model =
    withTable.find(({ inspected }) => inspected.table!.indexes.some(isVectorIndex)) ?? withTable[0]!;
  const rowsEstimated = Math.max(...withTable.map(({ inspected }) => inspected.table!.rowsEstimated));
  return { model, like: { ...model.inspected.table!, rowsEstimated } };
}

/** Creates the table as it is on another node. Returns warnings about owners and grants that it could not get. */
async function createFromDump(
  { client, node: { name: node } }: Found,
  { like, model, found }: Plan,
  { name, request, dump }: TableToAttach,
): Promise<string[]> {
  const target = quoteTable(like);
  if (dump === undefined)
    throw new PgquorumError('not_ready', `${target} was dropped on node ${node} meanwhile: try again`);
  const sequences = keySequences(found.map(({ inspected }) => inspected));
  const hasSchema =
    (await client.query(`select from pg_namespace where nspname = $1`, [like.schema])).rowCount === 1;
  try {
    if (!hasSchema) await client.query(`create schema ${quoteName(like.schema)}`);
    await runAll(client, [...dump.statements, ...ownNumbersStatements(like, sequences, node)]);
    await deferIndexes(client, like, dump.deferred);
  } catch (cause) {
    const sqlstate = sqlStateOf(cause);
    if (sqlstate === null || isCondition(sqlstate, 'any_connection_exception', 'any_operator_intervention'))
      throw cause;
    const reason = `${target} cannot be created here: ${(cause as Error).message}`;
    const wayOut =
      'create what is missing first (attach the tables that it refers to), or create the table yourself';
    throw refuse([{ node, reason, wayOut }]);
  }
  // The model may have changed since the dump. And this node may lack the right to switch the table's triggers off.
  const pair = [model.inspected, await inspectTable(client, node, like)];
  const { refusals } = checkAttachable(
    name,
    { ...request, allow: { ...request.allow, sequences: true } },
    pair,
  );
  if (refusals.length > 0) throw refuse(refusals);
  return giveRights({ node, client }, like.rights.slice(hasSchema ? 1 : 0));
}
