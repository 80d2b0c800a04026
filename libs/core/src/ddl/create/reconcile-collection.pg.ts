/**
 * Brings a collection on one node to the state that the cluster has decided: drops an earlier collection of the name,
 * creates the table, and changes the definition and the vector columns that it names. The caller has a transaction open
 * and holds the collections lock. pgquorum.reconciled records in the same transaction which revision of the collection
 * the node has.
 *
 * The node may be far away. So its state is read in one round trip, and the usual changes are sent in another one.
 *
 * Attached tables belong to their owner. They are never created or dropped here.
 */
import type pg from 'pg';
import { readCollection, type CollectionRow } from '../../tables/catalog.pg.ts';
import {
  definedInTable,
  sameDefinition,
  type CollectionDefinition,
  type CollectionTable,
  type TextSearch,
} from '../../tables/definition.ts';
import {
  adoptStatements,
  dropStatements,
  detachStatements,
  dropTriggerStatements,
  releaseStatements,
  installStatements,
  createTableStatements,
} from '../../tables/install.ts';
import { forgetStatements, resetStatements } from '../../tables/forget.ts';
import { guardFunction, guardFunctionName } from '../../tables/guard-trigger.ts';
import { replaceTriggerFunctions } from '../../tables/renew-triggers.pg.ts';
import { putEntry, putMap } from '../../tables/shard-map.pg.ts';
import { versionTable } from '../../tables/trigger.ts';
import { thinPublicationName } from '../../model/names.ts';
import { shardRoleAfter } from '../../model/shards/entry.ts';
import { quoteTable, quoteText } from '../../postgres/identifier.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { sqlStateOf, isCondition, hasCondition, type Condition } from '../../postgres/sqlstate.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { attempt } from '../../postgres/transaction.pg.ts';
import { readTopology } from '../../topology/index.pg.ts';
import { schemaChangesOf, type DecidedCollection, type LiveCollection } from '../../topology/index.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { wantedIndexes } from '../indexes/wanted.ts';
import { runAll, tableLike, additionsOf, createAddition } from '../tables/own-tables.pg.ts';
import { dropLoaded, openLoaded, readLoaded, type Loaded } from './loaded.pg.ts';
import { keepLosers } from '../tables/losers-table.pg.ts';
import { sessionRole } from '../../postgres/rights.pg.ts';
import { createdWhileAbsent } from '../../changelog/index.pg.ts';
import { readSchemaNumber } from '../../replication/index.pg.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { wordsOfTable } from '../../tables/indexes.ts';
import { followEmbedder } from '../tables/embedder.pg.ts';
import { addVectorColumnSql, vectorColumnStatements } from '../tables/vector-columns.ts';

export interface Reconciled {
  readonly epoch: number;
  readonly revision: number;
}

export interface ReconcileContext {
  /** The name of the node. */
  readonly node: string;
  /**
   * - `now`: the collection is being created on all nodes, so it is empty.
   * - `joining`: the node copies all rows of all collections afterwards, and then builds the indexes.
   * - `late`: other nodes may have rows already.
   */
  readonly when: 'now' | 'joining' | 'late';
  /**
   * A session on another node that has the collection, in a transaction with that node's collections lock. A new table
   * is modelled on that node's table.
   */
  readonly like?: pg.Client | undefined;
  readonly logger?: Logger;
  /** Set if the caller has read the state in this transaction, and has changed nothing since. */
  readonly state?: CollectionState | undefined;
}

/** One collection on one node. */
export interface CollectionState {
  readonly done: Reconciled;
  readonly here: CollectionRow | null;
  readonly hasItsTable: boolean;
  /** A detach may have left the triggers behind, although the collection is gone. */
  readonly hasTriggers: boolean;
  readonly loaded: Loaded | null;
  /** The role of the session. */
  readonly role: string;
}

export async function readState(client: pg.Client, name: string): Promise<CollectionState> {
  const [done, here, hasTable, guard, loaded, role] = await awaitAll([
    readReconciled(client, name),
    readCollection(client, name),
    hasItsTable(client, name),
    client.query('select where to_regproc($1) is not null', [guardFunctionName({ collection: name })]),
    readLoaded(client, name),
    sessionRole(client),
  ]);
  return { done, here, hasItsTable: hasTable, hasTriggers: guard.rowCount === 1, loaded, role };
}

