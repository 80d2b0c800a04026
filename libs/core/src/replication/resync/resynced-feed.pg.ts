/**
 * A feed writes the changes of a node to its Kafka topic. The feed in this file creates a new replication slot if its
 * slot is lost. Changes committed between the loss and the new slot never reach the topic. The readers of the topic
 * learn of this gap from the messages after it, and then copy the missed data.
 */
import { hasCode } from '../../platform/errors/error.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import {
  emitResyncEvent,
  readSourceState,
  reportGap,
  runFeed,
  setProblem,
  type FeedOptions,
  type SourceState,
} from '../../changelog/index.pg.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { logSlot } from '../../model/names.ts';
import { recreateSlot } from './recreate-slot.pg.ts';

/** Runs the feed like runFeed, and creates a new slot if its position is lost. */
export async function runResyncedFeed(
  options: FeedOptions & { readonly cluster: string },
  signal: AbortSignal,
): Promise<void> {
  const source = await sourceOf(options);
  const synced = source?.synced ?? null;
  // If the node has a new node number, replace its slot: the older changes in it must not be written to the topic.
  if (source?.state === 'creating') {
    const reason = source.slot === null ? 'the cluster moves to Kafka' : 'the node has a new number';
    await recreateFeed(options, { synced, reason }, signal);
  }
  try {
    await runFeed(options, signal);
  } catch (cause) {
    if (!signal.aborted && hasCode(cause, 'position_lost'))
      await recreateFeed(options, { synced, reason: cause.detail }, signal);
    throw cause;
  }
}

const application = 'pgquorum resync feed';

const sourceOf = ({ origin }: FeedOptions): Promise<SourceState | null> =>
  withConnection(origin.address, { application, answerWithinMs: 30_000 }, (client) =>
    readSourceState(client, { origin: origin.number, log: 'capture' }),
  );

async function recreateFeed(
  { origin, cluster }: FeedOptions & { readonly cluster: string },
  lost: { readonly synced: string | null; readonly reason: string },
  signal: AbortSignal,
): Promise<void> {
  const id = { origin: origin.number as number, log: 'capture' };
  const lock = await NodeLock.take(origin.address, 'note capture', signal);
  await lock?.connected(origin.address, { application }, async (client) => {
    const source = await readSourceState(client, id);
    if (source?.synced !== lost.synced) return;
    const slot = source?.slot ?? logSlot(cluster, origin.number);
    const onWaiting = (problem: string): Promise<void> =>
      withConnection(origin.address, { application, answerWithinMs: 30_000 }, (other) =>
        setProblem(other, { ...id, problem }),
      ).catch(() => undefined); // keep waiting for the slot in any case
    const made = await recreateSlot(client, slot, { node: origin.address, signal, onWaiting });
    await lock.check();
    await transaction(client, async () => {
      await client.query('update pgquorum.progress set position = $3 where origin = $1 and log = $2', [
        id.origin,
        id.log,
        String(made.position),
      ]);
      await client.query('delete from pgquorum.sent');
      await client.query(
        `update pgquorum.source set state = 'ready', publication = $3, log_id = $4, gap = $4, slot = $5,
        synced = synced + 1, problem = null, problem_since = null where origin = $1 and log = $2`,
        [id.origin, id.log, made.publication, made.lsn, slot],
      );
      await reportGap(client, `the slot that feeds the topic of ${origin.name} is new: ${lost.reason}`);
      await emitResyncEvent(client, { origin: id.origin, happened: 'slot remade', reason: lost.reason });
    });
  });
}
