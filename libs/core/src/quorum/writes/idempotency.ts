/**
 * Requests with an idempotency key.
 *
 * A first try looks its key up only on its coordinator, in the transaction that writes (quorum/replica/port.ts). So an
 * idempotency key costs no extra round trip. A retry may have another coordinator, which has not received the first
 * write yet. That coordinator would write again, and could undo a later write. So for a request that is marked as a
 * retry, this file first asks all nodes.
 *
 * Beyond ONE a majority must answer, so an acknowledged try is always found. If a node that does not answer has a try
 * that was never acknowledged, the write is done again under the same request id, and both count as one write. The
 * request id includes the hash of the body. A second body under the same key is refused if a node sees both bodies.
 * Otherwise the two requests count as two writes.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { isMet, type ReplicaLists } from '../../model/consistency.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { keyReused, requestError } from '../../postgres/request-error.ts';
import type { RequestQuery, Replicas, Replica, Recalled } from '../replica/port.ts';
import type { RecordedKey } from '../replica/writes.ts';
import { cannotAnswer } from '../routing/router.ts';

export interface AskOptions<R> extends RequestQuery {
  readonly replicas: Replicas;
  /** A majority of each set of replicas must answer, unless `isAll` returns true. */
  readonly sets: ReplicaLists;
  /** The collection that the request writes, for errors. */
  readonly collection?: string;
  /** Reads what a node has recorded of the request. */
  readonly recall: (replica: Replica, query: RequestQuery) => Promise<Recalled<R>>;
  /** Whether the records found so far are complete, so that the remaining nodes need not answer. */
  readonly isAll: (recorded: readonly R[]) => boolean;
}

/** Returns what this request has written before, by key. */
export async function recallRequest(
  options: Pick<AskOptions<RecordedKey>, 'replicas' | 'sets' | 'request' | 'deadline'>,
  table: CollectionTable,
  keys: readonly string[],
): Promise<Map<string, RecordedKey>> {
  const rows = await askAboutRequest<RecordedKey>({
    ...options,
    collection: table.collection,
    recall: (replica, query) => replica.recallWrites(query, table, keys),
    isAll: (recorded) => {
      const current = new Set(
        recorded.flatMap((record) => (!record.isUnchanged && record.hlc !== null ? record.id : [])),
      );
      return keys.every((key) => current.has(key));
    },
  });
  const found = new Map<string, RecordedKey>();
  for (const row of rows) if (isBetter(row, found.get(row.id))) found.set(row.id, row);
  return found;
}

/**
 * Collects what the nodes have recorded of the request. Stops waiting as soon as `isAll` returns true. Otherwise waits
 * for a silent node until that node is found to be down. The silent node may be the only one that has recorded a write
 * which was replaced since, and without its answer the write would be done twice.
 */
export async function askAboutRequest<R>(options: AskOptions<R>): Promise<R[]> {
  const recorded: R[] = [];
  const hashes = new Set<string>();
  const complete = new Set<string>();
  let answers = 0;
  const take = async (node: RoutedNode): Promise<void> => {
    const { replicas, recall, request, deadline, collection } = options;
    const answer = await recall(replicas.of(node), { request, deadline }).catch((cause: unknown) => {
      // A node that cannot answer does not fail the request, since the request's shards may be on other nodes.
      if (cannotAnswer(node, cause)) return null;
      throw requestError(cause, collection);
    });
    if (answer === null) return;
    answers += 1;
    if (answer.isComplete) complete.add(node.name);
    for (const hash of answer.bodyHashes) hashes.add(hash);
    recorded.push(...answer.recorded);
  };
  const { counted } = options.replicas.nodes;
  const up = counted.filter((node) => node.isUp);
  const asked = (up.length > 0 ? up : counted).map(take);
  await new Promise<void>((resolve, reject) => {
    for (const request of asked) request.then(() => options.isAll(recorded) && resolve(), reject);
    Promise.all(asked).then(() => resolve(), reject);
  });
  if (answers === 0 || !(isMet('quorum', options.sets, complete) || options.isAll(recorded)))
    throw new PgquorumError(
      'replicas_unavailable',
      'too few nodes could look up the idempotency key, so the request was not run',
    );
  // Refuse a reused key only if this body was never written. Two bodies may both have been written, on different nodes,
  // and then a repeat of either body gets the answer for that body.
  if (recorded.length === 0 && hashes.size > 0 && !hashes.has(options.request.bodyHash!))
    throw new PgquorumError(...keyReused);
  return recorded;
}

/**
 * Chooses between two nodes' records of one key. A record whose write is still the current version of the key (with an
 * hlc) is better than one without. The second write of a request is better than the first one (superseded-writes.ts).
 * Any write is better than none.
 */
const isBetter = (record: RecordedKey, than: RecordedKey | undefined): boolean =>
  than === undefined ||
  than.isUnchanged ||
  (!record.isUnchanged &&
    (record.origin === than.origin && record.counter !== than.counter
      ? BigInt(record.counter) > BigInt(than.counter)
      : record.hlc !== null && (than.hlc === null || BigInt(record.hlc) > BigInt(than.hlc))));
