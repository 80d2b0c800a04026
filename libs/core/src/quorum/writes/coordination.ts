/**
 * Takes one write request from its items to their results. It runs in the gateway. writer.ts calls it for every kind of
 * write (write-kind.ts): upserts, deletes, patches, changes by filter, and decisions about conflicts.
 *
 * An item is the write of one key. One replica of its shard, the coordinator, commits it without asking the others for
 * a vote. The gateway then waits until enough replicas have it (quorum-replicator.ts): at QUORUM, a majority. If two
 * writes of a key have not seen each other, all replicas choose the same winner, usually by timestamp.
 *
 * A client may send a request several times with one idempotency key. Each of these is a "try".
 *
 * Invariants:
 * - A commit is never undone. So an error does not always mean that nothing was written: `consistency_not_met` says
 *   that the write is committed, and `write_outcome_unknown` that it may take effect.
 * - Among writes that have reached a level beyond ONE, none loses against one that was acknowledged before it began. A
 *   write that was degraded to ONE has no such guarantee.
 * - Beyond ONE, no patch wins against an acknowledged patch without having seen it (patch-reservations.ts).
 * - Beyond ONE, all tries of a request together take effect at most once.
 * - Users' triggers count for at most one write of each item (counting-triggers.ts).
 *
 * Each item has its own state and result. But the items that go to one node are committed together, so an error that
 * stops the router fails all of them. The numbers are the steps of `run`. Usually an item goes from `unwritten` to
 * `committed` to `acknowledged`.
 *
 *   +--> unwritten ---- 1 too few replicas are up; 3 no node accepts it ---------------------> failed
 *   |     |     |
 *   |     |     | 3 the commit was sent, and the node did not answer
 *   |     |     v
 *   |     |    in-doubt ---- 3 no other node can repeat it: outcome unknown -----------------> failed
 *   |     |     |
 *   |     |     | 2, 3 an earlier try is found, or a node commits (*)
 *   |     v     v
 *   |    committed ---- 4 enough replicas have it -------------------------------------------> acknowledged
 *   |     |     |  `--- 4 too few have it at the deadline (**), or its lease is over --------> failed
 *   |     |     |
 *   |     |     | 4 enough replicas have it, but on one of them another version wins
 *   |     |     v
 *   |     |    contested ---- 6 that version rightly follows the write ----------------------> acknowledged
 *   |     |     |
 *   |     |     | 6 an older write may win
 *   |     |     v
 *   |     |    endangered ---- 7 a second write, or a rightful winner, is replicated --------> acknowledged
 *   |     |               `--- 7 that fails (**) --------------------------------------------> failed
 *   |     |
 *   |     | 4 it counts only if it has won against concurrent writes
 *   |     v
 *   |    unverified ---- 5 it has won, and enough replicas have it --------------------------> acknowledged
 *   |     |         `--- 5 too few have it (**), nobody can tell, or its If-Match has lost --> failed
 *   +-----+ 5 it has lost
 *   |
 *   |    outvoted: a committed patch for which too few replicas have voted in step 4
 *   |     |     `--- 5 its row is sealed, and it has won or the row has its values ----------> acknowledged
 *   |     |     `--- 5 nobody can tell (**), or its If-Match has lost -----------------------> failed
 *   +-----+ 5 it has lost
 *
 *   (*)  If an earlier try has left a request record (records.ts), the item gets the recorded answer at once.
 *   (**) With `onTimeout: degrade`, the item is acknowledged instead, with the level that it has reached.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { inLanes } from '../../postgres/await-all.ts';
import { pause, random, randomId } from '../../platform/runtime.ts';
import { isKind } from '../../postgres/classify.ts';
import { requestError } from '../../postgres/request-error.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { CommitProgress } from '../../postgres/transaction.pg.ts';
import { expectWriting } from '../replica/expected-topology.ts';
import type { Token } from '../replica/token.ts';
import { writeName, type KeyItem, type SecondWrite, type UnchangedKey } from '../replica/writes.ts';
import { withAcks, type Acknowledgement, type CommittedWrite } from './acknowledgement.ts';
import { fenceOtherTries, isFirstTry, mayFence, otherTryCounts } from './counting-triggers.ts';
import { outlastHiddenTries, requestToRemember } from './earlier-tries.ts';
import { earlierOutcomes, type EarlierOutcome } from './lost-writes.ts';
import { PatchVotes, type Candidate, type Verdict } from './patch-votes.ts';
import { countsAsRetry, isNotFound, type ItemResult, type Written } from './request.ts';
import {
  fulfils,
  judgeContestedWrites,
  notWrittenAgain,
  type BlindRequest,
  type Contested,
  type Remedy,
} from './superseded-writes.ts';
import type {
  Attempt,
  CheckAfterCommit,
  Committed,
  Outcomes,
  Redirected,
  RepeatRisk,
  Voting,
  WriteKind,
} from './write-kind.ts';
import { writeOrder } from './write-order.ts';
import { tokenOfWrites } from './write-token.ts';

type ItemState =
  | { readonly kind: 'unwritten' }
  | { readonly kind: 'in-doubt' }
  | { readonly kind: 'committed'; readonly commit: Committed }
  | {
      readonly kind: 'unverified';
      readonly commit: Committed;
      readonly acknowledgement: Acknowledgement;
      /** One of these writes must have won. A dot identifies a write by its node and a counter. */
      readonly tries: readonly Dot[];
    }
  | {
      readonly kind: 'outvoted';
      readonly commit: Committed;
      readonly acknowledgement: Acknowledgement;
      readonly verdict: Verdict;
    }
  | {
      readonly kind: 'contested';
      readonly commit: Committed;
      readonly result: Written;
      readonly winners: Contested['winners'];
    }
  | {
      readonly kind: 'endangered';
      readonly commit: Committed;
      readonly result: Written;
      readonly remedy: Remedy;
    }
  | { readonly kind: 'acknowledged'; readonly commit: Committed; readonly result: Written }
  | { readonly kind: 'failed'; readonly commit?: Committed | undefined; readonly error: PgquorumError };

