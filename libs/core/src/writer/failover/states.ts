/**
 * One node's part in the writer lease, as a function from a state and what the node sees to the next state. Pure:
 * cluster-writer.pg.ts does what a state asks for. docs/internals/writer.md has the diagram.
 *
 * No state is stored. A process that starts begins in `standby`, and must get the lease again.
 */
import {
  ceilingAheadMs,
  fullNodeNamed,
  lastSchemaNode,
  livenessOf,
  nodeNamed,
  schemaChangesOf,
  schemaChangesRevision,
  schemaChangesSetting,
  type Command,
  type Lease,
  type Topology,
} from '../../topology/index.ts';
import { unreachable } from '../../platform/errors/error.ts';
import { withCuts } from '../rules/cuts.ts';
import { isHandedOver, writerCandidates } from '../rules/desired.ts';
import type { Takeover } from './failover.ts';
import { setWriter, withKnownEnd, withOpened, withWriterTerm, writerSettingOf } from '../rules/terms.ts';

interface Holding {
  /** The epoch of the lease, and when this process first saw it. */
  readonly epoch: number;
  readonly sinceMs: number;
}

interface CaughtUp extends Holding {
  readonly takeover: Takeover;
  /** How often the move that is asked for has failed, how often it had closed the writer by then, and when last. */
  readonly failed: { readonly attempts: number; readonly closings: number; readonly atMs: number };
}

export type WriterState =
  /** Another node is the writer, or this one cannot be. */
  | { readonly kind: 'standby' }
  /** It wants the lease, but gives the better nodes a head start. */
  | { readonly kind: 'queued'; readonly sinceMs: number }
  /** It waits for the lease. An earlier process for this node may still hold the lease with the epoch `after`. */
  | { readonly kind: 'bidding'; readonly sinceMs: number; readonly after: number }
  /** It gets the commits of the earlier writers (failover.ts). */
  | ({ readonly kind: 'catching up' } & Holding)
  /** It gives the lease away without a hand-over, so the next holder begins a writer generation. */
  | ({ readonly kind: 'passing'; readonly to: string } & Holding)
  /** After a failover, it waits until the cluster has recorded its writer term and its cuts. */
  | ({ readonly kind: 'opening' } & CaughtUp)
  | ({ readonly kind: 'open' } & CaughtUp)
  /** It closes, brings its successor all commits, and transfers the lease (move.pg.ts). */
  | ({ readonly kind: 'handing over'; readonly to: string } & CaughtUp);

export type HoldingState = Extract<WriterState, Holding>;

/** How the task of a state has ended. */
export type Outcome =
  | { readonly kind: 'open'; readonly takeover: Takeover }
  | { readonly kind: 'pass'; readonly to: string }
  | { readonly kind: 'transferred' }
  | { readonly kind: 'not transferred'; readonly hasClosed: boolean };

/** The request of this process for the lease. The node has a lease some round trips before it is `granted` here. */
export type Bid =
  | { readonly kind: 'none' | 'asked' }
  | { readonly kind: 'granted'; readonly epoch: number; readonly atMs: number; readonly isHeld: boolean };

/** What the node sees. All times are monotonic. */
export interface Sight {
  readonly node: string;
  readonly topology: Topology;
  readonly lease: Lease | undefined;
  /** The node is current in its leases, and has all that it has confirmed. */
  readonly isAble: boolean;
  /** The end of the node's log. */
  readonly position: number;
  /** The nodes that answer the probes of this process, and can write. */
  readonly up: readonly string[];
  readonly bid: Bid;
  readonly outcome: Outcome | undefined;
  /** Leased collections or locking transactions are being opened (followers.pg.ts). */
  readonly areFollowersOpening: boolean;
  readonly nowMs: number;
  readonly startedMs: number;
  readonly ttlMs: number;
}

export const standby: WriterState = { kind: 'standby' };
export const isHolding = (state: WriterState): state is HoldingState => 'epoch' in state;
export const hasBid = (state: WriterState): boolean => state.kind === 'bidding' || isHolding(state);

/**
 * A node waits `perRank` for each better node before it asks for the lease. After its start, it leaves a free lease to
 * the best node for `atStart`, because the replicators start at different times.
 */
const headStartMs = { perRank: 300, atStart: 5000 };
/** After a hand-over the followers open in a moment, and the first sessions would find them closed. */
const followersWithinMs = 500;
/** The pause after a failed hand-over is long, because each attempt may end the sessions of the SQL port. */
const handOverPauseMs = 5000;
const noFailures = { attempts: 0, closings: 0, atMs: -Infinity };
const schemaCutsMax = 16;

