/**
 * Finds out whether the write of an earlier try has lost against a concurrent write (step 5 of coordination.ts).
 *
 * Invariant: an earlier try that must have won (`LossRule`) is acknowledged only if it has won, and is discarded only
 * if it has lost. If the replicas cannot tell, the outcome is unknown.
 *
 * A write may have reached the replicas without ever becoming the current version of its row. For example, an old
 * writer of a leased collection may have committed a write while the new writer changed the same row. Such a write must
 * not be acknowledged when its request is repeated. A write has lost if the newest version of its key has not seen it.
 * That test fails once the key is written again, because the new version has seen both winner and loser. Then the loss
 * shows in the conflict record, or in the writer's entry in pgquorum.lost_write. That table also covers writes that
 * have no conflict record, because the old writer had overwritten them.
 */
import type { RoutedNode, RoutedNodes } from '../../nodes/index.ts';
import { mergesColumns } from '../../tables/conflict-rules.ts';
import { versionEpoch } from '../../tables/epoch.ts';
import { leaseOfShard } from '../../tables/writers.ts';
import { covers } from '../../model/clocks/clock.ts';
import { sameDot, type Dot } from '../../model/clocks/dot.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import {
  compareVersions,
  versionFrom,
  type ShardNumber,
  type Version,
} from '../../model/versioning/version.ts';
import { hasCode, isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { deadlineIn } from '../../postgres/deadline.ts';
import { requestError } from '../../postgres/request-error.ts';
import { sessionTimeoutMs } from '../../postgres/timeouts.ts';
import { replicaLists } from '../replica/expected-topology.ts';
import type { Replicas, Fate, FateQuery } from '../replica/port.ts';
import { writeName, type KeyItem } from '../replica/writes.ts';
import { cannotAnswer } from '../routing/router.ts';
import type { LevelContext } from './acknowledgement.ts';
import type { ItemState, ItemStates, State } from './item-states.ts';

/** A write of a row. Operations on CRDT fields cannot lose. */
export interface EarlierWrite {
  readonly id: string;
  readonly shard: ShardNumber;
  readonly dot: Dot;
}

/**
 * `won`: the write is in the row, or was there until a later write replaced it. An error says why the outcome is
 * unknown.
 */
export type EarlierOutcome = 'won' | 'lost' | PgquorumError;

export interface EarlierOptions {
  /**
   * The id of the request. Set it if `writes` has all tries that the caller knows. If the nodes report that another try
   * has won, the outcome is then unknown instead of `lost`.
   */
  readonly request?: string | undefined;
  /** Set for outvoted patches, after their rows were sealed (patch-votes.ts). `won` is then certain and final. */
  readonly areSealed?: boolean;
}

const otherTry = (): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'this request was committed on several nodes, and not all have answered',
  );

/** Step 5. Asks the replicas whether the tries of the unverified items have won or lost. */
export async function verifyTries(states: ItemStates): Promise<void> {
  const { router, request } = states.attempt;
  const unverified = states.itemsIn('unverified');
  const tries = unverified.flatMap(({ item: { id, shard }, state }) =>
    state.tries.map((dot) => ({ id, shard, dot })),
  );
  // A request must not fail because it has lost against a try of its own. Its id lets the nodes report such a try.
  const failsOnLoss = unverified.some(({ state }) => state.commit.onLoss.kind === 'fail');
  const outcomes = await earlierOutcomes(router.replicas, states.attempt, tries, {
    request: failsOnLoss ? request.id : undefined,
  });

  for (const { item, state } of unverified) {
    const outcomesOfItem = outcomes.splice(0, state.tries.length);
    if (outcomesOfItem.every((outcome) => outcome === 'lost')) discardLostTries(states, item, state);
    else states.set(item.id, stateAfterVerification(states, item, state, outcomesOfItem));
  }
}

function discardLostTries(
  states: ItemStates,
  { id }: KeyItem,
  { commit: { onLoss }, tries }: State<'unverified'>,
): void {
  for (const dot of tries) states.lostTries.add(writeName(id, dot));
  if (onLoss.kind === 'fail') states.set(id, { kind: 'failed', error: onLoss.error });
  else states.set(id, { kind: 'unwritten' });
}

export function stateAfterVerification(
  states: ItemStates,
  item: KeyItem,
  { commit, acknowledgement }: Pick<State<'unverified'>, 'commit' | 'acknowledgement'>,
  outcomes: readonly EarlierOutcome[],
): ItemState {
  if (outcomes.includes('won')) {
    const result = commit.resultOf?.(outcomes.map((outcome) => outcome === 'won')) ?? commit.result;
    return states.afterReplication(item, { ...commit, result }, acknowledgement);
  }
  // Nobody can tell whether a try has won. If the replication has failed too, its error is the one to report.
  const state = states.afterReplication(item, commit, acknowledgement);
  if (state.kind === 'failed') return state;
  return { kind: 'failed', commit, error: outcomes.find(isPgquorumError)! };
}

/**
 * Returns the outcome of each write, after asking all replicas that are up. Beyond ONE, call it after the writes have
 * reached the writers of their shards: only then is the outcome decided.
 */
