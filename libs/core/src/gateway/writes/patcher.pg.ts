/**
 * Patches one vector on the first live node of its shard, or on the next one if that node fails.
 *
 * If the connection is lost during the commit, the patch is repeated under the same request id, and both count as one
 * write. Operations on CRDT fields are repeated only if the caller gave an idempotency key: without it they would count
 * twice.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { lineOf } from '../../collections/writers.ts';
import { isNodeFailure, type Node } from '../../cluster/topology/node.pg.ts';
import {
  clockView,
  dotOf,
  versionText,
  versionView,
  type VersionColumns,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { withAcks } from './acknowledgement.ts';
import { askAboutRequest } from './idempotency.pg.ts';
import { patchesRow, type PatchItem } from './patch-item.ts';
import {
  patchOn,
  patchRecords,
  type DotColumns,
  type PatchOutcome,
  type PatchRecord,
} from './patch-transaction.pg.ts';
import type { QuorumReplicator } from './quorum-replicator.pg.ts';
import { encodeToken } from './token.ts';
import type { SharedWrites, Verb } from './shared-writes.pg.ts';
import type { RequestIdentity } from './transaction.pg.ts';
import { homesOf, writeOrder } from './write-order.pg.ts';
import {
  identify,
  outcomeUnknown,
  writeError,
  type ItemResult,
  type WriteContext,
  type WriterParts,
} from './writer.pg.ts';

/** Each patch is a request of its own. */
const patching: Verb<PatchItem, ReadonlyMap<string, PatchOutcome>> = {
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

type DonePatch = Exclude<PatchOutcome, { kind: 'refused' }>;
type Patched = Exclude<ItemResult, { error: unknown }>;
export type PatchResult = Patched & { readonly token: string };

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
    if (request.bodyHash !== null) {
      const { collection, deadline } = context;
      const records = await askAboutRequest({
        nodes: homesOf(this.#router, collection, request),
        table: collection.table,
        request,
        deadline,
        read: (client) => patchRecords(client, collection.table, { request: request.id, key: item.id }),
        isAll: (found) => found.some((record) => isNow(record, record.now)),
      });
      if (records.length > 0) return this.#replicate(context, item, this.#recorded(item, records), records);
    }
    const { outcome, node, collection } = await this.#commit(context, item, request);
    if (outcome.kind === 'recorded')
      return this.#replicate(context, item, this.#recorded(item, outcome.records), outcome.records);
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
    return this.#replicate({ ...context, collection }, item, result, dots, true);
  }

  async #replicate(
    context: WriteContext,
    item: PatchItem,
    result: Patched,
    dots: readonly DotColumns[],
    fresh = false,
  ): Promise<PatchResult> {
    const { id, shard, coordinator } = result;
    const acknowledged = await this.#replicator.replicate(context, [
      {
        id,
        shard,
        dots: dots.map(dotOf),
        coordinator,
        fresh,
        line: fresh ? lineOf(context.collection, item) : undefined,
      },
    ]);
    const told = withAcks(context, result, acknowledged.get(id)!, item.operations === null);
    if ('error' in told) throw told.error;
    const token = encodeToken({
      collection: context.collection.name,
      writes: dots.map((dot) => ({ id, dot: dotOf(dot) })),
      positions: [],
    });
    return { ...told, token };
  }

  async #commit(
    context: WriteContext,
    item: PatchItem,
    request: RequestIdentity,
  ): Promise<{ outcome: DonePatch; node: Node; collection: CollectionRow }> {
    const { collection, deadline } = context;
    let done: { outcome: DonePatch; node: Node; collection: CollectionRow } | undefined;
    let mayStand = false;
    await this.#router.run([item], {
      collection,
      deadline,
      writes: true,
      order: (_, journey) => writeOrder(this.#router, journey.collection, item, context),
      work: async (node, _, journey) => {
        const current = { ...context, collection: journey.collection };
        const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
        try {
          const outcome = await this.#patchOn(node, current, {
            item,
            request: { ...request, mayStand },
            progress,
          });
          done = { outcome, node, collection: journey.collection };
          return [];
        } catch (cause) {
          mayStand ||= progress.commitSent;
          // Operations on CRDT fields would count twice if another node repeated them.
          const countsTwice = mayStand && item.operations !== null && request.bodyHash === null;
          throw countsTwice && isNodeFailure(cause) ? outcomeUnknown(cause) : cause;
        }
      },
      // An earlier try may have been committed, and this node may refuse because of it. So the outcome is unknown.
      failed: async (_, cause, node) => {
        throw mayStand ? outcomeUnknown(cause) : await writeError(cause, node, context);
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
    const { collection, deadline } = context;
    const { item, request, progress } = attempt;
    const isFirst = this.#router.placement.replicasOf(collection, item.shard)[0] === node.name;
    const { expected } = this.#replicator.committingOn(node, context, [item]);
    await this.#replicator.catchUp(context, node, { id: item.id, shard: item.shard, isFirst });
    const outcomes = await this.#shared.write(node, {
      verb: patching,
      collection,
      part: { request, items: [item] },
      expected,
      deadline,
      progress,
    });
    const outcome = outcomes.get(item.id)!;
    if (outcome.kind === 'refused') throw outcome.error;
    return outcome;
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
