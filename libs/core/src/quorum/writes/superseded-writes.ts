/**
 * Writes an upsert or delete a second time if a slow clock has made it lose (steps 6 and 7 of coordination.ts).
 *
 * Invariant: among writes that have reached a level beyond ONE, none loses against one that was acknowledged before it
 * began. A write that was degraded to ONE has no such guarantee.
 *
 * The coordinator may not have received that earlier write, and its clock may be behind. But a majority has the earlier
 * write, so one of the replicas that acknowledge the new write has it too, and reports that another version wins. Then
 * the coordinator fetches the key's writes from a majority, and writes again. The second write has seen everything that
 * was acknowledged before the request began, so it needs no check.
 *
 * A request must not take effect twice. So the key is not written again in two cases: the winner has seen the request's
 * first write, or that first write has at some time won on a majority. The replicas themselves remember that a write
 * has won. But the winner may be replaced before the request is repeated, so the first case is stored in a request
 * record (records.ts). docs/internals/decisions.md has the reasons.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { covers, includes, type Clock } from '../../model/clocks/clock.ts';
import { sameDot } from '../../model/clocks/dot.ts';
import { hasMergedBeyond } from '../../model/columns/state.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import { compareVersions } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { remainingMs } from '../../postgres/deadline.ts';
import { replicaLists } from '../replica/expected-topology.ts';
import type { Fate, Replicas } from '../replica/port.ts';
import type { CurrentVersion, KeyItem, SecondWrite } from '../replica/writes.ts';
import type { Acknowledgement, CommittedWrite, LevelContext } from './acknowledgement.ts';
import { ItemStates, withRequestRecord, type FinalState, type Remedy, type State } from './item-states.ts';
import { askFates } from './lost-writes.ts';
import { isNotFound } from './request.ts';
import type { CheckAfterCommit, Committed } from './write-kind.ts';

/** A request of upserts or of deletes. It is "blind" because its writes do not depend on the current rows. */
interface BlindRequest {
  readonly id: string;
  readonly deletes: boolean;
}

/** A write against which another version of its key wins on some replicas. */
interface Contested {
  readonly write: CommittedWrite;
  readonly winners: NonNullable<Acknowledgement['winners']>;
}

/**
 * Returns null unless the writes need steps 6 and 7.
 *
 * A coordinator may lack a write that was acknowledged earlier. If its clock is behind too, the new write loses
 * against the older one. A write that depends on the row, such as a patch, prevents that: its coordinator first
 * fetches the key's writes from a majority. A plain upsert or delete saves that round trip, and is checked
 * afterwards. Any two majorities overlap, so in step 4 some replica reports that another version wins.
 */
export function checkAfterCommit(states: ItemStates): CheckAfterCommit<KeyItem> | null {
  const { level, collection } = states.attempt;
  // ONE promises no order. In a leased collection, the only writer of a shard has all earlier writes.
  if (level === 'one' || collection.writers !== undefined) return null;
  return states.writeKind.checkAfterCommit?.(collection) ?? null;
}

/**
 * Whether the request counts as done if `version` wins. True if the version has seen the write, belongs to the same
 * request, or is a delete like the request.
 */
function fulfils(version: CurrentVersion, write: CommittedWrite, { id, deletes }: BlindRequest): boolean {
  const { clock, request, deleted } = version;
  const follows = covers(clock, write.dots[0]!) && !hasMergedBeyond(version, knownTo(write));
  return follows || request === id || (deleted && deletes);
}

/** The clock of the write, extended to cover every later write of its coordinator. */
const knownTo = ({ clock, dots }: CommittedWrite): Clock => ({ ...clock, [dots[0]!.origin]: Infinity });

/**
 * - `unopposed`: only the coordinator itself has written the key again. This is the usual case for a busy key.
 * - `fulfilled`: the winning version fulfils the request (see `fulfils`), and a majority has that winner.
 * - `followed`: the winner fulfils the request, but too few replicas are known to have it. Without that winner an
 *   earlier write could still win.
 * - `superseded`: the winning version has not seen the request's write.
 */
type Verdict = 'unopposed' | 'fulfilled' | 'followed' | 'superseded';