type State<K extends ItemState['kind']> = Extract<ItemState, { readonly kind: K }>;
type FinalState = State<'acknowledged' | 'failed'>;

export interface Coordinated {
  /** The result of each item, by id. */
  readonly results: ReadonlyMap<string, ItemResult>;
  /** With this token, a later read can wait for the writes. Null if no token can cover them all. */
  readonly token: Token | null;
  /** The written keys for which the caller must store a request record before it answers, by id. */
  readonly records: ReadonlyMap<string, UnchangedKey>;
  readonly commits: readonly Committed[];
}

/** An outvoted seal pauses for a random time up to this, so that two writers do not keep outvoting each other. */
const sealPauseMs = 200;
const sealsAtOnce = 16;

export class Coordination<T extends KeyItem> {
  #attempt: Attempt;
  readonly #writeKind: WriteKind<T>;
  readonly #items: readonly T[];
  /** The state of each item, by id. */
  readonly #states = new Map<string, ItemState>();
  /** The writes that step 5 has found to have lost, by `writeName`. They no longer count as earlier tries. */
  readonly #lostTries = new Set<string>();
  /** The last redirect of each item, by id. */
  readonly #redirects = new Map<string, Redirected>();

  constructor(attempt: Attempt, writeKind: WriteKind<T>, items: readonly T[]) {
    this.#attempt = attempt;
    this.#writeKind = writeKind;
    this.#items = items;
    for (const { id } of items) this.#states.set(id, { kind: 'unwritten' });
  }

