/**
 * The queue of a lane: changes in order, and between them marks that say which position of a stream was reached. Pure.
 */
import { changeBytes, type DataChange } from '../../../model/changes/change.ts';
import type { Reached, ProgressMark } from '../reached.ts';

interface Item {
  readonly change: DataChange;
}

interface Mark extends Reached {
  readonly kind: 'mark';
  readonly stream: number;
}

/**
 * Keeps the time of the last commit, not the latest time, because clocks may be set back. Changes that are delivered
 * again have a lower LSN and do not change it.
 */
function advanced(before: Reached, { position, commitLsn, commitTimeMs }: Reached): Reached {
  return commitLsn >= before.commitLsn && commitTimeMs > 0
    ? { position, commitLsn, commitTimeMs }
    : { ...before, position };
}

type Entry<T> = { readonly kind: 'item'; readonly item: T } | Mark;

const bytesOf = ({ change }: Item): number => changeBytes(change);

export class LaneQueue<T extends Item> {
  #entries: Entry<T>[] = [];
  #head = 0;
  #items = 0;
  #bytes = 0;
  /** The position that each stream has reached with the changes taken so far. */
  readonly passed = new Map<number, ProgressMark>();

  get items(): number {
    return this.#items;
  }

  get bytes(): number {
    return this.#bytes;
  }

  get isEmpty(): boolean {
    return this.#head >= this.#entries.length;
  }

  push(item: T): void {
    this.#entries.push({ kind: 'item', item });
    this.#items += 1;
    this.#bytes += bytesOf(item);
  }

  /** Adds a mark: once the changes queued so far are applied, the stream has reached `position`. */
  mark(stream: number, reached: Reached): void {
    const last = this.isEmpty ? undefined : this.#entries.at(-1);
    if (last?.kind === 'mark' && last.stream === stream)
      this.#entries[this.#entries.length - 1] = { kind: 'mark', stream, ...advanced(last, reached) };
    else this.#entries.push({ kind: 'mark', stream, ...reached });
  }

  /** Takes the next changes, and all marks up to the change that follows them. */
  take(limit: { readonly items: number; readonly bytes: number }): T[] {
    const batch: T[] = [];
    let bytes = 0;
    while (batch.length < limit.items && bytes < limit.bytes) {
      const entry = this.#entries[this.#head];
      if (entry === undefined) break;
      this.#head += 1;
      if (entry.kind === 'item') {
        batch.push(entry.item);
        bytes += bytesOf(entry.item);
      } else this.#pass(entry);
    }
    this.takeMarks();
    this.#items -= batch.length;
    this.#bytes -= bytes;
    return batch;
  }

  takeMarks(): void {
    for (let entry = this.#entries[this.#head]; entry?.kind === 'mark'; entry = this.#entries[this.#head]) {
      this.#pass(entry);
      this.#head += 1;
    }
    if (this.#head < 1024 || this.#head * 2 < this.#entries.length) return;
    this.#entries = this.#entries.slice(this.#head);
    this.#head = 0;
  }

  #pass({ stream, position, commitLsn, commitTimeMs }: Mark): void {
    const reached = { position, commitLsn, commitTimeMs };
    const before = this.passed.get(stream);
    this.passed.set(stream, {
      ...(before === undefined ? reached : advanced(before, reached)),
      stream,
      changes: before?.changes ?? 0,
    });
  }
}