function verdictOf(
  { nodes }: Replicas,
  { collection }: LevelContext,
  { write, winners }: Contested,
  request: BlindRequest,
): Verdict {
  const all = [...winners.values()];
  const top = all.map(({ version }) => version).reduce((a, b) => (compareVersions(a, b) >= 0 ? a : b));
  if (!fulfils(top, write, request)) return 'superseded';
  if (all.every(({ seen }) => includes(knownTo(write), seen))) return 'unopposed';
  const having = [...winners].flatMap(([name, { version }]) => (sameDot(version.dot, top.dot) ? name : []));
  const acked = new Set([nodes.nameOf(top.dot.origin), ...having]);
  return isMet('quorum', replicaLists(collection, write.shard, nodes), acked) ? 'fulfilled' : 'followed';
}

interface Judgement {
  /**
   * The ids of the writes for which a later winner fulfils the request. A request record must store that fact, so that
   * a repeat does not write again.
   */
  readonly fulfilled: Set<string>;
  /** The writes that cannot be acknowledged yet, by id. */
  readonly remedies: Map<string, Remedy>;
}

const fatesWithinMs = 2000;

/** Decides what to do with each contested write. Writes that get no remedy can be acknowledged. */
async function judgeContestedWrites(
  replicas: Replicas,
  context: LevelContext,
  contested: readonly Contested[],
  request: BlindRequest,
): Promise<Judgement> {
  const judgement: Judgement = { fulfilled: new Set(), remedies: new Map() };
  const repeated: { readonly write: CommittedWrite; readonly verdict: Verdict }[] = [];
  for (const contest of contested) {
    const { write } = contest;
    const verdict = verdictOf(replicas, context, contest, request);
    if (verdict === 'fulfilled') judgement.fulfilled.add(write.id);
    else if (verdict !== 'unopposed') {
      if (write.kind === 'new') judgement.remedies.set(write.id, { kind: 'write-again' });
      else repeated.push({ write, verdict });
    }
  }
  if (repeated.length === 0) return judgement;
  // Ask the replicas whether an earlier try may have been acknowledged. If so, other writes may have followed it, and a
  // second write must not undo them.
  const asked = repeated.map(({ write: { id, shard, dots } }) => ({ id, shard, dot: dots[0]! }));
  const withinMs = Math.min(fatesWithinMs, remainingMs(context.deadline));
  const answers = await askFates(replicas, context, asked, { request: request.id, withinMs });
  for (const [at, { write, verdict }] of repeated.entries()) {
    const past = pastOf(
      replicas,
      context,
      write,
      new Map([...answers].map(([name, fates]) => [name, fates[at]!])),
    );
    const hasTakenEffect = past === 'won' || past === 'fulfilled';
    if (past === 'fulfilled') judgement.fulfilled.add(write.id);
    if (hasTakenEffect && verdict === 'superseded') continue;
    if (past === 'lost') judgement.remedies.set(write.id, { kind: 'write-again' });
    else if (hasTakenEffect) judgement.remedies.set(write.id, { kind: 'acknowledge' });
    else judgement.remedies.set(write.id, { kind: 'fail', error: past });
  }
  return judgement;
}

/**
 * Whether an earlier try could have been acknowledged: it has `won` on a majority, or a later winner has fulfilled the
 * request (`fulfilled`). `fates` has the answers of the replicas, by node name.
 */
function pastOf(
  { nodes }: Replicas,
  { collection }: LevelContext,
  write: CommittedWrite,
  fates: ReadonlyMap<string, Fate>,
): 'won' | 'fulfilled' | 'lost' | PgquorumError {
  const all = [...fates.values()];
  const sets = replicaLists(collection, write.shard, nodes);
  // For each try, list the nodes on which it has won. `write` is only one of the tries, and another may have won.
  const wonOn = [write.dots[0]!, ...all.flatMap(({ won }) => won)].map((dot) => [
    nodes.nameOf(dot.origin),
    ...[...fates].flatMap(([name, { won }]) => (won.some((winner) => sameDot(winner, dot)) ? name : [])),
  ]);
  const hasWonWith = (others: readonly string[]): boolean =>
    wonOn.some((names) => isMet('quorum', sets, new Set([...names, ...others])));
  if (hasWonWith([]) || all.some(({ isSecond }) => isSecond)) return 'won';
  if (all.some(({ isFulfilled }) => isFulfilled)) return 'fulfilled';
  const silent = everyReplica(sets).filter((name) => !fates.has(name));
  return hasWonWith(silent) ? cannotTell(silent) : 'lost';
}

const cannotTell = (silent: readonly string[]): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'an earlier try of this request was committed, and another write wins against it; to tell which of them came ' +
      `first, an answer of ${silent.join(' or ')} is needed`,
  );

/**
 * Step 6. Decides which contested writes can be acknowledged as they are. A winner is rightful if it fulfils the
 * request: it has seen the write, belongs to the same request, or is a delete like the request.
 */
