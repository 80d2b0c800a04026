/**
 * The regular work of a node on the shard map. The node takes newer entries from its peers, deletes data of shards that
 * it does not hold, and makes sure that shards have their replicas (replica-keeper.pg.ts). This is the loop `shards` of
 * a replicator. Only one process runs it for a node.
 */
import type pg from 'pg';
import { listCollections, type CollectionRow } from '../../collections/catalog.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { every, type Turns } from '../../platform/turns.process.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { Cleaning, type CleaningOptions } from './cleaning.pg.ts';
import { ReplicaKeeper, type ReplicaKeeperOptions } from './replica-keeper.pg.ts';
import { adoptEntries, peerConnection, readMaps } from '../../collections/shard-map.pg.ts';

export type ShardUpkeepOptions = ReplicaKeeperOptions & CleaningOptions;

/** The pause while no collection has a shard map, because every node holds all shards. */
const noMapMs = 2000;
/** How often to ask the peers for their maps. */
const adoptEveryMs = 2000;

/** Runs until the signal aborts or an error occurs. */
export async function runShardUpkeep(options: ShardUpkeepOptions, turns: Turns): Promise<void> {
  const { address } = options.node;
  const connection = { application: 'pgquorum shards', answerWithinMs: 60_000 };
  await NodeLock.hold(address, 'shards', turns, (lock) =>
    withConnection(address, connection, (client) => keepUp(options, { client, lock }, turns)),
  );
}

async function keepUp(
  options: ShardUpkeepOptions,
  { client, lock }: { readonly client: pg.Client; readonly lock: NodeLock },
  turns: Turns,
): Promise<void> {
  const { signal } = turns;
  await using checks = WorkChecks.on(options.node.address);
  const peers = new Sessions(options.nodes, peerConnection);
  const healer = new ReplicaKeeper(options, signal);
  const cleaning = new Cleaning(options, signal);
  let adoptedAt = -Infinity;
  try {
    await every(turns, async () => {
      // Usually no collection has a map.
      if (!(await checks.isAny('exists (select from pgquorum.shard_map)'))) return noMapMs;
      await lock.check();
      const mapped = await mappedCollections(client);
      if (performance.now() - adoptedAt > adoptEveryMs) {
        await adoptFromPeers(options, client, peers);
        adoptedAt = performance.now();
      }
      await cleaning.look(client, mapped);
      await healer.look(client, mapped);
      return turns.everyMs;
    });
  } finally {
    await Promise.all([healer.end(), cleaning.end(), peers.close()]);
  }
}

const mappedCollections = async (client: pg.Client): Promise<CollectionRow[]> =>
  (await listCollections(client)).filter(({ map }) => map !== undefined);

async function adoptFromPeers(
  { node, nodes, logger }: ShardUpkeepOptions,
  client: pg.Client,
  peers: Sessions<ClusterNode>,
): Promise<void> {
  for (const peer of nodes) {
    if (peer.number === node.number) continue;
    const other = await peers.onIfUp(peer.name);
    if (other === null) continue;
    try {
      const taken = await adoptEntries(client, node.name, await readMaps(other));
      if (taken.length > 0)
        logger.info({ from: peer.name, entries: taken.length }, 'took newer entries of the shard map');
    } catch (cause) {
      if (!isUnreachable(cause)) throw cause;
      await peers.close();
    }
  }
}
