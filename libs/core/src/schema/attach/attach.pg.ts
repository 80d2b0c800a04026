/**
 * Makes an existing table a collection on every node, or refuses with all reasons. One transaction per node creates the
 * version table and the triggers, and adds the table to the publication. It holds a `share row exclusive` lock, so
 * running writes end before, and later writes get versions. The transactions commit when the collection is decided. If
 * a crash comes between the commits, repeating the call finishes the work. Rows that already exist get their versions
 * afterwards (backfill.pg.ts).
 *
 * If several nodes have rows that differ, nothing is changed until the caller says what to do with them.
 *
 * The same call attaches a table again that was dropped and created again on some nodes (changed-table.ts). Normally
 * the other nodes keep their collection, and these nodes get their rows from them (attach-job.pg.ts). But if only the
 * new table counts, or if no node has the old table, the collection starts again on all nodes.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteName, quoteTable, type TableName } from '../../postgres/identifier.ts';
import { sqlStateOf, hasCondition, isCondition } from '../../postgres/sqlstate.ts';
import { attempt } from '../../postgres/transaction.pg.ts';
import { type CollectionRequest, changing, type OpenChange } from '../create/change.pg.ts';
import { markReconciledSql } from '../create/reconcile-collection.pg.ts';
import { settled } from '../../postgres/settled.ts';
import { runAll } from '../tables/own-tables.pg.ts';
import type { LiveCollection } from '../../cluster/topology/topology.ts';
import { checkAttachable, type Refusal } from './attach-refusals.ts';
import type { AttachRequest, Merge } from './attach-request.ts';
import { attachedDefinition, attachedTable } from './attached-definition.ts';
import { readCollection, type CollectionRow } from '../../collections/catalog.pg.ts';
import { describeChange, type ChangedTable } from '../../collections/changed-table.ts';
import { compareRows, type ComparedNode } from './compare-rows.pg.ts';
import { sameDefinition, tableNameOf, type CollectionDefinition } from '../../collections/definition.ts';
import type { ExistingTable, NodeTable } from '../tables/existing-table.ts';
import { resetStatements } from '../../collections/forget.ts';
import { inspectTable, missingHere } from '../tables/inspect-table.pg.ts';
import {
  createTableStatements,
  detachStatements,
  installStatements,
  reinstallStatements,
} from '../../collections/install.ts';
import { keySequences, type KeySequences, type SequenceStart } from '../tables/key-sequences.ts';
import { deferIndexes } from '../indexes/deferred.pg.ts';
import { reconcileIndexes } from '../indexes/reconcile.pg.ts';
import { wantedIndexes } from '../indexes/wanted.ts';
import { isSame, rowsDiffer, type RowReport } from './row-report.ts';
import { createLikeStatements, isVectorIndex, notCreatable, vectorIndexesIn } from '../tables/table-ddl.ts';
import { sessionRole } from '../../postgres/rights.pg.ts';

export interface AttachOptions extends CollectionRequest {
  readonly request: AttachRequest;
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

export async function attachCollection(options: AttachOptions): Promise<AttachOutcome> {
  const { name, request } = options;
  const { plan, rows } = await examine(options);
  if (request.merge === null && rows !== null && !isSame(rows))
    throw rowsDiffer(name, plan.definition.attached?.updatedAt ?? null, rows);
  // Dropping triggers or deleting rows needs the strongest lock. Take it at once. Taking it later may cause a deadlock
  // with readers that are about to write.
  const modeOn = (node: string): LockMode =>
    plan.destroysOn.includes(node) ? 'access exclusive' : 'share row exclusive';
  return changing({ ...options, needsAll }, async (change) => {
    await change.onEach(({ client, node }) =>
      lockTable(client, { table: request.table, mode: modeOn(node.name) }, node),
    );
    return install(options, change, await inspectAll(change, options));
  });
}

const needsAll = 'a table can be attached only while all nodes can be reached, because each may have rows';

/** Returns what an attach would do. Changes nothing. */
export async function previewAttach(options: AttachOptions): Promise<AttachPreview> {
  const { plan, rows } = await examine(options);
  return { created: plan.missing, warnings: plan.warnings, rows };
}

