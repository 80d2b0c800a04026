/**
 * Keeps transactions whole in a backup that dumps several nodes.
 *
 * A backup without an archive blocks distributed commits for a moment, and takes all snapshots meanwhile. A backup with
 * an archive cannot block commits, because creating its replication slots waits for open transactions. Instead it
 * records the transactions that its snapshots may have split, and a restore takes the rest of them from the archive
 * (restore/complete.ts).
 */
import type pg from 'pg';
import { preparedSql } from '#core/two-phase/index.pg.ts';
import type { JobNode } from '#core/jobs/job.ts';
import { until } from '#core/platform/loops.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { answerTimeoutMs } from '#core/postgres/timeouts.ts';
import { begin } from '#core/postgres/transaction.pg.ts';
import type { SplitTransaction } from '../format/manifest.ts';
import { prepareReading } from './copy-table.pg.ts';
import { exportFrom, type Exported, type NodeSnapshot } from './snapshot.pg.ts';

type Part = { readonly id: string; readonly node: string };

/** The snapshots stay valid until this is disposed of. */
export interface SnapshotsAtOnce extends AsyncDisposable {
  /** In the order of the nodes. */
  readonly exported: readonly Exported[];
  /** The transactions that the snapshots may contain only in part. Empty unless a transaction stayed in doubt. */
  readonly split: SplitTransaction[];
}

/** The limit for each wait while pgquorum.commit_gate is locked. It is short, because commits are blocked meanwhile. */
const closedWithinMs = 500;
const gateTries = 5;

async function openAll(held: AsyncDisposableStack, nodes: readonly JobNode[], signal: AbortSignal) {
  return awaitAll(
    nodes.map(async ({ address }) => {
      const client = await connect(address, { application: 'pgquorum backup', answerWithinMs: 60_000 });
      held.adopt(client, closeClient);
      signal.throwIfAborted();
      await prepareReading(client);
      return client;
    }),
  );
}

async function onAll<T extends object>(clients: readonly pg.Client[], text: string, values: unknown[] = []) {
  return (await awaitAll(clients.map((client) => client.query<T>(text, values)))).flatMap(({ rows }) => rows);
}

/**
 * Waits until the transactions that are prepared now have ended. It does not wait for those that are prepared later.
 */
async function awaitPrepared(clients: readonly pg.Client[], withinMs: number, signal: AbortSignal) {
  const sql = `select p.id from ${preparedSql} p`;
  const ids = (await onAll<Part>(clients, sql)).map(({ id }) => id);
  const areEnded = async () => (await onAll(clients, `${sql} where p.id = any($1)`, [ids])).length === 0;
  return ids.length === 0 || until(areEnded, { everyMs: 10, withinMs, signal });
}

/**
 * Exports a snapshot on every node while distributed commits are blocked. `withinMs` limits the wait for transactions
 * in doubt, during which no commit is blocked.
 */
export async function exportAtOnce(
  nodes: readonly JobNode[],
  { withinMs, signal }: { readonly withinMs: number; readonly signal: AbortSignal },
): Promise<SnapshotsAtOnce> {
  await using held = new AsyncDisposableStack();
  await using gatesHeld = new AsyncDisposableStack();
  const exporters = await openAll(held, nodes, signal);
  const gates = await openAll(gatesHeld, nodes, signal);
  const briefMs = Math.max(...nodes.map(({ address }) => answerTimeoutMs(address, closedWithinMs)));
  for (let tries = 0; tries < gateTries && (await awaitPrepared(gates, withinMs, signal)); tries += 1) {
    // A transaction releases its lock on pgquorum.commit_gate when its first part commits. Its other parts are still
    // prepared then, so wait for them too.
    if ((await closeGates(gates, briefMs)) && (await awaitPrepared(gates, briefMs, signal))) break;
    await onAll(gates, 'rollback');
  }
  const exported = await awaitAll(exporters.map(exportFrom));
  const split = await splitBy(exporters, gates);
  const kept = held.move();
  return { exported, split, [Symbol.asyncDispose]: () => kept.disposeAsync() };
}

/**
 * Locks pgquorum.commit_gate on all nodes. This waits for the transactions that are committing, and blocks further
 * commits. If this process freezes, the idle timeout releases the locks.
 */
async function closeGates(clients: readonly pg.Client[], withinMs: number): Promise<boolean> {
  const settings = { lock_timeout: withinMs, idle_in_transaction_session_timeout: 20 * withinMs };
  try {
    await awaitAll(
      clients.map(async (client) => {
        await begin(client, { settings });
        await client.query('lock table pgquorum.commit_gate in exclusive mode');
      }),
    );
    return true;
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available')) return false;
    throw cause;
  }
}

/**
 * Finds the transactions that the snapshots contain only in part, because the snapshots were taken at different
 * moments. Call it directly after the last snapshot.
 */
export async function findSplit(
  nodes: readonly JobNode[],
  snapshots: readonly NodeSnapshot[],
  signal: AbortSignal,
): Promise<SplitTransaction[]> {
  await using held = new AsyncDisposableStack();
  const inSnapshots = snapshots.map(({ sessions }) => sessions[0]);
  return await splitBy(inSnapshots, await openAll(held, nodes, signal));
}

/**
 * The committed transactions that have a part which is in no snapshot. Both arguments have one session per node:
 * `inSnapshots` read in the backup's snapshots, and `present` read the current state.
 */
async function splitBy(
  inSnapshots: readonly pg.Client[],
  present: readonly pg.Client[],
): Promise<SplitTransaction[]> {
  // Read the prepared parts before the markers. A part is first prepared and then has a visible marker, so this order
  // misses no part.
  const open = await onAll<Part>(
    present,
    `select p.id, p.node from ${preparedSql} p
     union select p.id, p.node from pgquorum.transaction_part p where not p.is_finished`,
  );
  const oldest = await onAll<{ xid: string }>(
    inSnapshots,
    'select pg_snapshot_xmin(pg_current_snapshot())::xid::text as xid',
  );
  const markersSql = 'select m.id, m.node from pgquorum.transaction_marker m where m.is_committed';
  const recent = await awaitAll(
    present.map((client, at) =>
      onAll<Part>([client], `${markersSql} and age(m.xmin) <= age($1::xid)`, [oldest[at]!.xid]),
    ),
  );
  const parts = Map.groupBy([...open, ...recent.flat()], ({ id }) => id);
  const markersOn = async (clients: readonly pg.Client[]) =>
    Map.groupBy(
      await onAll<Part>(clients, `${markersSql} and m.id = any($1)`, [[...parts.keys()]]),
      ({ id }) => id,
    );
  const inDumps = await markersOn(inSnapshots);
  const committed = await markersOn(present);
  const nodesOf = (group: readonly Part[] = []): string[] => [...new Set(group.map(({ node }) => node))];
  return [...parts].flatMap(([id, its]) => {
    const dumped = nodesOf(inDumps.get(id));
    const missing = nodesOf(its).filter((node) => !dumped.includes(node));
    return committed.has(id) && missing.length > 0 ? { id, dumped, missing } : [];
  });
}

/** Whether distributed transactions have run lately. */
export async function hasTransactions(snapshots: readonly NodeSnapshot[]): Promise<boolean> {
  const clients = snapshots.map(({ sessions }) => sessions[0]);
  return (await onAll(clients, 'select from pgquorum.transaction_marker limit 1')).length > 0;
}
