/**
 * Runs `alter table` on all nodes that can be reached, at once. It locks the table on each of them and runs the
 * statement. If no node refuses it, the statement is decided, and the nodes commit. So users do not write to the new
 * form of the table on one of these nodes while another one has the old form.
 *
 * A node that is down, or whose commit is lost, runs the statement later (schema/reconcile-node.pg.ts). Until
 * then its edges pause for this collection, as for any table that differs.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { backoffMs } from '../../platform/backoff.ts';
import { jittered } from '../../platform/loops.ts';
import { begin, rollBack } from '../../postgres/transaction.pg.ts';
import { lockCollections } from '../../collections/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import type { JobHandle, JobNode } from '../../jobs/job.ts';
import type { DdlJob } from './ddl-job.ts';
import { isConnectionError, hasCondition } from '../../postgres/sqlstate.ts';
import { waitForCatchUp, markNow } from '../../replication/verify/catch-up.pg.ts';
import { inLockOrder } from '../../postgres/locks.ts';
import { settled } from '../../postgres/settled.ts';
import { TopologyStore } from '../../cluster/control/store.pg.ts';
import { newestOf, collectionNamed, type DecidedCollection } from '../../cluster/topology/topology.ts';
import { changedCollection } from '../../cluster/topology/collection-commands.ts';
import { reconcileCollection } from '../create/reconcile-collection.pg.ts';
import { readTopology } from '../../cluster/control/tables.pg.ts';
import { failedOn, type OpenNode, type Place } from './nodes.pg.ts';
import { settleIfInDoubt } from '../../cluster/transactions/settle.pg.ts';

/** Users have to wait behind a lock request that waits, so it must not wait long. */
const lockTimeoutMs = 1000;
const lockBackoff = { firstMs: 200, maxMs: 3000 };
/** How long one run of the job tries to get the locks. After that, the job pauses for a longer time. */
const lockWithinMs = 120_000;
const catchUpWithinMs = 30_000;
/** A third of the time that our sessions may be idle in a transaction (postgres/connect.pg.ts). */
const awakeEveryMs = 20_000;

export interface AlterOptions {
  readonly job: JobHandle<DdlJob>;
  readonly collection: string;
  readonly by?: string | undefined;
  /** All members. */
  readonly nodes: readonly JobNode[];
  /** The statement with the full name of the table. */
  readonly statement: string;
  readonly table: string;
  /** Changes that are still on their way can be applied after the statement too. */
  readonly additive: boolean;
  /** How often to send a query to a node that is done while other nodes are not. */
  readonly awakeEveryMs?: number;
}

export async function alterOnAll(place: Place, options: AlterOptions): Promise<void> {
  const { open } = place;
  const { job, collection: name, additive } = options;
  await job.report({ done: 0, total: open.length, unit: 'nodes' });
  // A prepared transaction would keep its lock on the table, and a redo should find the table as it was.
  await settleIfInDoubt(open, { collection: name, signal: job.signal });
  // Changes that are still on their way in the old form would have to be fetched again, so wait for them.
  if (!additive) {
    const patience = { withinMs: catchUpWithinMs, signal: job.signal };
    // Do not wait for parked keys. They may be parked until the statement has run.
    await waitForCatchUp(await markNow(open), open, { collection: name, keys: [], ...patience });
  }
  {
    await using store = new TopologyStore(options.nodes);
    await store.requireMajority();
  }
  await lockAll(inLockOrder(open), options);
  const topology = newestOf(await settled(open.map(({ client }) => readTopology(client))));
  const decided = collectionNamed(topology, name);
  if (hasStatement(decided, job.id)) return void (await rollBackAll(open));
  const statement = { job: job.id, sql: options.statement };
  const command = { kind: 'alter-table', name, revision: decided.revision, statement } as const;
  const next = changedCollection(topology, command);
  const run = async ({ name: node, client }: OpenNode): Promise<void> => {
    await reconcileCollection(client, decided, { node, when: 'late' });
    await reconcileCollection(client, next, { node, when: 'late' });
  };
  await runAll(open, options, run, async () => {
    job.signal.throwIfAborted();
    place.committing = true;
    await using store = new TopologyStore(options.nodes);
    await store.propose(command, options.by);
  });
  for (const { client } of open) {
    await client.query('commit').catch(() => undefined); // the statement is decided, so the node runs it again
    failpoint('ddl-committed');
  }
  await job.report({ done: open.length, total: open.length, unit: 'nodes' }, { altered: true });
}

export const hasStatement = ({ live }: DecidedCollection, job: string): boolean =>
  live?.statements.some((statement) => statement.job === job) ?? false;

const mustWait = (cause: unknown): boolean => hasCondition(cause, 'lock_not_available', 'deadlock_detected');

/**
 * Takes the locks on all nodes or on none, and repeats that if necessary. While somebody else holds the table on one
 * node, this keeps no lock on another node.
 */
async function lockAll(todo: readonly OpenNode[], { job, table }: AlterOptions): Promise<void> {
  const deadline = performance.now() + lockWithinMs;
  for (let tries = 0; ; tries++) {
    try {
      for (const { client } of todo) {
        await begin(client, { settings: { lock_timeout: lockTimeoutMs } });
        await lockCollections(client);
        await client.query(`lock table ${table} in access exclusive mode`);
      }
      return;
    } catch (cause) {
      await rollBackAll(todo);
      if (!mustWait(cause)) throw cause;
      if (performance.now() > deadline)
        throw new PgquorumError('timeout', 'other transactions did not release the table in time', { cause });
      await sleep(jittered(backoffMs(lockBackoff, tries)), undefined, { signal: job.signal });
    }
  }
}

/** Some nodes may have to rewrite the table for hours after others are done. */
async function runAll(
  todo: readonly OpenNode[],
  options: AlterOptions,
  run: (node: OpenNode) => Promise<void>,
  decide: () => Promise<void>,
): Promise<void> {
  const waiting: NodeJS.Timeout[] = [];
  try {
    await onEach(todo, async (node) => {
      const { client } = node;
      await run(node);
      // The server ends a session that is idle in a transaction, which is right if this process has frozen. These
      // queries show that it has not.
      const stayAwake = (): void => void client.query('select').catch(() => undefined); // checked at the end
      waiting.push(setInterval(stayAwake, options.awakeEveryMs ?? awakeEveryMs));
    });
    // A node that was lost in the meantime has rolled back. Then no node commits.
    await onEach(todo, ({ client }) => client.query('select'));
    await decide();
  } finally {
    for (const timer of waiting) clearInterval(timer);
  }
}

/** Runs `work` on all nodes at once. If it fails on one node, all nodes roll back. */
async function onEach(todo: readonly OpenNode[], work: (node: OpenNode) => Promise<unknown>): Promise<void> {
  const ran = await Promise.allSettled(todo.map(work));
  const failures = ran.flatMap((one, at) =>
    one.status === 'rejected' ? [{ node: todo[at]!.name, cause: one.reason as unknown }] : [],
  );
  if (failures.length === 0) return;
  await rollBackAll(todo);
  const passing = failures.find(({ cause }) => isConnectionError(cause) || mustWait(cause));
  const detail = failures.map(({ node, cause }) => failedOn(node, cause)).join('; ');
  throw new PgquorumError(passing ? 'replicas_unavailable' : 'ddl_failed', detail, {
    cause: failures[0]!.cause,
  });
}

const rollBackAll = (nodes: readonly OpenNode[]): Promise<unknown> =>
  Promise.all(nodes.map(({ client }) => rollBack(client)));
