/** Upserts and deletes, as kinds of writes (write-kind.ts). */
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { embeddedColumns } from '../../tables/definition.ts';
import { generationOf } from '../../tables/writers.ts';
import { keyText } from '../../model/changes/change.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { dotOf, versionView } from '../../model/versioning/version-view.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import {
  keyOf,
  type KeyItem,
  type WriteItem,
  type NodeOutcome,
  type RecordedKey,
  type WrittenKey,
} from '../replica/writes.ts';
import { catchUpAll } from './catch-up.ts';
import { commitInGroup } from './coordination.ts';
import { replicasToAsk } from './earlier-tries.ts';
import type { GroupWrite } from './group-commit.ts';
import { recallRequest } from './idempotency.ts';
import type { Attempt, NodeAttempt, Outcome, CheckAfterCommit, WriteKind } from './write-kind.ts';

type RowWrite<T extends KeyItem> = GroupWrite<T, NodeOutcome>;

/**
 * Builds a `WriteKind` that writes a batch of whole rows. If `readsRows` returns true, the coordinator first fetches
 * the latest writes of these keys from a majority of the replicas. Keys that were not written count as not found.
 */
export const rowKind = <T extends KeyItem>(
  write: RowWrite<T>,
  readsRows: (collection: CollectionRow) => boolean = () => true,
): WriteKind<T> => ({
  async commit(attempt, items) {
    const { router, replicator, node, collection } = attempt;
    // A write that counts cannot be done again, so it must not lose against an earlier write.
    if (readsRows(collection) || attempt.request.tryId !== undefined)
      await catchUpAll(router, attempt, node, items);
    const outcome = await commitInGroup(
      attempt,
      write,
      items,
      replicator.needsCommittedState(attempt, node, items[0]!.shard),
    );
    return new Map(items.map((item) => [item.id, outcomeOf(attempt, item, outcome)]));
  },
  async findEarlierTries(attempt, items) {
    const {
      router: { replicas, nodes },
      request,
      deadline,
      collection,
    } = attempt;
    const asked = { replicas, request, deadline, sets: replicasToAsk(attempt, nodes, items) };
    const recorded = await recallRequest(
      asked,
      collection.table,
      items.map(({ id }) => id),
    );
    const found = items.filter(({ id }) => recorded.has(id));
    return new Map(found.map((item) => [item.id, earlier(attempt, item, recorded.get(item.id)!)]));
  },
});

function blindKind<T extends KeyItem>(
  write: RowWrite<T>,
  { deletes, readsRows }: { deletes: boolean; readsRows: (collection: CollectionRow) => boolean },
): WriteKind<T> {
  const check: CheckAfterCommit<T> = {
    deletes,
    // The second write gets a new `GroupWrite` object, so that it shares its transaction with no other request.
    secondWriteKind: (second) =>
      rowKind({
        ...write,
        commitOn: (replica, group) => write.commitOn(replica, { ...group, again: second(replica.node) }),
      }),
  };
  return {
    ...rowKind(write, readsRows),
    checkAfterCommit: (collection) => (readsRows(collection) ? null : check),
  };
}

/**
 * Whether the coordinator must fetch earlier writes first, because a write that it lacks could lose now and win later.
 * A custom resolver may prefer that write. An embedding makes it win a tie (model/versioning/derived.ts).
 */
const mayReviveLosers = ({ definition }: CollectionRow): boolean =>
  definition.conflicts.strategy === 'custom' || embeddedColumns(definition).length > 0;

/**
 * Whether an upsert keeps parts of the old row: the other columns of an attached table, or CRDT fields (unless the row
 * was deleted).
 */
const keepsParts = ({ definition: { attached, conflicts } }: CollectionRow): boolean =>
  attached !== undefined || Object.keys(conflicts.crdt ?? {}).length > 0;

export const upsertRows: RowWrite<WriteItem> = {
  commitOn: (replica, group) => replica.upsert(group),
};
export const deleteRows: RowWrite<KeyItem> = {
  commitOn: (replica, group) => replica.delete(group),
};

export const upserting = blindKind(upsertRows, {
  deletes: false,
  readsRows: (collection) => keepsParts(collection) || mayReviveLosers(collection),
});
export const deleting = blindKind(deleteRows, { deletes: true, readsRows: mayReviveLosers });

const notFound = (): Outcome => ({
  error: new PgquorumError('vector_not_found', 'there was nothing to delete'),
});

/** The dot of the row, followed by the dot of its operation on CRDT fields, if there is one. */
const dotsOf = (row: Pick<WrittenKey, 'origin' | 'counter' | 'operation'>): Dot[] => [
  dotOf(row),
  ...(row.operation == null ? [] : [dotOf(row.operation)]),
];

function outcomeOf(attempt: NodeAttempt, item: KeyItem, { written, recorded, states }: NodeOutcome): Outcome {
  const { router, node, collection } = attempt;
  const { id, shard } = item;
  const row = written.get(id);
  if (row === undefined) {
    if (recorded.has(id)) return earlier(attempt, item, recorded.get(id)!);
    return notFound();
  }
  const version = versionView(row, (number) => router.nodes.nameOf(number));
  return {
    result: { id, shard, version, coordinator: node.name, acks: [node.name] },
    write: {
      kind: 'new',
      id,
      shard,
      dots: dotsOf(row),
      coordinator: node.name,
      generation: generationOf(collection, item),
      clock: row.clock,
      isConfirmed: row.confirmed === true,
      state: states?.get(keyText(keyOf(collection, id))),
    },
    record: row.own ? undefined : { id, origin: row.origin, counter: row.counter },
    hadTryId: attempt.request.tryId !== undefined,
    onLoss: { kind: 'accept' },
  };
}

function earlier({ router }: Attempt, { id, shard }: KeyItem, found: RecordedKey): Outcome {
  if (found.origin === null) return { ...notFound(), isRecorded: true };
  const version = versionView(found, (number) => router.nodes.nameOf(number));
  const { origin } = version;
  return {
    result: { id, shard, version, coordinator: origin, acks: [origin] },
    write: { kind: 'found', id, shard, dots: dotsOf(found), coordinator: origin },
    record: found.isUnchanged ? { id, origin: found.origin, counter: found.counter } : undefined,
    onLoss: { kind: 'redo-if-leased', tries: [dotOf(found)] },
  };
}
