/**
 * Delays concurrent writes of one collection a little, so that group commit finds larger groups. Postgres does the
 * same with `commit_delay`.
 *
 * A write passes several steps: its commit, the change log, the apply on each replica, and the question whether it is
 * there. Each step runs one transaction for whatever is waiting, and a transaction costs as much as several rows. If
 * writes begin as they come, they spread over the steps, and all transactions stay small. So while many writes are
 * under way, new ones wait until those are answered, and then begin together. They keep their order.
 */
import { clearTimer, setTimer } from '../../platform/runtime.ts';

/** Fewer writes than this never hold up another. */
const siblingsMin = 8;
/** This many begin at once. A larger group would save little, and leave the processors idle between its steps. */
const groupMax = 32;
/** The longest that a group holds up the next, for example if it waits for a lock or for a node. */
const holdMsMax = 50;
/**
 * After its answers, the callers of a group usually send more. Once one has, the group waits this long for each next.
 */
const gapMs = 2;

interface Write {
  readonly begin: () => void;
  readonly answered: Promise<void> | undefined;
}

/** Does the work after this time, unless the result is called before. */
type After = (ms: number, work: () => void) => () => void;

const withTimer: After = (ms, work) => {
  const timer = setTimer(work, ms);
  return () => clearTimer(timer);
};

export class CommitDelay {
  readonly #after: After;
  readonly #onIdle: () => void;
  readonly #underWay = new Set<Write>();
  /** Null while writes begin at once. */
  #next: Write[] | null = null;
  /** The size of the group that is under way, and once it is answered, of the one to be expected. */
  #size = 0;
  #cancelHold: (() => void) | undefined;
  #cancelGap: (() => void) | undefined;

  constructor(onIdle: () => void, after = withTimer) {
    this.#after = after;
    this.#onIdle = onIdle;
  }

  /** Resolves when the write may begin. Without `answered` it keeps its place in the order, but holds up no other. */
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
      // The callers get their time to come back, however long the group has taken.
      this.#cancelHold!();
      this.#cancelHold = this.#after(holdMsMax, () => this.#release());
    }
    this.#check();
  }

  #check(): void {
    const isAnswered = this.#underWay.size === 0;
    if (this.#next === null) return isAnswered ? this.#onIdle() : undefined;
    if (this.#next.length >= (isAnswered ? Math.min(groupMax, this.#size) : groupMax)) return this.#release();
    // The first caller may need longer than the others, and nobody waits meanwhile.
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
