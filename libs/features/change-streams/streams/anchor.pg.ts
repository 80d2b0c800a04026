/**
 * Manages the anchor: a replication slot that keeps the recent changes of an origin for the change streams of clients,
 * if the change log is the WAL. Nobody reads this slot itself. Streams read temporary copies of it, so any number of
 * processes can read, from any position that the anchor still has. The anchor is created for the first stream, so it
 * costs nothing until then.
 *
 * The WAL that the anchor keeps is limited: replicators advance the anchor so that it keeps `keptBytes` of WAL, and
 * drop it if no stream was open for `unusedMs`.
 */
import type pg from 'pg';
import { lsnFromText } from '#core/changelog/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { randomHex } from '#core/platform/runtime.ts';
import { anchorSlot } from '#core/model/names.ts';
import { locks } from '#core/postgres/locks.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { publicationsIdSql } from '#core/changelog/index.pg.ts';
import { expiryNowSql } from '#core/postgres/expiry.ts';

type Client = Pick<pg.ClientBase, 'query'>;

export interface Anchor {
  readonly slot: string;
  readonly logId: string;
  readonly publication: number;
  /** Everything after this position can be read. */
  readonly first: bigint;
  /** The current flush position. */
  readonly end: bigint;
}

/**
 * Returns null if no usable anchor exists. An anchor is also unusable if its publication was dropped, because the slot
 * has skipped the changes since then.
 */
export async function readAnchor(client: Client): Promise<Anchor | null> {
  const { rows } = await client.query<{
    slot: string;
    logId: string;
    publication: string;
    first: string;
    end: string;
  }>(
    `select a.slot, a.log_id as "logId", a.publication::text as publication, s.confirmed_flush_lsn::text as first,
      pg_current_wal_flush_lsn()::text as end
     from pgquorum.change_anchor a join pg_replication_slots s on s.slot_name = a.slot
       and a.publication = ${publicationsIdSql}
     where s.database = current_database() and s.plugin = 'pgoutput' and s.wal_status <> 'lost'
     and s.confirmed_flush_lsn is not null`,
  );
  const row = rows[0];
  if (row === undefined) return null;
  const { slot, logId } = row;
  return {
    slot,
    logId,
    publication: Number(row.publication),
    first: lsnFromText(row.first),
    end: lsnFromText(row.end),
  };
}

/** Returns the anchor, and creates it again if it is missing or lost. */
export async function ensureAnchor(
  client: Client,
  { cluster, number }: { readonly cluster: string; readonly number: NodeNumber },
): Promise<Anchor> {
  const found = await readAnchor(client);
  if (found !== null) return found;
  return locked(client, async () => {
    const meanwhile = await readAnchor(client);
    if (meanwhile !== null) return meanwhile;
    if ((await client.query('select from pgquorum.node where pg_upgrade is not null')).rowCount !== 0)
      throw new PgquorumError('not_ready', 'the node is prepared for pg_upgrade, and gets no slot');
    const slot = anchorSlot(cluster, number);
    await dropAnchor(client);
    await dropSlot(client, slot);
    await client.query(`select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]);
    await client.query(
      `insert into pgquorum.change_anchor (slot, log_id, publication, used_at)
       select $1, $2, p.id, clock_timestamp() from ${publicationsIdSql} p(id) where p.id is not null`,
      [slot, randomHex(6)],
    );
    const made = await readAnchor(client);
    if (made === null)
      throw new PgquorumError(
        'not_ready',
        `the slot ${slot} was created but has already been dropped: try again`,
      );
    return made;
  });
}

/** Records that change streams use the anchor, so that it is not dropped as unused. */
export async function touchAnchor(client: Client): Promise<void> {
  await client.query('update pgquorum.change_anchor set used_at = clock_timestamp()');
}

interface AnchorLimits {
  readonly keptBytes: number;
  /** With null the anchor is never dropped. */
  readonly unusedMs: number | null;
}

const anchorStateSql = ({ keptBytes, unusedMs }: AnchorLimits): string =>
  `select a.slot, a.used_at < ${expiryNowSql()} - ${unusedMs}::float8 * interval '1 millisecond' as unused,
     s.confirmed_flush_lsn < e.target as behind, e.target::text as target
   from pgquorum.change_anchor a left join pg_replication_slots s on s.slot_name = a.slot
     and s.database = current_database() and s.wal_status <> 'lost',
     lateral (select case when pg_current_wal_flush_lsn() - '0/0'::pg_lsn > ${keptBytes} then
       pg_current_wal_flush_lsn() - ${keptBytes}::numeric else '0/1'::pg_lsn end as target) e`;

/** A condition for WorkChecks: whether `limitAnchor` has work. A standby has none, and cannot read the WAL's end. */
export const isAnchorOverSql = (limits: AnchorLimits): string =>
  `case when pg_is_in_recovery() then false
     else exists (select from (${anchorStateSql(limits)}) a where a.unused or a.behind) end`;

/** Advances the anchor, or drops it if it was not used for `unusedMs`. */
export async function limitAnchor(
  client: Client,
  limits: AnchorLimits,
): Promise<'none' | 'kept' | 'moved' | 'dropped'> {
  const { rows } = await client.query<{
    slot: string;
    unused: boolean | null;
    behind: boolean;
    target: string;
  }>(anchorStateSql(limits));
  const row = rows[0];
  if (row === undefined) return 'none';
  if (row.unused === true) {
    await locked(client, async () => {
      await dropAnchor(client);
      await dropSlot(client, row.slot);
    });
    return 'dropped';
  }
  if (row.behind !== true) return 'kept';
  await client.query('select pg_replication_slot_advance($1, $2::pg_lsn)', [row.slot, row.target]);
  return 'moved';
}

/**
 * Deletes the row of the anchor. Call this before dropping the slot. A slot without a row is created again with a new
 * id, so positions of the old slot are never used with the new one.
 */
async function dropAnchor(client: Client): Promise<void> {
  await client.query('delete from pgquorum.change_anchor');
}

async function dropSlot(client: Client, slot: string): Promise<void> {
  await client.query(
    'select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1 and database = ' +
      'current_database()',
    [slot],
  );
}

async function locked<T>(client: Client, work: () => Promise<T>): Promise<T> {
  await client.query(`select pg_advisory_lock(${locks.anchor})`);
  try {
    return await work();
  } finally {
    await client.query(`select pg_advisory_unlock(${locks.anchor})`);
  }
}
