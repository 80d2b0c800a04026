/**
 * Makes the regular work of a process, and of all processes on a machine, begin at the same moments. A statement costs
 * four times as much processor time if the process wakes up for it alone, compared with twenty statements that are sent
 * at once (bench/README.md). An idle cluster does nothing but such work. Pure.
 */

/** Work that is repeated more often is not delayed. */
const stepMs = 500;
/** A timer may fire this much too early. That must not cause a second round at the same moment. */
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
