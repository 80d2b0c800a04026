/** Hybrid logical clock values: 48-bit milliseconds << 16 | 16-bit logical part, as in the version tables. Pure. */
import type { HlcValue } from './dot.ts';

export const hlcFromMs = (ms: number): HlcValue => (BigInt(Math.floor(ms)) << 16n) as HlcValue;

export const hlcMs = (hlc: HlcValue): number => Number((hlc as bigint) >> 16n);

/**
 * The hlc of a write that replaces one with the hlc `previous`. It is never less than the wall clock, and always
 * greater than `previous`. If the logical part overflows, the milliseconds grow.
 */
export const nextHlc = (now: HlcValue, previous: HlcValue | null): HlcValue =>
  (previous !== null && previous >= now ? previous + 1n : now) as HlcValue;