  /** Each step takes all items that are in its state, so that they share their round trips. */
  async run(): Promise<Coordinated> {
    await this.#checkPreconditions(); // 1
    if (this.#mayBeRetry()) await this.#findEarlierTries(this.#attempt, this.#uncommitted(this.#items)); // 2

    // Another round follows only after a redirect, or if step 5 has discarded a try, which then no longer counts. The
    // deadline is the last limit: after it, step 3 fails the items.
    let token: Token | null;
    do {
      await this.#commitItems(); // 3
      await this.#outlastHiddenTries(); // 4
      [, token] = await Promise.all([this.#replicateAndVerify(), this.#makeToken()]); // 4, 5
    } while (this.#uncommitted(this.#items).length > 0);

    const check = this.#checkAfterCommit();
    if (check !== null && this.#itemsIn('contested').length > 0) {
      await this.#judgeContested(check); // 6
      const hasWrittenAgain = await this.#rewriteEndangered(check); // 7
      if (hasWrittenAgain) token = await this.#makeToken();
    }
    return this.#collectResults(token);
  }

  /** Step 1. Nothing is written if the lease that the request names is over, or if too few replicas are up. */
  async #checkPreconditions(): Promise<void> {
    const { replicator } = this.#attempt;
    await replicator.checkFence(this.#attempt);
    for (const [shard, items] of Map.groupBy(this.#items, (item) => item.shard)) {
      const error = await replicator.whyUnreachable(this.#attempt, shard);
      if (error === null) continue;
      for (const { id } of items) this.#refuseItem(id, error);
    }
  }

  #mayBeRetry(): boolean {
    const isRepeatHarmful = this.#items.some((item) => this.#repeatRiskOf(item) !== 'none');
    return countsAsRetry(this.#attempt, this.#attempt.router.nodes, isRepeatHarmful);
  }

  /**
   * Step 2. Asks the nodes what they have written for the idempotency key. Beyond ONE, a retry writes only after a
   * majority has answered, so it cannot miss a try that was acknowledged. A write that is found takes the place of a
   * new one. It still goes through step 4, because its own try may have ended before that.
   */
  async #findEarlierTries(attempt: Attempt, items: readonly T[]): Promise<void> {
    if (items.length === 0 || !hasIdempotencyKey(attempt)) return;
    // This lookup would report a lost try again. It is off for all items, because the first round has looked them all
    // up. The coordinator still looks for other tries when it commits (`request.lost`).
    if (this.#lostTries.size > 0) return;
    const outcomes = await this.#writeKind.findEarlierTries?.(attempt, items);
    if (outcomes !== undefined) this.#recordOutcomes(outcomes);
  }

  /**
   * Step 3. Commits each item on the first of its replicas that can. If a node fails, the router takes its items to the
   * next node. That is safe even if the failed node has committed them: both writes have the same request id, and merge
   * as one. In a leased collection only one node may write a shard, so the router waits for the next such writer.
   */
  async #commitItems(): Promise<void> {
    const { router, collection, deadline } = this.#attempt;
    const items = this.#uncommitted(this.#items);
    const orderNodes = this.#writeKind.order ?? writeOrder;
    const preferred = new Map(this.#attempt.preferred);
    for (const [id, { target }] of this.#redirects) preferred.set(id, target);
    const options = { ...this.#attempt, preferred };
    await router.run(items, {
      collection,
      deadline,
      writes: true,
      waitsForLock: items.some((item) => this.#writeKind.waitsForLock?.(item)),
      order: (item, routing) => orderNodes(router, routing.collection, item, options),
      work: (node, routed, routing) => {
        // The router may have read a newer shard map. The later steps need it too.
        this.#attempt = { ...this.#attempt, collection: routing.collection };
        return this.#commitOnNode(this.#attempt, node, routed);
      },
      failed: (routed, cause, node) => this.#giveUpItems(routed, cause, node),
    });
  }

  /** Returns the items that the node has left to the next one. If it throws, the router decides by the error. */
  async #commitOnNode(attempt: Attempt, node: RoutedNode, routed: readonly T[]): Promise<T[]> {
    // A commit that got no answer may have succeeded, and may have reached other nodes.
    const sentBefore = routed.filter(({ id }) => this.#stateOf(id).kind !== 'unwritten');
    await this.#findEarlierTries(attempt, sentBefore);
    const items = this.#uncommitted(routed);
    if (items.length === 0) return [];

    const request =
      this.#lostTries.size > 0
        ? { ...attempt.request, lost: this.#lostTries, mayBeCommitted: true }
        : { ...attempt.request, mayBeCommitted: sentBefore.length > 0 };
    return this.#commitCountingOnce({ ...attempt, request }, node, items);
  }

  /** If the node refuses the items because triggers count, sends them again with a try id (counting-triggers.ts). */
  async #commitCountingOnce(attempt: Attempt, node: RoutedNode, items: readonly T[]): Promise<T[]> {
    const { counting, collection, request } = attempt;
    const commitWith = (tryId: string, sent: readonly T[]): Promise<T[]> =>
      this.#sendCommit({ ...attempt, request: { ...request, tryId } }, node, sent).catch((cause: unknown) => {
        throw hasCondition(cause, 'may_not_count') ? otherTryCounts() : cause;
      });
    if (isFirstTry(attempt) && counting.has(collection.name)) return commitWith(randomId(), items);
    try {
      return await this.#sendCommit(attempt, node, items);
    } catch (cause) {
      if (!hasCondition(cause, 'may_not_count')) throw cause;
      counting.add(collection.name);
      if (isFirstTry(attempt)) return commitWith(randomId(), items);
      if (!mayFence(attempt)) throw cause;
    }
    const { tryId, written } = await fenceOtherTries(attempt, node, items);
    await this.#findEarlierTries(attempt, items);
    const left = this.#uncommitted(items);
    if (left.some(({ id }) => written.has(id))) throw otherTryCounts();
    return left.length === 0 ? [] : commitWith(tryId, left);
  }

  async #sendCommit(attempt: Attempt, node: RoutedNode, items: readonly T[]): Promise<T[]> {
    const { router, collection, level, fence } = attempt;
    // Record the expected topology before `commit` fetches missing writes, so that the node refuses the commit if the
    // topology changes meanwhile.
    const expected = expectWriting(collection, items, { level, fence, nodes: router.nodes });
    const progress: CommitProgress = { commitSent: false, onCommit: () => node.commits.sent() };
    try {
      const outcomes = await this.#writeKind.commit(
        { ...attempt, node, expected, progress, redirects: this.#redirects },
        items,
      );
      this.#recordOutcomes(outcomes);
      return this.#uncommitted(items).filter(({ id }) => !outcomes.has(id));
    } catch (cause) {
      if (!progress.commitSent) throw cause;
      for (const { id } of items) this.#states.set(id, { kind: 'in-doubt' });
      // Without an idempotency key, an increment must not go to another node. This error stops the router.
      if (!hasIdempotencyKey(attempt) && items.some((item) => this.#repeatRiskOf(item) === 'applied-twice'))
        throw outcomeUnknown(cause);
      throw cause;
    }
  }

  #recordOutcomes(outcomes: Outcomes): void {
    for (const [id, outcome] of outcomes) {
      if ('target' in outcome) {
        this.#redirects.set(id, outcome);
      } else if ('error' in outcome) {
        // The commit that is in doubt may itself have caused the refusal, for example by deleting the row.
        const isCertain = this.#stateOf(id).kind === 'unwritten' || outcome.isRecorded === true;
        this.#refuseItem(id, isCertain ? outcome.error : outcomeUnknown(outcome.error));
      } else if (outcome.write.kind === 'found' && outcome.record !== undefined) {
        // A request record is stored only after the row has reached the consistency level.
        this.#states.set(id, { kind: 'acknowledged', commit: outcome, result: outcome.result });
      } else {
        this.#states.set(id, { kind: 'committed', commit: outcome });
      }
    }
  }

  /** `node` has refused the items. It is null if no node was left to ask. */
  async #giveUpItems(items: readonly T[], cause: unknown, node: RoutedNode | null): Promise<void> {
    const unwritten: T[] = [];
    for (const item of items) {
      if (this.#stateOf(item.id).kind === 'unwritten') unwritten.push(item);
      else this.#refuseItem(item.id, outcomeUnknown(cause));
    }
    if (unwritten.length === 0) return;
    const explained = await this.#writeKind.explainRefusal?.(this.#attempt, unwritten, cause, node);
    const error = explained ?? (await errorOfFailedWrite(this.#attempt, cause, node));
    for (const { id } of unwritten) this.#refuseItem(id, error);
  }

  #refuseItem(id: string, error: PgquorumError): void {
    // The router fails a whole group of items. An item whose earlier try was found meanwhile keeps that outcome.
    if (this.#needsCommit(id)) this.#states.set(id, { kind: 'failed', error });
  }

  /** The start of step 4 for earlier tries that were found. It does nothing while the clocks agree. */
  async #outlastHiddenTries(): Promise<void> {
    const found = this.#itemsIn('committed')
      .map(({ state }) => state.commit)
      .filter(({ write, isOperation }) => write.kind === 'found' && !isOperation);
    if (found.length === 0) return;
    const writes = found.map(({ write }) => write);
    const error = await outlastHiddenTries(this.#attempt, writes);
    if (error === null) return;
    for (const commit of found) this.#states.set(commit.write.id, { kind: 'failed', commit, error });
  }

  /**
   * Step 4. Waits until enough replicas have the committed writes, or until the deadline. If the change log does not
   * bring the writes in time, the replicator sends them. Patches also need the replicas' votes. Step 5 follows.
   */
  async #replicateAndVerify(): Promise<void> {
    const { replicator, request } = this.#attempt;
    const committed = this.#itemsIn('committed');
    const writes = committed.map(({ state }) => state.commit.write);
    const areOperations = committed.every(({ state }) => state.commit.isOperation);
    const patches = committed.filter(
      ({ item, state }) => this.#votingOf(item) !== null && !state.commit.isOperation,
    );
    const votes = new PatchVotes(
      this.#attempt,
      patches.flatMap(({ state }) => candidatesOf(state.commit)),
      'plain',
    );
    if (patches.length > 0) votes.askEarly();
    const acknowledgements = await replicator.replicate(this.#attempt, writes, {
      wantsWinners: this.#checkAfterCommit() !== null,
      // The replicas must remember the request for step 2 of a retry. An operation on CRDT fields names it anyway.
      request: areOperations ? undefined : requestToRemember(request),
    });

    const voted = patches
      .map(({ item }) => item.id)
      .filter((id) => this.#promisesQuorum(acknowledgements.get(id)!));
    if (voted.length > 0) await votes.collect(voted, acknowledgements);

    for (const { item, state } of committed) {
      const { commit } = state;
      const acknowledgement = acknowledgements.get(item.id)!;
      const verdict = voted.includes(item.id) ? votes.verdictOf(item.id) : 'safe';
      const tries = this.#triesToVerify(commit);
      if (verdict !== 'safe')
        this.#states.set(item.id, { kind: 'outvoted', commit, acknowledgement, verdict });
      else if (tries.length > 0)
        this.#states.set(item.id, { kind: 'unverified', commit, acknowledgement, tries });
      else this.#states.set(item.id, this.#stateAfterReplication(item, commit, acknowledgement));
    }
    if (this.#itemsIn('unverified').length > 0) await this.#verifyTries();
    await inLanes(this.#itemsIn('outvoted'), sealsAtOnce, async ({ item, state }) => {
      this.#states.set(item.id, await this.#stateAfterSeal(item, state));
    });
  }

  /** Whether the caller will be told that the write has reached QUORUM or ALL. */
  #promisesQuorum({ kind, reached, refusal }: Acknowledgement): boolean {
    return (
      reached !== 'one' && refusal === undefined && (kind === 'met' || this.#attempt.onTimeout === 'degrade')
    );
  }

  /** If false, an earlier try may have acknowledged the write. */
  #isOfThisTry({ write }: Committed): boolean {
    return (
      write.kind === 'new' || !hasIdempotencyKey(this.#attempt) || this.#attempt.keyed?.isRetry === false
    );
  }

  /** Step 5 for an outvoted patch (patch-votes.ts). */
  async #stateAfterSeal(
    item: T,
    { commit, acknowledgement, verdict }: State<'outvoted'>,
  ): Promise<ItemState> {
    const { router, deadline } = this.#attempt;
    const { seal, isConditional } = this.#votingOf(item)!;
    const tries = candidatesOf(commit);
    const isOfThisTry = this.#isOfThisTry(commit);
    if (seal === null) await pause(sealPauseMs * random(), deadline.signal);
    else {
      const sealed = await seal();
      if (isPgquorumError(sealed)) return this.#failOrDegrade(commit, commit.result, patchInDoubt(sealed));
      const recorded = withRequestRecord(commit);
      // It does not matter which write has brought the values, unless the patch had to replace a certain version.
      if (sealed.hasValues === true && !isConditional)
        return this.#stateAfterReplication(item, recorded, acknowledgement);
      const outcomes = await earlierOutcomes(router.replicas, this.#attempt, tries, { areSealed: true });
      if (outcomes.includes('won'))
        return this.#stateAfterVerification(item, { commit: recorded, acknowledgement }, outcomes);
      // A patch that may have won, or that an earlier try may have acknowledged, is not applied again. It could undo
      // the writes that have followed it.
      const doubt = outcomes.find(isPgquorumError);
      if (doubt !== undefined || (isOfThisTry ? isConditional : verdict === 'undecided'))
        return this.#failOrDegrade(commit, commit.result, patchInDoubt(doubt));
      if (commit.onLoss.kind === 'fail') return { kind: 'failed', error: commit.onLoss.error };
    }
    for (const { dot } of tries) this.#lostTries.add(writeName(item.id, dot));
    // The reason for a redirect may be over. The next try would then outvote the patches on the usual node.
    this.#redirects.delete(item.id);
    // Readers may have seen the patch before it lost. So no later error of this try may say that nothing was written.
    return { kind: isOfThisTry && seal !== null ? 'in-doubt' : 'unwritten' };
  }

  /** Returns the writes of which one must have won against concurrent writes, or none if the item may lose. */
  #triesToVerify({ onLoss }: Committed): readonly Dot[] {
    switch (onLoss.kind) {
      case 'accept':
        // The usual case. Concurrent writes are all acknowledged, and the loser is kept as a conflict.
        return [];
      case 'redo-if-leased':
        // An earlier try. A former writer of the shard may have committed it, unseen by the next writer.
        return this.#attempt.collection.writers === undefined ? [] : onLoss.tries;
      case 'fail':
        // An earlier try with If-Match. Another write may have replaced the same version.
        return onLoss.tries;
    }
  }

  #stateAfterReplication(
    item: T,
    commit: Committed,
    acknowledgement: Acknowledgement,
  ): FinalState | State<'contested'> {
    const isRepeatable = commit.write.kind === 'found' || this.#repeatRiskOf(item) !== 'applied-twice';
    // This is an error if a lease is over, or if too few replicas have the write and the caller accepts no lower level.
    const result = withAcks(this.#attempt, commit.result, acknowledgement, isRepeatable);
    if ('error' in result) return { kind: 'failed', commit, error: result.error };

    const { winners, reached } = acknowledgement;
    // A write that was degraded to ONE promises no order.
    if (winners === undefined || winners.size === 0 || reached === 'one')
      return { kind: 'acknowledged', commit, result };
    return { kind: 'contested', commit, result, winners };
  }

  /** Step 5. Asks the replicas whether the tries of the unverified items have won or lost (lost-writes.ts). */
  async #verifyTries(): Promise<void> {
    const { router, request } = this.#attempt;
    const unverified = this.#itemsIn('unverified');
    const tries = unverified.flatMap(({ item: { id, shard }, state }) =>
      state.tries.map((dot) => ({ id, shard, dot })),
    );
    // A request must not fail because it has lost against a try of its own. Its id lets the nodes report such a try.
    const failsOnLoss = unverified.some(({ state }) => state.commit.onLoss.kind === 'fail');
    const outcomes = await earlierOutcomes(router.replicas, this.#attempt, tries, {
      request: failsOnLoss ? request.id : undefined,
    });

    for (const { item, state } of unverified) {
      const outcomesOfItem = outcomes.splice(0, state.tries.length);
      if (outcomesOfItem.every((outcome) => outcome === 'lost')) this.#discardLostTries(item, state);
      else this.#states.set(item.id, this.#stateAfterVerification(item, state, outcomesOfItem));
    }
  }

  #discardLostTries({ id }: T, { commit: { onLoss }, tries }: State<'unverified'>): void {
    for (const dot of tries) this.#lostTries.add(writeName(id, dot));
    if (onLoss.kind === 'fail') this.#states.set(id, { kind: 'failed', error: onLoss.error });
    else this.#states.set(id, { kind: 'unwritten' });
  }

  #stateAfterVerification(
    item: T,
    { commit, acknowledgement }: Pick<State<'unverified'>, 'commit' | 'acknowledgement'>,
    outcomes: readonly EarlierOutcome[],
  ): ItemState {
    if (outcomes.includes('won')) {
      const result = commit.resultOf?.(outcomes.map((outcome) => outcome === 'won')) ?? commit.result;
      return this.#stateAfterReplication(item, { ...commit, result }, acknowledgement);
    }
    // Nobody can tell whether a try has won. If the replication has failed too, its error is the one to report.
    const state = this.#stateAfterReplication(item, commit, acknowledgement);
    if (state.kind === 'failed') return state;
    return { kind: 'failed', commit, error: outcomes.find(isPgquorumError)! };
  }

  /**
   * Returns null unless the writes need steps 6 and 7.
   *
   * A coordinator may lack a write that was acknowledged earlier. If its clock is behind too, the new write loses
   * against the older one. A write that depends on the row, such as a patch, prevents that: its coordinator first
   * fetches the key's writes from a majority. A plain upsert or delete saves that round trip, and is checked
   * afterwards. Any two majorities overlap, so in step 4 some replica reports that another version wins.
   */
  #checkAfterCommit(): CheckAfterCommit<T> | null {
    const { level, collection } = this.#attempt;
    // ONE promises no order. In a leased collection, the only writer of a shard has all earlier writes.
    if (level === 'one' || collection.writers !== undefined) return null;
    return this.#writeKind.checkAfterCommit?.(collection) ?? null;
  }

  /**
   * Step 6. Decides which contested writes can be acknowledged as they are (superseded-writes.ts). A winner is rightful
   * if it fulfils the request: it has seen the write, belongs to the same request, or is a delete like the request.
   */
  async #judgeContested({ deletes }: CheckAfterCommit<T>): Promise<void> {
    const { router, request } = this.#attempt;
    const contested = this.#itemsIn('contested');
    const writes = contested.map(({ state }) => ({ write: state.commit.write, winners: state.winners }));
    const { carried, remedies } = await judgeContestedWrites(router.replicas, this.#attempt, writes, {
      id: request.id,
      deletes,
    });

    for (const { item, state } of contested) {
      const { result } = state;
      // A write is "carried" if it is done only because a majority has a rightful winner in its place.
      const commit = carried.has(item.id) ? withRequestRecord(state.commit) : state.commit;
      const remedy = remedies.get(item.id);
      if (remedy === undefined) this.#states.set(item.id, { kind: 'acknowledged', commit, result });
      // Only a concurrent write can have won, which is an ordinary conflict.
      else if (commit.hadTryId === true)
        this.#states.set(item.id, { kind: 'acknowledged', commit: withRequestRecord(commit), result });
      else this.#states.set(item.id, { kind: 'endangered', commit, result, remedy });
    }
  }

