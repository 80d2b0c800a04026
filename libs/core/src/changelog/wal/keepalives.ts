/**
 * Limits the keepalives of a slot. A server sends one after each commit that has nothing for the slot: writes to other
 * tables and databases, and the changes that replication has applied. While keepalives come fast, the reader mutes them
 * and asks for the position at an interval instead. So the cost of keepalives does not grow with the number of such
 * commits. An idle reader mutes them too, but does not ask, because it gets positions with the heartbeats of the
 * origin.
 */
import { clearTimer, monotonicMs, setRepeatingTimer, type Timer } from '../../platform/runtime.ts';

export interface KeepaliveControl {
  /** Makes the server send keepalives only on request, until its WAL is beyond `lsn`. */
  mute(lsn: bigint, wantsReply: boolean): void;
  unmute(): void;
}

/** Muting starts after this many keepalives within this time, with no change between them. */
const burst = { keepalives: 12, withinMs: 250 };
/**
 * The polling interval while keepalives are muted. It is the longest extra delay for callers that wait for a position,
 * such as reads with a token.
 */
export const askEveryMs = 50;
/** After this many requests without new WAL, muting ends, because keepalives are then cheaper than polling. */
const idleAsksMax = 4;
const mutedBytes = 64n * 1024n * 1024n;

export class KeepaliveLimit {
  readonly #control: KeepaliveControl;
  #lsn = 0n;
  #count = 0;
  #sinceMs = 0;
  /** Null while keepalives are not muted. */
  #asking: Timer | null = null;
  #idleAsks = 0;
  #isIdle = false;

  constructor(control: KeepaliveControl) {
    this.#control = control;
  }

  get isIdle(): boolean {
    return this.#isIdle;
  }

  setIdle(isIdle: boolean): void {
    if (isIdle === this.#isIdle) return;
    this.stop();
    this.#isIdle = isIdle;
    if (isIdle) this.afterStatus();
    else this.#control.unmute();
  }

  onData(): void {
    this.#count = 0;
  }

  onKeepalive(lsn: bigint): void {
    if (lsn <= this.#lsn) return;
    this.#lsn = lsn;
    this.#idleAsks = 0;
    if (this.#asking !== null || this.#isIdle) return;
    const nowMs = monotonicMs();
    if (this.#count === 0 || nowMs - this.#sinceMs > burst.withinMs) {
      this.#count = 0;
      this.#sinceMs = nowMs;
    }
    if (++this.#count < burst.keepalives) return;
    this.#asking = setRepeatingTimer(() => this.#ask(), askEveryMs);
    this.afterStatus();
  }

  /** Call this after each status message. A status that confirms a position ends the muting, so this mutes again. */
  afterStatus(): void {
    if (this.#asking !== null || this.#isIdle) this.#control.mute(this.#lsn + mutedBytes, false);
  }

  #ask(): void {
    if (++this.#idleAsks <= idleAsksMax) return this.#control.mute(this.#lsn + mutedBytes, true);
    this.stop();
    this.#control.unmute();
  }

  stop(): void {
    if (this.#asking !== null) clearTimer(this.#asking);
    this.#asking = null;
    this.#isIdle = false;
    this.#count = 0;
  }
}