export async function readReconciled(client: pg.Client, name: string): Promise<Reconciled> {
  const { rows } = await client.query<Reconciled>(
    'select c.epoch::float8, c.revision from pgquorum.reconciled c where c.collection = $1',
    [name],
  );
  return rows[0] ?? { epoch: 0, revision: 0 };
}

/** SQL: records that the node has the collection as it is decided. */
export const markReconciledSql = ({
  name,
  epoch,
  revision,
}: Reconciled & { readonly name: string }): string =>
  `insert into pgquorum.reconciled (collection, epoch, revision)
   values (${quoteText(name)}, ${epoch}, ${revision})
   on conflict (collection) do update set epoch = excluded.epoch, revision = excluded.revision,
     problem = null, problem_since = null`;

/** Does nothing if the node already has the revision of `decided`, or a later one. */
export async function reconcileCollection(
  client: pg.Client,
  decided: DecidedCollection,
  context: ReconcileContext,
): Promise<void> {
  const { name, live } = decided;
  const state = context.state ?? (await readState(client, name));
  if (state.done.revision >= decided.revision) return;
  // A schema change has dropped the collection here, and the topology does not record that yet.
  if (state.done.epoch > decided.epoch)
    return runAll(client, [markReconciledSql({ ...decided, epoch: state.done.epoch })]);
  if (
    live?.after !== undefined &&
    context.when !== 'joining' &&
    (await readSchemaNumber(client)) < live.after
  )
    throw new PgquorumError('not_ready', `node ${context.node} has not run schema change ${live.after} yet`);
  const dropping = await prepareDrop(client, decided, context.when, state);
  if (live === null) return runAll(client, [...dropping, markReconciledSql(decided)]);
  await runAll(client, dropping);
  const here = dropping.length === 0 ? state.here : null;
  if (here === null) return create(client, { ...decided, live }, { ...context, state });
  if (!sameDefinition(here.definition, live.definition))
    await redefine(client, here, live, { node: context.node, state });
  await client.query(markReconciledSql(decided));
}

/**
 * If the node has an earlier collection of this name, saves its losing rows and returns the statements that drop or
 * detach it. A node may apply the decision long after it was made. In that case the table is dropped only if it is
 * still the collection's table, and has not been attached again.
 */
export async function prepareDrop(
  client: pg.Client,
  decided: DecidedCollection,
  when: ReconcileContext['when'],
  { here, hasItsTable: isOurs, hasTriggers }: CollectionState,
): Promise<string[]> {
  const { name, epoch, live, losers = null } = decided;
  if (here === null) return hasTriggers ? dropTriggerStatements(name) : [];
  if (here.epoch >= epoch) return [];
  const { table, definition } = here;
  const isAttachedAgain =
    live?.definition.attached !== undefined &&
    live.table.schema === table.schema &&
    live.table.table === table.table;
  const gap = gapSql(name, 'it was dropped or detached');
  if (isAttachedAgain) return [...detachStatements(table), gap, ...resetStatements(name)];
  if (definition.attached !== undefined && losers !== null) await keepLosers(client, table, losers);
  const isDropped = definition.attached === undefined && (when === 'now' || isOurs);
  return [...(isDropped ? dropStatements(table) : detachStatements(table)), gap, ...forgetStatements(name)];
}

/** SQL: tells the consumers of the change log that all rows of the collection have come or gone without a change. */
const gapSql = (name: string, reason: string): string =>
  `select pgquorum.report_gap(${quoteText(name)}, ${quoteText(reason)})`;

/**
 * Detaches the table without blocking readers, and leaves its triggers. The node keeps its old revision until the
 * triggers are dropped, so `reconcileCollection` drops them if `finishDetachSql` does not.
 */
export async function beginDetach(
  client: pg.Client,
  { name, epoch, losers = null }: DecidedCollection,
  { here, done }: CollectionState,
): Promise<void> {
  if (here !== null && losers !== null) await keepLosers(client, here.table, losers);
  await runAll(client, [
    ...(here === null
      ? []
      : [...releaseStatements(here.table), gapSql(name, 'it was detached'), ...forgetStatements(name)]),
    markReconciledSql({ name, epoch, revision: done.revision }),
  ]);
}

