/**
 * Collects the replicas' votes on committed patches (phase 2 in patch-reservations.ts). coordination.ts calls
 * `replicateWithVotes` for plain patches. Transactions use `PatchVotes` directly.
 *
 * A patch with a majority of the votes is safe. An outvoted patch may be in the row or not, and a late patch may still
 * change that. So the gateway seals the row of a plain patch: it writes the row again unchanged, as a patch that does
 * get its majority. After that, the outvoted patch has won or lost for good (lost-writes.ts).
 *
 * Invariant: a patch that was acknowledged never counts as outvoted, so no retry applies it again. No vote for it
 * turns against it, and a patch that has won by a seal is acknowledged only when a majority has a record of that.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { everyReplica, isMet, type ReplicaLists } from '../../model/consistency.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { pause, random } from '../../platform/runtime.ts';
import { inLanes } from '../../postgres/await-all.ts';
import { isKind } from '../../postgres/classify.ts';
import { deadlineIn, within } from '../../postgres/deadline.ts';
import { sessionTimeoutMs } from '../../postgres/timeouts.ts';
import { expectedKeys, replicaLists } from '../replica/expected-topology.ts';
import { writeName, type Vote, type VoteQuery, type KeyItem } from '../replica/writes.ts';
import { enough } from '../routing/router.ts';
import type { Acknowledgement } from './acknowledgement.ts';
import { hasIdempotencyKey } from './earlier-tries.ts';
import { withRequestRecord, type ItemState, type ItemStates, type State } from './item-states.ts';
import { earlierOutcomes, stateAfterVerification, verifyTries } from './lost-writes.ts';
import type { Attempt, Committed } from './write-kind.ts';

/** One try of a patch. */
export type Candidate = KeyItem & VoteQuery['patches'][number];

type VoteContext = Pick<Attempt, 'router' | 'collection' | 'deadline'> & {
  readonly request: { readonly id: string };
};

/**
 * `undecided`: the silent replicas could make a majority for the patch. For a plain patch, unsure replicas count as
 * silent. For a transaction, the replicas that the change log has not reached yet do.
 */
export type Verdict = 'safe' | 'outvoted' | 'undecided';

const askMs = 2000;
const askAgainMs = 100;
/** The change log and a question of the gateway travel the same distance, so the log is at most a little later. */
const earlyWaitMs = 50;
/** An outvoted seal pauses for a random time up to this, so that two writers do not keep outvoting each other. */
const sealPauseMs = 200;
const sealsAtOnce = 16;

/** Steps 4 and 5 for a kind of write that may need votes. `replicate` is step 4 of any other write. */
export async function replicateWithVotes(
  states: ItemStates,
  replicate: (states: ItemStates) => Promise<Map<string, Acknowledgement>>,
): Promise<void> {
  const { attempt, writeKind } = states;
  const patches = states
    .itemsIn('committed')
    .filter(({ item, state }) => writeKind.voting!(attempt, item) !== null && !state.commit.isOperation);
  const candidates = patches.flatMap(({ state }) => candidatesOf(state.commit));
  const votes = new PatchVotes(attempt, candidates, 'plain');
  if (patches.length > 0) votes.askEarly();
  const acknowledgements = await replicate(states);

  const voted = patches.filter(({ item }) => promisesQuorum(attempt, acknowledgements.get(item.id)!));
  const ids = voted.map(({ item }) => item.id);
  if (ids.length > 0) await votes.collect(ids, acknowledgements);
  for (const { item, state } of voted) {
    const verdict = votes.verdictOf(item.id);
    if (verdict === 'safe') continue;
    const acknowledgement = acknowledgements.get(item.id)!;
    states.set(item.id, { kind: 'outvoted', commit: state.commit, acknowledgement, verdict });
  }
  states.recordAcknowledgements(acknowledgements);
  if (states.itemsIn('unverified').length > 0) await verifyTries(states);
  await inLanes(states.itemsIn('outvoted'), sealsAtOnce, async ({ item, state }) => {
    states.set(item.id, await stateAfterSeal(states, item, state));
  });
}

/** The writes of the row that the tries of a patch have made. */
function candidatesOf({ write: { id, shard, dots }, onLoss, result }: Committed): Candidate[] {
  if (onLoss.kind === 'accept') return [{ id, shard, dot: dots[0]!, hlc: result.version.hlc }];
  return onLoss.tries.map((dot) => ({ id, shard, dot, hlc: null }));
}

