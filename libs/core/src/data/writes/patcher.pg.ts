/**
 * Patches one vector on the first live node of its shard, or on the next one if that node fails.
 *
 * If the connection is lost during the commit, the patch is repeated under the same request id, and both count as one
 * write. Operations on CRDT fields are repeated only if the caller gave an idempotency key: without it they would count
 * twice.
 *
 * In a leased collection, patches beyond ONE are linearizable. So an earlier try counts only if it has not lost against
 * the next writer (lost-writes.pg.ts), and a refusal for If-Match is confirmed like a write.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { lineOf } from '../../collections/writers.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import {
  clockView,
  dotOf,
  versionText,
  versionView,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import { covers } from '../../model/clocks/clock.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { isNodeFailure } from '../../postgres/classify.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import { foundInstead } from './if-match.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { withAcks, type Acknowledgement, type CommittedWrite, type PendingKey } from './acknowledgement.ts';
import { afterEarlierTries, replicasToAsk, requestToRemember } from './earlier-tries.ts';
import { askAboutRequest } from './idempotency.pg.ts';
import { earlierOutcomes } from './lost-writes.pg.ts';
import { baseReplicas, seenByOthers } from './patch-base.pg.ts';
import { patchesRow, type PatchItem } from './patch-item.ts';
import {
  patchOn,
  patchRecords,
  type BasedPatch,
  type DotColumns,
  type PatchOutcome,
  type PatchRecord,
} from './patch-transaction.pg.ts';
import type { Known, QuorumReplicator } from './quorum-replicator.pg.ts';
import { encodeToken } from './token.ts';
import type { SharedWrites, WriteKind } from './shared-writes.pg.ts';
import { writeName, type RequestIdentity } from './transaction.pg.ts';
import { writeOrder } from './write-order.pg.ts';
import {
  countsAsRetry,
  identify,
  outcomeUnknown,
  writeError,
  type ItemResult,
  type WriteContext,
  type WriterParts,
} from './writer.pg.ts';

/** Each patch is a request of its own. */
const patching: WriteKind<BasedPatch, ReadonlyMap<string, PatchOutcome>> = {
  writeOn: (_node, { table, definition }, { parts, ...options }) =>
    patchOn({
      ...options,
      table,
      vectorType: definition.vectorType,
      models: definition.conflicts.models,
      patches: parts.flatMap(({ request, items }) => items.map((item) => ({ request, item }))),
    }),
  bytesOf: ({ embedding, metadata }) => (embedding?.length ?? 0) + (metadata?.length ?? 0),
};

type DonePatch = Exclude<PatchOutcome, { kind: 'refused' | 'behind' }>;
type Patched = Exclude<ItemResult, { error: unknown }>;
export type PatchResult = Patched & { readonly token: string };

/** How often a patch is tried on a node that lacks a write of its key, before the gateway brings that write there. */
const triesBeforeCatchUp = 2;

export class Patcher {
  readonly #router: ReplicaRouter;
  readonly #replicator: QuorumReplicator;
  readonly #shared: SharedWrites;

  constructor({ router, replicator, shared }: WriterParts) {
    this.#router = router;
    this.#replicator = replicator;
    this.#shared = shared;
  }