/**
 * SQL: drops the triggers of a detached table. Needs the collections lock. Does nothing if the table is attached again.
 */
export const finishDetachSql = (decided: DecidedCollection): string =>
  `do ${quoteText(`begin
  if exists (select from pgquorum.reconciled c where c.collection = ${quoteText(decided.name)}
    and c.revision >= ${decided.revision}) then return; end if;
  ${[...dropTriggerStatements(decided.name), markReconciledSql(decided)].join(';\n')};
end`)}`;

/** False if the name of the collection's table leads to another table, or to none. */
async function hasItsTable(client: pg.Client, name: string): Promise<boolean> {
  const { rowCount } = await client.query(
    `select from pgquorum.collection c
     where c.name = $1 and c.relation = to_regclass(format('%I.%I', c.table_schema, c.table_name))`,
    [name],
  );
  return rowCount === 1;
}

/** Gives the collection another definition on this node. Does not mark a revision as reconciled. */
export async function redefine(
  client: pg.Client,
  here: CollectionRow,
  { definition, map }: Pick<LiveCollection, 'definition' | 'map'>,
  { node, state: { hasItsTable: isOurs, role } }: { readonly node: string; readonly state: CollectionState },
): Promise<void> {
  const table = { ...here.table, embedded: undefined, ...definedInTable(definition) };
  const altering = vectorColumnStatements(here.definition, { table, definition });
  if (altering.length > 0 && !isOurs)
    throw new PgquorumError(
      'table_changed',
      `the table of ${here.name} was dropped, renamed or replaced on node ${node}`,
    );
  // These statements take the strongest lock. Taking it after a weaker one could deadlock with users.
  await runAll(client, altering);
  const refusesMore =
    (definition.readOnly === true && here.definition.readOnly !== true) ||
    table.isSharded !== here.table.isSharded;
  // Waits for the transactions that have written or locked rows. Those that begin later find the new triggers.
  if (isOurs && refusesMore) await client.query(`lock table ${targetOf(here)} in exclusive mode`);
  if (here.map === undefined && map.length > 0) {
    await runAll(client, [
      // Waits for running requests that assume that every node holds every shard (pgquorum.check_members).
      'lock table pgquorum.member_lock in exclusive mode',
      `alter publication ${thinPublicationName} drop table ${targetOf(here)}, ${versionTable(table)}`,
      guardFunction(table, role),
    ]);
    // The node had no shard map, so it has held every shard until now. Its roles start from `replica`, even if the map
    // has changed since it was first decided.
    await awaitAll(
      map.map((entry) => putEntry(client, entry, shardRoleAfter(node, { role: 'replica', epoch: 0 }, entry))),
    );
  }
  if (isOurs) await followEmbedder(client, { before: here.table, after: table, role });
  await awaitAll([
    checkTextSearch(client, here.table, definition),
    client.query('update pgquorum.collection set definition = $2 where name = $1', [
      here.name,
      JSON.stringify(definition),
    ]),
    replaceTriggerFunctions(client, here.name),
  ]);
}

type Live = DecidedCollection & { readonly live: LiveCollection };

type Creating = ReconcileContext & { readonly state: CollectionState };

/** Creates the collection on the node, and marks it as reconciled. */
async function create(client: pg.Client, decided: Live, context: Creating): Promise<void> {
  const { name, live } = decided;
  const { node, when } = context;
  try {
    const statements = await prepareCreate(client, decided, context);
    await awaitAll([
      runAll(client, statements),
      putMap(client, node, live.map),
      when === 'late' ? client.query(pauseSql, [name]) : undefined,
      client.query(markReconciledSql(decided)),
    ]);
  } catch (cause) {
    throw explainFailure(cause, node, live);
  }
}

const pauseSql = `insert into pgquorum.pause as p (collection, origin, missed, code, reason)
  select $1, s.origin, true, 'position_lost', ${quoteText(createdWhileAbsent)}
  from pgquorum.full_source s
  on conflict (collection, origin, missed) do update set times = p.times + 1`;

