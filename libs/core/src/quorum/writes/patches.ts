/**
 * Patches, as a kind of write (write-kind.ts). A request has one patch.
 *
 * A patch runs only if its node has all writes of the key that other replicas have (catch-up.ts). If that node and the
 * replica in the gateway's zone are a majority, this check costs no round trip between regions. The check must finish
 * before the patch is sent, because a committed patch cannot be rolled back. Beyond ONE, the same round trip reserves
 * the row for that node (patch-reservations.ts).
 *
 * In a leased collection, patches beyond ONE are linearizable. So an earlier try counts only if it has not lost against
 * the next writer (lost-writes.ts), and a failed If-Match is reported only after a majority has confirmed the version
 * that was found.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { generationOf } from '../../tables/writers.ts';
import { covers, type Clock } from '../../model/clocks/clock.ts';
import {
  dotOf,
  versionView,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { randomId } from '../../platform/runtime.ts';
import { foundInstead } from '../replica/if-match.ts';
import {
  patchesRow,
  type WrittenPatch,
  type PatchItem,
  type BasedPatch,
  type DotColumns,
  type PatchOutcome,
  type PatchRecord,
} from '../replica/writes.ts';
import { catchUp, baseReplicas, needsCatchUp, seenByOthers } from './catch-up.ts';
import { commitInGroup, coordinate } from './coordination.ts';
import { noDemand } from './demands.ts';
import { replicasToAsk } from './earlier-tries.ts';
import type { GroupWrite } from './group-commit.ts';
import { askAboutRequest } from './idempotency.ts';
import { commitReserved } from './patch-reservations.ts';
import { isNotFound, type Written } from './request.ts';
import type { Attempt, NodeAttempt, Committed, Outcomes, Sealed, Voting, WriteKind } from './write-kind.ts';

export const patching: WriteKind<PatchItem> = {
  commit(attempt, [item]) {
    if (!isFenced(attempt, item!)) return patchUnfenced(attempt, item!);
    // The operations of a lost try have counted. Without an idempotency key, the node would apply them again.
    const { lost, bodyHash } = attempt.request;
    const left = lost !== undefined && bodyHash === null ? { ...item!, operations: null } : item!;
    return commitReserved(attempt, [left], (reserved) =>
      patchOn(reserved.attempt, reserved.items[0]!, {
        needs: reserved.needs.get(left.id) ?? {},
        catchUp: reserved.catchUp,
      }),
    );
  },
  voting: votingOf,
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

/** How often a patch is tried on a node that lacks a write of its key, before the gateway copies that write there. */
const triesBeforeCatchUp = 2;

/** A leased collection has its own fence, and operations on CRDT fields never conflict. */
const isFenced = (attempt: Attempt, item: PatchItem): boolean =>
  patchesRow(item) && needsCatchUp(attempt.router, attempt, item.shard);

/** `WriteKind.voting` for patches by id and by filter. */
export function votingOf(attempt: Attempt, item: PatchItem): Voting | null {
  if (!isFenced(attempt, item)) return null;
  return {
    isConditional: item.ifMatch !== null,
    seal: item.isSeal === true ? null : () => seal(attempt, item),
  };
}

/** The seal is a request of its own, so that no retry takes it for a try of the patch. */
async function seal(attempt: Attempt, item: PatchItem): Promise<Sealed | PgquorumError> {
  const request = { id: randomId(), bodyHash: null, mustNotCount: true };
  const { results, commits } = await coordinate(
    { ...attempt, request, keyed: null, level: 'quorum', onTimeout: 'fail', answered: undefined },
    patching,
    [{ ...item, operations: null, ifMatch: null, isSeal: true }],
  );
  const result = results.get(item.id)!;
  // A deleted row has no fields to lose.
  return 'error' in result && !isNotFound(result) ? result.error : { hasValues: commits[0]?.hasValues };
}

async function patchUnfenced(attempt: NodeAttempt, item: PatchItem): Promise<Outcomes> {
  const { router, node, level, request } = attempt;
  const sets = baseReplicas(router, attempt, { node, item });
  if (sets === null || (level === 'one' && request.mayBeCommitted === true))
    return patchOn(attempt, item, null);
  const lagging = { node, items: [item], sets };
  const seen = await seenByOthers(router, attempt, lagging);
  return patchOn(attempt, item, {
    needs: seen && (seen.get(item.id) ?? {}),
    async catchUp() {
      if (level !== 'one') await catchUp(router, attempt, lagging);
      else if (seen !== null) await catchUp(router, attempt, lagging).catch(() => undefined); // ONE needs no other node
    },
  });
}

/** The writes on which a patch must build. */
interface Base {
  /** Null if too few replicas have named them. */
  readonly needs: Clock | null;
  /** Copies them to the node of the patch. */
  readonly catchUp: () => Promise<void>;
}

/** Throws if the patch is refused. */
async function patchOn(attempt: NodeAttempt, item: BasedPatch, base: Base | null): Promise<Outcomes> {
  const send = async (based: BasedPatch): Promise<Outcomes | null> => {
    const outcome = (await commitInGroup(attempt, patchRows, [based])).get(item.id)!;
    if (outcome.kind === 'written') return new Map([[item.id, written(attempt, item, outcome)]]);
    if (outcome.kind === 'recorded') return new Map([[item.id, earlier(attempt, item, outcome.records)]]);
    // The transaction has ended, and has written nothing of this patch.
    attempt.progress.commitSent = false;
    if (outcome.kind === 'refused') throw outcome.error;
    return null;
  };
  // If the node lacks a write, try again: the change log usually delivers that write a moment later.
  for (let tries = 0; base?.needs != null && tries < triesBeforeCatchUp; tries++) {
    const outcomes = await send({ ...item, needs: base.needs });
    if (outcomes !== null) return outcomes;
  }
  await base?.catchUp();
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
    hasValues: outcome.hasValues,
    onLoss: { kind: 'accept' },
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
 * True for a patch with If-Match, a fenced patch, and in a leased collection. An earlier try of such a patch may not
 * count if it has lost against a concurrent write. Other patches are all acknowledged, and leave a conflict.
 */
const mustHaveWon = (attempt: Attempt, item: PatchItem): boolean =>
  attempt.collection.writers !== undefined || item.ifMatch !== null || isFenced(attempt, item);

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
  const confirming = {
    ...attempt,
    level: 'quorum',
    demand: noDemand,
    onTimeout: 'fail',
    fence: undefined,
  } as const;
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
