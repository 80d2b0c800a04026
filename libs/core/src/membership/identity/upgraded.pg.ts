/**
 * Opens a node again that was prepared for pg_upgrade (membership/pg-upgrade/prepare.pg.ts). The identity check calls
 * this when it finds the upgraded server, or when the preparation was cancelled.
 *
 * pg_upgrade keeps rows, sequences, transaction ids and the oids of tables, and the WAL continues at a later position.
 * But pg_upgrade changes the timeline and all other oids. So this file creates the slots again, and moves each reader
 * from the position at which its old slot was drained to the beginning of the new one.
 *
 * Invariant: a reader is moved only if nothing was written between these positions. The node refuses writes, and its
 * unchanged counters prove that none happened. A reader that is not moved finds its slot missing, and begins a resync.
 * May be repeated.
 */
import type pg from 'pg';
import type { NewSlot } from '../../changelog/index.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { isOutOfService } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { recreateSlot } from '../../replication/index.pg.ts';

/** The value of pgquorum.node.pg_upgrade. */
export interface Preparation {
  /** The result of `serverSql` when the node was prepared. */
  readonly server: string;
  /** Set when all peers have all writes of the node. Only then are its slots dropped. */
  readonly drained?: Drained;
  readonly isCancelled?: true;
}

export interface Drained {
  /** All peers have applied the WAL up to here. */
  readonly position: string;
  /** The result of `writesSql`. */
  readonly writes: string;
  /** All transactions with a lower id are in the WAL before `position`. */
  readonly xid: string;
  /** The collections whose partitions had changed, and whose versions were not yet updated for that change. */
  readonly repartitioned: readonly string[];
}

/** SQL: the major version and the system identifier. pg_upgrade changes this text. */
export const serverSql = `concat(current_setting('server_version_num')::integer / 10000, '/',
  (select system_identifier from pg_control_system()))`;

/** SQL, with `n` as the row of pgquorum.node: a text that changes with each write and schema change of this node. */
export const writesSql = `concat(pg_sequence_last_value('pgquorum.dot'), '/',
  (select max(c.number) from pgquorum.schema_change c where c.node = n.name))`;