/** Returns the same object if nothing changes. */
export function nextState(state: WriterState, sight: Sight): WriterState {
  if (!isHolding(state)) return withoutLease(state, sight);
  const { outcome, lease, nowMs, areFollowersOpening } = sight;
  if (!holds(state, sight) || !sight.isAble || outcome?.kind === 'transferred') return standby;
  if (fullNodeNamed(sight.topology, sight.node) === undefined) return standby;
  const holding = { epoch: state.epoch, sinceMs: state.sinceMs };
  const to = successorOf(sight);
  switch (state.kind) {
    case 'catching up':
      if (outcome?.kind === 'open')
        return { kind: 'opening', ...holding, takeover: outcome.takeover, failed: noFailures };
      if (!isFit(sight)) return standby;
      if (outcome?.kind === 'pass') return { kind: 'passing', ...holding, to: outcome.to };
      return to === undefined ? state : { kind: 'passing', ...holding, to };
    case 'passing':
      return outcome === undefined ? state : { kind: 'catching up', ...holding };
    case 'opening': {
      // The successor in a move has recorded its writer term before, and nothing is late.
      const isReady = isHandedOver(lease!)
        ? !areFollowersOpening || nowMs > state.sinceMs + followersWithinMs
        : isRecorded(sight);
      return isReady ? { ...state, kind: 'open' } : state;
    }
    case 'open':
      if (isFit(sight) && askedOf(sight) === undefined)
        return state.failed === noFailures ? state : { ...state, failed: noFailures };
      if (hasGivenUp(state)) return isFit(sight) ? state : standby;
      if (to === undefined || !isRecorded(sight) || areFollowersOpening) return state;
      return nowMs < state.failed.atMs + handOverPauseMs ? state : { ...state, kind: 'handing over', to };
    case 'handing over': {
      if (outcome?.kind !== 'not transferred') return state;
      const { attempts, closings } = state.failed;
      const failed = { attempts: attempts + 1, closings: closings + Number(outcome.hasClosed), atMs: nowMs };
      return { kind: 'open', ...holding, takeover: state.takeover, failed };
    }
    default:
      return unreachable(state);
  }
}

function withoutLease(state: Exclude<WriterState, Holding>, sight: Sight): WriterState {
  const { node, lease, bid, nowMs, ttlMs } = sight;
  if (state.kind === 'bidding') {
    if (bid.kind === 'none') return standby;
    if (lease?.holder === node && lease.epoch > state.after)
      return { kind: 'catching up', epoch: lease.epoch, sinceMs: nowMs };
    // A node that does not learn of its own lease cannot open, and would keep all others from it.
    if (bid.kind === 'granted' && nowMs > bid.atMs + ttlMs) return standby;
  }
  if (!wantsLease(sight)) return standby;
  if (state.kind === 'standby') return { kind: 'queued', sinceMs: nowMs };
  if (state.kind === 'bidding' || bid.kind !== 'none' || nowMs < turnAtMs(state.sinceMs, sight)) return state;
  return { kind: 'bidding', sinceMs: state.sinceMs, after: lease?.epoch ?? 0 };
}

/** False as soon as the lease may have ended, also if the node does not know that. */
export function holds({ epoch, sinceMs }: Holding, { lease, bid, nowMs, ttlMs }: Sight): boolean {
  if (lease?.epoch !== epoch) return false;
  if (bid.kind === 'granted') return bid.isHeld && bid.epoch === epoch;
  return bid.kind === 'asked' && nowMs < sinceMs + ttlMs;
}

/** The node to which an operator wants the present lease moved. */
function askedOf({ topology, lease }: Sight): string | undefined {
  const { move } = writerSettingOf(topology);
  return move?.epoch === lease?.epoch ? move?.node : undefined;
}

const isFit = ({ topology, lease, node }: Sight, name = node): boolean =>
  writerCandidates(topology, lease).includes(name);

const isRecorded = ({ topology, lease }: Sight): boolean =>
  writerSettingOf(topology).last?.epoch === lease?.epoch;

/** A move is given up when it has closed the writer twice in vain, or has failed four times. */
const hasGivenUp = ({ failed }: CaughtUp): boolean => failed.closings >= 2 || failed.attempts >= 4;

/** Whether the holder may hand the lease over to this node. */
const mayBeHanded = (sight: Sight): boolean =>
  sight.lease !== undefined && (askedOf(sight) === sight.node || !isFit(sight, sight.lease.holder));

/** Nodes queue as soon as the holder is in doubt, so that they are ready when its lease ends. */
function wantsLease(sight: Sight): boolean {
  const { node, topology, lease, isAble, up } = sight;
  const holder = nodeNamed(topology, lease?.holder ?? '');
  const isInDoubt =
    holder === undefined ||
    holder.name === node ||
    !up.includes(holder.name) ||
    livenessOf(topology, holder) !== 'up' ||
    (writerSettingOf(topology).last?.epoch ?? 0) < lease!.generation!.epoch;
  return isAble && isFit(sight) && (isInDoubt || mayBeHanded(sight));
}