/** Whether the caller will be told that the write has reached QUORUM or ALL. */
const promisesQuorum = (
  { onTimeout }: Attempt,
  { kind, reached, refusal, shortfall }: Acknowledgement,
): boolean =>
  reached !== 'one' && (refusal ?? shortfall) === undefined && (kind === 'met' || onTimeout === 'degrade');

/** Step 5 for an outvoted patch. */
async function stateAfterSeal(
  states: ItemStates,
  item: KeyItem,
  { commit, acknowledgement, verdict }: State<'outvoted'>,
): Promise<ItemState> {
  const { attempt, writeKind } = states;
  const { router, deadline, keyed } = attempt;
  const { seal, isConditional } = writeKind.voting!(attempt, item)!;
  const tries = candidatesOf(commit);
  // If false, an earlier try may have acknowledged the write.
  const isOfThisTry = commit.write.kind === 'new' || !hasIdempotencyKey(attempt) || keyed?.isRetry === false;
  if (seal === null) await pause(sealPauseMs * random(), deadline.signal);
  else {
    const sealed = await seal();
    if (isPgquorumError(sealed)) return states.failOrDegrade(commit, commit.result, patchInDoubt(sealed));
    const recorded = withRequestRecord(commit);
    // It does not matter which write has brought the values, unless the patch had to replace a certain version.
    if (sealed.hasValues === true && !isConditional)
      return states.afterReplication(item, recorded, acknowledgement);
    const outcomes = await earlierOutcomes(router.replicas, attempt, tries, { areSealed: true });
    if (outcomes.includes('won'))
      return stateAfterVerification(states, item, { commit: recorded, acknowledgement }, outcomes);
    // A patch that may have won, or that an earlier try may have acknowledged, is not applied again. It could undo
    // the writes that have followed it.
    const doubt = outcomes.find(isPgquorumError);
    if (doubt !== undefined || (isOfThisTry ? isConditional : verdict === 'undecided'))
      return states.failOrDegrade(commit, commit.result, patchInDoubt(doubt));
    if (commit.onLoss.kind === 'fail') return { kind: 'failed', error: commit.onLoss.error };
  }
  for (const { dot } of tries) states.lostTries.add(writeName(item.id, dot));
  // The reason for a redirect may be over. The next try would then outvote the patches on the usual node.
  states.redirects.delete(item.id);
  // Readers may have seen the patch before it lost. So no later error of this try may say that nothing was written.
  return { kind: isOfThisTry && seal !== null ? 'in-doubt' : 'unwritten' };
}

const patchInDoubt = (cause?: PgquorumError): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    `the patch is committed, but a patch on another node may win against it${cause ? `: ${cause.detail}` : ''}`,
    { cause },
  );

export class PatchVotes {
  readonly #attempt: VoteContext;
  readonly #kind: 'plain' | 'transaction';
  /** The votes on each candidate, by node name. */
  readonly #votes: ReadonlyMap<Candidate, Map<string, Vote>>;
  readonly #candidatesById: ReadonlyMap<string, readonly Candidate[]>;
  #collection: CollectionRow;
  #isMapStale = false;
  #early: readonly Promise<void>[] = [];

  constructor(attempt: VoteContext, candidates: readonly Candidate[], kind: 'plain' | 'transaction') {
    this.#kind = kind;
    this.#attempt = attempt;
    this.#collection = attempt.collection;
    // A node commits a plain patch only if it votes for it.
    const ownVote = ({ dot }: Candidate) =>
      new Map<string, Vote>(kind === 'plain' ? [[attempt.router.nodes.nameOf(dot.origin), 'for']] : []);
    this.#votes = new Map(candidates.map((candidate) => [candidate, ownVote(candidate)]));
    this.#candidatesById = Map.groupBy(candidates, ({ id }) => id);
  }

  /** Asks far replicas while the patches are still on their way there. That saves a round trip between regions. */
  askEarly(): void {
    const { nodes } = this.#attempt.router;
    const near = nodes.all.filter(({ isUp, isFar }) => isUp && !isFar).map(({ name }) => name);
    const needingFar = [...this.#votes].filter(
      ([candidate, votes]) => !isMet('quorum', this.#setsOf(candidate), new Set([...near, ...votes.keys()])),
    );
    this.#early = this.#ask(
      needingFar.map(([candidate]) => candidate),
      earlyWaitMs,
    );
  }