export interface ReopenOptions {
  readonly node: ClusterNode;
  /** The peers that answer. */
  readonly peers: readonly pg.Client[];
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

interface Prepared {
  readonly preparation: Preparation | null;
  readonly log: string;
  readonly writes: string;
}

/**
 * Opens the node to writes, and marks its identity as confirmed. So call this only after the identity check has found
 * that this is the database that the peers remember.
 */
export async function reopen(options: ReopenOptions): Promise<void> {
  const { node, peers, logger, signal } = options;
  const lock = await NodeLock.take(node.address, 'reopen', signal);
  await lock?.connected(node.address, { application: 'pgquorum pg_upgrade' }, async (client) => {
    const { rows } = await client.query<Prepared>(
      `select n.pg_upgrade as preparation, n.log, ${writesSql} as writes from pgquorum.node n`,
    );
    const { preparation, log, writes } = rows[0]!;
    if (preparation === null) return;
    const { drained } = preparation;
    if (drained?.writes === writes) {
      await client.query(notePartitionsSql, [drained.repartitioned]);
      for (const reader of log === 'wal' ? peers : [client])
        await moveReader(client, reader, drained, options);
      await client.query(republishSql, [drained.xid]);
    } else logger.warn('the node was written after it was prepared for pg_upgrade: its peers need a resync');
    await lock.check();
    await client.query(confirmSql);
    logger.info('the node was prepared for pg_upgrade, and is open again');
  });
}

/**
 * Opens a node that reaches no peer, but only if its preparation was cancelled. The peers may be gone for good. Its
 * start stays unconfirmed, as after any restart, and a peer that returns finds its slot missing.
 */
export async function openAloneIfCancelled(client: pg.Client, logger: Logger): Promise<void> {
  const { rowCount } = await client.query(
    `update pgquorum.node set pg_upgrade = null, system_identifier = ${identifierSql},
       timeline = case when pg_upgrade ->> 'server' = ${serverSql} then timeline else ${timelineSql} end
     where pg_upgrade ? 'isCancelled'`,
  );
  if (rowCount === 1) logger.warn('the node is open again, but reaches no peer: its peers need a resync');
}

/**
 * SQL: records the partitions as unchanged. pg_upgrade attaches all partitions again, so they would look new, and all
 * their rows would be compared with their versions.
 */
const notePartitionsSql = `update pgquorum.collection c set partitions = now.partitions
  from pgquorum.repartitioned() r, pgquorum.partitions_of(r.relation) now (partitions)
  where c.name = r.name and c.name <> all($1::text[])
    and array(select jsonb_object_keys(c.partitions)) = array(select jsonb_object_keys(now.partitions))`;

/**
 * SQL: rewrites the conflict records that have changed since the drain, so that the new slots send them. Closing a
 * conflict does not advance the write counter, so `writesSql` does not show such a change.
 */
const republishSql = `update pgquorum.conflict c set applied = false
  where not c.applied and age(c.xmin) between 0 and age($1::xid8::xid)`;

/** SQL: the values of pgquorum.node.timeline and pgquorum.node.system_identifier for the server as it is now. */
export const timelineSql = 'substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8)';
export const identifierSql =
  'coalesce((select system_identifier::text from pg_control_system()), system_identifier)';

const confirmSql = `update pgquorum.node set pg_upgrade = null, identity_problem = null,
    started = pg_postmaster_start_time(), timeline = ${timelineSql}, system_identifier = ${identifierSql}
  where setval('pgquorum.unconfirmed_us', pgquorum.server_start_us()) > 0`;

/**
 * Creates a slot again, and moves its reader to it. `reader` is the node that stores the position: a peer, or with
 * Kafka the node itself, whose feed writes the topic.
 */
async function moveReader(
  client: pg.Client,
  reader: pg.Client,
  drained: Drained,
  { node, logger, signal }: ReopenOptions,
): Promise<void> {
  // A peer that is down or cannot write must not keep this node closed.
  const skipPeer = (cause: unknown): null => {
    if (reader === client || !isOutOfService(cause)) throw cause;
    logger.warn({ err: cause }, 'a peer cannot store its new position, and needs a resync');
    return null;
  };
  // A peer must have reached the drained position. The Kafka feed (`capture`) is not checked, because it stores its
  // position late. The peers have all changes, so the feed has sent them.
  const found = await reader
    .query<{ slot: string; log: string }>(
      `select s.slot, s.log from pgquorum.source s join pgquorum.progress p using (origin, log)
       where s.origin = $1 and (s.log = 'capture' or s.log = 'wal' and p.position >= $2::bigint)`,
      [node.number, drained.position],
    )
    .catch(skipPeer);
  if (found?.rows[0] === undefined) return;
  const { slot, log } = found.rows[0];
  const onWaiting = (problem: string): void => logger.warn(problem);
  const made = await recreateSlot(client, slot, { node: node.address, signal, onWaiting });
  signal.throwIfAborted();
  // Read the write counters again: a transaction with an old snapshot may have written while the slot was being
  // created.
  const { rows } = await client.query<Prepared>(`select ${writesSql} as writes from pgquorum.node n`);
  // Raise `synced`. An edge may have just found its old position lost, and would begin a resync if `synced` were
  // unchanged.
  const moveSql = `with moved as (update pgquorum.progress set position = $4 where origin = $1 and log = $2)
    update pgquorum.source set publication = $3, synced = synced + 1 where origin = $1 and log = $2`;
  const values = [node.number, log, made.publication, String(made.position)];
  const isMoved =
    rows[0]!.writes === drained.writes && (await reader.query(moveSql, values).catch(skipPeer)) !== null;
  if (!isMoved) await client.query('select pg_drop_replication_slot($1)', [slot]);
  else if (log === 'capture') await moveSent(client, made);
}

/**
 * Deletes the old rows of pgquorum.sent, because the new slot cannot send old changes again. Keeps the last row, so
 * that the feed still notices if the Kafka topic loses its end.
 */
async function moveSent(client: pg.Client, { position }: NewSlot): Promise<void> {
  await client.query(
    'delete from pgquorum.sent where position < (select max(s.position) from pgquorum.sent s)',
  );
  await client.query('update pgquorum.sent set position = $1', [String(position)]);
}
