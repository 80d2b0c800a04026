/**
 * Runs `alter table` on all nodes that can be reached, at once. The statement is decided only if no node refuses it.
 * The nodes commit when all of them have run it, so users do not write to the new form of the table on one of them
 * while another one has the old form.
 *
 * Each node first tries the statement and rolls it back, in one message. If the statement has read no rows, later
 * writes cannot make it fail. Such a statement is decided while the table is unlocked, and readers wait for only one
 * round trip: from the statement to the commit. A statement that checks or rewrites rows keeps the table locked from
 * its start until it is decided (docs/internals/decisions.md says why), unless it only validates constraints.
 *
 * A node that is down, or whose commit is lost, runs the statement later (schema/reconcile-node.pg.ts). Until
 * then its edges pause for this collection, as for any table that differs.
 */
import type pg from 'pg';
import { backoffMs } from '../../platform/backoff.ts';
import { isConnectionError, isLockConflict } from '../../postgres/classify.ts';
import { begin, keepAwake, rollBack } from '../../postgres/transaction.pg.ts';
import { lockCollections, readCollection } from '../../collections/catalog.pg.ts';
import { mergesColumns } from '../../collections/conflict-rules.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { withFailpointAfterFirst } from '../../platform/faults/failpoint.ts';
import { retry, until } from '../../platform/loops.ts';
import { jittered, monotonicMs } from '../../platform/runtime.ts';
import type { JobHandle, JobNode } from '../../jobs/job.ts';
import { drain, drainsOfMerges } from '../../replication/index.ts';
import { logsOf } from '../../replication/index.pg.ts';
import type { DdlJob } from './ddl-job.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { inLockOrder } from '../../postgres/locks.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { readTopology, TopologyStore } from '../../cluster/control/index.pg.ts';
import {
  changedCollection,
  collectionNamed,
  newestOf,
  type DecidedCollection,
} from '../../cluster/topology/index.ts';
import {
  hasItsTableSql,
  markReconciledSql,
  reconcileCollection,
  tableChanged,
} from '../create/reconcile-collection.pg.ts';
import { failedOn, type OpenNode, type Place } from './nodes.pg.ts';
import { settleIfInDoubt } from '../../cluster/transactions/index.pg.ts';

/** The lock timeout is short, because users queue behind a waiting lock request. */
export const lockTimeoutMs = 1000;
const lockPauseMs = (pauses: number): number => jittered(backoffMs({ firstMs: 200, maxMs: 3000 }, pauses));
/** How long one run of the job tries to get the locks. After that, the job pauses for a longer time. */
const lockWithinMs = 120_000;
/**
 * How long to try to get the locks after the decision. If a table is still busy after this time, its node runs the
 * statement later.
 */
const decidedLockWithinMs = 10_000;
/**
 * The time limit for the trial run of the statement. A statement that takes longer is cancelled, and is assumed to read
 * rows.
 */
const trialWithinMs = 1000;
/** If a statement takes longer than this, the connections are checked afterwards, because they may have been lost. */
const quickMs = 1000;
const catchUpWithinMs = 30_000;
/**
 * The interval of keep-alive queries: a third of the time that our sessions may be idle in a transaction
 * (postgres/connect.pg.ts).
 */
const awakeEveryMs = 20_000;

export interface AlterOptions {
  readonly job: JobHandle<DdlJob>;
  readonly collection: string;
  readonly by?: string | undefined;
  /** All nodes of the cluster. */
  readonly nodes: readonly JobNode[];
  /** The statement with the full name of the table. */
  readonly statement: string;
  readonly table: string;
  /** True if changes that are still on their way can also be applied after the statement. */
  readonly additive: boolean;
  /** The statement needs no lock that blocks readers or writers. */
  readonly admitsUsers?: boolean;
  /** How often to send a query to a node that waits for the others. */
  readonly awakeEveryMs?: number;
}

