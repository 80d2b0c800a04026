/**
 * Makes a node forget another node that was removed. The node numbers of the removed node are retired forever, and
 * everything that was stored for the edges from and to it is deleted.
 *
 * The steps run in this order, so that no deleted row is written again:
 * 1. The numbers are retired. Then processes stop using the node, and no new position in its log is stored
 *    (replication/resync/pin-position.pg.ts).
 * 2. Its rows in pgquorum.source are deleted, so that no edge from it can begin.
 * 3. The sessions of edges that still run are ended, and what they may have written since is deleted.
 *
 * Dead letters and conflict records stay, because they contain rows of users. All steps are safe to repeat.
 */
import type pg from 'pg';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isMemberSql, nodeLockKeySql } from '../../postgres/node-lock.pg.ts';
import { holdsLockSql } from '../../postgres/lock-owners.pg.ts';
import { until } from '../../platform/loops.ts';
import { beginResyncWithin } from '../../changelog/index.pg.ts';
import { slotPrefix } from '../../model/names.ts';
import type { TopologyNode } from '../topology.ts';
import { wallClockText } from '../../platform/runtime.ts';

const endWithinMs = 5000;
const slotsWithinMs = 60_000;
const slotPauseMs = 50;

/**
 * Runs in a transaction on each remaining node. A later node of the same name has higher node numbers, and is not
 * affected.
 */
export async function retireNumbers(
  client: pg.Client,
  { name, highest, change }: TopologyNode,
): Promise<void> {
  const lost = change === 'lost';
  // Also update the numbers that the node has used earlier, because an old copy of its database may return with one of
  // those numbers.
  const numbers = [name, highest];
  await client.query('update pgquorum.member set change = $3 where name = $1 and number <= $2', [
    ...numbers,
    change,
  ]);
  const retired = await client.query<{ number: number; spare: boolean }>(
    `update pgquorum.member set retired = true, lost_at = '${wallClockText()}'
     where name = $1 and number <= $2 and not retired returning number, spare`,
    numbers,
  );
  if (retired.rows.length === 0) return;
  await client.query(
    `delete from pgquorum.source s using pgquorum.member m
     where m.name = $1 and m.number <= $2 and s.origin = m.number`,
    numbers,
  );
  await client.query('delete from pgquorum.remembered where name = $1', [name]);
  // A removal does not wait for a learner that is away, so the learner may lack the last writes of the node.
  const isLearner =
    (await client.query('select from pgquorum.node n where n.learners ? n.name')).rowCount === 1;
  if (isLearner || (lost && (await joins(client)))) await copyAnew(client, name);
  const number = retired.rows.find(({ spare }) => !spare)?.number;
  if (number !== undefined)
    await emitEvent(client, 'replica-status', { replica: number, status: 'removed', lost });
}

/**
 * Whether this node is joining. Locks its row in pgquorum.node, so that the node cannot finish joining before the
 * transaction ends.
 */
const joins = async (client: pg.Client): Promise<boolean> =>
  (await client.query('select from pgquorum.node where joining_since is not null for update')).rows.length >
  0;

/**
 * Runs in a transaction on a joining node or a learner, and makes it copy again. The writes of the removed node now
 * exist only on the remaining nodes. Such a write may have reached those nodes after this one had copied its key.
 */
export async function copyAnew(client: pg.Client, removed: string): Promise<void> {
  const { rows } = await client.query<{ origin: number; log: string }>(
    'select origin, log from pgquorum.full_source order by origin',
  );
  for (const source of rows)
    await beginResyncWithin(client, {
      ...source,
      reason: `${removed} was removed, and this node may lack its last writes`,
      phase: 'copying',
      synced: null,
      again: true,
    });
}

/**
 * Deletes the locks of the edges from the removed node from pgquorum.lock. The session that holds such a lock also
 * holds other locks. Without the row, no further session can join the lock as a member (postgres/node-lock.pg.ts).
 */
const forgetKeysSql = `delete from pgquorum.lock l using pgquorum.member m, unnest(array['wal', 'kafka']) log
  where m.name = $1 and l.resource = 'edge ' || log || ' ' || m.number`;

/** Terminates the sessions that hold, or are members of, the lock of an edge or of a copy from the removed node. */
const endSql = `select pg_terminate_backend(a.pid, ${endWithinMs})
  from pgquorum.member m, unnest(array['edge', 'copy']) what, unnest(array['wal', 'kafka']) log,
  lateral (select what || ' ' || log || ' ' || m.number as name) resource, pg_stat_activity a
  where m.name = $1 and a.usename = current_user
    and (${isMemberSql('resource.name')}
    or exists (select from pg_locks l where l.pid = a.pid and ${holdsLockSql(nodeLockKeySql('resource.name'))}))`;

/** Runs on each remaining node, after all of them have retired the numbers. */
export async function forgetNode(client: pg.Client, cluster: string, name: string): Promise<void> {
  await client.query(forgetKeysSql, [name]);
  await client.query(endSql, [name]);
  for (const table of ['progress', 'resync', 'pause'])
    await client.query(
      `delete from pgquorum.${table} t using pgquorum.member m where m.name = $1 and t.origin = m.number`,
      [name],
    );
  await client.query(
    'delete from pgquorum.watched w using pgquorum.member m where m.name = $1 and m.number in (w.origin, w.target)',
    [name],
  );
  await client.query('delete from pgquorum.remembered where name = $1', [name]);
  await dropSlotsReadBy(client, cluster, name);
}

/** Drops the slots of the edges to the node of this name, under all numbers that it has had. */
export async function dropSlotsReadBy(client: pg.Client, cluster: string, name: string): Promise<void> {
  const { rows } = await client.query<{ number: number }>(
    'select number from pgquorum.member where name = $1',
    [name],
  );
  const readers = rows.map(({ number }) => number).join('|');
  await dropSlots(client, `^${slotPrefix(cluster)}[0-9]+_(${readers})$`);
}

/** Drops the slots of this database whose names match, and ends the sessions that read them. */
export async function dropSlots(client: pg.Client, pattern: string): Promise<void> {
  const areGone = async (): Promise<boolean> => {
    const { rows } = await client.query<{ slot: string; pid: number | null }>(
      'select slot_name as slot, active_pid as pid from pg_replication_slots where database = current_database() ' +
        'and slot_name ~ $1',
      [pattern],
    );
    for (const { slot, pid } of rows) {
      if (pid !== null) await client.query(`select pg_terminate_backend($1, ${endWithinMs})`, [pid]);
      await client.query(
        'select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1 and not active',
        [slot],
      );
    }
    return rows.length === 0;
  };
  if (!(await until(areGone, { everyMs: slotPauseMs, withinMs: slotsWithinMs })))
    throw new PgquorumError(
      'slot_in_use',
      `other processes still read slots that must be dropped (${pattern})`,
    );
}