function turnAtMs(queuedMs: number, sight: Sight): number {
  const { node, topology, lease, up, startedMs } = sight;
  const { last } = writerSettingOf(topology);
  const rank = writerCandidates(topology, lease)
    .filter((other) => other === node || up.includes(other))
    .indexOf(node);
  if (rank === 0 || askedOf(sight) === node || lease?.holder === node) return queuedMs;
  const leavesIt = (lease === undefined || lease.epoch === last?.epoch) && up.includes(last?.node ?? node);
  return Math.max(queuedMs + rank * headStartMs.perRank, leavesIt ? startedMs + headStartMs.atStart : 0);
}

/** The nodes to which the lease can be transferred now, the best one first. */
export function waitingOf({ topology, lease, bid, up }: Sight): string[] {
  if (bid.kind !== 'granted' || lease === undefined) return [];
  return writerCandidates(topology, lease).filter(
    (name) =>
      name !== lease.holder && up.includes(name) && lease.waiting.some(({ holder }) => holder === name),
  );
}

function successorOf(sight: Sight): string | undefined {
  const { terms } = writerSettingOf(sight.topology);
  return waitingOf(sight).find(
    (name) => (name === askedOf(sight) || !isFit(sight)) && terms[name]?.epoch === sight.lease!.epoch,
  );
}

/** Whether the writer may change in a moment, so that the loop should poll often. */
export function isBusy(state: WriterState, sight: Sight): boolean {
  const { nowMs, ttlMs } = sight;
  if (state.kind === 'standby') return false;
  if (!isHolding(state)) return askedOf(sight) === sight.node || nowMs < state.sinceMs + 3 * ttlMs;
  return !isRecorded(sight) && (state.kind === 'opening' || nowMs < state.sinceMs + ttlMs);
}

/** What the node proposes in this state, until the topology has it. */
export function proposalOf(
  state: WriterState,
  sight: Sight,
): { command: Command; writerEpoch?: number } | null {
  const { node, topology, lease, position, isAble } = sight;
  const setting = writerSettingOf(topology);
  const own = nodeNamed(topology, node);
  if (own === undefined || !isAble) return null;
  const origin = { name: node, number: own.number, position };
  if (state.kind === 'standby') {
    const ended = withKnownEnd(setting, origin);
    return ended && { command: setWriter(topology, ended) };
  }
  if (!isHolding(state)) {
    const term = setting.terms[node];
    if (!mayBeHanded(sight) || (term?.epoch === lease!.epoch && term.number === own.number)) return null;
    return { command: setWriter(topology, withWriterTerm(setting, { ...origin, epoch: lease!.epoch })) };
  }
  if (state.kind !== 'opening' && state.kind !== 'open') return null;
  const { epoch, takeover } = state;
  if (isRecorded(sight))
    return hasGivenUp(state) && isFit(sight)
      ? { command: setWriter(topology, { ...setting, move: null }) }
      : null;
  const begun = withWriterTerm(setting, { ...origin, epoch });
  const opened = withCuts(withOpened(begun, { node, epoch }, takeover), takeover.cuts);
  const role = schemaChangesOf(topology);
  // The cuts are right only for this lease, and a proposal may be decided much later.
  if (takeover.schema === null || lastSchemaNode(role) !== takeover.schema.from)
    return { command: setWriter(topology, opened), writerEpoch: epoch };
  const revision = schemaChangesRevision(topology);
  const cut = { node: takeover.schema.from, number: takeover.schema.number, revision: revision + 1 };
  const commands = [
    setWriter(topology, { ...opened, schemaCuts: [...opened.schemaCuts, cut].slice(-schemaCutsMax) }),
    { kind: 'set', name: schemaChangesSetting, revision, value: { schemas: role!.schemas, node } } as const,
  ];
  return { command: { kind: 'set-all', commands }, writerEpoch: epoch };
}

/**
 * The ceiling that the open writer must have decided now, or null. It is raised long before the clock of the server
 * reaches it, so that no write waits. `wantedMs` is the highest timestamp for which a write has waited, or 0.
 */
export function nextCeiling({ ceiling }: Lease, clockMs: number, wantedMs: number): number | null {
  if (ceiling === undefined && wantedMs === 0) return null;
  const neededMs = Math.floor(Math.max(clockMs, wantedMs));
  const isLow = clockMs + (2 * ceilingAheadMs) / 3 > (ceiling?.ms ?? 0) || wantedMs >= (ceiling?.ms ?? 0);
  return isLow ? neededMs + ceilingAheadMs : null;
}