  /** Call this when a majority has the patches of these keys. Asks until a majority has answered, or time is over. */
  async collect(
    ids: readonly string[],
    acknowledgements: ReadonlyMap<string, Acknowledgement>,
  ): Promise<void> {
    const { router, deadline } = this.#attempt;
    const unsafe = (): Candidate[] =>
      ids.filter((id) => this.verdictOf(id) !== 'safe').flatMap((id) => this.#candidatesById.get(id)!);
    const isAnswered = (candidate: Candidate): boolean =>
      this.#kind === 'plain'
        ? isMet('quorum', this.#setsOf(candidate), new Set(this.#votes.get(candidate)!.keys()))
        : this.#verdictOn(candidate) === 'outvoted';
    // Each vote costs a commit. The replicas that are known to have the patches usually suffice.
    const acked = new Set(ids.flatMap((id) => acknowledgements.get(id)?.acks ?? []));
    if (unsafe().length > 0 && this.#early.length === 0) {
      this.#early = this.#ask(unsafe(), 0, acked);
      // After this time, the other replicas are asked too.
      await within(
        deadlineIn(askAgainMs),
        enough(this.#early, () => unsafe().length === 0),
      ).catch(() => undefined);
    }
    const askAll = async (): Promise<boolean> => {
      if (unsafe().length === 0) return true;
      await enough([...this.#early, ...this.#ask(unsafe(), 0)], () => unsafe().length === 0);
      if (unsafe().length === 0 || !this.#isMapStale) return unsafe().every(isAnswered);
      this.#isMapStale = false;
      // If no node can be asked, the old map leaves the verdict undecided.
      const known = this.#collection;
      this.#collection = await router.directory.newerThan(known, deadline).catch(() => known);
      return false;
    };
    await until(askAll, { everyMs: askAgainMs, deadline });
  }

  /** The verdict on the best try of the key's patch. */
  verdictOf(id: string): Verdict {
    const verdicts = this.#candidatesById.get(id)!.map((candidate) => this.#verdictOn(candidate));
    if (verdicts.includes('safe')) return 'safe';
    return verdicts.includes('undecided') ? 'undecided' : 'outvoted';
  }

  #verdictOn(candidate: Candidate): Verdict {
    const votes = this.#votes.get(candidate)!;
    const sets = this.#setsOf(candidate);
    const hasMajority = (...counted: (Vote | undefined)[]): boolean =>
      isMet('quorum', sets, new Set(everyReplica(sets).filter((name) => counted.includes(votes.get(name)))));
    if (hasMajority('for') || [...votes.values()].includes('sealed')) return 'safe';
    return hasMajority('for', this.#kind === 'plain' ? 'unsure' : 'absent', undefined)
      ? 'undecided'
      : 'outvoted';
  }

  /** The promises never reject. */
  #ask(candidates: readonly Candidate[], waitMs: number, only?: ReadonlySet<string>): Promise<void>[] {
    return this.#attempt.router.nodes.all.flatMap((node) => {
      if (only?.has(node.name) === false) return [];
      const patches = candidates.filter(
        (candidate) =>
          everyReplica(this.#setsOf(candidate)).includes(node.name) &&
          this.#votes.get(candidate)!.get(node.name) !== 'for',
      );
      return node.isUp && patches.length > 0 ? [this.#askNode(node, patches, waitMs)] : [];
    });
  }

  async #askNode(node: RoutedNode, patches: readonly Candidate[], waitMs: number): Promise<void> {
    const { router, request } = this.#attempt;
    // The deadline of the request may be over: a patch at ALL is degraded to QUORUM only then.
    const deadline = deadlineIn(sessionTimeoutMs(node.address, askMs));
    const keys = expectedKeys({ collection: this.#collection, deadline }, patches, router.nodes);
    try {
      const votes = await router.replicas.of(node).readVotes(keys, { request: request.id, patches, waitMs });
      for (const [at, vote] of votes.entries())
        if (vote !== 'absent' || waitMs === 0) this.#votes.get(patches[at]!)!.set(node.name, vote);
    } catch (cause) {
      // The patches are committed, so no error may end the request. The node counts as silent.
      this.#isMapStale ||= isKind(cause, 'stale-map');
    }
  }

  #setsOf({ shard }: KeyItem): ReplicaLists {
    return replicaLists(this.#collection, shard, this.#attempt.router.nodes);
  }
}