  /**
   * Step 7. Takes the endangered items through steps 3 and 4 again, in a coordination of their own. This time the
   * coordinator first fetches the key's writes from a majority, so there is never a third time. `SecondWriteGuard` then
   * looks at the current version of each key:
   * - If it is a rightful winner, nothing is written, and that winner is replicated instead.
   * - Otherwise, with the remedy `write-again`, the key is written a second time, and that write is replicated.
   * - Otherwise a second write is not allowed, and the remedy is the result: `acknowledge` or `fail`.
   *
   * So items with these two remedies come here only for the first case. With `acknowledge`, step 6 has seen a rightful
   * winner on too few replicas. Until a majority has that winner, a read could still return an older write.
   *
   * Returns whether anything was written.
   */
  async #rewriteEndangered({ deletes, secondWriteKind }: CheckAfterCommit<T>): Promise<boolean> {
    const endangered = this.#itemsIn('endangered');
    if (endangered.length === 0) return false;
    const { request } = this.#attempt;
    const guard = new SecondWriteGuard(
      { id: request.id, deletes },
      endangered.map(({ state }) => state),
    );
    const second = new Coordination(
      // `bodyHash: null` skips the lookup of earlier tries, which would only return the first write again.
      { ...this.#attempt, request: { id: request.id, bodyHash: null, mustNotCount: true } },
      secondWriteKind((node) => guard.onNode(node)),
      endangered.map(({ item }) => item),
    );
    await second.#commitItems();
    const rewritten = new Set(second.#commits().map(({ write }) => write.id));

    // Each item that was not written again either gets a winner to replicate, or ends here.
    for (const { item, state } of endangered) {
      const secondState = second.#stateOf(item.id);
      if (secondState.kind !== 'failed') continue;
      const winner = guard.rightfulWinners.get(item.id);
      // If the guard has prevented the write, the key is reported as not found. The winner then takes its place.
      if (winner !== undefined && isNotFound(secondState)) {
        const commit: Committed = { write: winner, result: state.result, onLoss: { kind: 'accept' } };
        second.#states.set(item.id, { kind: 'committed', commit });
      } else {
        this.#states.set(item.id, this.#stateWithoutSecondWrite(state, secondState.error));
      }
    }

    // The replicas must remember the idempotency key with these writes too.
    second.#attempt = { ...second.#attempt, request };
    await second.#replicateAndVerify();
    for (const { item, state } of this.#itemsIn('endangered')) {
      const secondState = second.#finalStateOf(item.id);
      if (rewritten.has(item.id)) this.#states.set(item.id, secondState);
      else this.#states.set(item.id, stateAfterReplicatingWinner(state.commit, secondState));
    }
    return rewritten.size > 0;
  }

  /** The end of an endangered item for which there is neither a second write nor a rightful winner. */
  #stateWithoutSecondWrite(
    { commit, result, remedy }: State<'endangered'>,
    cause: PgquorumError,
  ): FinalState {
    switch (remedy.kind) {
      case 'write-again':
        return this.#failOrDegrade(commit, result, notWrittenAgain(cause));
      case 'acknowledge':
        // An earlier try has taken effect.
        return { kind: 'acknowledged', commit, result };
      case 'fail':
        // Too few replicas have answered to tell whether an earlier try has taken effect.
        return this.#failOrDegrade(commit, result, remedy.error);
    }
  }

