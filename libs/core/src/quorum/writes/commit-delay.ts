/**
 * Delays concurrent writes of one collection a little, so that group commit finds larger groups. Postgres does the
 * same with `commit_delay`.
 *
 * A write passes several steps: its commit, the change log, the apply on each replica, and the query that checks its
 * arrival. Each step runs one transaction for whatever is waiting, and a transaction costs as much as several rows. If
 * each write begins as soon as it arrives, the writes spread over the steps, and all transactions stay small. So while
 * many writes are under way, new writes wait until the running ones are answered, and then begin together, in their
 * order of arrival.
 */
import { clearTimer, setTimer } from '../../platform/runtime.ts';

/** If fewer writes than this are under way, new writes are not delayed. */
const siblingsMin = 8;
/**
 * A group begins at once when it has this many writes. A larger group would save little, and leave the processors idle
 * between its steps.
 */
const groupMax = 32;
/** The longest time that one group may delay the next group, for example while it waits for a lock or for a node. */
const holdMsMax = 50;
/**
 * Callers usually send new writes as soon as they get their answers. After the first new write has arrived, the next
 * group waits this long for each further write.
 */
const gapMs = 2;

interface Write {
  readonly begin: () => void;
  readonly answered: Promise<void> | undefined;
}

/** Runs `work` after this time. Returns a function that cancels it. */
type After = (ms: number, work: () => void) => () => void;

const withTimer: After = (ms, work) => {
  const timer = setTimer(work, ms);
  return () => clearTimer(timer);
};

export class CommitDelay {
  readonly #after: After;
  readonly #onIdle: () => void;
  readonly #underWay = new Set<Write>();
  /** The writes that wait for the next group. Null while writes are not delayed. */
  #next: Write[] | null = null;
  /** The size of the group that is under way. After that group is answered: the expected size of the next group. */
  #size = 0;
  #cancelHold: (() => void) | undefined;
  #cancelGap: (() => void) | undefined;

  constructor(onIdle: () => void, after = withTimer) {
    this.#after = after;
    this.#onIdle = onIdle;
  }

  /**
   * Resolves when the write may begin. A write without `answered` keeps its place in the order, but delays no other
   * write.
   */
  admit(answered?: Promise<void>): Promise<void> {
    return new Promise((begin) => {
      if (this.#next === null) this.#begin([{ begin, answered }]);
      else this.#next.push({ begin, answered });
      this.#check();
    });
  }

  #begin(writes: readonly Write[]): void {
    for (const write of writes) {
      write.begin();
      if (write.answered === undefined) continue;
      this.#underWay.add(write);
      void write.answered.then(() => this.#end(write));
    }
    if (this.#underWay.size < siblingsMin) return;
    this.#size = this.#underWay.size;
    this.#next = [];
    this.#cancelHold = this.#after(holdMsMax, () => this.#release());
  }

  #end(write: Write): void {
    if (!this.#underWay.delete(write) || this.#underWay.size > 0) return;
    if (this.#next !== null) {
      this.#size += this.#next.length;
      // Restart the timer, so that the callers have time to send their next writes, however long the group took.
      this.#cancelHold!();
      this.#cancelHold = this.#after(holdMsMax, () => this.#release());
    }
    this.#check();
  }

  #check(): void {
    const isAnswered = this.#underWay.size === 0;
    if (this.#next === null) return isAnswered ? this.#onIdle() : undefined;
    if (this.#next.length >= (isAnswered ? Math.min(groupMax, this.#size) : groupMax)) return this.#release();
    // The gap timer starts only when the first new write arrives, which may take longer than `gapMs`.
    if (!isAnswered || this.#next.length === 0) return;
    this.#cancelGap?.();
    this.#cancelGap = this.#after(gapMs, () => this.#release());
  }

  #release(): void {
    this.#cancelHold?.();
    this.#cancelGap?.();
    const writes = this.#next!;
    this.#next = null;
    this.#underWay.clear();
    this.#begin(writes);
    this.#check();
  }
}
