/**
 * The regular work of a node on its shards. It deletes data of shards that it does not hold, and makes sure that shards
 * have their replicas (replica-keeper.pg.ts). This is the loop `shards` of a replicator. Only one process runs it for a
 * node.
 */
import type pg from 'pg';
import { listCollections, type CollectionRow } from '../../collections/catalog.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { Cleaning, type CleaningOptions } from './cleaning.pg.ts';
import { ReplicaKeeper, type ReplicaKeeperOptions } from './replica-keeper.pg.ts';

export type ShardUpkeepOptions = ReplicaKeeperOptions & CleaningOptions;

/** The pause while no collection has a shard map, because every node holds all shards. */
const noMapMs = 2000;

/** Runs until the signal aborts or an error occurs. */
export async function runShardUpkeep(options: ShardUpkeepOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  const connection = { application: 'pgquorum shards', answerWithinMs: 60_000 };
  await NodeLock.hold(address, 'shards', schedule, (lock) =>
    withConnection(address, connection, (client) => keepUp(options, { client, lock }, schedule)),
  );
}

async function keepUp(
  options: ShardUpkeepOptions,
  { client, lock }: { readonly client: pg.Client; readonly lock: NodeLock },
  schedule: Schedule,
): Promise<void> {
  const { signal } = schedule;
  await using checks = WorkChecks.on(options.node.address);

  const healer = new ReplicaKeeper(options, signal);
  const cleaning = new Cleaning(options, signal);

  try {
    await every(schedule, async () => {
      // Usually no collection has a map.
      if (!(await checks.isAny('exists (select from pgquorum.shard_map)'))) return noMapMs;
      await lock.check();
      const mapped = await mappedCollections(client);
      await cleaning.look(client, mapped);
      await healer.look(client, mapped);
      return schedule.everyMs;
    });
  } finally {
    await Promise.all([healer.end(), cleaning.end()]);
  }
}

const mappedCollections = async (client: pg.Client): Promise<CollectionRow[]> =>
  (await listCollections(client)).filter(({ map }) => map !== undefined);
