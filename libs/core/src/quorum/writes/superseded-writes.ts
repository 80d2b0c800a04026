/**
 * Keeps an upsert or delete beyond ONE from losing to a write that was acknowledged before it began.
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
import { covers, includes, type Clock } from '../../model/clocks/clock.ts';
import { sameDot } from '../../model/clocks/dot.ts';
import { hasMergedBeyond } from '../../model/columns/state.ts';
import { everyReplica, isMet } from '../../model/consistency.ts';
import { compareVersions } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { remainingMs } from '../../postgres/deadline.ts';
import { replicaLists } from '../replica/expected-topology.ts';
import type { Fate, Replicas } from '../replica/port.ts';
import type { CurrentVersion } from '../replica/writes.ts';
import type { Acknowledgement, CommittedWrite, LevelContext } from './acknowledgement.ts';
import { askFates } from './lost-writes.ts';

/** A request of upserts or of deletes. It is "blind" because its writes do not depend on the current rows. */
export interface BlindRequest {
  readonly id: string;
  readonly deletes: boolean;
}

/** A write against which another version of its key wins on some replicas. */
export interface Contested {
  readonly write: CommittedWrite;
  readonly winners: NonNullable<Acknowledgement['winners']>;
}

/**
 * Whether the request counts as done if `version` wins. True if the version has seen the write, belongs to the same
 * request, or is a delete like the request.
 */
export function fulfils(
  version: CurrentVersion,
  write: CommittedWrite,
  { id, deletes }: BlindRequest,
): boolean {
  const { clock, request, deleted } = version;
  const follows = covers(clock, write.dots[0]!) && !hasMergedBeyond(version, knownTo(write));
  return follows || request === id || (deleted && deletes);
}

/** The clock of the write, extended to cover every later write of its coordinator. */
const knownTo = ({ clock, dots }: CommittedWrite): Clock => ({ ...clock, [dots[0]!.origin]: Infinity });

/**
 * - `unopposed`: only the coordinator itself has written the key again. This is the usual case for a busy key.
 * - `carried`: the winning version fulfils the request (see `fulfils`), and a majority has that winner.
 * - `followed`: the winner fulfils the request, but too few replicas are known to have it. Without that winner an
 *   earlier write could still win.
 * - `superseded`: the winning version has not seen the request's write.
 */
type Verdict = 'unopposed' | 'carried' | 'followed' | 'superseded';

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
  const holders = new Set([nodes.nameOf(top.dot.origin), ...having]);
  return isMet('quorum', replicaLists(collection, write.shard, nodes), holders) ? 'carried' : 'followed';
}

/** The gateway applies a remedy to a write that may lose against an older one, unless a winner fulfils the request. */
export type Remedy =
  | { readonly kind: 'write-again' }
  /** An earlier try has taken effect, so a second write is not allowed. */
  | { readonly kind: 'acknowledge' }
  /** An earlier try may have taken effect, so a second write is not allowed. */
  | { readonly kind: 'fail'; readonly error: PgquorumError };

export interface Judgement {
  /**
   * The ids of the writes for which a later winner fulfils the request. A request record must store that fact, so that
   * a repeat does not write again.
   */
  readonly carried: Set<string>;
  /** The writes that cannot be acknowledged yet, by id. */
  readonly remedies: Map<string, Remedy>;
}

const fatesWithinMs = 2000;

/** Decides what to do with each contested write. Writes that get no remedy can be acknowledged. */
export async function judgeContestedWrites(
  replicas: Replicas,
  context: LevelContext,
  contested: readonly Contested[],
  request: BlindRequest,
): Promise<Judgement> {
  const judgement: Judgement = { carried: new Set(), remedies: new Map() };
  const repeated: { readonly write: CommittedWrite; readonly verdict: Verdict }[] = [];
  for (const contest of contested) {
    const { write } = contest;
    const verdict = verdictOf(replicas, context, contest, request);
    if (verdict === 'carried') judgement.carried.add(write.id);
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
    const hasTakenEffect = past === 'won' || past === 'carried';
    if (past === 'carried') judgement.carried.add(write.id);
    if (hasTakenEffect && verdict === 'superseded') continue;
    if (past === 'lost') judgement.remedies.set(write.id, { kind: 'write-again' });
    else if (hasTakenEffect) judgement.remedies.set(write.id, { kind: 'acknowledge' });
    else judgement.remedies.set(write.id, { kind: 'fail', error: past });
  }
  return judgement;
}

/**
 * Whether an earlier try could have been acknowledged: it has `won` on a majority, or a later winner has fulfilled the
 * request (`carried`). `fates` has the answers of the replicas, by node name.
 */
function pastOf(
  { nodes }: Replicas,
  { collection }: LevelContext,
  write: CommittedWrite,
  fates: ReadonlyMap<string, Fate>,
): 'won' | 'carried' | 'lost' | PgquorumError {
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
  if (all.some(({ isCarried }) => isCarried)) return 'carried';
  const silent = everyReplica(sets).filter((name) => !fates.has(name));
  return hasWonWith(silent) ? cannotTell(silent) : 'lost';
}

const cannotTell = (silent: readonly string[]): PgquorumError =>
  new PgquorumError(
    'write_outcome_unknown',
    'an earlier try of this request was committed, and another write wins against it; to tell which of them came ' +
      `first, an answer of ${silent.join(' or ')} is needed`,
  );

/** The error for a request whose first write is committed, and whose second write has failed. */
export const notWrittenAgain = (cause: PgquorumError): PgquorumError =>
  cause.entry.retry || cause.code === 'vector_not_found'
    ? new PgquorumError(
        'write_outcome_unknown',
        `the write is committed, but another write wins against it, and it could not be done again: ${cause.detail}`,
        { cause },
      )
    : cause;
