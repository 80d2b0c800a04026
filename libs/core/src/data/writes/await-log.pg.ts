/**
 * Waits until the change log has brought writes to enough replicas, however long that takes within the deadline. The
 * caller must know that the identity of the nodes that committed them was confirmed.
 */
import type { Node } from '../../cluster/nodes/node.pg.ts';
import { livenessNamed } from '../../cluster/topology/topology.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import { pause } from '../../platform/loops.ts';
import { isOver, remainingMs } from '../../postgres/session.pg.ts';
import { answerTimeoutMs } from '../../postgres/timeouts.ts';
import { replicaSets } from '../routing/expected-topology.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import type { CommittedWrite, LevelContext, PendingKey } from './acknowledgement.ts';
import type { Patient } from './arrivals.pg.ts';
import { keyOf } from './item.ts';
import type { ReplicaStates } from './replica-states.pg.ts';

interface Parts {
  readonly router: ReplicaRouter;
  readonly states: ReplicaStates;
}

type Awaited = PendingKey & Pick<CommittedWrite, 'coordinator'>;

/** After this time the replicas are chosen again. The primary of a shard is only waited for in the first round. */
const roundMs = 500;
const refusedPauseMs = 50;

/** Returns the keys with their holders, by id. */
export async function awaitLog(
  parts: Parts,
  context: LevelContext,
  writes: readonly CommittedWrite[],
): Promise<Map<string, PendingKey>> {
  const { nodes, directory } = parts.router;
  const { level, deadline } = context;
  let { collection } = context;
  const keys = writes.map(({ id, shard, dots, coordinator, fresh }): Awaited => {
    const holders = new Set(fresh ? [coordinator] : []);
    return { id, shard, dots, coordinator, holders, sets: replicaSets(collection, shard, nodes) };
  });
  for (let isFirst = true; !isOver(deadline); isFirst = false) {
    await round(parts, { ...context, collection }, keys, isFirst && level !== 'one');
    if (keys.every(({ sets, holders }) => isMet(level, sets, holders))) break;
    await pause(Math.min(refusedPauseMs, remainingMs(deadline)), deadline.signal);
    // The replicas refuse to answer if they have another shard map. If no node can be asked, the old one must do.
    const older = collection;
    collection = await directory.newerThan(older, deadline).catch(() => older);
    for (const key of keys) key.sets = replicaSets(collection, key.shard, nodes);
  }
  return new Map(keys.map((key) => [key.id, key]));
}

/** Patches trust that the primary of a shard has all acknowledged writes (`catchUp` in quorum-replicator.pg.ts). */
function primaryOf({ nodes, placement }: ReplicaRouter, collection: CollectionRow, { shard }: Awaited) {
  const node = nodes.byName(placement.replicasOf(collection, shard)[0] ?? '');
  const isUp = node?.isUp === true && (livenessNamed(nodes.topology, node.name)?.state ?? 'up') === 'up';
  return isUp && nodes.isSteady(node) ? node.name : undefined;
}

async function round(
  { router, states }: Parts,
  { collection, level, deadline }: LevelContext,
  keys: readonly Awaited[],
  wantsPrimary: boolean,
): Promise<void> {
  const { nodes } = router;
  const isDone = (key: Awaited): boolean => {
    const primary = wantsPrimary ? primaryOf(router, collection, key) : undefined;
    return isMet(level, key.sets, key.holders) && (primary === undefined || key.holders.has(primary));
  };
  const left = new Set(keys.filter((key) => !isDone(key)));
  if (left.size === 0) return;
  const over = Promise.withResolvers<unknown>();
  const patient: Patient = new Set();
  const wait = async (key: Awaited, node: Node): Promise<void> => {
    const { id, shard, dots, coordinator } = key;
    const write = { collection, key: keyOf(collection, id), shard, dots };
    if (!(await states.arrived(node, nodes.byName(coordinator) ?? node, write, patient))) return;
    key.holders.add(node.name);
    if (isDone(key) && left.delete(key) && left.size === 0) over.resolve(null);
  };
  const waits = [...left].flatMap((key) =>
    everyReplica(key.sets).flatMap((name) => {
      const node = nodes.byName(name);
      return node?.isUp === true && !key.holders.has(name) ? [wait(key, node)] : [];
    }),
  );
  void Promise.all(waits).then(over.resolve);
  const withinMs = Math.max(...nodes.all.map(({ address }) => 2 * answerTimeoutMs(address, roundMs / 2)));
  const timer = setTimeout(over.resolve, Math.min(withinMs, remainingMs(deadline)));
  await over.promise;
  clearTimeout(timer);
  for (const giveUp of patient) giveUp();
}