export async function earlierOutcomes(
  replicas: Replicas,
  context: LevelContext,
  writes: readonly EarlierWrite[],
  { request, areSealed = false }: EarlierOptions = {},
): Promise<EarlierOutcome[]> {
  const { collection } = context;
  const { nodes } = replicas;
  const replicasOf = ({ shard }: EarlierWrite): string[] =>
    everyReplica(replicaLists(collection, shard, nodes));
  let answers: ReadonlyMap<string, readonly Fate[]>;
  try {
    answers = await askFates(
      replicas,
      context,
      writes.map((write) => ({
        ...write,
        lease: collection.writers && leaseOfShard(collection, write.shard),
      })),
      { request },
    );
  } catch (cause) {
    const error = requestError(cause, collection.name);
    if (!isPgquorumError(error)) throw error;
    return writes.map(() => error);
  }
  const tries = [...answers.values()].flatMap((fates) => fates.flatMap(({ won }) => won));
  const hasOtherTry = tries.some((dot) => !writes.some((write) => sameDot(write.dot, dot)));
  const outcomes = writes.map((write, at) =>
    outcomeOf(context, write, {
      evidence: replicasOf(write).flatMap((name) => answers.get(name)?.[at] ?? []),
      silent: replicasOf(write).filter((name) => !answers.has(name)),
      nodes,
      isSealed: areSealed,
    }),
  );
  return hasOtherTry ? outcomes.map((outcome) => (outcome === 'lost' ? otherTry() : outcome)) : outcomes;
}

/**
 * Asks each replica that is up whether the writes have won or lost there. Returns the answers by the name of the node.
 * With `withinMs`, a node that needs longer is left out.
 */
export async function askFates(
  replicas: Replicas,
  { collection, deadline }: LevelContext,
  writes: readonly (EarlierWrite & FateQuery['writes'][number])[],
  { request, withinMs }: { readonly request?: string | undefined; readonly withinMs?: number } = {},
): Promise<ReadonlyMap<string, readonly Fate[]>> {
  const { nodes } = replicas;
  const names = new Set(writes.flatMap(({ shard }) => everyReplica(replicaLists(collection, shard, nodes))));
  const answers = new Map<string, readonly Fate[]>();
  const ask = async (node: RoutedNode): Promise<void> => {
    const own = withinMs === undefined ? deadline : deadlineIn(sessionTimeoutMs(node.address, withinMs));
    try {
      answers.set(
        node.name,
        await replicas.of(node).readFates({ collection, deadline: own, writes, request }),
      );
    } catch (cause) {
      if (!cannotAnswer(node, cause) && !(own !== deadline && hasCode(cause, 'timeout'))) throw cause;
    }
  };
  await Promise.all(nodes.all.filter(({ name, isUp }) => isUp && names.has(name)).map(ask));
  return answers;
}

function outcomeOf(
  { collection, level }: LevelContext,
  { dot, shard }: EarlierWrite,
  found: {
    readonly evidence: readonly Fate[];
    readonly silent: readonly string[];
    readonly nodes: RoutedNodes;
    readonly isSealed: boolean;
  },
): EarlierOutcome {
  const { evidence, silent, nodes, isSealed } = found;
  const { writers } = collection;
  const sets = replicaLists(collection, shard, nodes);
  const newest = evidence.flatMap(versionOf).toSorted(compareVersions).at(-1);
  const isNewest = newest !== undefined && sameDot(newest.dot, dot);
  const isSuperseded = evidence.some(({ hasSeen }) => hasSeen) && !covers(newest!.clock, dot);
  if (isSealed && mergesColumns(collection.definition.conflicts)) {
    if (evidence.some(({ hasLostValues }) => hasLostValues)) return 'lost';
    // A version loses single columns. These may have had the values of this write, or of any other that it had seen.
    if (isSuperseded || evidence.some(({ isLost, mayBeLost }) => isLost || mayBeLost))
      return new PgquorumError(
        'write_outcome_unknown',
        'the row has other values now; read it, and patch it with a new idempotency key if that is still needed',
      );
  }
  if (isSuperseded || (!isNewest && evidence.some(({ isLost }) => isLost))) return 'lost';
  if (isSealed) {
    // Only the node that has overwritten a losing write is sure to know of the loss.
    const authors = Object.entries(newest?.clock ?? {})
      .filter(([origin, counter]) => Number(origin) !== dot.origin || counter !== dot.counter)
      .map(([origin]) => nodes.nameOf(Number(origin)));
    const hasAnswers = isMet(
      'quorum',
      sets,
      new Set(everyReplica(sets).filter((name) => !silent.includes(name))),
    );
    return wonUnlessNeeded(silent.find((name) => !hasAnswers || authors.includes(name)));
  }
  if (writers === undefined || level === 'one') return 'won';
  const generation = Math.max(0, ...evidence.map((answer) => answer.generation ?? 0));
  // Whether the named node may have been the shard's writer since the newest known version. It may then have a write
  // of the row that will win when it arrives.
  const mayBeSupersededOn = (name: string): boolean =>
    newest !== undefined &&
    newest.epoch < versionEpoch(collection.epoch, generation) &&
    name !== nodes.nameOf(newest.dot.origin);
  const mayHaveNote = !isNewest && evidence.some(({ mayBeLost }) => mayBeLost);
  const needed = silent.find(
    (name) => mayHaveNote || mayBeSupersededOn(name) || name === writers.byShard[shard]?.node,
  );
  return wonUnlessNeeded(needed);
}

/** `needed` names a silent node that may know of a loss. */
function wonUnlessNeeded(needed: string | undefined): EarlierOutcome {
  if (needed === undefined) return 'won';
  return new PgquorumError(
    'write_outcome_unknown',
    `an earlier try of this request was committed, but it may have lost against a write of another writer; node ` +
      `${needed} is needed to tell, and does not answer`,
  );
}

const versionOf = ({ fields, clock }: Fate): Version[] =>
  fields === null ? [] : [versionFrom(fields, { clock: clock!, deleted: false, request: null, crdt: null })];
