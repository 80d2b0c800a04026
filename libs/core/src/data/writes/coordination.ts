/**
 * Takes one write request from its items to their results, for every kind of write (write-kind.ts). See `run` for the
 * steps.
 *
 * If a node fails, its keys go to the next node. That is safe even if the failed node has committed them: both writes
 * have the same request id and merge as one. If the request has an idempotency key, the nodes are first asked whether
 * they have the write already.
 *
 * A repeated request is answered with what its earlier try wrote. In a leased collection that write may have lost
 * against the next writer (lost-writes.ts). Then the write counts as never done, and is executed again. A patch is also
 * executed again if it lost a conflict while only a failed node had it.
 */
import type { RoutedNode } from '../../cluster/nodes/index.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { isKind } from '../../postgres/classify.ts';
import { requestError } from '../../postgres/request-error.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import { expectWriting } from '../../replica/expected-topology.ts';
import type { Token } from '../../replica/token.ts';
import { writeName, type KeyItem } from '../../replica/writes.ts';
import { withAcks, type Acknowledgement, type CommittedWrite } from './acknowledgement.ts';
import { requestToRemember } from './earlier-tries.ts';
import { earlierOutcomes, type EarlierWrite, type EarlierOutcome } from './lost-writes.ts';
import { countsAsRetry, isNotFound, type ItemResult, type Written } from './request.ts';
import { fulfils, judge, notWrittenAgain, type Contested } from './superseded-writes.ts';
import type { Attempt, BlindKind, Committed, Outcomes, WriteKind } from './write-kind.ts';
import { writeOrder } from './write-order.ts';
import { tokenOfWrites } from './write-token.ts';

export class Coordination<T extends KeyItem> {
  /** The answers so far, by id. */
  readonly results = new Map<string, ItemResult>();
  readonly committed = new Map<string, Committed>();
  readonly #kind: WriteKind<T>;
  #attempt: Attempt;
  /** The writes of earlier tries that have lost against a concurrent write, by `writeName`. */
  readonly #lost = new Set<string>();
  /** The acknowledged writes against which another version of the key wins on some replica, by id. */
  readonly #contested = new Map<string, Contested>();

  constructor(attempt: Attempt, kind: WriteKind<T>) {
    this.#attempt = attempt;
    this.#kind = kind;
  }

