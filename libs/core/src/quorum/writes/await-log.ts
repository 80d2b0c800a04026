/**
 * Waits until the change log has delivered writes to enough replicas, or until the deadline. The caller must have
 * checked that the nodes that committed the writes have a confirmed identity.
 */
import { roundTripTo, type RoutedNode } from '../../nodes/index.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import { until } from '../../platform/loops.ts';
import { clearTimer, setTimer } from '../../platform/runtime.ts';
import { isOver, remainingMs } from '../../postgres/deadline.ts';
import { replicaLists } from '../replica/expected-topology.ts';
import type { Patient } from '../replica/port.ts';
import type { Router } from '../routing/router.ts';
import type { CommittedWrite, LevelContext, PendingKey } from './acknowledgement.ts';

type Awaited = PendingKey & Pick<CommittedWrite, 'coordinator'>;

/** A round of waiting lasts this long, plus `roundTrips` round trips. Then the replicas are chosen again. */
const roundMs = 500;
const roundTrips = 4;
const refusedPauseMs = 50;

/** Returns each key with the nodes that have its writes, by id. */
export async function awaitLog(
  router: Router,
  context: LevelContext,
  writes: readonly CommittedWrite[],
): Promise<Map<string, PendingKey>> {
  const { nodes, directory } = router;
  const { level, deadline } = context;
  let { collection } = context;
  const keys = writes.map(({ kind, id, shard, dots, coordinator }): Awaited => {
    const holders = new Set(kind === 'new' ? [coordinator] : []);
    return { id, shard, dots, coordinator, holders, sets: replicaLists(collection, shard, nodes) };
  });
  // Reads the shard map again, because replicas with another map refuse to answer. If the new map cannot be read, the
  // old map is kept.
  const readMap = async (): Promise<void> => {
    const older = collection;
    collection = await directory.newerThan(older, deadline).catch(() => older);
    for (const key of keys) key.sets = replicaLists(collection, key.shard, nodes);
  };
  const isDone = async (pauses: number): Promise<boolean> => {
    if (pauses > 0) await readMap();
    if (isOver(deadline)) return true;
    await round(router, { ...context, collection }, keys);
    return keys.every(({ sets, holders }) => isMet(level, sets, holders));
  };
  if (!(await until(isDone, { everyMs: refusedPauseMs, deadline }))) await readMap();
  return new Map(keys.map((key) => [key.id, key]));
}

async function round(
  { nodes, replicas }: Router,
  { collection, level, deadline }: LevelContext,
  keys: readonly Awaited[],
): Promise<void> {
  const isDone = ({ sets, holders }: Awaited): boolean => isMet(level, sets, holders);
  const left = new Set(keys.filter((key) => !isDone(key)));
  if (left.size === 0) return;
  const over = Promise.withResolvers<unknown>();
  const patient: Patient = new Set();
  const wait = async (node: RoutedNode, originWrites: readonly Awaited[]): Promise<void> => {
    const source = nodes.byName(originWrites[0]!.coordinator) ?? node;
    const arrived = await replicas.of(node).awaitWrites(source, { collection, keys: originWrites }, patient);
    for (const key of originWrites) {
      if (arrived.has(key)) key.holders.add(node.name);
      if (isDone(key)) left.delete(key);
    }
    if (left.size === 0) over.resolve(null);
  };
  const waits = nodes.all.flatMap((node) => {
    const lacks = ({ sets, holders }: Awaited): boolean =>
      node.isUp && everyReplica(sets).includes(node.name) && !holders.has(node.name);
    const byOrigin = Map.groupBy([...left].filter(lacks), ({ coordinator }) => coordinator);
    return [...byOrigin.values()].map((originWrites) => wait(node, originWrites));
  });
  void Promise.all(waits).then(over.resolve);
  const withinMs = roundMs + roundTrips * Math.max(...nodes.all.map(roundTripTo));
  const timer = setTimer(() => over.resolve(null), Math.min(withinMs, remainingMs(deadline)));
  await over.promise;
  clearTimer(timer);
  for (const giveUp of patient) giveUp();
}