/** Runs the steps of the creation that need query results, and returns the remaining statements. */
async function prepareCreate(client: pg.Client, decided: Live, context: Creating): Promise<string[]> {
  const { epoch, live } = decided;
  const { table, definition } = live;
  const { node, when, state } = context;
  // The owner of an attached table may have dropped the column of an abandoned move.
  const isAbandoned = definition.attached !== undefined && definition.nextEmbedder === undefined;
  const { spareColumn } = definition;
  const spare = spareColumn === undefined || isAbandoned ? [] : [addVectorColumnSql(live, spareColumn)];
  if (await takeLoaded(client, decided, context))
    return [
      ...spare,
      ...adoptStatements(table, definition, state.role),
      gapSql(decided.name, 'a restore has created it'),
    ];
  const install = installStatements(table, definition, state.role, epoch);
  if (definition.attached !== undefined) {
    if (when !== 'joining') await refuseRows(client, decided, node);
    return [...spare, ...install];
  }
  const indexes = when === 'joining' ? [] : wantedIndexes(live).map(({ statement }) => statement);
  const model = await copyTable(client, decided, context);
  // No table was copied, so create it from the definition. If it lacks a column that users have added elsewhere,
  // incoming rows will wait, with an error that names the column.
  if (model === null) return [...createTableStatements(table, definition), ...spare, ...indexes, ...install];
  // The other node may still have an earlier definition.
  await runAll(client, [...vectorColumnStatements(model.definition, live), ...indexes]);
  if (when === 'late') await copyAdditions(client, model, context);
  return install;
}

/**
 * Returns true if a restore has loaded the tables of this collection here. Drops the tables that any other restore has
 * loaded.
 */
async function takeLoaded(
  client: pg.Client,
  decided: Live,
  { node, when, state: { loaded } }: Creating,
): Promise<boolean> {
  const { name, epoch, live } = decided;
  if (loaded !== null && loaded.restore === live.restore && loaded.epoch === epoch) {
    await openLoaded(client, loaded);
    return true;
  }
  // The restored rows are gone. Do not create an empty table instead: it would be mistaken for the restored table, and
  // no other node has rows to copy yet.
  if (when === 'now' && live.restore !== undefined)
    throw new PgquorumError('not_ready', `node ${node} no longer has the restored rows of ${name}`);
  if (loaded !== null) await dropLoaded(client, name, loaded);
  return false;
}

/**
 * Creates the table with the columns that it has on another node, because users may have added columns there. Returns
 * the collection as that node has it, or null if the table cannot be copied.
 */
async function copyTable(
  client: pg.Client,
  decided: Live,
  { like, when }: ReconcileContext,
): Promise<CollectionRow | null> {
  if (like === undefined) return null;
  const there = await readReconciled(like, decided.name);
  const isSame = there.epoch === decided.epoch && there.revision <= decided.revision;
  const model = isSame ? await readCollection(like, decided.name) : null;
  if (model === null) return null;
  if (when === 'joining' && (await hasEmptyCopy(client, like, model))) return model;
  const failure = await attempt(client, async () =>
    runAll(client, await tableLike(like, decided.live.table)),
  );
  return failure === null ? model : null;
}

/** Whether a joining node has got the table with its replicated schema (membership/joining/attached-schemas.pg.ts). */
async function hasEmptyCopy(client: pg.Client, like: pg.Client, model: CollectionRow): Promise<boolean> {
  if (schemaChangesOf(await readTopology(like))?.schemas.includes(model.table.schema) !== true) return false;
  const target = targetOf(model);
  const sql = 'select pgquorum.table_fingerprint(to_regclass($1)) as hash';
  const [here, there] = await awaitAll(
    [client, like].map(
      async (node) => (await node.query<{ hash: string | null }>(sql, [target])).rows[0]!.hash,
    ),
  );
  if (here === null || here !== there) return false;
  await client.query(`lock table ${target} in share row exclusive mode`);
  return (await client.query(`select from ${target} limit 1`)).rowCount === 0;
}

/**
 * Copies the constraints and indexes that users have added on the other node. Foreign keys are left to the owner,
 * because a copied row may arrive before the row that it refers to.
 */
