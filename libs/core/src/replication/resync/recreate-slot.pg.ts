/**
 * Creates a lost replication slot again, together with a complete publication. changelog/wal/slot.pg.ts notices that it
 * was lost.
 *
 * Invariant: every change that is not yet visible to readers when this returns will arrive through the slot. A commit
 * can be in the WAL before the slot's start and still become visible later, for example while it waits for a
 * synchronous standby. So this waits for all transactions that were running when the slot was created.
 */
import type pg from 'pg';
import {
  createSlot,
  publicationOptions,
  publishMissing,
  readPublicationsId,
  reportEveryMs,
  transactionTextSql,
  type NewSlot,
  type SlotWait,
} from '../../changelog/index.pg.ts';
import { lockCollections } from '../../tables/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { ownPublishedTables, publicationNames } from '../../model/names.ts';

export interface RecreatedSlot extends NewSlot {
  readonly publication: number;
}

const ownTables = ownPublishedTables.map((name) => `pgquorum.${name}`);
const withFilters = (tables: readonly string[]): string =>
  tables
    .map((table) => (table === 'pgquorum.request_record' ? `${table} where (not applied)` : table))
    .join(', ');
const runningPollMs = 20;

export async function recreateSlot(
  client: pg.Client,
  slot: string,
  wait: SlotWait & { readonly signal: AbortSignal },
): Promise<RecreatedSlot> {
  await completePublications(client);
  await client.query(
    'select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1 and not active and ' +
      'database = current_database()',
    [slot],
  );
  const made = await create(client, slot, wait);
  const publication = await readPublicationsId(client);
  if (publication === null)
    throw new PgquorumError('not_ready', 'a publication of pgquorum was dropped again');
  await waitForRunningTransactions(client, wait.signal, wait);
  return { ...made, publication };
}

async function create(client: pg.Client, slot: string, wait: SlotWait): Promise<NewSlot> {
  try {
    return await createSlot(client, slot, wait);
  } catch (cause) {
    if (!hasCondition(cause, 'duplicate_object')) throw cause;
    throw new PgquorumError(
      'slot_in_use',
      `another process still reads slot ${slot}, or the slot belongs to another database`,
      {
        cause,
      },
    );
  }
}

/** Creates the publications if they are missing, and adds missing tables. */
async function completePublications(client: pg.Client): Promise<void> {
  await transaction(client, async () => {
    // Several edges may do this at the same time.
    await lockCollections(client);
    let created = false;
    for (const name of publicationNames) created = (await completePublication(client, name)) || created;
    // If a publication is new, no gap needs to be recorded for the added tables: no existing slot was made for it, so
    // all readers of slots will copy everything.
    await publishMissing(client, { emitsEvent: !created });
  });
}

/** Adds pgquorum's own tables to the publication. Returns whether the publication was missing. */
async function completePublication(client: pg.Client, name: string): Promise<boolean> {
  const found = await client.query<{ whole: boolean }>(
    'select pubinsert and pubupdate and pubviaroot as whole from pg_publication where pubname = $1',
    [name],
  );
  const created = found.rows.length === 0;
  if (created)
    await client.query(
      `create publication ${name} for table ${withFilters(ownTables)}
          with ${publicationOptions}`,
    );
  else if (!found.rows[0]!.whole) await client.query(`alter publication ${name} set ${publicationOptions}`);
  const { rows } = await client.query<{ missing: string }>(
    `select t.name as missing from unnest($2::text[]) t(name)
        where not exists (select from pg_publication_rel r join pg_publication p on p.oid = r.prpubid
         where p.pubname = $1 and r.prrelid = t.name::regclass)`,
    [name, ownTables],
  );
  if (rows.length > 0)
    await client.query(
      `alter publication ${name} add table ${withFilters(rows.map(({ missing }) => missing))}`,
    );
  return created;
}

/** SQL: the text `reason`, followed by what the copy waits for now. If `what` is null, that suffix is removed. */
export const withWaitSql = (reason: string, what: string): string =>
  `split_part(${reason}, '; it waits: ', 1) || coalesce('; it waits: ' || ${what}::text, '')`;

/**
 * Waits until all currently running transactions have ended; their writes are visible then. It draws a transaction id
 * of its own, because a snapshot does not show running transactions that are newer than every finished one.
 */
export async function waitForRunningTransactions(
  client: pg.Client,
  signal: AbortSignal,
  wait?: { readonly node: { readonly name: string }; readonly onWaiting?: SlotWait['onWaiting'] },
): Promise<void> {
  const now = await client.query<{ xid: string }>('select pg_current_xact_id()::text as xid');
  let checkedAtMs = monotonicMs();
  let reported: string | null = null;
  const reportOldest = async (): Promise<void> => {
    if (wait?.onWaiting === undefined || monotonicMs() - checkedAtMs < reportEveryMs) return;
    checkedAtMs = monotonicMs();
    const { rows } = await client.query<{ what: string | null }>(
      `select ${transactionTextSql('pg_snapshot_xmin(pg_current_snapshot())::xid')} as what`,
    );
    const { what } = rows[0]!;
    if (what !== null && what !== reported)
      await wait.onWaiting(
        `node ${wait.node.name}: the copy begins when all transactions that were open have ended; ${what}`,
      );
    reported = what;
  };
  const areEnded = async (): Promise<boolean> => {
    const { rows } = await client.query<{ ended: boolean }>(
      'select pg_snapshot_xmin(pg_current_snapshot()) > $1::xid8 as ended',
      [now.rows[0]!.xid],
    );
    if (!rows[0]!.ended) await reportOldest();
    return rows[0]!.ended;
  };
  await until(areEnded, { everyMs: runningPollMs, signal });
}
