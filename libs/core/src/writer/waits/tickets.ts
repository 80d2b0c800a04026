/**
 * Decides which tickets of callers are answered (replica-waits.pg.ts). A round assigns one WAL position to all tickets
 * up to `Round.ticket`. The round meets a need, which is a level with its copies and zones, when enough replicas have
 * that position on disk. Pure.
 */
import {
  everyReplica,
  isMet,
  shortfallOf,
  shortfallOfAll,
  type Need,
  type ReplicaLists,
  type ZoneOf,
} from '../../model/consistency.ts';

/** Callers with the same text wait together. */
export const needText = ({ level, copies = 1, zones = 1 }: Need): string => `${level} ${copies} ${zones}`;

export const majority: Need = { level: 'quorum' };

export interface Round {
  readonly ticket: number;
  readonly position: bigint;
  readonly beganMs: number;
}

/**
 * Limits the waiting rounds: while a replica is down, no round reaches the level `all`. The oldest round can be
 * dropped, because a later round also answers its tickets.
 */
const roundsMax = 4096;

export class Tickets {
  readonly #own: string;
  /** Oldest first. */
  readonly #rounds: Round[] = [];
  readonly #positions = new Map<string, bigint>();
  /** The last answered ticket, by `needText`. */
  readonly #answered = new Map<string, number>();
  /** Null until the first topology. */
  #known: { readonly index: number; readonly sets: ReplicaLists; readonly zoneOf: ZoneOf } | null = null;

  constructor(own: string) {
    this.#own = own;
  }

  get index(): number {
    return this.#known?.index ?? -1;
  }

  /** The other nodes that count for a consistency level. */
  get peers(): string[] {
    return everyReplica(this.#known?.sets ?? []).filter((name) => name !== this.#own);
  }

  /** Takes the replica sets of the topology at `index`. Ignores them if a newer topology is known. */
  useSets(index: number, sets: ReplicaLists, zoneOf: ZoneOf): void {
    if (index > this.index) this.#known = { index, sets, zoneOf };
  }

  /** Returns null unless even all replicas are too few for the copies or zones. */
  whyImpossible(need: Need): string | null {
    return this.#known && shortfallOfAll(need, this.#known.sets, this.#known.zoneOf);
  }

  /** Adds a round. Its position must be on the disk of this node. */
  begin(round: Round): void {
    this.#positions.set(this.#own, round.position);
    if (this.#rounds.push(round) > roundsMax) this.#rounds.shift();
  }

  /**
   * Records the position of a peer, unless the peer has a newer topology. Such a peer may have given up a shard, and
   * skipped the changes of that shard.
   */
  heard(peer: string, { position, index }: { readonly position: bigint; readonly index: number }): void {
    if (index <= this.index) this.#positions.set(peer, position);
  }

  /** The peers that have the position of the round. */
  peersWith({ position }: Round): string[] {
    return this.peers.filter((name) => (this.#positions.get(name) ?? -1n) >= position);
  }

  /** Whether the round has met any need. */
  isAnswered({ ticket }: Pick<Round, 'ticket'>): boolean {
    return this.#answered.values().some((answered) => answered >= ticket);
  }

  /** Returns the newest round that has met the need since the last call. */
  advance(need: Need): Round | undefined {
    if (this.#known === null) return undefined;
    const { sets, zoneOf } = this.#known;
    const answered = this.#answered.get(needText(need)) ?? 0;
    let newest: Round | undefined;
    for (const round of this.#rounds) {
      if (round.ticket <= answered) continue;
      const having = new Set(
        [...this.#positions].flatMap(([name, position]) => (position >= round.position ? name : [])),
      );
      if (!isMet(need.level, sets, having) || shortfallOf(need, sets, having, zoneOf) !== null) break;
      newest = round;
    }
    if (newest !== undefined) this.#answered.set(needText(need), newest.ticket);
    return newest;
  }

  /** Drops the rounds that cannot answer this ticket or a later one. */
  forgetBefore(ticket: number): void {
    while (this.#rounds[0] !== undefined && this.#rounds[0].ticket < ticket) this.#rounds.shift();
  }
}

/**
 * If a majority has answered within `withinMs`, only its peers are asked for `forMs`. The edges to the other peers then
 * apply larger batches. As soon as a caller has waited for `lateMs`, all peers are asked again.
 */
const near = { withinMs: 25, forMs: 10_000, lateMs: 100 };
/**
 * If the peers are far, a caller waits for the next round to begin. So about `rounds` of them overlap, which is less
 * than the queries that may be open for a peer.
 */
const far = { rounds: 14, overlapMsMin: 12, overlapMsMax: 20 };

export class NearPeers {
  /** Undefined if no majority is known to be near. */
  peers: readonly string[] | undefined;
  #untilMs = 0;
  #farOverlapMs = far.overlapMsMax;

  /** The next round begins when a majority has answered, or after this time. So rounds overlap if the peers are far. */
  get overlapMs(): number {
    return this.peers === undefined ? this.#farOverlapMs : near.lateMs;
  }

  noteAnswer(peers: readonly string[], beganMs: number, nowMs: number): void {
    this.#farOverlapMs = Math.min(
      far.overlapMsMax,
      Math.max(far.overlapMsMin, (nowMs - beganMs) / far.rounds),
    );
    if (this.peers !== undefined || nowMs - beganMs > near.withinMs) return;
    this.peers = peers;
    this.#untilMs = nowMs + near.forMs;
  }

  /** Returns for how long the choice still holds. 0: it ends now, and all peers must be asked. */
  check(nowMs: number, waitingSinceMs = Infinity): number {
    if (this.peers === undefined) return Infinity;
    const leftMs = Math.max(0, Math.min(this.#untilMs, waitingSinceMs + near.lateMs) - nowMs);
    if (leftMs === 0) this.peers = undefined;
    return leftMs;
  }
}
