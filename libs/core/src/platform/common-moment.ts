/**
 * Makes the periodic work of a process, and of all processes on a machine, begin at the same moments. This saves
 * wake-ups: a statement for which the process wakes up alone costs four times as much processor time as one of twenty
 * that are sent together. An idle cluster does only periodic work. Pure.
 */

/** Rounds begin at multiples of this time. Work with a shorter interval is not aligned. */
const stepMs = 500;
/**
 * A timer may fire this much too early. This margin keeps the next round from being scheduled for the same moment
 * again.
 */
const earlyMs = 20;

/**
 * Returns how long to wait before the next round of work that is repeated every `everyMs`. If rounds are short, they
 * begin at whole seconds, or at half seconds if `everyMs` is no multiple of a second. After a long round the pause is
 * at least half of `everyMs`.
 */
export function toCommonMoment(everyMs: number, nowMs: number): number {
  if (everyMs < stepMs) return everyMs;
  const step = everyMs % 1000 === 0 ? 1000 : stepMs;
  const waitMs = Math.floor((nowMs + everyMs + earlyMs) / step) * step - nowMs;
  return waitMs < everyMs / 2 ? waitMs + step : waitMs;
}