  /** The end of a write that is committed, but may lose against an older one. That is all that ONE promises. */
  #failOrDegrade(commit: Committed, result: Written, error: PgquorumError): FinalState {
    return this.#attempt.onTimeout === 'degrade' && error.entry.retry
      ? { kind: 'acknowledged', commit, result: { ...result, reached: 'one' } }
      : { kind: 'failed', commit, error };
  }

  #makeToken(): Promise<Token | null> {
    const writes = this.#commits().map(({ write }) => write);
    return tokenOfWrites(this.#attempt, writes, this.#attempt.router.replicas);
  }

  #collectResults(token: Token | null): Coordinated {
    const results = new Map<string, ItemResult>();
    const records = new Map<string, UnchangedKey>();
    for (const { id } of this.#items) {
      const state = this.#finalStateOf(id);
      results.set(id, state.kind === 'acknowledged' ? state.result : { id, error: state.error });
      if (state.commit?.record !== undefined) records.set(id, state.commit.record);
    }
    return { results, token, records, commits: this.#commits() };
  }

  #stateOf(id: string): ItemState {
    return this.#states.get(id)!;
  }

  #finalStateOf(id: string): FinalState {
    const state = this.#stateOf(id);
    switch (state.kind) {
      case 'acknowledged':
      case 'failed':
        return state;
      case 'unwritten':
      case 'in-doubt':
      case 'committed':
      case 'unverified':
      case 'outvoted':
      case 'contested':
      case 'endangered':
        throw new PgquorumError('internal', `a write has ended in the state ${state.kind}`);
    }
  }

  #itemsIn<K extends ItemState['kind']>(kind: K): { readonly item: T; readonly state: State<K> }[] {
    return this.#items
      .filter(({ id }) => this.#stateOf(id).kind === kind)
      .map((item) => ({ item, state: this.#stateOf(item.id) as State<K> }));
  }

  /** Those of the items that still need a node to commit them. */
  #uncommitted(items: readonly T[]): T[] {
    return items.filter(({ id }) => this.#needsCommit(id));
  }

  #needsCommit(id: string): boolean {
    const { kind } = this.#stateOf(id);
    return kind === 'unwritten' || kind === 'in-doubt';
  }

  #commits(): Committed[] {
    return [...this.#states.values()].map(commitOf).filter((commit) => commit !== undefined);
  }

  #votingOf(item: T): Voting | null {
    return this.#writeKind.voting?.(this.#attempt, item) ?? null;
  }

  #repeatRiskOf(item: T): RepeatRisk {
    return this.#writeKind.repeatRisk?.(item) ?? 'none';
  }
}