export async function judgeContested(
  states: ItemStates,
  { deletes }: CheckAfterCommit<KeyItem>,
): Promise<void> {
  const { router, request } = states.attempt;
  const contested = states.itemsIn('contested');
  const writes = contested.map(({ state }) => ({ write: state.commit.write, winners: state.winners }));
  const { fulfilled, remedies } = await judgeContestedWrites(router.replicas, states.attempt, writes, {
    id: request.id,
    deletes,
  });

  for (const { item, state } of contested) {
    const { result } = state;
    // A write is "fulfilled" if it is done only because a majority has a rightful winner in its place.
    const commit = fulfilled.has(item.id) ? withRequestRecord(state.commit) : state.commit;
    const remedy = remedies.get(item.id);
    if (remedy === undefined) states.set(item.id, { kind: 'acknowledged', commit, result });
    // Only a concurrent write can have won, which is an ordinary conflict.
    else if (commit.hadTryId === true)
      states.set(item.id, { kind: 'acknowledged', commit: withRequestRecord(commit), result });
    else states.set(item.id, { kind: 'endangered', commit, result, remedy });
  }
}

/** Steps 3 to 5 of coordination.ts. */
interface Steps {
  readonly commitItems: (states: ItemStates) => Promise<void>;
  readonly replicateAndVerify: (states: ItemStates) => Promise<void>;
}

/**
 * Step 7. Takes the endangered items through steps 3 and 4 again, with states of their own. This time the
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
export async function rewriteEndangered(
  states: ItemStates,
  { deletes, secondWriteKind }: CheckAfterCommit<KeyItem>,
  { commitItems, replicateAndVerify }: Steps,
): Promise<boolean> {
  const endangered = states.itemsIn('endangered');
  if (endangered.length === 0) return false;
  const { request } = states.attempt;
  const guard = new SecondWriteGuard(
    { id: request.id, deletes },
    endangered.map(({ state }) => state),
  );
  const second = new ItemStates(
    // `bodyHash: null` skips the lookup of earlier tries, which would only return the first write again.
    { ...states.attempt, request: { id: request.id, bodyHash: null, mustNotCount: true } },
    secondWriteKind((node) => guard.onNode(node)),
    endangered.map(({ item }) => item),
  );
  await commitItems(second);
  const rewritten = new Set(second.commits().map(({ write }) => write.id));

  // Each item that was not written again either gets a winner to replicate, or ends here.
  for (const { item, state } of endangered) {
    const secondState = second.get(item.id);
    if (secondState.kind !== 'failed') continue;
    const winner = guard.rightfulWinners.get(item.id);
    // If the guard has prevented the write, the key is reported as not found. The winner then takes its place.
    if (winner !== undefined && isNotFound(secondState)) {
      const commit: Committed = { write: winner, result: state.result, onLoss: { kind: 'accept' } };
      second.set(item.id, { kind: 'committed', commit });
    } else {
      states.set(item.id, stateWithoutSecondWrite(states, state, secondState.error));
    }
  }

  // The replicas must remember the idempotency key with these writes too.
  second.attempt = { ...second.attempt, request };
  await replicateAndVerify(second);
  for (const { item, state } of states.itemsIn('endangered')) {
    const secondState = second.finalOf(item.id);
    if (rewritten.has(item.id)) states.set(item.id, secondState);
    else states.set(item.id, stateAfterReplicatingWinner(state.commit, secondState));
  }
  return rewritten.size > 0;
}

/** The end of an endangered item for which there is neither a second write nor a rightful winner. */
function stateWithoutSecondWrite(
  states: ItemStates,
  { commit, result, remedy }: State<'endangered'>,
  cause: PgquorumError,
): FinalState {
  switch (remedy.kind) {
    case 'write-again':
      return states.failOrDegrade(commit, result, notWrittenAgain(cause));
    case 'acknowledge':
      // An earlier try has taken effect.
      return { kind: 'acknowledged', commit, result };
    case 'fail':
      // Too few replicas have answered to tell whether an earlier try has taken effect.
      return states.failOrDegrade(commit, result, remedy.error);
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

/** The error for a request whose first write is committed, and whose second write has failed. */
const notWrittenAgain = (cause: PgquorumError): PgquorumError =>
  cause.entry.retry || cause.code === 'vector_not_found'
    ? new PgquorumError(
        'write_outcome_unknown',
        `the write is committed, but another write wins against it, and it could not be done again: ${cause.detail}`,
        { cause },
      )
    : cause;