export async function alterOnAll(place: Place, options: AlterOptions): Promise<void> {
  const { open } = place;
  const { job, collection: name, additive } = options;
  await job.report({ done: 0, total: open.length, unit: 'nodes' });
  // Settle transactions in doubt first. A prepared transaction would keep its lock on the table, and a transaction that
  // must be redone needs the table in its old form.
  await settleIfInDoubt(open, { collection: name, signal: job.signal });
  // Changes that are still on their way in the old form would have to be fetched again, so wait for them.
  if (!additive) {
    const patience = { withinMs: catchUpWithinMs, signal: job.signal };
    const { conflicts } = (await readCollection(open[0]!.client, name))?.definition ?? {};
    // Do not wait for parked changes (`keys: []`), because they may stay parked until the statement has run.
    for (let left = conflicts && mergesColumns(conflicts) ? drainsOfMerges : 1; left > 0; left--)
      await drain(logsOf(open), logsOf(open), { collections: [name], keys: [], ...patience });
  }
  // Keep the sessions alive: some nodes may still rewrite the table for hours after others are done.
  using _awake = keepAwake(
    open.map(({ client }) => client),
    options.awakeEveryMs ?? awakeEveryMs,
  );
  const isAltered = await whenTableIsFree(() => alterOnce(place, options), job.signal);
  if (!isAltered) return;
  await job.report({ done: open.length, total: open.length, unit: 'nodes' }, { altered: true });
}

/** Repeats `work` while it does not get its locks. */
export const whenTableIsFree = <T>(work: () => Promise<T>, signal: AbortSignal): Promise<T> =>
  retry(work, { on: isLockConflict, everyMs: lockPauseMs, withinMs: lockWithinMs, signal }).catch(
    (cause: unknown) => {
      if (!isLockConflict(cause)) throw cause;
      throw new PgquorumError('timeout', 'other transactions did not release the table in time', { cause });
    },
  );

/** Returns false if the statement was already decided in an earlier run. Holds no lock when it ends. */
async function alterOnce(place: Place, options: AlterOptions): Promise<boolean> {
  const { open } = place;
  const { job, collection: name } = options;
  await using store = new TopologyStore(options.nodes);
  await store.requireMajority();
  const uncommitted = new Set(open);
  try {
    for (const { client } of inLockOrder(open)) {
      await begin(client, { settings: { lock_timeout: lockTimeoutMs } });
      await lockCollections(client);
    }
    const topology = newestOf(await awaitAll(open.map(({ client }) => readTopology(client))));
    const decided = collectionNamed(topology, name);
    if (hasStatement(decided, job.id)) return false;
    const statement = { job: job.id, sql: options.statement };
    const command = { kind: 'alter-table', name, revision: decided.revision, statement } as const;
    const next = changedCollection(topology, command);
    await onEach(open, ({ name: node, client }) =>
      reconcileCollection(client, decided, { node, when: 'late' }),
    );
    const [trials] = await awaitAll([onEach(open, (node) => readsRows(node, options)), store.prepare()]);
    const needsRows = trials.includes(true);
    if (needsRows) await runLocked(open, { ...options, next, store });
    job.signal.throwIfAborted();
    place.committing = true;
    await store.propose(command, options.by);
    await withFailpointAfterFirst(
      'ddl-committed',
      needsRows ? open : await runDecided(open, { ...options, next }),
      // The statement is decided, so a node that loses its commit runs it again.
      async (node) => {
        uncommitted.delete(node);
        await node.client.query('commit').catch(() => undefined);
      },
    );
    return true;
  } finally {
    await rollBackAll([...uncommitted]);
  }
}

export const hasStatement = ({ live }: DecidedCollection, job: string): boolean =>
  live?.statements.some((statement) => statement.job === job) ?? false;

const lockSql = ({ table, admitsUsers = false }: AlterOptions): string =>
  `lock table ${table} in ${admitsUsers ? 'share update' : 'access'} exclusive mode`;

/**
 * Sends the statements in one message, and returns the rows of all of them. Throws if the table's name no longer refers
 * to the table of the collection.
 */
async function send<R>(
  { client, name }: OpenNode,
  { collection }: AlterOptions,
  statements: readonly string[],
): Promise<R[]> {
  const text = [...statements, `select ${hasItsTableSql(collection)} as "isOurs"`].join('\n;');
  const results = (await client.query(text)) as unknown as pg.QueryResult[];
  const rows = results.flatMap((result) => result.rows as unknown[]);
  if (!(rows.pop() as { isOurs: boolean }).isOurs) throw tableChanged(collection, name);
  return rows as R[];
}

