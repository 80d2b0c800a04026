/**
 * Gives each commit of an archive its time by the clock of the cluster. The WAL has only the node's own clock. But each
 * heartbeat says when it was sent and how wrong that clock was, so the result does not depend on when the WAL is read.
 *
 * Invariant: a commit is dated between the last heartbeat before it and the time at which it is read. Times go back
 * only at a heartbeat which shows that the commits before it were dated too late. Pure.
 */
import { boundedMs, clockToleranceMs } from '#core/platform/cluster-clock.ts';
import type { Received } from './received.ts';

type Beat = Pick<Received, 'sentMs' | 'clockErrorMs'>;

/** If two heartbeats are further apart, the time of the cluster itself may have jumped, as it can with one node. */
const jumpMs = 10_000;

export class Timeline {
  #timeMs: number;
  #clockErrorMs: number;
  /** The last time that the clock of the node has shown. */
  #shownMs: number;
  /** No later commit was made before this time. */
  #floorMs: number;
  /** The last span without heartbeats. A heartbeat that falls into it shows that the jump was taken back. */
  #skipped = { fromMs: 0, toMs: 0 };

  /** Continues after a commit with this time, and after the last heartbeat before that commit. */
  constructor(timeMs: number, beat: Beat | null) {
    this.#timeMs = timeMs;
    this.#clockErrorMs = beat?.clockErrorMs ?? 0;
    this.#shownMs = timeMs + this.#clockErrorMs;
    this.#floorMs = beat?.sentMs || timeMs;
  }

  /**
   * Whether a commit shows that the clock of the node has jumped. Nothing says when it jumped, so all commits since the
   * last heartbeat may have wrong dates. Call this before `date`.
   */
  detectJump(commitTimeMs: number, beat: Beat | null): boolean {
    const backMs = this.#shownMs - commitTimeMs;
    this.#shownMs = commitTimeMs;
    const changeMs = beat === null ? 0 : Math.abs(beat.clockErrorMs - this.#clockErrorMs);
    return Math.max(backMs, changeMs) > 2 * clockToleranceMs;
  }

  /** `beat` is set if the commit is a heartbeat. `nowMs` is the time of the cluster. */
  date(commitTimeMs: number, beat: Beat | null, nowMs: number): number {
    if (beat !== null) this.#note(beat);
    const bounds = { fromMs: this.#floorMs, toMs: Math.max(this.#floorMs, nowMs) };
    const timeMs = Math.round(boundedMs(commitTimeMs - this.#clockErrorMs, bounds) * 1000) / 1000;
    const wasTooLate = beat !== null && this.#timeMs > timeMs + clockToleranceMs;
    this.#timeMs = wasTooLate ? timeMs : Math.max(this.#timeMs, timeMs);
    return this.#timeMs;
  }

  #note({ sentMs, clockErrorMs }: Beat): void {
    this.#clockErrorMs = clockErrorMs;
    const isTakenBack = sentMs >= this.#skipped.fromMs && sentMs < this.#skipped.toMs;
    if (isTakenBack) this.#skipped = { fromMs: 0, toMs: 0 };
    else if (sentMs > this.#floorMs + jumpMs) this.#skipped = { fromMs: this.#floorMs, toMs: sentMs };
    this.#floorMs = isTakenBack ? sentMs : Math.max(this.#floorMs, sentMs);
  }
}
