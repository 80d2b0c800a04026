/**
 * Upserts and deletes, from a checked request to its results:
 *
 * 1. Each key goes to a node that holds its shard (routing/replica-router.pg.ts). Each node gets one transaction
 *    (transaction.pg.ts).
 * 2. Beyond ONE, the change log brings the writes to the other replicas (quorum-replicator.pg.ts).
 * 3. If a write that the coordinator had not seen wins there, the key is written again (beaten-writes.pg.ts).
 * 4. With an idempotency key, the keys that were left as they were get a record (records.pg.ts).
 * 5. The caller is told which nodes have each key, and gets a token that names the writes.
 *
 * If a node fails, its keys go to the next node. That is safe even if the failed node has committed them: both writes
 * have the same request id and merge as one. With an idempotency key, the nodes are first asked whether they have it.
 *
 * A repeated request is answered with what its earlier try wrote. In a leased collection that write may have lost
 * against the next writer (lost-writes.pg.ts). Then it was never done, and is done now.
 */
import { createHash } from 'node:crypto';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import { findChange } from '../../collections/changed-table.pg.ts';
import { isIndexedInWrites } from '../../collections/definition.ts';
import { lineOf } from '../../collections/writers.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { keyedRequestId } from '../../model/versioning/request-id.ts';
import {
  clockView,
  dotOf,
  versionText,
  versionView,
  type VersionView,
} from '../../model/versioning/version-view.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/levels.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { randomId } from '../../platform/runtime.ts';
import { isKind } from '../../postgres/classify.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import type { ReplicaRouter } from '../routing/replica-router.pg.ts';
import { withAcks, type CommittedWrite, type LevelContext } from './acknowledgement.ts';
import {
  judge,
  notWrittenAgain,
  writingAgain,
  type Contested,
  type SecondWrite,
} from './beaten-writes.pg.ts';
import { afterEarlierTries, replicasOf, replicasToAsk, requestToRemember } from './earlier-tries.ts';
import { recallRequest } from './idempotency.pg.ts';
import type { KeyItem, ParsedItem, WriteItem } from './item.ts';
import { earlierOutcomes, type EarlierWrite } from './lost-writes.pg.ts';
import type { QuorumReplicator, ReadBack } from './quorum-replicator.pg.ts';
import { recordTooLate, replicateRecord, storeRecord } from './records.pg.ts';
import {
  deleting,
  upserting,
  type NodeWrite,
  type SharedWrites,
  type WriteKind,
} from './shared-writes.pg.ts';
import { joinTokens, type Token } from './token.ts';
import {
  writeName,
  type NodeOutcome,
  type RecordedKey,
  type RequestIdentity,
  type UnchangedKey,
  type WrittenKey,
} from './transaction.pg.ts';
import { writeOrder, type WriteOrderOptions } from './write-order.pg.ts';
import { tokenOfWrites } from './write-token.pg.ts';

export interface WriteContext extends LevelContext, WriteOrderOptions {
  /** Set for a request with an idempotency key: the caller, and the body that was sent. */
  readonly keyed: {
    readonly principal: string;
    readonly idempotencyKey: string;
    readonly verb: string;
    readonly body: string | Uint8Array;
    /** Whether the request may have been sent before. Undefined if the caller has not said so. */
    readonly isRetry?: boolean | undefined;
  } | null;
  /** Set for a write without an idempotency key that is tried more than once. All tries then count as one write. */
  readonly requestId?: string;
}

type InWave = WriteContext & Pick<NodeWrite<KeyItem>, 'answered'>;

export type ItemResult =
  | {
      readonly id: string;
      readonly shard: ShardNumber;
      readonly version: VersionView;
      /** The dot of a patch's operation on CRDT fields. It differs from the version of the row. */
      readonly operation?: { readonly origin: string; readonly counter: string };
      readonly coordinator: string;
      readonly acks: readonly string[];
      /** The level that was reached, if it is lower than the requested one. */
      readonly reached?: Consistency;
    }
  | { readonly id: string | null; readonly error: PgquorumError };

type Written = Exclude<ItemResult, { readonly error: PgquorumError }>;