async function copyAdditions(
  client: pg.Client,
  model: CollectionRow,
  { like, logger }: ReconcileContext,
): Promise<void> {
  for (const addition of await additionsOf(like!, [model])) {
    const { kind, statement } = addition;
    const failure =
      kind === 'reference'
        ? null
        : await attempt(client, () => createAddition(client, addition, { inTransaction: true }));
    if (failure !== null || kind === 'reference')
      logger?.warn(
        { err: failure, collection: model.name, statement },
        'run this statement here by hand: the other nodes have run it, and pgquorum could not',
      );
  }
}

const targetOf = ({ table }: Pick<LiveCollection, 'table'>): string =>
  quoteTable({ schema: table.schema, name: table.table });

/** Throws if the table has rows on this node, because only its owner can decide what happens to them. */
async function refuseRows(client: pg.Client, { name, live }: Live, node: string): Promise<void> {
  await client.query(`lock table ${targetOf(live)} in share row exclusive mode`);
  if ((await client.query(`select from ${targetOf(live)} limit 1`)).rowCount === 0) return;
  throw new PgquorumError(
    'attach_incomplete',
    `${targetOf(live)} was attached without node ${node}, and has rows there: repeat POST ` +
      `/v1/collections/${name}/attach`,
  );
}

function explainFailure(cause: unknown, node: string, live: LiveCollection): unknown {
  const sqlstate = sqlStateOf(cause);
  if (isCondition(sqlstate, 'invalid_schema_name') && live.definition.attached === undefined)
    return new PgquorumError('node_misfit', `node ${node} has no schema public: create it again`, { cause });
  if (isCondition(sqlstate, 'duplicate_table'))
    return new PgquorumError(
      'name_taken',
      `node ${node} has a relation ${targetOf(live)} that is not a collection: rename or drop the relation`,
      { cause },
    );
  if (isCondition(sqlstate, 'undefined_table', 'invalid_schema_name'))
    return new PgquorumError(
      'node_misfit',
      `node ${node} has no table ${targetOf(live)}, which is attached on the other nodes: create it without rows ` +
        '(pg_dump --schema-only)',
      { cause },
    );
  return refusedText(cause, live.definition);
}

/**
 * The errors of a wrong `textSearch`: no such column, no such language, or a type that `to_tsvector` does not accept.
 */
const refusals: readonly Condition[] = ['undefined_column', 'undefined_object', 'undefined_function'];

/** Refuses a `textSearch` whose language or column does not exist on this node, or whose column contains no text. */
async function checkTextSearch(
  client: pg.ClientBase,
  table: CollectionTable,
  definition: CollectionDefinition,
): Promise<void> {
  if (definition.textSearch === undefined) return;
  const words = wordsOfTable(table, definition.textSearch, '');
  try {
    await client.query(
      `select ${words} from ${quoteTable({ schema: table.schema, name: table.table })} limit 0`,
    );
  } catch (cause) {
    throw refusedText(cause, definition);
  }
}

/** For a column of the wrong type, Postgres names the type but not the column. */
const reasonOf = (cause: unknown, textSearch: TextSearch): string =>
  hasCondition(cause, 'undefined_function') && !('field' in textSearch)
    ? `${'column' in textSearch ? `the column "${textSearch.column}"` : 'one of the columns'} is not a text column`
    : (cause as Error).message;

/**
 * Converts an error that Postgres reports because of `textSearch` into an error for the caller. Other errors are
 * returned unchanged.
 */
const refusedText = (cause: unknown, { textSearch }: CollectionDefinition): unknown =>
  textSearch !== undefined && hasCondition(cause, ...refusals)
    ? invalid(`textSearch: ${reasonOf(cause, textSearch)}`)
    : cause;

/**
 * Whether the node may have collections. A joining node may have none until the other nodes have their slots on it. It
 * gets all collections at that moment (startup/join.pg.ts).
 */
export async function takesCollections(client: pg.Client): Promise<boolean> {
  const { rows } = await client.query(
    'select from pgquorum.node n where n.joining_since is null or n.edges_index >= 0',
  );
  return rows.length > 0;
}
