/**
 * Decides which tickets of callers are answered (replica-waits.pg.ts). A round assigns one WAL position to all tickets
 * up to `Round.ticket`. The round reaches a consistency level when enough replicas have that position on disk. Pure.
 */
import { everyReplica, isMet, type ReplicaLists } from '../../model/consistency.ts';

export const waitLevels = ['quorum', 'all'] as const;
export type WaitLevel = (typeof waitLevels)[number];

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
  readonly #answered = { quorum: 0, all: 0 };
  /** Null until the first topology. */
  #known: { readonly index: number; readonly sets: ReplicaLists } | null = null;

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
  useSets(index: number, sets: ReplicaLists): void {
    if (index > this.index) this.#known = { index, sets };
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

  isAnswered(level: WaitLevel, { ticket }: Pick<Round, 'ticket'>): boolean {
    return this.#answered[level] >= ticket;
  }

  /** Returns the newest round that has reached the level since the last call. */
  advance(level: WaitLevel): Round | undefined {
    const sets = this.#known?.sets;
    let newest: Round | undefined;
    for (const round of this.#rounds) {
      if (this.isAnswered(level, round)) continue;
      const having = [...this.#positions].flatMap(([name, position]) =>
        position >= round.position ? name : [],
      );
      if (sets === undefined || !isMet(level, sets, new Set(having))) break;
      newest = round;
    }
    if (newest !== undefined) this.#answered[level] = newest.ticket;
    while (
      this.#rounds[0] !== undefined &&
      waitLevels.every((waitLevel) => this.isAnswered(waitLevel, this.#rounds[0]!))
    )
      this.#rounds.shift();
    return newest;
  }

  /** Drops the rounds that have reached this level. Call it if nobody waits for a higher one. */
  forgetAnswered(level: WaitLevel): void {
    while (this.#rounds[0] !== undefined && this.isAnswered(level, this.#rounds[0])) this.#rounds.shift();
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