export interface WriteResults {
  readonly results: ItemResult[];
  /** Names all writes. Null if that is not possible. */
  readonly token: Token | null;
}

/** For keys that their coordinator lacks: finds a node for each that has it. `unknown`: those for which that failed. */
export type Locate = (missed: readonly ParsedItem<KeyItem>[]) => Promise<{
  readonly preferred: ReadonlyMap<string, string>;
  readonly unknown: readonly ItemResult[];
}>;

/** `skipped`: the keys whose write a trigger has skipped, with their versions. */
type Results = WriteResults & { readonly skipped: ReadonlyMap<string, UnchangedKey> };

export interface WriterParts {
  readonly router: ReplicaRouter;
  readonly replicator: QuorumReplicator;
  /** The same for all kinds of writes, so that those of one key keep their order. */
  readonly shared: SharedWrites;
}

/** The outcomes of a request's items so far. */
interface Outcomes {
  readonly results: Map<string, ItemResult>;
  readonly committed: Map<string, CommittedWrite>;
  readonly readBack: ReadBack;
  /** The acknowledged writes that have to be checked, by id. */
  readonly contested: Map<string, Contested>;
  readonly skipped: Map<string, UnchangedKey>;
}

const noOutcomes = (): Outcomes => ({
  results: new Map(),
  committed: new Map(),
  readBack: new Map(),
  contested: new Map(),
  skipped: new Map(),
});

export class Writer {
  readonly #router: ReplicaRouter;
  readonly #replicator: QuorumReplicator;
  readonly #shared: SharedWrites;

  constructor({ router, replicator, shared }: WriterParts) {
    this.#router = router;
    this.#replicator = replicator;
    this.#shared = shared;
  }

  upsert(context: WriteContext, parsed: readonly ParsedItem<WriteItem>[]): Promise<WriteResults> {
    return this.write(context, parsed, upserting);
  }

