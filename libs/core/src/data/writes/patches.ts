/**
 * Patches, as a kind of write (write-kind.ts). A request has one patch.
 *
 * A patch runs only if its node has all writes of the key that other replicas have (catch-up.ts). If that node and the
 * replica in the gateway's zone are a majority, this check costs no round trip between regions. The check must finish
 * before the patch is sent, because a committed patch cannot be rolled back.
 *
 * In a leased collection, patches beyond ONE are linearizable. So an earlier try counts only if it has not lost against
 * the next writer (lost-writes.ts), and a failed If-Match is reported only after a majority has confirmed the version
 * that was found.
 */
import type { RoutedNode } from '../../cluster/nodes/index.ts';
import { generationOf } from '../../collections/writers.ts';
import { covers } from '../../model/clocks/clock.ts';
import {
  dotOf,
  versionView,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { foundInstead } from '../../replica/if-match.ts';
import {
  patchesRow,
  type WrittenPatch,
  type PatchItem,
  type BasedPatch,
  type DotColumns,
  type PatchOutcome,
  type PatchRecord,
} from '../../replica/writes.ts';
import { catchUp, baseReplicas, seenByOthers } from './catch-up.ts';
import { replicasToAsk } from './earlier-tries.ts';
import type { GroupWrite } from './group-commit.ts';
import { askAboutRequest } from './idempotency.ts';
import type { Written } from './request.ts';
import {
  commitInGroup,
  type Attempt,
  type NodeAttempt,
  type Committed,
  type WriteKind,
} from './write-kind.ts';

export const patching: WriteKind<PatchItem> = {
  async commit(attempt, [item]) {
    const outcome = await patchOn(attempt, item!);
    return new Map([
      [
        item!.id,
        outcome.kind === 'written'
          ? written(attempt, item!, outcome)
          : earlier(attempt, item!, outcome.records),
      ],
    ]);
  },
  async findEarlierTries(attempt, [item]) {
    const { router, request, collection, deadline } = attempt;
    const records = await askAboutRequest({
      replicas: router.replicas,
      sets: replicasToAsk(attempt, router.nodes, [item!]),
      collection: collection.name,
      request,
      deadline,
      recall: (replica, query) => replica.recallPatch(query, collection.table, item!.id),
      // If only a winning try counts (`mustHaveWon`), wait for all nodes: one try may have lost while another has won.
      isAll: (found) => !mustHaveWon(attempt, item!) && found.some((record) => isNow(record, record.now)),
    });
    return new Map(records.length === 0 ? [] : [[item!.id, earlier(attempt, item!, records)]]);
  },
  async explainRefusal(attempt, [item], cause, node) {
    const found = attempt.collection.writers === undefined ? undefined : foundInstead(cause);
    return found === undefined || attempt.level === 'one' ? null : doubtRefusal(attempt, item!, node!, found);
  },
  repeatRisk({ operations, ifMatch }) {
    // Even with an idempotency key: a restored node may not yet know an increment that was folded into the counter's
    // total (model/crdt/fold.ts).
    if (operations !== null) return 'applied-twice';
    return ifMatch === null ? 'none' : 'refused-wrongly';
  },
  // If the table is locked on its node, a patch with If-Match waits instead of going to another node. Other gateways
  // may not have seen the lock and still use the first node, so two nodes could accept the same If-Match version.
  waitsForLock: ({ ifMatch }) => ifMatch !== null,
};

const patchRows: GroupWrite<BasedPatch, ReadonlyMap<string, PatchOutcome>> = {
  commitOn: (replica, group) => replica.patch(group),
};

type DonePatch = Exclude<PatchOutcome, { kind: 'refused' | 'behind' }>;

/** How often a patch is tried on a node that lacks a write of its key, before the gateway copies that write there. */
const triesBeforeCatchUp = 2;

/** Throws if the patch is refused. */
async function patchOn(attempt: NodeAttempt, item: PatchItem): Promise<DonePatch> {
  const { router, node, level, request, progress } = attempt;
  const send = async (based: BasedPatch): Promise<DonePatch | null> => {
    const outcome = (await commitInGroup(attempt, patchRows, [based])).get(item.id)!;
    if (outcome.kind !== 'refused' && outcome.kind !== 'behind') return outcome;
    // The transaction has ended, and has written nothing of this patch.
    progress.commitSent = false;
    if (outcome.kind === 'refused') throw outcome.error;
    return null;
  };
  const sets = baseReplicas(router, attempt, { node, item });
  if (sets !== null && (level !== 'one' || request.mayBeCommitted !== true)) {
    const lagging = { node, items: [item], sets };
    const seen = await seenByOthers(router, attempt, lagging);
    // If the node lacks a write, try again: the change log usually delivers that write a moment later.
    for (let tries = 0; seen !== null && tries < triesBeforeCatchUp; tries++) {
      const outcome = await send({ ...item, needs: seen.get(item.id) ?? {} });
      if (outcome !== null) return outcome;
    }
    if (level !== 'one') await catchUp(router, attempt, lagging);
    else if (seen !== null) await catchUp(router, attempt, lagging).catch(() => undefined); // ONE needs no other node
  }
  return (await send(item))!;
}

function written(attempt: NodeAttempt, item: PatchItem, outcome: WrittenPatch): Committed {
  const { router, node, collection } = attempt;
  const { operation, unchanged, confirmed } = outcome;
  const version = versionView(outcome.version, (number) => router.nodes.nameOf(number));
  // A patch of CRDT fields alone makes no new version of the row. `outcome.version` is then that of an earlier write.
  const dots = [
    ...(operation === null || patchesRow(item) ? [outcome.version] : []),
    ...(operation === null ? [] : [operation]),
  ];
  return {
    result: resultOf(attempt, item, { version, operation, coordinator: node.name }),
    write: {
      kind: 'new',
      id: item.id,
      shard: item.shard,
      dots: dots.map(dotOf),
      coordinator: node.name,
      generation: generationOf(collection, item),
      isConfirmed: dots.every(({ origin }) => origin === confirmed),
      unchanged,
    },
    isOperation: !patchesRow(item),
    onLoss: {
      kind: item.operations === null && !mustHaveWon(attempt, item) ? 'redo-after-outage' : 'accept',
    },
  };
}

function earlier(attempt: Attempt, item: PatchItem, records: readonly PatchRecord[]): Committed {
  const { id, shard, ifMatch, operations } = item;
  const result = recordedResult(attempt, item, records);
  const rows = records.filter(({ operation }) => !operation);
  const tries = rows.map(dotOf);
  // If an earlier try with If-Match has lost, the patch fails. In a leased collection a patch without CRDT operations
  // is sent again instead, because the writer may know of another try.
  const isFinal = ifMatch !== null && (attempt.collection.writers === undefined || operations !== null);
  const lostText =
    `another write has replaced version ${ifMatch} at the same time, and this patch has lost against it` +
    (operations === null ? '' : '; only its operations on CRDT fields count');
  return {
    result,
    write: { kind: 'found', id, shard, dots: records.map(dotOf), coordinator: result.coordinator },
    isOperation: rows.length === 0,
    onLoss: isFinal
      ? { kind: 'fail', tries, error: new PgquorumError('version_mismatch', lostText) }
      : { kind: 'redo-if-leased', tries },
    resultOf: (won) =>
      recordedResult(
        attempt,
        item,
        records.filter((record) => won[rows.indexOf(record)] ?? true),
      ),
  };
}

/**
 * True for a patch with If-Match, or in a leased collection. An earlier try of such a patch does not count if it has
 * lost against a concurrent write. For other patches, concurrent writes are all acknowledged, and leave a conflict.
 */
const mustHaveWon = ({ collection }: Attempt, { ifMatch }: PatchItem): boolean =>
  collection.writers !== undefined || ifMatch !== null;

/**
 * Builds the answer from the records of earlier tries. The full version is known only while it is still the row's
 * current version.
 */
function recordedResult(attempt: Attempt, item: PatchItem, records: readonly PatchRecord[]): Written {
  const { nodes } = attempt.router;
  const rows = records.filter((record) => !record.operation);
  const row = rows.find((record) => isNow(record, record.now)) ?? rows[0] ?? null;
  const operation = records.find((record) => record.operation) ?? null;
  const now = row === null ? latest(records) : isNow(row, row.now) ? row.now : null;
  const dot = now ?? row ?? records[0]!;
  const version = versionView(dot, (number) => nodes.nameOf(number));
  return resultOf(attempt, item, {
    version,
    operation,
    coordinator: nodes.nameOf((row ?? operation ?? dot).origin),
  });
}

const resultOf = (
  { router: { nodes } }: Attempt,
  { id, shard }: PatchItem,
  {
    version,
    operation,
    coordinator,
  }: { version: VersionView; operation: DotColumns | null; coordinator: string },
): Written => ({
  id,
  shard,
  version,
  ...(operation === null
    ? {}
    : { operation: { origin: nodes.nameOf(operation.origin), counter: operation.counter } }),
  coordinator,
  acks: [coordinator],
});

/**
 * Checks a refusal for If-Match in a leased collection. The refusing node may no longer be the writer, or may be the
 * only node with the version that it has found. The expected version could then still be the current one. Returns the
 * error to report instead, or null if the refusal is valid.
 */
async function doubtRefusal(
  attempt: Attempt,
  { id, shard, ifMatch }: PatchItem,
  node: RoutedNode,
  version: VersionColumns,
): Promise<PgquorumError | null> {
  const {
    router: { nodes },
    replicator,
    collection,
    keyed,
  } = attempt;
  const [origin, counter] = ifMatch!.split('.') as [string, string];
  const expected = dotOf({ origin: Number(origin), counter });
  const author = nodes.byName(nodes.nameOf(expected.origin));
  if (keyed !== null && author?.isUp === false && !covers(version.clock, expected))
    return new PgquorumError(
      'write_outcome_unknown',
      `only node ${author.name} can have version ${ifMatch}, and it does not answer; an earlier try of this ` +
        'request may have been committed there',
    );
  const generation = generationOf(collection, { shard });
  const write = {
    kind: 'found',
    id,
    shard,
    dots: [dotOf(version)],
    coordinator: node.name,
    generation,
  } as const;
  const confirming = { ...attempt, level: 'quorum', onTimeout: 'fail', fence: undefined } as const;
  const { kind, refusal } = (await replicator.replicate(confirming, [write])).get(id)!;
  const met = kind !== 'not-met';
  if (met && refusal === undefined) return null;
  return new PgquorumError(
    met ? 'writer_elsewhere' : 'replicas_unavailable',
    `node ${node.name} has another version than the expected one, but ` +
      `${met ? 'it may no longer be the writer' : 'too few replicas confirmed that version in time'}; nothing ` +
      'was written',
  );
}

const isNow = (dot: DotColumns, now: VersionColumns | null): boolean =>
  now !== null && now.origin === dot.origin && now.counter === dot.counter;

/** The newest version of the row on any of the nodes. */
const latest = (records: readonly PatchRecord[]): VersionColumns | null =>
  records
    .flatMap(({ now }) => now ?? [])
    .reduce<VersionColumns | null>(
      (best, now) => (best === null || BigInt(now.hlc) > BigInt(best.hlc) ? now : best),
      null,
    );
