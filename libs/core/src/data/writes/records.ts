/**
 * The records of requests with an idempotency key. There is one rule (docs/concepts/consistency.md): a request is
 * acknowledged only when its record has reached its level, and a repeat beyond ONE runs only if a majority knows no
 * record of it (idempotency.ts).
 *
 * The record of a written row is its version, which names the request. Everything else is a RequestRecord. One node
 * stores that first, and its change log brings it to all others. The gateway also sends it to as many nodes as the
 * level needs.
 */
import { withFirst, type RoutedNode, type RoutedNodes } from '../../cluster/nodes/door.ts';
import type { RequestRecord } from '../../model/changes/change.ts';
import { everyReplica, isMet, reachedBy, type ReplicaLists } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { isOver, type Deadline } from '../../postgres/deadline.ts';
import type { Replicas } from '../../replica/port.ts';
import { enough } from '../routing/router.ts';
import { askAboutRequest } from './idempotency.ts';

export interface RecordLevel {
  readonly level: Consistency;
  readonly deadline: Deadline;
  /** The replicas of the shards that the request names. Default: it names none, so all nodes count. */
  readonly sets?: ReplicaLists;
}

const everyNode = (nodes: RoutedNodes): ReplicaLists => [nodes.counted.map(({ name }) => name)];

export const isMajorityUp = (nodes: RoutedNodes): boolean =>
  isMet('quorum', everyNode(nodes), new Set(nodes.all.flatMap(({ name, isUp }) => (isUp ? [name] : []))));

/**
 * Asks all nodes for the records of a key, until one has a record that `isFinal`. Beyond ONE, throws if there is none
 * and no majority has answered. Throws if the key was used with another body.
 */
export function findRecords(
  replicas: Replicas,
  key: Pick<RequestRecord, 'request' | 'bodyHash'>,
  { level, deadline, isFinal = () => false }: RecordLevel & { isFinal?: (record: RequestRecord) => boolean },
): Promise<RequestRecord[]> {
  const { nodes } = replicas;
  return askAboutRequest({
    replicas,
    sets: level === 'one' ? [] : everyNode(nodes),
    request: { id: key.request, bodyHash: key.bodyHash },
    deadline,
    recall: (replica, question) => replica.recallRecords(question),
    isAll: (records) => records.some(isFinal),
  });
}

export interface Stored {
  readonly record: RequestRecord;
  /** The names of the nodes that are known to have it on disk. */
  readonly holders: readonly string[];
}

/** Stores a record on the first of these nodes that can. If the node has one of that name, that one is returned. */
export function storeRecord(
  replicas: Replicas,
  order: readonly RoutedNode[],
  deadline: Deadline,
  given: Omit<RequestRecord, 'atMs'>,
): Promise<Stored> {
  return withFirst(order, async (node) => ({
    record: await replicas.of(node).createRecord(given, deadline),
    holders: [node.name],
  }));
}

const resendPauseMs = 100;

/**
 * Sends a record to the nodes that may lack it, until the level or the deadline is reached. Returns the level that it
 * has reached. If it belongs to no shard, ALL needs a majority and all nodes that are up: a node that has none of the
 * request's rows must not stop it.
 *
 * Two tries may store different plans, on different nodes. A node keeps the first that it gets, and counts only for
 * that one. So at most one plan reaches a majority. Throws if this one cannot any more.
 */
export async function replicateRecord(
  replicas: Replicas,
  { record, holders: known }: Stored,
  { level, deadline, sets: given }: RecordLevel,
): Promise<Consistency> {
  if (level === 'one') return level;
  const { nodes } = replicas;
  const holders = new Set(known);
  const rivals = new Set<string>();
  const sets = (): ReplicaLists => given ?? everyNode(nodes);
  const lacking = (): RoutedNode[] =>
    everyReplica(sets())
      .flatMap((name) => nodes.byName(name) ?? [])
      .filter((node) => node.takesWrites && !holders.has(node.name) && !rivals.has(node.name));
  const isReached = (): boolean =>
    level === 'all' && given === undefined
      ? isMet('quorum', sets(), holders) && lacking().length === 0
      : isMet(level, sets(), holders);
  const send = async (node: RoutedNode): Promise<void> => {
    ((await replicas.of(node).copyRecord(record, deadline)) ? holders : rivals).add(node.name);
  };
  const isSuperseded = (): boolean =>
    rivals.size > 0 &&
    !isMet('quorum', sets(), new Set(everyReplica(sets()).filter((one) => !rivals.has(one))));
  const isDone = (): boolean => {
    if (isReached()) return true;
    if (isSuperseded())
      throw new PgquorumError(
        'consistency_not_met',
        'another try with this idempotency key ran at the same time, and this one has changed nothing; repeat the ' +
          'request, and use a new key if the error stays',
      );
    return false;
  };
  const sendOnce = async (): Promise<boolean> => {
    if (isDone()) return true;
    if (isOver(deadline)) return false;
    await enough(lacking().map(send), isReached);
    return isReached();
  };
  if (!(await until(sendOnce, { everyMs: resendPauseMs, deadline })) && !isDone())
    return reachedBy(sets(), holders) ?? 'one';
  return level;
}

export const recordTooLate = (level: Consistency): PgquorumError =>
  new PgquorumError(
    'consistency_not_met',
    `fewer nodes than consistency=${level} needs have stored the idempotency key in time; repeat the request`,
  );
