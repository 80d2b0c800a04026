/** Hybrid logical clock values: 48-bit milliseconds << 16 | 16-bit logical part, as in the version tables. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { HlcValue } from './dot.ts';

export const hlcFromMs = (ms: number): HlcValue => (BigInt(Math.floor(ms)) << 16n) as HlcValue;

export const hlcMs = (hlc: HlcValue): number => Number((hlc as bigint) >> 16n);

/**
 * The hlc of a write that replaces one with the hlc `previous`. It is never less than the wall clock, and always
 * greater than `previous`. If the logical part overflows, the milliseconds grow.
 */
export const nextHlc = (now: HlcValue, previous: HlcValue | null): HlcValue =>
  (previous !== null && previous >= now ? previous + 1n : now) as HlcValue;

/** The greatest hlc. An hlc has 64 bits, but a Postgres bigint is signed, so only 63 of them can be used. */
const valueMax = (1n << 63n) - 1n;
const logicalMask = 0xffffn;

/**
 * Hybrid logical clocks as immutable values, for users of the library. A clock stays as close to the wall clock as
 * possible, and is always greater than everything that it has seen. It uses the same functions as the versions of rows.
 * The caller passes in the wall clock.
 *
 *     let clock = new Hlc();
 *     clock = clock.next(nowMs); // before a local event, which gets this value
 *     clock = clock.receive(message.hlc, nowMs); // when a message arrives
 */
export class Hlc {
  readonly value: HlcValue;

  constructor(value: bigint = 0n) {
    if (value < 0n || value > valueMax) throw invalidHlc(`${value} is out of range`);
    this.value = value as HlcValue;
  }

  static fromMs(ms: number): Hlc {
    if (!Number.isFinite(ms) || ms < 0) throw invalidHlc(`${ms} is not a valid time`);
    return new Hlc(hlcFromMs(ms));
  }

  /** Parses the result of `toString`. */
  static parse(text: string): Hlc {
    if (!/^\d{1,19}$/.test(text)) throw invalidHlc('must be a whole number as a string');
    return new Hlc(BigInt(text));
  }

  /**
   * The time part, in ms. It may be ahead of the wall clock, if the wall clock was set back or if the logical part has
   * overflowed.
   */
  get ms(): number {
    return hlcMs(this.value);
  }

  get logical(): number {
    return Number(this.value & logicalMask);
  }

  /**
   * The value for an event that happens now: the wall clock, or this value plus one if the wall clock is not greater.
   */
  next(wallMs: number): Hlc {
    return new Hlc(nextHlc(Hlc.fromMs(wallMs).value, this.value));
  }

  /** The value after receiving another node's value. It is greater than both this value and `other`. */
  receive(other: Hlc, wallMs: number): Hlc {
    return (other.compare(this) > 0 ? other : this).next(wallMs);
  }

  /** Negative if this value is less than `other`, 0 if both are equal, and positive otherwise. */
  compare(other: Hlc): number {
    return this.value < other.value ? -1 : this.value > other.value ? 1 : 0;
  }

  /** How many milliseconds this value is ahead of a wall clock. Negative if it is behind. */
  driftMs(wallMs: number): number {
    return this.ms - wallMs;
  }

  toString(): string {
    return this.value.toString();
  }

  /** Returns a string, because a JSON number cannot hold all digits of the value. */
  toJSON(): string {
    return this.toString();
  }
}

const invalidHlc = (detail: string): PgquorumError =>
  new PgquorumError('invalid_request', `hybrid logical clock: ${detail}`);
