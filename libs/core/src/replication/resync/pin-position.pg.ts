/**
 * Pins a position in the origin's change log, from which an edge can continue. This happens before anything is copied.
 * So each write of the origin is visible when its key is copied, or arrives by the log, or both. After a crash the
 * position is pinned again: a slot whose position was not saved is created again.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import {
  requireConfirmedOn,
  type PinnedPosition,
  type SlotWait,
  type SourceState,
} from '../../changelog/index.pg.ts';
import { edgeSlot } from '../../model/names.ts';
import { decidedEdgeSql } from '../apply/reached.ts';
import { recreateSlot, waitForRunningTransactions } from './recreate-slot.pg.ts';
import { dropSlotsOf } from './unused-slots.pg.ts';

interface Place {
  readonly number: NodeNumber;
  readonly name: string;
  readonly address: NodeAddress;
}

export interface EdgePlaces {
  readonly cluster: string;
  readonly origin: Place;
  readonly target: Place;
}

export interface PinOptions {
  readonly signal: AbortSignal;
  /** Called with the reason if waiting takes long. */
  readonly onWaiting?: SlotWait['onWaiting'];
}

/**
 * Creates the slot of an edge on its origin again. It first waits until the origin's identity is confirmed after the
 * last start of its server (changelog/wal/confirmed.pg.ts). Otherwise the target could hold a position that includes
 * unconfirmed writes. The origin would then see that others have read more than it had at its start, and would conclude
 * that it was restored from a backup.
 */
export async function pinSlotPosition(
  { cluster, origin, target }: EdgePlaces,
  source: SourceState,
  { signal, onWaiting }: PinOptions,
): Promise<PinnedPosition> {
  const slot = source.slot ?? edgeSlot(cluster, origin.number, target.number);
  return onOrigin(origin, signal, async (client) => {
    await requireConfirmedOn(client, origin, signal);
    await refuseRemoved(client, target);
    await requireDecided(client, { origin, target }, source.since, signal);
    await dropSlotsOf(client, target.name);
    const made = await recreateSlot(client, slot, { node: origin.address, signal, onWaiting });
    return {
      slot,
      publication: made.publication,
      logId: made.lsn,
      position: made.position,
    };
  });
}

/**
 * A removed node that does not know of its removal gets no slot: nobody would ever read it, and it would retain WAL.
 */
async function refuseRemoved(client: pg.Client, target: Place): Promise<void> {
  const { rows } = await client.query(
    'select from pgquorum.member m where m.number = $1 and m.retired and not exists (select from pgquorum.member o ' +
      'where o.name = m.name and not o.retired)',
    [target.number],
  );
  if (rows.length > 0) throw new PgquorumError('node_removed', `node ${target.name}`);
}

const decidedWithinMs = 5000;

/** Waits until the origin's topology has this edge. Otherwise the origin would drop the new slot again. */
async function requireDecided(
  client: pg.Client,
  { origin, target }: Omit<EdgePlaces, 'cluster'>,
  since: number,
  signal: AbortSignal,
): Promise<void> {
  const sql = `select where (${decidedEdgeSql('$1::text')} ->> 'since')::bigint = $2`;
  const isKnown = async (): Promise<boolean> =>
    (await client.query(sql, [target.name, since])).rowCount === 1;
  if (!(await until(isKnown, { everyMs: 100, withinMs: decidedWithinMs, signal })))
    throw new PgquorumError(
      'not_ready',
      `the topology of ${origin.name} does not have this edge to ${target.name}`,
    );
}

/** Returns the end of a topic, after everything in the topic up to there is visible on the origin. */
export async function pinTopicPosition(
  origin: Place,
  end: () => Promise<{ readonly logId: string; readonly position: bigint }>,
  { signal, onWaiting }: PinOptions,
): Promise<PinnedPosition> {
  return onOrigin(origin, signal, async (client) => {
    const { rows } = await client.query<{ gap: string }>(
      `select coalesce((select s.gap from pgquorum.source s where s.log = 'capture'), '') as gap`,
    );
    const { logId, position } = await end();
    await waitForRunningTransactions(client, signal, { node: origin, onWaiting });
    return { slot: null, publication: null, logId, position, gap: rows[0]!.gap };
  });
}

/**
 * Connects without a timeout for answers: creating a slot waits until all running transactions of the server have
 * ended.
 */
async function onOrigin<T>(
  origin: Place,
  signal: AbortSignal,
  work: (client: Awaited<ReturnType<typeof connect>>) => Promise<T>,
): Promise<T> {
  const client = await connect(origin.address, { application: `pgquorum resync ${origin.name}` });
  const close = (): void => void closeClient(client);
  signal.addEventListener('abort', close, { once: true });
  try {
    signal.throwIfAborted();
    return await work(client);
  } finally {
    signal.removeEventListener('abort', close);
    await closeClient(client);
  }
}