/** Changes nothing. Locks no table of users, because a request that is refused must not block anybody. */
async function examine(options: AttachOptions): Promise<{ plan: Plan; rows: RowReport | null }> {
  const { found, plan } = await changing({ ...options, needsAll }, async (change) => {
    const all = await inspectAll(change, options);
    change.discard();
    return { found: all, plan: check(options, all, change.decided.live) };
  });
  const compared = comparedNodes(found);
  if (compared.length < 2 || (options.request.merge !== null && !options.request.dryRun))
    return { plan, rows: null };
  const table = {
    ...attachedTable(options.name, plan.like, plan.definition),
    updatedAt: plan.definition.attached?.updatedAt ?? null,
  };
  return { plan, rows: await compareRows(compared, table, plan.like.columns) };
}

/**
 * Returns the nodes whose rows must be compared. All nodes that keep their collection have the same rows, or will have
 * them, so one of them is enough.
 */
function comparedNodes(found: readonly Found[]): ComparedNode[] {
  const kept = found.filter(({ existing, changed }) => existing !== null && changed === null);
  const fresh = found.filter((one) => !kept.includes(one));
  // A table that replaces another one may be empty on purpose, so it counts. A table without rows that is attached for
  // the first time is just filled.
  const counts = ({ inspected: { table }, changed }: Found): boolean =>
    table !== null && (table.hasRows || (changed !== null && kept.length > 0));
  return [
    ...kept.slice(0, 1).map((one) => ({ one, versioned: true })),
    ...fresh.map((one) => ({ one, versioned: false })),
  ]
    .filter(({ one, versioned }) => versioned || counts(one))
    .map(({ one, versioned }) => ({ node: one.node, versioned }));
}

/** Keeps the order of the request's nodes. A node that still has a dropped collection of this name drops it first. */
async function inspectAll(change: OpenChange, options: AttachOptions): Promise<Found[]> {
  await change.dropEarlier();
  const open = options.nodes.map(({ name }) => change.open.find((one) => one.name === name)!);
  return settled(open.map(({ client, node }) => inspect(client, node, options)));
}

async function inspect(
  client: pg.Client,
  node: NodeAddress,
  { name, request }: AttachOptions,
): Promise<Found> {
  const [existing, { rows }, role, inspected] = await settled([
    readCollection(client, name),
    client.query<ChangedTable>('select t.* from pgquorum.changed_table t where t.collection = $1', [name]),
    sessionRole(client),
    inspectTable(client, node.name, request.table),
  ]);
  return { client, node, existing, changed: rows[0] ?? null, inspected, role };
}

async function lockTable(
  client: pg.Client,
  { table, mode }: { readonly table: TableName; readonly mode: LockMode },
  node: NodeAddress,
): Promise<void> {
  const target = quoteTable(table);
  const known = await client.query<{ found: boolean }>(
    `select exists (select from pg_class c join pg_namespace n on n.oid = c.relnamespace where n.nspname = $1
      and c.relname = $2) as found`,
    [table.schema, table.name],
  );
  if (known.rows[0]!.found) await lockOutWriters(client, target, node.name, mode);
}

type LockMode = 'share row exclusive' | 'access exclusive';

/** Waits for running writes, and keeps new ones out. */
export async function lockOutWriters(
  client: pg.Client,
  target: string,
  node: string,
  mode: LockMode,
): Promise<void> {
  try {
    await client.query(`set local lock_timeout = ${lockTimeoutMs}; lock table ${target} in ${mode} mode`);
  } catch (cause) {
    if (!hasCondition(cause, 'lock_not_available')) throw cause;
    throw new PgquorumError('table_busy', `${target} on node ${node}`, { cause });
  }
}

/**
 * - `begin`: install the collection on the nodes that do not have it.
 * - `reset`: install it on all nodes, with new versions.
 * - `refill`: install it on the nodes whose table was changed. They get the rows of the others.
 */
type AttachMode = 'begin' | 'reset' | 'refill';

