/**
 * Finds out which writes of a key a patch must build on. Upserts and deletes may be committed on any replica, so the
 * node that takes the patch may lack the last ones. A patch of the old row could undo them, or revive a deleted row.
 *
 * The gateway asks other replicas what they have seen of the key, and the patch is done only if its node has seen that
 * too (patch-transaction.pg.ts). If the gateway's own replica and that node are a majority, this costs no round trip
 * between regions. The question cannot leave together with the patch: nothing takes back a committed write.
 */
import { hasAcknowledgedSql } from '../../changelog/wal/confirmed.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { inVersions } from '../../collections/key-sql.ts';
import { hasIdSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { statement, type NamedStatement } from '../../collections/write-statements.ts';
import { emptyClock, join, type Clock } from '../../model/clocks/clock.ts';
import { everyReplica, isMet, type ReplicaSets } from '../../model/consistency.ts';
import { expectHolders, readExpecting, replicaSets } from '../routing/expected-topology.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import type { LevelContext } from './acknowledgement.ts';
import type { KeyItem } from './item.ts';
import { enough } from './quorum-replicator.pg.ts';
import { run } from './transaction.pg.ts';

/**
 * The patch must build on all writes that a majority of these replicas has. Beyond ONE they are those of the shard. At
 * ONE they are the primary and the replica in the gateway's zone, so that a caller's patch builds on its own upsert.
 * Returns null if no other node needs to be asked.
 */
export function baseReplicas(
  { nodes, placement }: ReplicaRouter,
  { collection, level }: LevelContext,
  { node, item: { shard } }: { readonly node: Node; readonly item: KeyItem },
): ReplicaSets | null {
  // The writer of a leased collection has all writes.
  if (collection.writers !== undefined) return null;
  if (level !== 'one') return replicaSets(collection, shard, nodes);
  const replicas = placement.replicasOf(collection, shard);
  const [nearest] = nodes.inOrder(replicas, 'nearest');
  if (nearest === undefined || nearest === node || nodes.inOrder(replicas)[0] !== node) return null;
  return nearest.takesWrites && !nearest.commits.isStalled ? [[node.name, nearest.name]] : null;
}

/** A restored database may lack writes that it has acknowledged. It returns no row. */
const seenStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select (select coalesce(v.seen, v.clock) from ${versionTable(table)} v
        where ${hasIdSql(inVersions(table), 'v', '$1::text')}) as seen
      from pgquorum.node n where ${hasAcknowledgedSql}`,
  );

/** Returns what other replicas have seen of the key. Returns null if they and `node` are not a majority of `sets`. */
export async function seenByOthers(
  nodes: Nodes,
  { collection, deadline }: LevelContext,
  { node, item, sets }: { readonly node: Node; readonly item: KeyItem; readonly sets: ReplicaSets },
): Promise<Clock | null> {
  const answered = new Set([node.name]);
  const isEnough = (): boolean => isMet('quorum', sets, answered);
  let seen = emptyClock;
  if (isEnough()) return seen;
  const expected = expectHolders(collection, [item], nodes);
  const use = { collection: collection.name, access: 'read versions' } as const;
  const ask = async (other: Node): Promise<void> => {
    const [{ rows }] = await other.read(use, deadline, (client) =>
      readExpecting(client, expected, () => [
        run<{ seen: Clock | null }>(client, seenStatement(collection.table), [item.id]),
      ]),
    );
    if (rows.length === 0) return;
    seen = join(seen, rows[0]!.seen ?? emptyClock);
    answered.add(other.name);
  };
  const others = everyReplica(sets).flatMap((name) => nodes.byName(name) ?? []);
  await enough(others.filter((other) => other !== node && other.isUp).map(ask), isEnough);
  return isEnough() ? seen : null;
}
