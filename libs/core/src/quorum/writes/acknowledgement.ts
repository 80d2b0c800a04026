/**
 * The answer to the caller of a write: which nodes have the write, and whether they are enough for the consistency
 * level. The answer is made after quorum-replicator.ts has sent the write to the replicas. Pure.
 */
import type { Fence } from '../../topology/index.ts';
import type { WriteChange } from '../../model/changes/change.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { Dot } from '../../model/clocks/dot.ts';
import { isMet, reachedBy, requiredOf, type ReplicaLists } from '../../model/consistency.ts';
import type { VersionView } from '../../model/versioning/version-view.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import type { AwaitedKey, Winner } from '../replica/port.ts';
import type { Unchanged } from '../replica/writes.ts';
import type { DemandCheck, DemandContext } from './demands.ts';

export interface LevelOptions {
  readonly level: Consistency;
  /** The caller chooses the answer for the case that too few replicas acknowledge a committed write in time. */
  readonly onTimeout: 'fail' | 'degrade';
}

export interface Acknowledgement {
  /** Whether enough replicas for the level have the write. */
  readonly kind: 'met' | 'not-met';
  /** Names of the nodes that have the write. */
  readonly acks: readonly string[];
  /** The level that was reached, never higher than the requested one. */
  readonly reached: Consistency;
  readonly required: number;
  /** Set if the write must not be acknowledged, because it has too few copies or zones: see `shortfallOf`. */
  readonly shortfall?: string | undefined;
  /** Set if the write must not be acknowledged, because its lease is over. */
  readonly refusal?: PgquorumError;
  /** One message for each node that could not send or receive the write because a table was locked. */
  readonly locks: readonly string[];
  /** The winning version on each node where this write does not win, by node name. Copied from PendingKey. */
  readonly winners?: ReadonlyMap<string, Winner> | undefined;
}

export function acknowledgementOf(key: PendingKey, level: Consistency, coordinator: string): Acknowledgement {
  const { acked, sets, locks, winners } = key;
  const kind = isMet(level, sets, acked) ? 'met' : 'not-met';
  return {
    kind,
    acks: acked.size > 0 ? [...acked] : [coordinator],
    reached: kind === 'not-met' ? (reachedBy(sets, acked) ?? 'one') : level,
    required: requiredOf(level, sets),
    shortfall: key.checkDemand?.(sets, acked) ?? undefined,
    locks: [...(locks?.values() ?? [])].map(({ detail }) => detail),
    winners,
  };
}

/** Describes a write that is committed but not on enough replicas yet. */
export interface Receipt {
  readonly id: string;
  readonly version: VersionView;
  readonly acks: readonly string[];
  readonly required: number;
  readonly stands: true;
  readonly retrySafe: boolean;
}

interface Reached {
  readonly acks: readonly string[];
  /** The level that was reached. Set only if it is lower than the requested level. */
  readonly reached?: Consistency;
}

/**
 * Adds the acknowledging nodes to the result. If there are too few, returns an error with a receipt instead. With
 * `onTimeout: degrade`, they may be too few for the level, but not for the demand.
 */
export function withAcks<T extends Pick<Receipt, 'id' | 'version'>>(
  { level, onTimeout, keyed }: LevelOptions & { readonly keyed: object | null },
  result: T,
  { kind, acks, reached, required, shortfall, refusal, locks }: Acknowledgement,
  isRepeatable = true,
): (T & Reached) | { readonly id: string; readonly error: PgquorumError } {
  if (refusal !== undefined) return { id: result.id, error: refusal };
  if (shortfall === undefined) {
    if (kind !== 'not-met') return { ...result, acks };
    if (onTimeout === 'degrade') return { ...result, acks, reached };
  }
  const { id, version } = result;
  const receipt: Receipt = {
    id,
    version,
    acks,
    required,
    stands: true,
    retrySafe: isRepeatable || keyed !== null,
  };
  const tooFew =
    shortfall === undefined
      ? `only ${acks.length} of the ${required} replicas that consistency=${level} needs acknowledged the write`
      : `the write has reached only ${shortfall}`;
  const error = new PgquorumError(
    'consistency_not_met',
    [`${tooFew} in time; the write is kept, and reaches the other replicas later`, ...locks].join('; '),
    { extra: { receipt } },
  );
  return { id, error };
}

/** A write that one node has committed. */
export interface CommittedWrite {
  /** `new`: this try has just committed the write. `found`: a node had it already, usually from an earlier try. */
  readonly kind: 'new' | 'found';
  readonly id: string;
  readonly shard: ShardNumber;
  readonly dots: readonly Dot[];
  /** Name of the node that committed the write. */
  readonly coordinator: string;
  /** For a new write in a leased collection: the writer generation in which it was committed. */
  readonly generation?: number | undefined;
  /** For a new write: its vector clock, which says which earlier writes it had seen. */
  readonly clock?: Clock;
  /** True if the committing transaction has checked that the identity of its node is confirmed. */
  readonly isConfirmed?: boolean;
  /** For a new write: the state of its key, if that was read along with the commit. */
  readonly state?: WriteChange | undefined;
  /** For a new patch: the values that need not be sent to the replicas. */
  readonly unchanged?: Unchanged | undefined;
}

/** A written key that is being replicated, and the nodes that have it so far. */
export interface PendingKey extends AwaitedKey {
  /** Names of the nodes that have the writes in `dots`. */
  readonly acked: Set<string>;
  sets: ReplicaLists;
  /** Set if the write has a demand. */
  readonly checkDemand?: DemandCheck | undefined;
  /** If set, collects the winning version on each node where this write does not win, by node name. */
  readonly winners?: Map<string, Winner> | undefined;
  /** These obstacles have kept nodes from sending or receiving the key's state in the current round. */
  obstacles?: Set<Obstacle>;
  /** Node name -> the lock that kept the node from sending or receiving the state. */
  locks?: Map<string, PgquorumError>;
}

/** `unavailable`: a node is unreachable, or its table is locked. `stale-map`: a node has a newer shard map. */
export type Obstacle = 'unavailable' | 'stale-map';

/** Records that a node has the write. If another write wins on that node, also records that winner. */
export function addAck(key: PendingKey, node: string, winner: Winner | null | undefined): void {
  key.acked.add(node);
  key.locks?.delete(node);
  if (winner != null) key.winners?.set(node, winner);
}

export type Acks = Pick<PendingKey, 'sets' | 'acked' | 'checkDemand'>;

/** Whether the acks meet the level and the demand. */
export const areEnough = (level: Consistency, { sets, acked, checkDemand }: Acks): boolean =>
  isMet(level, sets, acked) && checkDemand?.(sets, acked) == null;

/** The keys that are below their level, or below their demand. */
export const keysBelowLevel = <K extends PendingKey>(level: Consistency, keys: readonly K[]): K[] =>
  keys.filter((key) => !areEnough(level, key));

export interface LevelContext extends LevelOptions, DemandContext {
  readonly deadline: Deadline;
  /** The lease that the request names. */
  readonly fence?: Fence | undefined;
}