interface Plan {
  readonly mode: AttachMode;
  readonly definition: CollectionDefinition;
  readonly like: ExistingTable;
  /** Nodes without the table. */
  readonly missing: readonly string[];
  /** Nodes on which triggers are dropped or rows deleted. */
  readonly destroysOn: readonly string[];
  readonly sequences: KeySequences;
  readonly warnings: readonly string[];
}

function check(
  { name, request }: AttachOptions,
  found: readonly Found[],
  decided: LiveCollection | null,
): Plan {
  refuseUnknown(request.merge, found);
  const inspected = found.map((one) => one.inspected);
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
  const tables = found
    .toSorted((a, b) => Number(a.changed !== null) - Number(b.changed !== null))
    .flatMap((one) => one.inspected.table ?? []);
  const like = modelOf(tables);
  const known = decided?.definition;
  const definition =
    mode === 'refill' ? known! : attachedDefinition(like, request, mode === 'reset' ? undefined : known);
  if (
    mode !== 'reset' &&
    decided !== null &&
    (!sameDefinition(decided.definition, definition) ||
      decided.table.schema !== like.schema ||
      decided.table.table !== like.name)
  )
    throw new PgquorumError('collection_exists', `collection ${name} has a different definition`);
  const missing = inspected.filter(({ table }) => table === null).map(({ node }) => node);
  const isOwn = mode === 'refill' && definition.attached === undefined;
  const why = missing.length > 0 && !isOwn ? notCreatable(like) : [];
  if (why.length > 0)
    throw refuse(
      missing.map((node) => ({
        node,
        reason:
          `${quoteTable(like)} is missing here, and pgquorum cannot create it from the table on the other node: ` +
          `${why.join('; ')}`,
        wayOut: 'create the table here with the same definition, without rows, and repeat the request',
      })),
    );
  const destroysOn = toInstall(found, mode)
    .filter((one) => one.existing !== null || losesRows(one, request.merge))
    .map(({ node }) => node.name);
  return { mode, definition, like, missing, destroysOn, warnings, sequences: keySequences(inspected) };
}

const toInstall = (found: readonly Found[], mode: AttachMode): Found[] =>
  found.filter(({ existing, changed }) => existing === null || changed !== null || mode === 'reset');

const losesRows = ({ node }: Found, merge: Merge | null): boolean =>
  merge?.kind === 'only' && merge.node !== node.name;

function refuseUnknown(merge: Merge | null, found: readonly Found[]): void {
  if (merge?.kind !== 'only') return;
  const node = found.find((one) => one.node.name === merge.node);
  if (node === undefined) throw new PgquorumError('invalid_request', `merge: there is no node ${merge.node}`);
  if (node.inspected.table === null)
    throw new PgquorumError('invalid_request', `merge: node ${merge.node} does not have the table`);
}

