/**
 * Computes the state of a key after a local write. This file implements the rule of the triggers
 * (tables/trigger.ts) in TypeScript. The simulation and the property tests use it to make writes, and an
 * integration test compares it with the triggers. Pure.
 *
 * Invariant: the new version has seen everything that this node had seen of the key, and is greater than all of it in
 * the version order, even if the wall clock is wrong. So it replaces the winner and every open loser, on this node and
 * on every node that receives it.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { covers, join, type Clock } from '../clocks/clock.ts';
import { applyOperations } from '../crdt/apply-operations.ts';
import type { CrdtFields } from '../crdt/field.ts';
import type { Operations } from '../crdt/operation.ts';
import { newIncarnation, type CrdtState } from '../crdt/state.ts';
import { nextHlc } from '../clocks/hlc.ts';
import type { KeyState } from './merge.ts';
import type { PurgeHorizon } from './purge.ts';
import type { Epoch, Version } from './version.ts';
import type { Dot, HlcValue, NodeNumber } from '../clocks/dot.ts';
import { derivedAfter, hlcAfter, sourceOf } from './derived.ts';

export interface LocalWrite<R> {
  readonly node: NodeNumber;
  readonly now: HlcValue;
  /** The write counter that was taken from the node's sequence. */
  readonly drawn: number;
  readonly deleted: boolean;
  readonly row: R;
  readonly request: string | null;
  /**
   * Set if the collection has CRDT fields. `new`: an insert over a tombstone begins a new incarnation. `kept`: the
   * insert restores the deleted row with its incarnations.
   */
  readonly incarnations?: 'new' | 'kept';
  /**
   * The purge horizon of the key's shard on this node. The tombstone of an absent key may have been purged, so a write
   * to that key must get at least the horizon's hlc, to be greater than that tombstone.
   */
  readonly purgeHorizon: PurgeHorizon;
}

export interface LocallyWritten<R> {
  readonly state: KeyState<R> & { readonly winner: NonNullable<KeyState<R>['winner']> };
  /**
   * Dots of the losers that were open before this write. Their conflict records become `superseded`, and other nodes
   * receive that change.
   */
  readonly superseded: readonly Dot[];
  /**
   * The node's sequence must reach this value before it is used again. The value is greater than `drawn` if the
   * sequence was behind.
   */
  readonly sequence: number;
}

const noEpoch = 0n as Epoch;

export function writeLocally<R>(state: KeyState<R>, write: LocalWrite<R>): LocallyWritten<R> {
  const old = state.winner?.version ?? null;
  const floor = write.purgeHorizon.hlc > write.now ? write.purgeHorizon.hlc : write.now;
  const seen = seenBefore(state, write);
  const counter = Math.max(write.drawn, (seen[write.node] ?? 0) + 1);
  const clock = { ...seen, [write.node]: counter };
  const version: Version = {
    // The epoch is inherited from the old version, because the version order compares it first.
    epoch: old?.epoch ?? noEpoch,
    hlc: old !== null && hlcAfter(old.hlc) > floor ? hlcAfter(old.hlc) : floor,
    dot: { origin: write.node, counter },
    clock,
    deleted: write.deleted,
    request: write.request,
    crdt: crdtAfter(old, write, { origin: write.node, counter }),
  };
  return {
    state: { winner: { version, row: write.row }, seen: clock, losers: [] },
    superseded: state.losers.map((loser) => loser.version.dot),
    sequence: counter,
  };
}

/**
 * What the new version has seen. For an insert of an absent key with CRDT fields, this includes the purge horizon. The
 * node may have merged incarnations of this key and purged them. The insert must replace those incarnations too,
 * because a node that had not purged them yet may send one of them later.
 *
 * Rows without CRDT fields do not need the purge horizon in their clock. Only collections that every node holds in full
 * have CRDT fields, because after a shard has moved away from a node, an absent key would say nothing about what the
 * node has seen.
 */
function seenBefore<R>({ winner, seen }: KeyState<R>, write: LocalWrite<R>): Clock {
  const { incarnations, deleted, purgeHorizon } = write;
  return winner === null && !deleted && incarnations !== undefined && purgeHorizon.hlc > 0n
    ? join(seen, purgeHorizon.clock)
    : seen;
}

function crdtAfter<R>(old: Version | null, { deleted, incarnations }: LocalWrite<R>, dot: Dot): CrdtState {
  if (incarnations === undefined || (old === null && deleted)) return old?.crdt ?? null;
  if (old === null) return newIncarnation(dot);
  return old.deleted && !deleted && incarnations === 'new' ? newIncarnation(dot) : old.crdt;
}

/**
 * Makes a derived write (derived.ts). Returns null if there is no row, or if a write of this node is the loser of an
 * open conflict, or the source of such a loser. In the second case, another node must make the derived write.
 */
export function deriveLocally<R>(
  state: KeyState<R>,
  { node, drawn, row }: Pick<LocalWrite<R>, 'node' | 'drawn' | 'row'>,
): KeyState<R> | null {
  const before = state.winner?.version;
  if (before === undefined || before.deleted) return null;
  const lost = state.losers.flatMap(({ version }) => [version.dot, sourceOf(version) ?? version.dot]);
  if (lost.some((dot) => dot.origin === node && !covers(before.clock, dot))) return null;
  const counter = Math.max(drawn, (state.seen[node] ?? 0) + 1);
  const version = derivedAfter(before, { origin: node, counter });
  return { winner: { version, row }, seen: { ...state.seen, [node]: counter }, losers: state.losers };
}

export interface LocalOperation {
  readonly node: NodeNumber;
  readonly now: HlcValue;
  readonly drawn: number;
  readonly fields: CrdtFields;
  readonly operations: Operations;
  readonly request: string | null;
}

/**
 * Executes operations on the CRDT fields of an existing row. Their dot is added to `seen`, and the row's version stays
 * the same. Returns null if there is no row, or if the request was already executed.
 */
export function operateLocally<R>(
  state: KeyState<R>,
  { node, now, drawn, fields, operations, request }: LocalOperation,
): { readonly state: KeyState<R>; readonly dot: Dot; readonly sequence: number } | null {
  if (state.winner === null || state.winner.version.deleted) return null;
  const { version, row } = state.winner;
  const counter = Math.max(drawn, (state.seen[node] ?? 0) + 1);
  const dot = { origin: node, counter };
  const hlc = nextHlc(now, version.hlc);
  const applied = applyOperations({ state: version.crdt, fields, operations, dot, hlc, request });
  if (!applied.ok) throw new PgquorumError('invalid_request', applied.problem.detail);
  if (!applied.changed) return null;
  return {
    state: {
      winner: { version: { ...version, crdt: applied.state }, row },
      seen: { ...state.seen, [node]: counter },
      losers: state.losers,
    },
    dot,
    sequence: counter,
  };
}
