/**
 * Detaches a table on every node, and leaves it as it was before the attach. The triggers, the version table and the
 * entry in the publication are removed. The rows stay, also on nodes where attach has created the table.
 *
 * Invariant: every write that commits while the table is attached is on all nodes afterwards, unless the caller forces
 * the detach. So the changes are drained and the rows compared while writes go on (drain.pg.ts). Then the table is
 * closed to writes, the last changes are drained, and it is detached. The table is closed only by locks, which end with
 * their sessions: an interrupted detach leaves nothing behind. Once the detach is decided, nodes that have not
 * committed catch up by themselves.
 *
 * Users can still read the closed table. Dropping its triggers would block these readers, so until the commit the
 * triggers stay and do nothing.
 *
 * The losing rows of open conflicts exist only in the conflict records, which are deleted too. So a detach is refused
 * while there are open conflicts, unless the request names a table in which to keep them.
 */
import type pg from 'pg';
import { tableNameOf } from '#core/tables/definition.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isConnectionError, isKind } from '#core/postgres/classify.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { Sessions, type Session } from '#core/postgres/sessions.pg.ts';
import {
  buildDeferredIfEmpty,
  changing,
  countOpen,
  finishDetachSql,
  type CollectionRequest,
} from '#core/ddl/index.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { spreadTimeoutMs } from '#core/postgres/timeouts.ts';
import { lockCollectionsSql } from '#core/tables/catalog.pg.ts';
import type { DecidedCollection } from '#core/topology/index.ts';
import { lockOutWriters } from './attach.pg.ts';
import { detachWaitMsDefault, type DetachRequest } from '#core/ddl/index.ts';
import { Behind, detachRefused, Drain, type Closing } from './drain.pg.ts';

export type DetachOptions = CollectionRequest & Partial<DetachRequest>;

const needsAll =
  'a table can be detached only while all nodes can be reached, because each may have rows that the others lack';

const attempts = 4;
/** The lock timeout for dropping the triggers. It is short, because users queue behind a waiting lock request. */
const triggersWithinMs = 3000;
/** Limits how long writers are locked out during the last drain: `factor` times as long as the previous drain took. */
const closed = { leastMs: 2000, mostMs: 10_000, factor: 3 };

export async function detachCollection(options: DetachOptions): Promise<void> {
  const { name, nodes, force = false, waitMs = detachWaitMsDefault } = options;
  const { table, epoch } = await changing({ ...options, needsAll }, async (change) => {
    if (change.live.definition.attached === undefined)
      throw new PgquorumError('not_attached', `collection ${name}`);
    change.discard();
    return { table: change.live.table, epoch: change.decided.epoch };
  });
  await using sessions = new Sessions(nodes, { application: `pgquorum detach ${name}` });
  try {
    const open = await sessions.onAll(needsAll);
    const drain = await Drain.on(open, table);
    if (force) {
      await drain.trySettling(waitMs);
      await drain.wait(waitMs, { parked: true });
      return void (await detachIf({ ...options, epoch, open }, ({ lock, commit }) => lock().then(commit)));
    }
    await drain.requireApplied(waitMs);
    await refuseOpen(open, options);
    await drain.requireSameRows(waitMs);
    for (let left = attempts; left > 0; left--) {
      const writer = await drain.lastWriter();
      const beganMs = monotonicMs();
      await drain.requireApplied(waitMs);
      const tookMs = monotonicMs() - beganMs;
      const leastMs = spreadTimeoutMs(nodes, 'catchUp', closed.leastMs);
      const withinMs = Math.min(closed.mostMs, Math.max(leastMs, closed.factor * tookMs));
      if (await detachIf({ ...options, epoch, open }, (steps) => drain.close({ ...steps, writer, withinMs })))
        return;
    }
  } catch (cause) {
    throw isConnectionError(cause) ? new PgquorumError('replicas_unavailable', needsAll, { cause }) : cause;
  }
  throw detachRefused(
    'writes',
    `${name} is written all the time, and the last changes did not reach all nodes while the table was closed: ` +
      'stop the writers, and repeat the request',
  );
}

/**
 * Detaches the table. Returns false if `close` finds that a node lacks changes. The locks are then released, and
 * nothing is changed.
 */
async function detachIf(
  options: DetachOptions & { readonly epoch: number; readonly open: readonly Session[] },
  close: (steps: Pick<Closing, 'lock' | 'commit'>) => Promise<void>,
): Promise<boolean> {
  const { name, losers = null, epoch, open } = options;
  const decided = await changing({ ...options, needsAll }, async (change) => {
    const { table } = change.live;
    if (change.decided.epoch !== epoch)
      throw new PgquorumError('not_ready', `another request has just attached ${name} again: try again`);
    await change.dropEarlier();
    const lock = (node?: string): Promise<void> =>
      change.onEach(
        (session) => lockAttached(session, name),
        change.open.filter((session) => session.name === (node ?? session.name)),
      );
    const commit = async (): Promise<void> => {
      await awaitAll([
        refuseOpen(change.open, options),
        change.onEach(({ client }) => buildDeferredIfEmpty(client, tableNameOf(table))),
      ]);
      await change.detach(losers);
    };
    await close({ lock, commit });
    return change.decided;
  }).catch((cause: unknown) => {
    if (cause instanceof Behind) return null;
    throw cause;
  });
  if (decided === null) return false;
  await awaitAll(open.map(({ client }) => dropTriggers(client, decided)));
  return true;
}

/**
 * Drops the triggers with a single message to the server, so that readers are not blocked during a round trip. If the
 * table is busy or the node is lost, the node's replicator drops the triggers later.
 */
async function dropTriggers(client: pg.Client, decided: DecidedCollection): Promise<void> {
  try {
    await client.query(
      `set local lock_timeout = ${triggersWithinMs}; ${lockCollectionsSql}; ${finishDetachSql(decided)}`,
    );
  } catch (cause) {
    if (!isKind(cause, 'lock-timeout', 'deadlock', 'connection-lost', 'unwritable')) throw cause;
  }
}

async function lockAttached(session: Session<NodeAddress>, name: string): Promise<void> {
  const target = await attachedHere(session.client, name);
  if (target !== null) await lockOutWriters(session.client, target, session.name, 'share row exclusive');
}

/** The table that has the triggers, by its present name. Null if it was dropped, or the node has no such collection. */
async function attachedHere(client: pg.Client, collection: string): Promise<string | null> {
  const { rows } = await client.query<{ schema: string; name: string }>(
    `select n.nspname as schema, r.relname as name from pgquorum.collection c
      join pg_class r on r.oid = c.relation join pg_namespace n on n.oid = r.relnamespace where c.name = $1`,
    [collection],
  );
  return rows[0] === undefined ? null : quoteTable(rows[0]);
}

async function refuseOpen(
  sessions: readonly Session[],
  { name, losers = null }: DetachOptions,
): Promise<void> {
  if (losers !== null) return;
  // Each node has all open conflicts, except those that have not arrived yet. So take the highest count of any node.
  const open = Math.max(0, ...(await Promise.all(sessions.map(({ client }) => countOpen(client, name)))));
  if (open === 0) return;
  throw new PgquorumError(
    'conflicts_open',
    `collection ${name} has ${open} open ` +
      `${open === 1 ? 'conflict, whose losing row' : 'conflicts, whose losing rows'} would be lost: resolve them ` +
      `(pgquorum conflicts resolve --collection ${name}), restore the losing rows (pgquorum conflicts restore ` +
      `--collection ${name}), or keep them in a table of your own, which "losers" names (--losers schema.table)`,
    { extra: { open } },
  );
}