/**
 * Runs the statement and rolls it back, which releases the table. Returns whether its success may depend on the rows.
 */
async function readsRows(node: OpenNode, options: AlterOptions): Promise<boolean> {
  const scansSql = `select case when current_setting('track_counts')::boolean
    then pg_stat_get_xact_numscans(${quoteText(options.table)}::regclass) end as scans`;
  try {
    const [before, after] = await send<{ scans: string | null }>(node, options, [
      'savepoint trial',
      lockSql(options),
      scansSql,
      `set local statement_timeout = ${trialWithinMs}`,
      options.statement,
      scansSql,
      'rollback to savepoint trial',
    ]);
    return before!.scans === null || before!.scans !== after!.scans;
  } catch (cause) {
    if (!hasCondition(cause, 'query_canceled')) throw cause;
    await node.client.query('rollback to savepoint trial');
    return true;
  }
}

type Running = AlterOptions & { readonly next: DecidedCollection };

/** Runs the statement before the decision. No node begins the long work until all of them have the lock. */
async function runLocked(
  open: readonly OpenNode[],
  options: Running & { readonly store: TopologyStore },
): Promise<void> {
  await onEach(open, (node) => send(node, options, [lockSql(options)]));
  const addresses = open.map(({ node }) => node.address);
  const quickUntilMs = monotonicMs() + spreadTimeoutMs(addresses, 'decision', quickMs);
  await onEach(open, (node) => send(node, options, [options.statement, markReconciledSql(options.next)]));
  if (monotonicMs() < quickUntilMs) return;
  // Check the connections: a node that was lost in the meantime has rolled back, and then no node may commit.
  await awaitAll([onEach(open, ({ client }) => client.query('select')), options.store.release()]);
}

/**
 * Runs the statement after the decision, and returns the nodes that can commit. If another session has the table locked
 * on one node, this releases the locks on the other nodes, and tries again.
 */
async function runDecided(open: readonly OpenNode[], options: Running): Promise<OpenNode[]> {
  const statements = ['savepoint run', lockSql(options), options.statement, markReconciledSql(options.next)];
  const untilMs = monotonicMs() + decidedLockWithinMs;
  const run = async (): Promise<OpenNode[] | null> => {
    const ran = await Promise.allSettled(open.map((node) => send(node, options, statements)));
    const isBusy = ran.some((one) => one.status === 'rejected' && isLockConflict(one.reason));
    if (!isBusy || monotonicMs() > untilMs) return open.filter((_, at) => ran[at]!.status === 'fulfilled');
    await Promise.allSettled(open.map(({ client }) => client.query('rollback to savepoint run')));
    return null;
  };
  return (await until(run, { everyMs: lockPauseMs }))!;
}

/**
 * Runs `work` on all nodes at once. The error names all nodes on which `work` has failed. If all failures are lock
 * conflicts, the first one is thrown unchanged.
 */
async function onEach<T>(todo: readonly OpenNode[], work: (node: OpenNode) => Promise<T>): Promise<T[]> {
  const ran = await Promise.allSettled(todo.map(work));
  const failures = ran.flatMap((one, at) =>
    one.status === 'rejected' ? [{ node: todo[at]!.name, cause: one.reason as unknown }] : [],
  );
  if (failures.length === 0) return ran.map((one) => (one as PromiseFulfilledResult<T>).value);
  if (failures.every(({ cause }) => isLockConflict(cause))) throw failures[0]!.cause;
  const passing = failures.find(({ cause }) => isConnectionError(cause) || isLockConflict(cause));
  const detail = failures.map(({ node, cause }) => failedOn(node, cause)).join('; ');
  throw new PgquorumError(passing ? 'replicas_unavailable' : 'ddl_failed', detail, {
    cause: failures[0]!.cause,
  });
}

const rollBackAll = (nodes: readonly OpenNode[]): Promise<unknown> =>
  Promise.all(nodes.map(({ client }) => rollBack(client)));
