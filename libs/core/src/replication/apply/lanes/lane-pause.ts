/**
 * Pauses a lane, so that it applies fewer and larger transactions. That leaves more CPU time for users' writes. There
 * are two reasons for a pause:
 * - The work took much longer than the fastest recent work, so the machine is busy.
 * - Small transactions have followed each other closely for some time. One of them costs nearly as much as ten together.
 *
 * There is no pause if the work is always slow (a slow machine, a distant target), or if changes are rare.
 */
import { monotonicMs } from '../../../platform/runtime.ts';

const pauseMsMax = 50;
/** No pause follows work that is shorter than this. */
const longMs = 4;
const pauseFactor = 4;
/** Work is slow if it took more than this many times as long as the fastest recent work. */
const slowFactor = 2;
/**
 * The lane pauses only if this many of the latest runs were all slow. A single slow run may have waited for a disk or a
 * lock, which says nothing about the processor.
 */
const samples = 3;
/**
 * The remembered time of the fastest work grows by this factor with each run. So an old measurement, from a time when
 * the machine was faster, is slowly forgotten.
 */
const growth = 1.001;
/**
 * On average, a run begins `factor` times its duration after the one before it, but at most `msMax` later. A lane can
 * save up `savedMsMax` of this time, so a short burst is not delayed.
 */
const spacing = { factor: 8, msMax: 20, savedMsMax: 500 };

export class LanePause {
  private untilMs = 0;
  private spacedMs = -Infinity;
  private leastMs = Infinity;
  private readonly lastMs: number[] = Array.from({ length: samples }, () => 0);

  async after(work: () => Promise<void>): Promise<void> {
    const began = monotonicMs();
    await work();
    const ended = monotonicMs();
    this.untilMs = Math.max(ended + this.pauseMs(ended - began), this.nextBeginMs(began, ended - began));
  }

  /** The earliest time for the next run. */
  nextBeginMs(beganMs: number, tookMs: number): number {
    // A run that did not wait for its time leaves no debt.
    const fromMs = Math.min(beganMs, Math.max(this.spacedMs, beganMs - spacing.savedMsMax));
    this.spacedMs = fromMs + Math.min(spacing.factor * tookMs, spacing.msMax);
    return this.spacedMs;
  }

  /** The pause after work that took `tookMs`. */
  pauseMs(tookMs: number): number {
    this.leastMs = Math.min(tookMs, this.leastMs * growth);
    this.lastMs.shift();
    this.lastMs.push(tookMs);
    const busyMs = Math.min(...this.lastMs);
    return busyMs < longMs
      ? 0
      : Math.min(pauseFactor * Math.max(0, busyMs - slowFactor * this.leastMs), pauseMsMax);
  }

  /** The remaining time of the pause. Negative if it is over. */
  get leftMs(): number {
    return this.untilMs - monotonicMs();
  }
}
