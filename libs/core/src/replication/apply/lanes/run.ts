/**
 * A run is a sequence of consecutive transactions of the origin, which one lane applies. The runs of an edge commit in
 * order. The first one that is not finished is the head.
 *
 * A later run only works ahead: it writes its rows, and commits only after the earlier runs. If it fails, or if an
 * earlier run meets any obstacle, it rolls back and starts again when it is the head. So only the head retries, splits
 * up and parks transactions, and no later run keeps a lock that the head needs.
 */
import { clearTimer, setTimer } from '../../../platform/runtime.ts';
import { changesOf, keyName } from '../parking/waits.ts';
import type { Taken } from './transaction-queue.ts';

export class Run {
  readonly taken: Taken;
  /** The process id of the session that applies the run, once it is known. */
  pid: number | null = null;
  /** Whether this run, or one before it, has met an obstacle. While this is true, no further run starts. */
  isTroubled = false;
  /** The runs of the edge that are not finished, in their order. All of them share this array. */
  readonly #line: Run[];
  #keys: Set<string> | null = null;
  #wake: (() => void) | null = null;

  constructor(taken: Taken, line: Run[]) {
    this.taken = taken;
    this.#line = line;
    line.push(this);
  }

  get isHead(): boolean {
    return this.#line[0] === this;
  }

  get keys(): ReadonlySet<string> {
    return (this.#keys ??= new Set(changesOf(this.taken.transactions).map(keyName)));
  }

  get earlierPids(): number[] {
    return this.#line.slice(0, this.#line.indexOf(this)).flatMap(({ pid }) => pid ?? []);
  }

  /** Makes all later runs roll back. */
  trouble(): void {
    for (const run of this.#line.slice(this.#line.indexOf(this))) {
      run.isTroubled = true;
      run.#wake?.();
    }
  }

  /** Makes the next run the head. After a failure, call `trouble` first. */
  finish(): void {
    this.#line.splice(this.#line.indexOf(this), 1);
    const [head] = this.#line;
    if (head !== undefined) head.#wake?.();
  }

  /** Resolves when the run becomes the head, when `isTroubled` is set, or after `withinMs`. */
  changed(withinMs?: number): Promise<void> {
    return new Promise((resolve) => {
      const timer = withinMs === undefined ? undefined : setTimer(resolve, withinMs);
      this.#wake = () => {
        clearTimer(timer);
        resolve();
      };
    });
  }
}