  /** Beyond ONE, a row may exist although its coordinator lacks it. Then a node that has it deletes it. */
  async remove(
    context: WriteContext,
    parsed: readonly ParsedItem<KeyItem>[],
    locate: Locate,
  ): Promise<WriteResults> {
    const first = await this.#writeInWave(context, parsed, deleting);
    const missed = parsed.filter((_, at) => isNotFound(first.results[at]!));
    const { preferred, unknown } = await locate(missed);
    const elsewhere = missed.filter((one) => one.ok && preferred.has(one.item.id));
    const second = await this.#writeInWave({ ...context, preferred }, elsewhere, deleting);
    const again = new Map([...unknown, ...second.results].map((result) => [result.id, result]));
    return this.#keepUnchanged(context, parsed, {
      ...first,
      results: first.results.map((result, at) => (parsed[at]!.ok ? again.get(result.id) : null) ?? result),
      token: joinTokens(first.token, second.token),
    });
  }

  async write<T extends KeyItem>(
    context: WriteContext,
    parsed: readonly ParsedItem<T>[],
    verb: WriteKind<T>,
  ): Promise<WriteResults> {
    return this.#keepUnchanged(context, parsed, await this.#writeInWave(context, parsed, verb));
  }

  /** No version names the request for these keys. Without a record, a repeat would undo their later writes. */
  async #keepUnchanged(
    context: WriteContext,
    parsed: readonly ParsedItem<KeyItem>[],
    { results, token, skipped }: Results,
  ): Promise<WriteResults> {
    const { collection, deadline, level, keyed, onTimeout } = context;
    const isUnchanged = (result: ItemResult): boolean =>
      'error' in result ? isNotFound(result) : skipped.has(result.id);
    const items = parsed.flatMap((one, at) => (one.ok && isUnchanged(results[at]!) ? [one.item] : []));
    if (keyed === null || items.length === 0) return { results, token };
    const { nodes } = this.#router;
    const { id: request, bodyHash } = identify(context);
    const content = JSON.stringify(items.map(({ id }) => skipped.get(id) ?? { id }));
    const name = hashOf('', content).toString('base64url');
    const keep = async (): Promise<PgquorumError | null> => {
      const order = writeOrder(this.#router, collection, items[0]!, context);
      const stored = await storeRecord(order, deadline, {
        request,
        kind: 'unchanged',
        name,
        bodyHash: bodyHash!,
        content,
      });
      const reached = await replicateRecord(nodes, stored, {
        level,
        deadline,
        sets: replicasOf(context, nodes, items),
      });
      return reached === level || onTimeout === 'degrade' ? null : recordTooLate(level);
    };
    const error = await keep().catch((cause: unknown) => writeError(requestError(cause), null, context));
    if (error === null) return { results, token };
    return { results: results.map((one) => (isUnchanged(one) ? { id: one.id, error } : one)), token };
  }

  #writeInWave<T extends KeyItem>(
    context: WriteContext,
    parsed: readonly ParsedItem<T>[],
    verb: WriteKind<T>,
  ): Promise<Results> {
    // With pgvector's index the rows cost more than the transactions. With a far node a wave would take too long.
    if (
      isIndexedInWrites(context.collection.definition) ||
      this.#router.nodes.live.some(({ isFar }) => isFar)
    )
      return this.#write(context, parsed, verb);
    const { promise: answered, resolve } = Promise.withResolvers<void>();
    return this.#write({ ...context, answered }, parsed, verb).finally(resolve);
  }

  async #write<T extends KeyItem>(
    context: InWave,
    parsed: readonly ParsedItem<T>[],
    verb: WriteKind<T>,
  ): Promise<Results> {
    const lost = new Set<string>();
    const request = { ...identify(context), lost };
    await this.#replicator.checkFence(context);
    const outcomes = noOutcomes();
    const items = parsed.flatMap((one) => (one.ok ? [one.item] : []));
    for (const { id, shard } of items) {
      const error = await this.#replicator.unreachable(context, shard);
      if (error !== null) outcomes.results.set(id, { id, error });
    }
    if (countsAsRetry(context, this.#router.nodes)) await this.#recall(context, request, { items, outcomes });
    for (let current = context, open = items; ;) {
      current = {
        ...current,
        collection: await this.#commit(current, request, { items: open, outcomes, verb }),
      };
      // A skipped write gets its record only after its row has reached the level.
      const writes = open
        .flatMap(({ id }) => outcomes.committed.get(id) ?? [])
        .filter(({ id, fresh }) => fresh || !outcomes.skipped.has(id));
      const [beaten, token] = await Promise.all([
        this.#replicate(current, request, outcomes, writes),
        tokenOfWrites(current, [...outcomes.committed.values()], this.#router.nodes),
      ]);
      if (beaten.length === 0) {
        const { results, committed, contested, skipped } = outcomes;
        const isChanged =
          contested.size > 0 && (await this.#settle(current, request, { items, outcomes, verb }));
        return {
          skipped,
          results: parsed.map((one) =>
            one.ok ? results.get(one.item.id)! : { id: one.id, error: one.error },
          ),
          token: isChanged
            ? await tokenOfWrites(current, [...committed.values()], this.#router.nodes)
            : token,
        };
      }
      for (const { id, dot } of beaten) {
        lost.add(writeName(id, dot));
        outcomes.results.delete(id);
        outcomes.committed.delete(id);
      }
      open = open.filter(({ id }) => !outcomes.results.has(id));
    }
  }

  /** Makes sure that no contested write loses to an earlier one. Returns whether a key was written again. */
  async #settle<T extends KeyItem>(
    context: WriteContext,
    request: RequestIdentity,
    {
      items,
      outcomes,
      verb,
    }: { readonly items: readonly T[]; readonly outcomes: Outcomes; readonly verb: WriteKind<T> },
  ): Promise<boolean> {
    if (verb.readsRows?.(context.collection)) return false;
    const { results, committed } = outcomes;
    const blind = { id: request.id, deletes: verb === deleting };
    const contested = items.flatMap(({ id }) => outcomes.contested.get(id) ?? []);
    const fail = (id: string, error: PgquorumError): void => {
      const degrades = context.onTimeout === 'degrade' && error.entry.retry;
      results.set(id, degrades ? { ...(results.get(id) as Written), reached: 'one' } : { id, error });
    };
    const { again, unknown } = await judge({ ...context, nodes: this.#router.nodes }, contested, blind);
    for (const [id, error] of unknown) fail(id, error);
    if (again.length === 0) return false;
    const first = new Map(again.map((write) => [write.id, write]));
    const found: SecondWrite['found'] = new Map();
    const second = noOutcomes();
    // Without the hash of its body, the request is not answered with the writes of its earlier tries.
    const collection = await this.#commit(
      context,
      { id: request.id, bodyHash: null },
      {
        items: items.filter(({ id }) => first.has(id)),
        outcomes: second,
        verb: writingAgain(verb, { request: blind, first, found }),
      },
    );
    // If a key needs no second write, enough replicas must get its winner instead.
    const kept = again.flatMap(({ id, shard }): CommittedWrite[] => {
      const [result, winner] = [second.results.get(id)!, found.get(id)];
      if (!('error' in result) || result.error.code !== 'vector_not_found' || winner === undefined) return [];
      second.results.set(id, results.get(id)!);
      return [{ id, shard, dots: [winner.dot], coordinator: winner.node.name, fresh: false }];
    });
    const writes = [...second.committed.values(), ...kept];
    await this.#replicate({ ...context, collection }, request, second, writes);
    const replicated = new Set(writes.map(({ id }) => id));
    for (const [id, result] of second.results)
      if ('error' in result && !replicated.has(id)) fail(id, notWrittenAgain(result.error));
      else results.set(id, result);
    for (const [id, write] of second.committed) committed.set(id, write);
    return second.committed.size > 0;
  }

  /** Finds what an earlier request with the same idempotency key wrote. */
  async #recall(
    context: WriteContext,
    request: RequestIdentity,
    { items, outcomes }: { readonly items: readonly KeyItem[]; readonly outcomes: Outcomes },
  ): Promise<void> {
    const open = items.filter(({ id }) => !outcomes.results.has(id));
    // If an earlier write has lost, the nodes would only report that one again.
    if (open.length === 0 || request.bodyHash === null || (request.lost?.size ?? 0) > 0) return;
    const nodes = this.#router.nodes.counted;
    const keys = open.map(({ id }) => id);
    const { collection, deadline } = context;
    const sets = replicasToAsk(context, this.#router.nodes, open);
    const recorded = await recallRequest({ nodes, sets, table: collection.table, request, keys, deadline });
    for (const item of open)
      if (recorded.has(item.id)) this.#recordEarlier(outcomes, item, recorded.get(item.id)!);
  }

  /** Commits the items that have no result yet, each on one node. Returns the collection with the newest shard map. */
  async #commit<T extends KeyItem>(
    context: InWave,
    request: RequestIdentity,
    parts: { readonly items: readonly T[]; readonly outcomes: Outcomes; readonly verb: WriteKind<T> },
  ): Promise<WriteContext['collection']> {
    const { outcomes } = parts;
    const [{ deadline }, states] = [context, outcomes.readBack];
    let { collection } = context;
    /** Items whose commit was sent to a node that did not answer. */
    const mayBeCommitted = new Set<KeyItem>();
    await this.#router.run(
      parts.items.filter(({ id }) => !outcomes.results.has(id)),
      {
        collection,
        deadline,
        writes: true,
        order: (item, routing) => writeOrder(this.#router, routing.collection, item, context),
        work: async (node, routed, routing) => {
          collection = routing.collection;
          const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
          const current = { ...context, collection };
          const doubtful = routed.filter((item) => mayBeCommitted.has(item));
          if (doubtful.length > 0) await this.#recall(current, request, { items: doubtful, outcomes });
          const items = routed.filter(({ id }) => !outcomes.results.has(id));
          if (items.length === 0) return [];
          const { expected, readBack } = this.#replicator.committingOn(node, current, items, states);
          if (parts.verb.readsRows?.(collection)) await this.#replicator.catchUpAll(current, node, items);
          const timed = afterEarlierTries(current, this.#router.nodes, request, doubtful.length > 0);
          try {
            const outcome = await this.#shared.write(node, {
              verb: parts.verb,
              collection,
              part: { request: timed, items, readBack },
              expected,
              deadline,
              progress,
              answered: context.answered,
            });
            for (const item of items)
              this.#record(outcomes, item, {
                node,
                outcome,
                mayBeCommitted: mayBeCommitted.has(item),
                line: lineOf(routing.collection, item),
              });
            return [];
          } catch (cause) {
            if (progress.commitSent) for (const item of items) mayBeCommitted.add(item);
            throw cause;
          }
        },
        failed: async (items, cause, node) => {
          const error = await writeError(cause, node, context);
          const errorOf = (item: KeyItem) => (mayBeCommitted.has(item) ? outcomeUnknown() : error);
          for (const item of items) outcomes.results.set(item.id, { id: item.id, error: errorOf(item) });
        },
      },
    );
    return collection;
  }

  /** Puts the acknowledgements into the results. Returns the writes of earlier tries that have to be done again. */
  async #replicate(
    context: WriteContext,
    identity: RequestIdentity,
    { results, readBack, contested }: Outcomes,
    writes: readonly CommittedWrite[],
  ): Promise<EarlierWrite[]> {
    // In a leased collection one node writes a shard, and it has all earlier writes.
    const wantsWinners = context.level !== 'one' && context.collection.writers === undefined;
    const request = requestToRemember(identity);
    const acknowledged = await this.#replicator.replicate(context, writes, {
      readBack,
      wantsWinners,
      request,
    });
    for (const [id, one] of acknowledged) results.set(id, withAcks(context, results.get(id) as Written, one));
    for (const write of wantsWinners ? writes : []) {
      const { winners, reached } = acknowledged.get(write.id)!;
      if (winners!.size > 0 && reached !== 'one' && !('error' in results.get(write.id)!))
        contested.set(write.id, { write, winners: winners! });
    }
    if (context.collection.writers === undefined) return [];
    const earlier = writes.flatMap(({ id, shard, dots, fresh }) =>
      fresh ? [] : { id, shard, dot: dots[0]! },
    );
    const earlierResults = await earlierOutcomes(this.#router.nodes, context, earlier);
    for (const [at, { id }] of earlier.entries()) {
      const outcome = earlierResults[at];
      if (isPgquorumError(outcome) && !('error' in results.get(id)!)) results.set(id, { id, error: outcome });
    }
    return earlier.filter((_, at) => earlierResults[at] === 'lost');
  }

  #record(
    outcomes: Outcomes,
    item: KeyItem,
    {
      node,
      outcome,
      mayBeCommitted,
      line,
    }: {
      readonly node: Node;
      readonly outcome: NodeOutcome;
      readonly mayBeCommitted: boolean;
      readonly line: number | undefined;
    },
  ): void {
    const { id } = item;
    const row = outcome.written.get(id);
    if (row !== undefined) return this.#recordWritten(outcomes, item, { node, line }, row);
    const before = outcome.recorded.get(id);
    if (before !== undefined) return this.#recordEarlier(outcomes, item, before);
    // Perhaps an earlier try on another node has deleted the row already.
    const error = outcome.refused?.get(id) ?? notFound();
    outcomes.results.set(id, { id, error: mayBeCommitted ? outcomeUnknown() : error });
  }

  #recordWritten(
    { results, committed, skipped }: Outcomes,
    { id, shard }: KeyItem,
    { node, line }: { readonly node: Node; readonly line: number | undefined },
    row: WrittenKey,
  ): void {
    const version = versionView(row, (number) => this.#router.nodes.nameOf(number));
    results.set(id, { id, shard, version, coordinator: node.name, acks: [node.name] });
    if (!row.own) skipped.set(id, { id, origin: row.origin, counter: row.counter });
    const proven = { clock: row.clock, isConfirmed: row.confirmed === true };
    committed.set(id, { id, shard, dots: dotsOf(row), coordinator: node.name, fresh: true, line, ...proven });
  }

  #recordEarlier(
    { results, committed, skipped }: Outcomes,
    { id, shard }: KeyItem,
    found: RecordedKey,
  ): void {
    if (found.origin === null) return void results.set(id, { id, error: notFound() });
    if (found.isUnchanged) skipped.set(id, { id, origin: found.origin, counter: found.counter });
    const row = { hlc: null, clock: null, ...found };
    const origin = this.#router.nodes.nameOf(row.origin);
    const version = {
      text: versionText(row.origin, row.counter),
      origin,
      counter: row.counter,
      hlc: row.hlc,
      clock: row.clock === null ? null : clockView(row.clock),
    };
    results.set(id, { id, shard, version, coordinator: origin, acks: [origin] });
    committed.set(id, { id, shard, dots: dotsOf(row), coordinator: origin, fresh: false });
  }
}