  /** Gives each item its result. Returns a token for the writes, or null if no token can cover them all. */
  async run(items: readonly T[]): Promise<Token | null> {
    const { replicator, router } = this.#attempt;
    // 1. Nothing is written if the lease is over, or if too few replicas are up.
    await replicator.checkFence(this.#attempt);
    for (const [shard, ofShard] of Map.groupBy(items, (item) => item.shard)) {
      const error = await replicator.unreachable(this.#attempt, shard);
      if (error !== null) for (const { id } of ofShard) this.results.set(id, { id, error });
    }
    // 2. A retry looks for its earlier tries.
    const isDelicate = items.some((item) => this.#kind.isDelicate?.(item));
    if (countsAsRetry(this.#attempt, router.nodes, isDelicate))
      await this.#recall(this.#attempt, this.#open(items));
    let [token, left] = [null as Token | null, items];
    do {
      // 3. One node commits each key.
      await this.#commit(this.#open(left));
      // 4. Replicate the writes to enough replicas. If an item's earlier try has lost, the item is committed again.
      const done = left.flatMap(({ id }) => this.committed.get(id) ?? []);
      [, token] = await Promise.all([this.#replicate(done), this.#token()]);
      left = this.#open(left);
    } while (left.length > 0);
    // 5. If a write that the coordinator had not seen wins, the key is written again.
    const blind = this.#contested.size === 0 ? null : this.#kind.blindIn!(this.#attempt.collection);
    return blind !== null && (await this.#writeAgain(items, blind)) ? this.#token() : token;
  }

  #open(items: readonly T[]): T[] {
    return items.filter(({ id }) => !this.results.has(id));
  }

  #token(): Promise<Token | null> {
    const writes = [...this.committed.values()].map(({ write }) => write);
    return tokenOfWrites(this.#attempt, writes, this.#attempt.router.replicas);
  }

  /**
   * Stores the outcomes as results. `inDoubt` has the ids whose commit was sent to a node that did not answer. An error
   * for such an id may be caused by that very commit, so the outcome is reported as unknown.
   */
  #take(outcomes: Outcomes, inDoubt?: ReadonlySet<string>): void {
    for (const [id, outcome] of outcomes) {
      if ('error' in outcome) {
        const isUnknown = inDoubt?.has(id) === true && outcome.isRecorded !== true;
        this.results.set(id, { id, error: isUnknown ? outcomeUnknown(outcome.error) : outcome.error });
        continue;
      }
      this.results.set(id, outcome.result);
      this.committed.set(id, outcome);
    }
  }

  async #recall(attempt: Attempt, items: readonly T[]): Promise<void> {
    // Do not ask once an earlier try is known to have lost: the nodes would only report that try again.
    if (items.length > 0 && attempt.request.bodyHash !== null && this.#lost.size === 0)
      this.#take((await this.#kind.recall?.(attempt, items)) ?? new Map());
  }

  /** Commits each item on the first of its replicas that can. */
  async #commit(all: readonly T[]): Promise<void> {
    const { router, collection, deadline, request, level, fence } = this.#attempt;
    const inDoubt = new Set<string>();
    await router.run(all, {
      collection,
      deadline,
      writes: true,
      waitsForLock: all.some((item) => this.#kind.waitsForLock?.(item)),
      order: (item, routing) =>
        (this.#kind.order ?? writeOrder)(router, routing.collection, item, this.#attempt),
      work: async (node, routed, routing) => {
        const attempt = (this.#attempt = { ...this.#attempt, collection: routing.collection });
        const doubtful = routed.filter(({ id }) => inDoubt.has(id));
        await this.#recall(attempt, doubtful);
        const items = this.#open(routed);
        if (items.length === 0) return [];
        const lost = this.#lost.size === 0 ? {} : { lost: this.#lost };
        const again = { ...request, ...lost, mayBeCommitted: doubtful.length > 0 || this.#lost.size > 0 };
        // Record the expected topology before `commit` fetches missing writes, so that the node refuses the commit if
        // the topology changes meanwhile.
        const expected = expectWriting(attempt.collection, items, { level, fence, nodes: router.nodes });
        const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
        try {
          this.#take(
            await this.#kind.commit({ ...attempt, request: again, node, expected, progress }, items),
            inDoubt,
          );
          return this.#open(items);
        } catch (cause) {
          if (!progress.commitSent) throw cause;
          for (const { id } of items) inDoubt.add(id);
          const countsTwice =
            request.bodyHash === null && items.some((item) => this.#kind.countsTwice?.(item));
          throw countsTwice ? outcomeUnknown(cause) : cause;
        }
      },
      failed: async (items, cause, node) => {
        const certain = items.filter(({ id }) => !inDoubt.has(id));
        const error = certain.length === 0 ? null : await this.#explain(certain, cause, node);
        for (const { id } of items)
          this.results.set(id, { id, error: inDoubt.has(id) ? outcomeUnknown(cause) : error! });
      },
    });
  }

  async #explain(items: readonly T[], cause: unknown, node: RoutedNode | null): Promise<PgquorumError> {
    return (
      (await this.#kind.explain?.(this.#attempt, items, cause, node)) ??
      writeError(this.#attempt, cause, node)
    );
  }

  /**
   * Replicates the writes, and adds the acknowledgements to the results. If an item's earlier tries have all lost
   * against concurrent writes, its result becomes the error `ifLost`. Without `ifLost`, the result is removed, so that
   * `run` commits the item again.
   */
  async #replicate(all: readonly Committed[]): Promise<void> {
    const attempt = this.#attempt;
    const { router, replicator, request, collection, level } = attempt;
    // Skip repeated writes that have a request record: that record is stored only after the row has reached the
    // consistency level.
    const done = all.filter(({ write, record }) => write.fresh || record === undefined);
    // A leased collection needs no check for other winners: the only writer of a shard has all earlier writes.
    const wantsWinners =
      level !== 'one' && collection.writers === undefined && this.#kind.blindIn?.(collection) != null;
    const acknowledged = await replicator.replicate(
      attempt,
      done.map(({ write }) => write),
      {
        wantsWinners,
        request: done.every(({ isOperation }) => isOperation) ? undefined : requestToRemember(request),
      },
    );
    // Returns the tries of an item that may be acknowledged only if one of its tries has won against concurrent writes.
    // Returns none for other items: these are acknowledged even if they lose, and leave a conflict.
    const triesOf = ({
      write: { id, shard, dots },
      tries = [],
      ifLost,
      mayBeRedone,
    }: Committed): EarlierWrite[] => {
      const { met, wasStranded } = acknowledged.get(id)!;
      if (mayBeRedone && wasStranded && met) return dots.map((dot) => ({ id, shard, dot }));
      return collection.writers === undefined && ifLost === undefined
        ? []
        : tries.map((dot) => ({ id, shard, dot }));
    };
    const tries = done.flatMap(triesOf);
    const asked = { request: done.some(({ ifLost }) => ifLost) ? request.id : undefined };
    const fates = tries.length === 0 ? [] : await earlierOutcomes(router.replicas, attempt, tries, asked);
    for (const one of done)
      this.#answer(one, acknowledged.get(one.write.id)!, fates.splice(0, triesOf(one).length));
  }

  /** Sets the result of one item. `fates` says for each earlier try of the item whether it has won or lost. */
  #answer(one: Committed, acknowledged: Acknowledgement, fates: readonly EarlierOutcome[]): void {
    const { write, tries = write.dots, ifLost } = one;
    const { id } = write;
    if (fates.length > 0 && fates.every((fate) => fate === 'lost')) {
      for (const dot of tries) this.#lost.add(writeName(id, dot));
      this.committed.delete(id);
      if (ifLost === undefined) this.results.delete(id);
      else this.results.set(id, { id, error: ifLost });
      return;
    }
    const won = fates.map((fate) => fate === 'won');
    const result = (won.includes(true) ? one.resultOf?.(won) : undefined) ?? one.result;
    const answer = withAcks(this.#attempt, result, acknowledged, !one.countsTwice);
    const unknown = won.includes(true) || 'error' in answer ? undefined : fates.find(isPgquorumError);
    this.results.set(id, unknown === undefined ? answer : { id, error: unknown });
    const { winners, reached } = acknowledged;
    if (winners !== undefined && winners.size > 0 && reached !== 'one' && !('error' in answer))
      this.#contested.set(id, { write, winners });
  }

  /**
   * Writes a key again if its write would otherwise lose to an earlier write (superseded-writes.ts). Returns whether
   * any key was written again.
   */
  async #writeAgain(items: readonly T[], { deletes, again: kindOf }: BlindKind<T>): Promise<boolean> {
    const { router, request } = this.#attempt;
    const blind = { id: request.id, deletes };
    const { carried, again, final } = await judge(
      router.replicas,
      this.#attempt,
      [...this.#contested.values()],
      blind,
    );
    for (const { id } of carried) this.#needsRecord(id);
    if (again.length === 0) return false;
    const first = new Map(again.map((write) => [write.id, write]));
    /** By id: a winning version that the second write has found on its node, and that already fulfils the request. */
    const winners = new Map<string, Pick<CommittedWrite, 'dots' | 'coordinator'>>();
    const kind = kindOf((node) => ({
      first: new Map(again.map(({ id, dots }) => [id, dots[0]!])),
      isDone: (id, current) => {
        winners.delete(id);
        if (current !== undefined && fulfils(current, first.get(id)!, blind))
          winners.set(id, { dots: [current.dot], coordinator: node.name });
        return winners.has(id) || final.has(id);
      },
    }));
    // `bodyHash: null` skips the lookup of earlier tries, which would only return the first write again.
    const second = new Coordination({ ...this.#attempt, request: { id: request.id, bodyHash: null } }, kind);
    await second.#commit(items.filter(({ id }) => first.has(id)));
    const replicated = [...second.committed.values()];
    for (const { id, shard } of again) {
      const result = second.results.get(id)!;
      if (!('error' in result)) continue;
      if (isNotFound(result) && winners.has(id)) {
        // The key needs no second write. Instead, its winning version must reach enough replicas.
        replicated.push({
          result: this.results.get(id) as Written,
          write: { id, shard, fresh: false, ...winners.get(id)! },
        });
      } else if (final.get(id) !== null) this.#fail(id, final.get(id) ?? notWrittenAgain(result.error));
    }
    second.#attempt = { ...second.#attempt, request };
    await second.#replicate(replicated);
    for (const { write } of replicated) {
      const [result, written] = [second.results.get(write.id)!, second.committed.get(write.id)];
      this.results.set(write.id, result);
      if (written !== undefined) this.committed.set(write.id, written);
      else if (!('error' in result) && result.reached !== 'one') this.#needsRecord(write.id);
    }
    return second.committed.size > 0;
  }

  #needsRecord(id: string): void {
    const one = this.committed.get(id)!;
    const { origin, counter } = one.write.dots[0]!;
    this.committed.set(id, { ...one, record: { id, origin, counter: String(counter) } });
  }

  /** Reports a write that is committed but may still lose: as an error, or as having reached only ONE. */
  #fail(id: string, error: PgquorumError): void {
    const degrades = this.#attempt.onTimeout === 'degrade' && error.entry.retry;
    this.results.set(id, degrades ? { ...(this.results.get(id) as Written), reached: 'one' } : { id, error });
  }
}

const outcomeUnknown = (cause: unknown): PgquorumError =>
  hasCode(cause, 'write_outcome_unknown')
    ? cause
    : new PgquorumError(
        'write_outcome_unknown',
        'the connection was lost during the commit, and no other node could repeat the write',
        { cause },
      );

/** The error for the caller when no node has done the write. `node` is the one that refused it. */
export async function writeError(
  { router, collection: { name }, deadline }: Attempt,
  cause: unknown,
  node: RoutedNode | null,
): Promise<PgquorumError> {
  if (node === null)
    return isPgquorumError(cause)
      ? cause
      : new PgquorumError('replicas_unavailable', 'no node with the shard accepts writes', { cause });
  // If the node cannot be asked whether the table was renamed or dropped, the statement's own error is reported.
  const changed = isKind(cause, 'stale-definition')
    ? await router.replicas
        .of(node)
        .findTableChange(name, deadline)
        .catch(() => null)
    : null;
  const known = changed ?? requestError(cause, name);
  return isPgquorumError(known)
    ? known
    : new PgquorumError('internal', `the write failed on node ${node.name}`, { cause });
}