/** Keeps step 7 from making a request take effect twice. It is asked about each key while the transaction is open. */
class SecondWriteGuard {
  /** The current versions that have made a second write needless, by id. */
  readonly rightfulWinners = new Map<string, CommittedWrite>();
  readonly #request: BlindRequest;
  readonly #endangered: ReadonlyMap<string, State<'endangered'>>;

  constructor(request: BlindRequest, endangered: readonly State<'endangered'>[]) {
    this.#request = request;
    this.#endangered = new Map(endangered.map((state) => [state.commit.write.id, state]));
  }

  onNode(node: RoutedNode): SecondWrite {
    return {
      first: new Map([...this.#endangered].map(([id, { commit }]) => [id, commit.write.dots[0]!])),
      skipsKey: (id, current) => {
        const { commit, remedy } = this.#endangered.get(id)!;
        if (current !== undefined && fulfils(current, commit.write, this.#request)) {
          const { shard } = commit.write;
          this.rightfulWinners.set(id, {
            kind: 'found',
            id,
            shard,
            dots: [current.dot],
            coordinator: node.name,
          });
          return true;
        }
        // A transaction that has failed since may have seen another version.
        this.rightfulWinners.delete(id);
        // If an earlier try may have been acknowledged, a second write could undo the writes that followed it.
        return remedy.kind !== 'write-again';
      },
    };
  }
}

/** The item keeps its first write, and succeeds or fails with the replication of the rightful winner. */
function stateAfterReplicatingWinner(firstCommit: Committed, winnerState: FinalState): FinalState {
  const isOnMajority = winnerState.kind === 'acknowledged' && winnerState.result.reached !== 'one';
  return { ...winnerState, commit: isOnMajority ? withRequestRecord(firstCommit) : firstCommit };
}

/** Another write has fulfilled the request. It may be replaced before a retry comes, so a record must say so. */
function withRequestRecord(commit: Committed): Committed {
  const { id, dots } = commit.write;
  const { origin, counter } = dots[0]!;
  return { ...commit, record: { id, origin, counter: String(counter) } };
}

/** The commit of an item, if one is known. A failed item may have one too. */
function commitOf(state: ItemState): Committed | undefined {
  switch (state.kind) {
    case 'unwritten':
    case 'in-doubt':
      return undefined;
    case 'committed':
    case 'unverified':
    case 'outvoted':
    case 'contested':
    case 'endangered':
    case 'acknowledged':
    case 'failed':
      return state.commit;
  }
}

/** The writes of the row that the tries of a patch have made. */
function candidatesOf({ write: { id, shard, dots }, onLoss, result }: Committed): Candidate[] {
  if (onLoss.kind === 'accept') return [{ id, shard, dot: dots[0]!, hlc: result.version.hlc }];
  return onLoss.tries.map((dot) => ({ id, shard, dot, hlc: null }));
}

const patchInDoubt = (cause?: PgquorumError): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    `the patch is committed, but a patch on another node may win against it${cause ? `: ${cause.detail}` : ''}`,
    { cause },
  );

const hasIdempotencyKey = ({ request }: Attempt): boolean => request.bodyHash !== null;

const outcomeUnknown = (cause: unknown): PgquorumError =>
  hasCode(cause, 'write_outcome_unknown')
    ? cause
    : new PgquorumError(
        'write_outcome_unknown',
        hasCondition(cause, 'may_not_count')
          ? 'the write may be committed or may have lost a conflict, and a trigger would count a second write too'
          : 'the connection was lost during the commit, and no other node could repeat the write',
        { cause },
      );

/** The error for the caller when no node has done the write. `node` is the one that refused it. */
export async function errorOfFailedWrite(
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