/** The dot of the row comes first. */
const dotsOf = (row: Pick<WrittenKey, 'origin' | 'counter' | 'operation'>): Dot[] => [
  dotOf(row),
  ...(row.operation == null ? [] : [dotOf(row.operation)]),
];

const notFound = (): PgquorumError => new PgquorumError('vector_not_found', 'there was nothing to delete');

export const isNotFound = (result: object | { readonly error: PgquorumError }): boolean =>
  'error' in result && result.error.code === 'vector_not_found';

export const outcomeUnknown = (cause?: unknown): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'the connection was lost during the commit, and no other node could repeat the write',
    { cause },
  );

/** The error for the caller when no node has done the write. `node` is the one that refused it. */
export async function writeError(
  cause: unknown,
  node: Node | null,
  { collection: { name }, deadline }: Pick<WriteContext, 'collection' | 'deadline'>,
): Promise<PgquorumError> {
  if (node === null)
    return isPgquorumError(cause)
      ? cause
      : new PgquorumError('replicas_unavailable', 'no node with the shard accepts writes', { cause });
  const known = (await explainStale(cause, { node, name, deadline })) ?? requestError(cause, name);
  return isPgquorumError(known)
    ? known
    : new PgquorumError('internal', `the write failed on node ${node.name}`, { cause });
}

