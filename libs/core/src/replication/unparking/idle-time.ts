/**
 * Measures for how long nothing has happened that could bring the row for which a single change waits (parking.pg.ts).
 * The time restarts when another parked change is applied or waits for a lock, and it does not run while an edge lags.
 *
 * With hot rows, some change may always be parked. So the waiting changes are judged in groups. A group consists of all
 * changes that are parked when it begins, and it ends when none of them is single any more. Invariant: only changes
 * that arrive within `withinMs` of its beginning restart the time of a group. So later writes cannot keep it waiting.
 */
import { monotonicMs } from '../../platform/runtime.ts';

/** The state of the node at the start of a round. Parked changes and transactions have growing numbers. */
interface RoundFacts {
  readonly isLagging: boolean;
  /** The number of the oldest single change, or Infinity. */
  readonly firstSingle: number;
  /** The number of the newest parked change. */
  readonly last: number;
}

interface Group {
  readonly beganMs: number;
  readonly lastMember: number;
  /** The last change that restarts the time. Infinity until `withinMs` has passed. */
  lastAwaited: number;
  /** Whether a change after `lastAwaited` would have restarted the time. Then the time is valid only for members. */
  isOvertaken: boolean;
}

export class IdleTime {
  readonly #withinMs: number;
  /** Null while an edge lags. */
  #group: Group | null = null;
  #sinceMs = 0;
  #restarts = 0;

  constructor(withinMs: number) {
    this.#withinMs = withinMs;
  }

  get isLagging(): boolean {
    return this.#group === null;
  }

  get isOvertaken(): boolean {
    return this.#group?.isOvertaken ?? false;
  }

  /** How often the time has restarted. */
  get restarts(): number {
    return this.#restarts;
  }

  beginRound({ isLagging, firstSingle, last }: RoundFacts): void {
    const group = this.#group;
    if (isLagging) this.#group = null;
    else if (group === null || firstSingle > group.lastMember) {
      if (group === null || group.isOvertaken) this.#restart();
      this.#group = { beganMs: monotonicMs(), lastMember: last, lastAwaited: Infinity, isOvertaken: false };
    } else if (group.lastAwaited === Infinity && monotonicMs() - group.beganMs >= this.#withinMs)
      group.lastAwaited = last;
  }

  /** Notes that the change or transaction with this number was applied, or will be applied later. */
  noteProgress(number: number): void {
    if (this.#group !== null && number > this.#group.lastAwaited) this.#group.isOvertaken = true;
    else this.#restart();
  }

  /** Whether the fraction `part` of `withinMs` has passed for the change with this number. Default: for the group. */
  hasLasted(part: number, number = 0): boolean {
    if (this.#group === null || (this.#group.isOvertaken && number > this.#group.lastMember)) return false;
    return monotonicMs() - this.#sinceMs >= part * this.#withinMs;
  }

  #restart(): void {
    this.#sinceMs = monotonicMs();
    this.#restarts += 1;
  }
}
