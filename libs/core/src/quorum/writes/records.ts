/**
 * Stores and finds the records by which nodes remember requests with an idempotency key. There is one rule
 * (docs/concepts/consistency.md): a request is acknowledged only when enough nodes for its consistency level have its
 * record, and a repeat beyond ONE runs only after a majority has answered that it has no such record (idempotency.ts).
 *
 * For a written row, the version serves as the record, because it names the request. Everything else needs a
 * RequestRecord. One node stores the RequestRecord first, and its change log delivers it to all others. The gateway
 * also sends it to as many nodes as the level needs.
 */
import { withFirst, type RoutedNode, type RoutedNodes } from '../../nodes/index.ts';
import type { RequestRecord } from '../../model/changes/change.ts';
import { everyReplica, isMet, reachedBy, type ReplicaLists } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { isOver, type Deadline } from '../../postgres/deadline.ts';
import { everyNode } from '../replica/expected-topology.ts';
import type { Replicas } from '../replica/port.ts';
import { enough } from '../routing/router.ts';
import { askAboutRequest } from './idempotency.ts';

export interface RecordLevel {
  readonly level: Consistency;
  readonly deadline: Deadline;
  /** The replicas of the shards that the request names. Default: it names none, so all nodes count. */
  readonly sets?: ReplicaLists;
}

export const isMajorityUp = (nodes: RoutedNodes): boolean =>
  isMet('quorum', everyNode(nodes), new Set(nodes.all.flatMap(({ name, isUp }) => (isUp ? [name] : []))));

/**
 * Asks all nodes for the records of an idempotency key, until one has a record for which `isFinal` is true. Beyond ONE,
 * throws if there is no such record and no majority has answered. Throws if the key was used with another body.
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
    recall: (replica, query) => replica.recallRecords(query),
    isAll: (records) => records.some(isFinal),
  });
}

export interface Stored {
  readonly record: RequestRecord;
  /** The names of the nodes that are known to have the record on disk. */
  readonly acked: readonly string[];
}

/**
 * Stores a record on the first of these nodes that can. If that node already has a record of this name, returns the
 * existing record.
 */
export function storeRecord(
  replicas: Replicas,
  order: readonly RoutedNode[],
  deadline: Deadline,
  record: Omit<RequestRecord, 'atMs'>,
): Promise<Stored> {
  return withFirst(order, async (node) => ({
    record: await replicas.of(node).createRecord(record, deadline),
    acked: [node.name],
  }));
}

const resendPauseMs = 100;

/**
 * Sends a record to the nodes that may lack it, until the level or the deadline is reached. Returns the level that the
 * record has reached. If the record belongs to no shard, ALL means a majority and all nodes that are up. So a failed
 * node that has none of the request's rows does not block the request.
 *
 * Two tries of a request may store different records of the same name (two plans, see ../rows/change-call.pg.ts). A
 * node keeps the first record that it gets, and acknowledges only that record. So at most one of the records reaches a
 * majority. Throws if this record can no longer reach one.
 */
export async function replicateRecord(
  replicas: Replicas,
  { record, acked: known }: Stored,
  { level, deadline, sets: replicaSets }: RecordLevel,
): Promise<Consistency> {
  if (level === 'one') return level;
  const { nodes } = replicas;
  const acked = new Set(known);
  const rivals = new Set<string>();
  const sets = (): ReplicaLists => replicaSets ?? everyNode(nodes);
  const lacking = (): RoutedNode[] =>
    everyReplica(sets())
      .flatMap((name) => nodes.byName(name) ?? [])
      .filter((node) => node.takesWrites && !acked.has(node.name) && !rivals.has(node.name));
  const isReached = (): boolean =>
    level === 'all' && replicaSets === undefined
      ? isMet('quorum', sets(), acked) && lacking().length === 0
      : isMet(level, sets(), acked);
  const send = async (node: RoutedNode): Promise<void> => {
    ((await replicas.of(node).copyRecord(record, deadline)) ? acked : rivals).add(node.name);
  };
  const isSuperseded = (): boolean =>
    rivals.size > 0 &&
    !isMet('quorum', sets(), new Set(everyReplica(sets()).filter((replica) => !rivals.has(replica))));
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
    return reachedBy(sets(), acked) ?? 'one';
  return level;
}

export const recordTooLate = (level: Consistency): PgquorumError =>
  new PgquorumError(
    'consistency_not_met',
    `fewer nodes than consistency=${level} needs have stored the idempotency key in time; repeat the request`,
  );