  async patch(context: WriteContext, item: PatchItem): Promise<PatchResult> {
    const request = identify(context);
    await this.#replicator.checkFence(context);
    const unreachable = await this.#replicator.unreachable(context, item.shard);
    if (unreachable !== null) throw unreachable;
    const lost = new Set<string>();
    // A restored node may not know a folded increment yet, and a repeat with If-Match could get 412 for its own write.
    const isDelicate = item.operations !== null || item.ifMatch !== null;
    const isRetry = countsAsRetry(context, this.#router.nodes, isDelicate);
    let records = isRetry ? await this.#recall(context, item, request) : [];
    for (let current = context; ;) {
      const repeated = records.length === 0 ? null : await this.#repeat(current, item, request, records);
      if (repeated !== null) return repeated;
      for (const record of records) if (!record.operation) lost.add(writeName(item.id, dotOf(record)));
      const { outcome, node, collection } = await this.#commit(current, item, {
        ...request,
        ...(lost.size === 0 ? {} : { lost }),
      });
      current = { ...current, collection };
      if (outcome.kind === 'written') return this.#written(current, item, { request, node }, outcome);
      records = [...outcome.records];
    }
  }

  /** Finds what earlier requests with the same idempotency key wrote. */
  #recall(context: WriteContext, item: PatchItem, request: RequestIdentity): Promise<PatchRecord[]> {
    const { collection, deadline } = context;
    return askAboutRequest({
      nodes: this.#router.nodes.counted,
      sets: replicasToAsk(context, this.#router.nodes, [item]),
      table: collection.table,
      request,
      deadline,
      read: (client) => patchRecords(client, collection.table, { request: request.id, key: item.id }),
      // If one try has lost, another one may have won.
      isAll: (found) => !mustHaveWon(context, item) && found.some((record) => isNow(record, record.now)),
    });
  }

  /** Returns the result of earlier attempts. Returns null if their writes have lost, so the patch must run again. */
  async #repeat(
    context: WriteContext,
    item: PatchItem,
    request: RequestIdentity,
    records: readonly PatchRecord[],
  ): Promise<PatchResult | null> {
    const { id, shard } = item;
    const acknowledged = await this.#replicate(context, this.#recorded(item, records), records, {
      fresh: false,
      request: records.some(({ operation }) => !operation) ? requestToRemember(request) : undefined,
    });
    const rows = mustHaveWon(context, item) ? records.filter(({ operation }) => !operation) : [];
    const earlier = rows.map((row) => ({ id, shard, dot: dotOf(row) }));
    const results = await earlierOutcomes(this.#router.nodes, context, earlier);
    if (results.length > 0 && results.every((outcome) => outcome === 'lost')) {
      if (item.ifMatch === null) return null;
      // In a leased collection the writer checks again, because it may know of another attempt.
      if (context.collection.writers !== undefined && item.operations === null) return null;
      throw new PgquorumError(
        'version_mismatch',
        `another write has replaced version ${item.ifMatch} at the same time, and this patch has lost against it` +
          (item.operations === null ? '' : '; only its operations on CRDT fields count'),
      );
    }
    const counting = records.filter((record) => (results[rows.indexOf(record)] ?? 'won') === 'won');
    const unknown = results.includes('won') ? undefined : results.find(isPgquorumError);
    const result = this.#recorded(item, unknown === undefined ? counting : records);
    const answer = answerOf(context, item, { result, dots: records, acknowledged });
    if (unknown !== undefined) throw unknown;
    return answer;
  }

  async #written(
    context: WriteContext,
    item: PatchItem,
    { request, node }: { readonly request: RequestIdentity; readonly node: Node },
    outcome: Extract<PatchOutcome, { kind: 'written' }>,
  ): Promise<PatchResult> {
    const result = this.#result(item, {
      version: versionView(outcome.version, (number) => this.#router.nodes.nameOf(number)),
      operation: outcome.operation,
      coordinator: node.name,
    });
    // A patch of CRDT fields alone makes no new version of the row. That version belongs to an earlier write.
    const dots = [
      ...(outcome.operation === null || patchesRow(item) ? [outcome.version] : []),
      ...(outcome.operation === null ? [] : [outcome.operation]),
    ];
    const acknowledged = await this.#replicate(context, result, dots, {
      fresh: true,
      isConfirmed: dots.every(({ origin }) => origin === outcome.confirmed),
      unchanged: outcome.unchanged,
      // The state of the CRDT fields names the requests of its operations.
      request: patchesRow(item) ? requestToRemember(request) : undefined,
    });
    return answerOf(context, item, { result, dots, acknowledged });
  }

  async #replicate(
    context: WriteContext,
    { id, shard, coordinator }: Patched,
    dots: readonly DotColumns[],
    {
      unchanged,
      request,
      ...how
    }: Pick<CommittedWrite, 'fresh' | 'isConfirmed'> & Pick<PendingKey, 'request'> & Pick<Known, 'unchanged'>,
  ): Promise<Acknowledgement> {
    const line = how.fresh ? lineOf(context.collection, { shard }) : undefined;
    const write = { id, shard, dots: dots.map(dotOf), coordinator, line, ...how };
    return (await this.#replicator.replicate(context, [write], { unchanged, request })).get(id)!;
  }

  /**
   * Throws unless the version that refused a patch will stay. The node may no longer be the writer, or it may be alone
   * with that version. Then the expected version can still be the current one.
   */
  async #confirmRefusal(
    context: WriteContext,
    { id, shard, ifMatch }: PatchItem,
    node: Node,
    version: VersionColumns,
  ): Promise<void> {
    const { nodes } = this.#router;
    const [origin, counter] = ifMatch!.split('.') as [string, string];
    const expected = dotOf({ origin: Number(origin), counter });
    const author = nodes.byName(nodes.nameOf(expected.origin));
    if (context.keyed !== null && author?.isUp === false && !covers(version.clock, expected))
      throw new PgquorumError(
        'write_outcome_unknown',
        `only node ${author.name} can have version ${ifMatch}, and it does not answer; an earlier try of this ` +
          'request may have been committed there',
      );
    const line = lineOf(context.collection, { shard });
    const found = { id, shard, dots: [dotOf(version)], coordinator: node.name, fresh: false, line };
    const confirming = { ...context, level: 'quorum', onTimeout: 'fail', fence: undefined } as const;
    const { met, refusal } = (await this.#replicator.replicate(confirming, [found])).get(id)!;
    if (met && refusal === undefined) return;
    throw new PgquorumError(
      met ? 'writer_elsewhere' : 'replicas_unavailable',
      `node ${node.name} has another version than the expected one, but ` +
        `${met ? 'it may no longer be the writer' : 'too few replicas confirmed that version in time'}; nothing ` +
        'was written',
    );
  }

  async #commit(
    context: WriteContext,
    item: PatchItem,
    request: RequestIdentity,
  ): Promise<{ outcome: DonePatch; node: Node; collection: CollectionRow }> {
    const { collection, deadline } = context;
    let done: { outcome: DonePatch; node: Node; collection: CollectionRow } | undefined;
    let mayBeCommitted = false;
    let current = context;
    await this.#router.run([item], {
      collection,
      deadline,
      writes: true,
      // Another gateway may not have seen the lock yet. Without waiting, two nodes could accept the same version.
      waitsForLock: item.ifMatch !== null,
      order: (_, routing) => writeOrder(this.#router, routing.collection, item, context),
      work: async (node, _, routing) => {
        current = { ...context, collection: routing.collection };
        const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
        try {
          const asksAll = mayBeCommitted && request.bodyHash !== null && request.lost === undefined;
          const records = asksAll ? await this.#recall(current, item, request) : [];
          const again = { ...request, mayBeCommitted: mayBeCommitted || request.lost !== undefined };
          const outcome: DonePatch =
            records.length > 0
              ? { kind: 'recorded', records }
              : await this.#patchOn(node, current, { item, request: again, progress });
          done = { outcome, node, collection: routing.collection };
          return [];
        } catch (cause) {
          mayBeCommitted ||= progress.commitSent;
          // Operations on CRDT fields would count twice if another node repeated them.
          const countsTwice = mayBeCommitted && item.operations !== null && request.bodyHash === null;
          throw countsTwice && isNodeFailure(cause) ? outcomeUnknown(cause) : cause;
        }
      },
      // An earlier try may have been committed, and this node may refuse because of it. So the outcome is unknown.
      failed: async (_, cause, node) => {
        if (mayBeCommitted) throw outcomeUnknown(cause);
        const found = current.collection.writers === undefined ? undefined : foundInstead(cause);
        if (found !== undefined && context.level !== 'one')
          await this.#confirmRefusal(current, item, node!, found);
        throw await writeError(cause, node, context);
      },
    });
    return done!;
  }

  async #patchOn(
    node: Node,
    context: WriteContext,
    attempt: {
      readonly item: PatchItem;
      readonly request: RequestIdentity;
      readonly progress: CommitProgress;
    },
  ): Promise<DonePatch> {
    const { collection, deadline, level } = context;
    const { item, request, progress } = attempt;
    const { expected } = this.#replicator.committingOn(node, context, [item]);
    const send = async (based: BasedPatch): Promise<DonePatch | null> => {
      const timed = afterEarlierTries(context, this.#router.nodes, request, request.mayBeCommitted === true);
      const part = { request: timed, items: [based] };
      const write = { verb: patching, collection, part, expected, deadline, progress };
      const outcome = (await this.#shared.write(node, write)).get(item.id)!;
      if (outcome.kind !== 'refused' && outcome.kind !== 'behind') return outcome;
      // The transaction has ended, and has written nothing of this patch.
      progress.commitSent = false;
      if (outcome.kind === 'refused') throw outcome.error;
      return null;
    };
    const sets = baseReplicas(this.#router, context, { node, item });
    if (sets !== null && (level !== 'one' || request.mayBeCommitted !== true)) {
      const needs = await seenByOthers(this.#router.nodes, context, { node, item, sets });
      // The change log is usually a moment behind the first try.
      for (let tries = 0; needs !== null && tries < triesBeforeCatchUp; tries++) {
        const outcome = await send({ ...item, needs });
        if (outcome !== null) return outcome;
      }
      const catchUp = () => this.#replicator.catchUp(context, node, [item], sets);
      if (level !== 'one') await catchUp();
      else if (needs !== null) await catchUp().catch(() => undefined); // ONE needs no other node
    }
    return (await send(item))!;
  }

  /**
   * The result of an earlier request with the same key. The full version is known only while it is still the row's
   * current one.
   */
  #recorded(item: PatchItem, records: readonly PatchRecord[]): Patched {
    const rows = records.filter((record) => !record.operation);
    const row = rows.find((record) => isNow(record, record.now)) ?? rows[0] ?? null;
    const operation = records.find((record) => record.operation) ?? null;
    const now = row === null ? latest(records) : isNow(row, row.now) ? row.now : null;
    const dot = now ?? row ?? records[0]!;
    const version: VersionView = {
      text: versionText(dot.origin, dot.counter),
      origin: this.#router.nodes.nameOf(dot.origin),
      counter: dot.counter,
      hlc: now?.hlc ?? null,
      clock: now === null ? null : clockView(now.clock),
    };
    const coordinator = this.#router.nodes.nameOf((row ?? operation ?? dot).origin);
    return this.#result(item, { version, operation, coordinator });
  }

  #result(
    { id, shard }: PatchItem,
    done: { version: VersionView; operation: DotColumns | null; coordinator: string },
  ): Patched {
    const { version, operation, coordinator } = done;
    return {
      id,
      shard,
      version,
      ...(operation === null
        ? {}
        : { operation: { origin: this.#router.nodes.nameOf(operation.origin), counter: operation.counter } }),
      coordinator,
      acks: [coordinator],
    };
  }
}

/**
 * Whether a repeat fails if its earlier write has lost. Otherwise concurrent writes are all acknowledged, and leave a
 * conflict.
 */
const mustHaveWon = ({ collection }: WriteContext, { ifMatch }: PatchItem): boolean =>
  collection.writers !== undefined || ifMatch !== null;

function answerOf(
  context: WriteContext,
  { id, operations }: PatchItem,
  done: {
    readonly result: Patched;
    readonly dots: readonly DotColumns[];
    readonly acknowledged: Acknowledgement;
  },
): PatchResult {
  const answer = withAcks(context, done.result, done.acknowledged, operations === null);
  if ('error' in answer) throw answer.error;
  const token = encodeToken({
    collection: context.collection.name,
    writes: done.dots.map((dot) => ({ id, dot: dotOf(dot) })),
    positions: [],
  });
  return { ...answer, token };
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