function modeOf(merge: Merge | null, found: readonly Found[]): AttachMode {
  const changed = found.filter((one) => one.changed !== null);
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

async function install(
  options: AttachOptions,
  change: OpenChange,
  found: readonly Found[],
): Promise<AttachOutcome> {
  const plan = check(options, found, change.decided.live);
  const { mode, definition, like, warnings } = plan;
  const { merge } = options.request;
  const table = attachedTable(options.name, like, definition);
  const epoch = mode === 'reset' ? change.nextEpoch : change.decided.epoch;
  const todo = toInstall(found, mode);
  const notes = await settled(
    todo.map(async (one) => {
      if (one.inspected.table === null) return createTable(one, plan);
      if (losesRows(one, merge)) await empty(one.client, like);
      return [];
    }),
  );
  const statementsOn = (name: string): string[] => {
    const one = todo.find(({ node }) => node.name === name);
    if (one === undefined) return [];
    const { existing, role } = one;
    return [
      ...(mode === 'reset' && existing !== null
        ? [...detachStatements(existing.table), ...resetStatements(options.name)]
        : []),
      // Definitions from the catalog contain qualified names. Nothing must be found through the search path of this
      // session.
      'set local search_path = pg_catalog',
      ...(existing !== null && mode === 'refill'
        ? // if the table was gone, its node did not know the types of the key
          reinstallStatements({ ...existing.table, key: table.key }, definition, role, epoch)
        : installStatements(table, definition, role, epoch)),
    ];
  };
  // With a new epoch, changes of the old table that are still on their way do not get into the new one.
  if (mode === 'reset' || change.decided.live === null)
    await change.decide({ kind: 'create-collection', table, definition, replicas: [], epoch }, statementsOn);
  else if (todo.length > 0) {
    const mark = mode === 'begin' ? [markReconciledSql(change.decided)] : [];
    await change.onEach(({ client, name }) => runAll(client, [...statementsOn(name), ...mark]));
  }
  const created = todo.flatMap(({ node, inspected }) => (inspected.table === null ? [node.name] : []));
  return { attached: todo.length > 0, definition, created, warnings: [...warnings, ...notes.flat()] };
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

/**
 * Creates the missing table. If pgquorum has created the collection, the table is created as by `PUT`. Returns warnings
 * about differences from the other nodes.
 */
async function createTable(
  { client, node, existing }: Found,
  { definition, like, sequences }: Plan,
): Promise<string[]> {
  if (existing === null || existing.definition.attached !== undefined)
    return createLike(client, node, like, sequences);
  const { table } = existing;
  await runAll(client, createTableStatements(table, definition));
  await reconcileIndexes(client, tableNameOf(table), wantedIndexes({ table, definition }, 0), {
    inTransaction: true,
  });
  return [];
}

/**
 * If an attach was interrupted, a table that it has created may not have its vector indexes yet. So this takes a table
 * that has them, if there is one. The rows are those of the fullest table.
 */
const modelOf = (tables: readonly ExistingTable[]): ExistingTable => ({
  ...(tables.find(({ indexes }) => indexes.some(isVectorIndex)) ?? tables[0]!),
  rowsEstimated: Math.max(...tables.map(({ rowsEstimated }) => rowsEstimated)),
});

/** Creates the table as it is on another node. Returns warnings about differences. */
async function createLike(
  client: pg.Client,
  node: NodeAddress,
  like: ExistingTable,
  sequences: KeySequences,
): Promise<string[]> {
  const others = like.foreignKeys.map(({ to }) => to);
  const missing = await missingHere(client, {
    types: like.columns.map(({ type }) => type),
    tables: others.filter(({ schema, name }) => schema !== like.schema || name !== like.name),
  });
  const no = (reason: string, wayOut: string): PgquorumError =>
    refuse([{ node: node.name, reason: `${quoteTable(like)} cannot be created here: ${reason}`, wayOut }]);
  if (missing.length > 0)
    throw no(
      `there is no ${missing.join(', no ')}`,
      'create what is missing first (attach the tables that it refers to)',
    );
  const roles = await client.query<{ name: string }>('select rolname as name from pg_roles');
  const starts = new Map<string, SequenceStart>(
    [...sequences.created].flatMap(([column, places]) => {
      const start = places.get(node.name);
      return start === undefined ? [] : [[column, start] as const];
    }),
  );
  const names = roles.rows.map(({ name }) => name);
  try {
    const schema = await client.query(`select from pg_namespace where nspname = $1`, [like.schema]);
    if (schema.rows.length === 0) await client.query(`create schema ${quoteName(like.schema)}`);
    await runAll(client, createLikeStatements({ table: like, sequences: starts, roles: names }));
    await deferIndexes(client, like, vectorIndexesIn(like));
  } catch (cause) {
    const sqlstate = sqlStateOf(cause);
    if (sqlstate === null || isCondition(sqlstate, 'any_connection_exception', 'any_operator_intervention'))
      throw cause;
    throw no(
      (cause as Error).message,
      'create the table here with the same definition, without rows, and repeat the request',
    );
  }
  const role = (await client.query<{ role: string }>('select current_user::text as role')).rows[0]!.role;
  const absent = new Set(
    like.grants.flatMap((grant) => (grant.role !== null && !names.includes(grant.role) ? [grant.role] : [])),
  );
  return [
    ...(role === like.owner
      ? []
      : [
          `on node ${node.name}, ${quoteTable(like)} was created by role ${role}, but on the other nodes it ` +
            `belongs to ${like.owner}`,
        ]),
    ...[...absent].map(
      (name) => `node ${node.name} has no role ${name}, which has privileges on the table on other nodes`,
    ),
  ];
}