/**
 * Whether all nodes are asked about the idempotency key before anything is written. A request that is not marked either
 * way counts as a retry in a process without a zone, and where a second write would break a promise: in a
 * leased collection, and if it `isDelicate`.
 */
export const countsAsRetry = (
  { keyed, collection }: WriteContext,
  nodes: Nodes,
  isDelicate = false,
): boolean =>
  keyed !== null && (keyed.isRetry ?? (!nodes.hasZone || collection.writers !== undefined || isDelicate));

/** The context for another try of the same request. */
export const asRetry = (context: WriteContext): WriteContext => ({
  ...context,
  keyed: context.keyed && { ...context.keyed, isRetry: true },
});

/** Each repeat has the same id, whichever node takes it. The same key from two callers means two requests. */
export function identify({ keyed, collection, requestId }: WriteContext): RequestIdentity {
  if (keyed === null) return { id: requestId ?? randomId(), bodyHash: null };
  const keyId = keyedRequestId(hashOf([keyed.principal, collection.name].join('\0'), keyed.idempotencyKey));
  const bodyHash = hashOf(keyed.verb, keyed.body).toString('hex');
  return { id: idWithBody(keyId, bodyHash), keyId, bodyHash };
}

export const idWithBody = (keyId: string, bodyHash: string): string =>
  keyedRequestId(hashOf(keyId, bodyHash));

const hashOf = (first: string, second: string | Uint8Array): Buffer =>
  createHash('sha256').update(first).update('\0').update(second).digest();

/*
 * Explains why a statement found no table or column that the collection should have: checks whether the table was
 * renamed or dropped on that node.
 */

/**
 * Returns null if the table was not changed, or if the node cannot be asked. The caller then reports the statement's
 * own error.
 */
async function explainStale(
  cause: unknown,
  { node, name, deadline }: { readonly node: Node; readonly name: string; readonly deadline: Deadline },
): Promise<PgquorumError | null> {
  if (!isKind(cause, 'stale-definition')) return null;
  // If this fails, the caller still reports the statement's own error.
  return node.run(deadline, (client) => findChange(client, name)).catch(() => null);
}
